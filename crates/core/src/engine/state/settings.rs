//! Engine settings.

use crate::{
    ids::{Incarnation, RegionNumber},
    region_weights::Regions,
    time::Micros,
};

/// The maximum number of table shards, and of store shards.
const MAX_PARTS: usize = 1_024;

/// Settings of an engine, fixed when it starts.
#[derive(Debug, Clone)]
pub struct EngineSettings {
    /// This node's incarnation.
    pub incarnation: Incarnation,
    /// The gossip period: how often changes are sent to a peer, 1 ms to 10 s.
    pub gossip_interval: Micros,
    /// The number of table shards: a power of two from 1 to 1,024.
    pub shards: usize,
    /// The number of store shards, each with its own epoch: 1, or [`STORE_SHARDS`](crate::store::STORE_SHARDS) for a
    /// multi-server store. Must be a power of two from 1 to 1,024.
    pub store_shards: usize,
    /// The maximum number of cached records, beyond which the cache evicts. Each transfer entry of a `strict` record
    /// counts as an extra record. Use 0 for a node with an in-memory store and no peers.
    pub max_cached: usize,
    /// The capacity of the denial cache, which reduces store load and evicts when full. The default of 0 disables it.
    pub max_denials: usize,
    /// The maximum number of changes queued per remote region. Anti-entropy delivers any overflow.
    pub max_outbox: usize,
    /// A check's deadline, if any. Once the store's clock is known, commands are not executed after this
    /// deadline.
    pub max_call_time: Option<Micros>,
    /// Whether peers are expected. Until the first one connects, the staleness of global counts is unknown.
    pub expects_peers: bool,
    /// The regions that share `strict` limits and their weights, or just the local region without a cluster. A
    /// configuration found in any region's store takes precedence.
    pub regions: Regions,
    /// How long a node may be silent before it is considered dead and its share is reclaimed.
    pub reclaim_after: Micros,
    /// How far the local store's clock may deviate from the median of all regions before raising an alarm.
    pub max_clock_skew: Micros,
    /// Whether to panic on an invariant violation instead of counting it.
    pub strict_invariants: bool,
}

impl EngineSettings {
    /// The defaults: gossip every 50 ms, 64 shards, 262,144 cached records, a clock alarm at 500 ms, 30 s until a silent node
    /// counts as dead, and panics in debug builds only.
    pub fn new(incarnation: Incarnation) -> Self {
        let region = RegionNumber::of(&incarnation.id.region);
        Self {
            regions: Regions::alone(region),
            incarnation,
            gossip_interval: Micros::from_millis(50),
            shards: 64,
            store_shards: 1,
            max_cached: 262_144,
            max_denials: 0,
            max_outbox: 65_536,
            max_call_time: None,
            expects_peers: false,
            reclaim_after: Micros::from_secs(30),
            max_clock_skew: Micros::from_millis(500),
            strict_invariants: cfg!(debug_assertions),
        }
    }

    pub(crate) fn validate(&self) -> Result<(), InvalidSettings> {
        for (setting, value) in [("shards", self.shards), ("buckets", self.store_shards)] {
            if !value.is_power_of_two() || value > MAX_PARTS {
                return Err(InvalidSettings { setting, value });
            }
        }
        Ok(())
    }
}

/// The engine's settings are invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("`{setting}` is {value}, and must be a power of two from 1 to {MAX_PARTS}")]
pub struct InvalidSettings {
    /// The name of the setting.
    pub setting: &'static str,
    /// The invalid value.
    pub value: usize,
}
