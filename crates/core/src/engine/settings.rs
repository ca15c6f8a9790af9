//! The settings of an engine.

use crate::{
    ids::{Incarnation, RegionNumber},
    region_weights::Regions,
    time::Micros,
};

/// The most shards of an engine, and the most buckets of its store.
const MAX_PARTS: usize = 1_024;

/// Settings of an engine, fixed when it starts.
#[derive(Debug, Clone)]
pub struct EngineSettings {
    /// This run of this node.
    pub incarnation: Incarnation,
    /// The gossip period: how often changes are sent to a peer, 1 ms to 10 s.
    pub gossip_interval: Micros,
    /// Number of shards of the tables: a power of two, 1 to 1,024.
    pub shards: usize,
    /// Number of buckets that the store divides callers into, each with its own epochs: 1, or [`STORE_SHARDS`](crate::store::BUCKETS) if it has
    /// several servers. A power of two, 1 to 1,024.
    pub store_shards: usize,
    /// The most records that the node caches. A full cache evicts. 0 for a node without peers whose store is its own
    /// memory, which needs none. Each transfer entry of a `strict` record counts as one more record.
    pub max_cached: usize,
    /// The most checks whose refusal the node remembers, to spare its store. A full table evicts. With 0, the default,
    /// the store decides every check.
    pub max_denials: usize,
    /// The most changes that wait for one other region. A sweep brings those that found no room.
    pub max_outbox: usize,
    /// Timeout of a store call. The store does not execute a command after that, if its clock is known. `None`: no
    /// timeout.
    pub max_call_time: Option<Micros>,
    /// Whether peers are expected. Until the first one connects, the staleness of global counts is unknown.
    pub expects_peers: bool,
    /// The regions that share `strict` limits, with their weights; only the own one, if there is no
    /// cluster. The configuration in the own store, or in that of any other region, replaces it.
    pub regions: Regions,
    /// How long a node may be silent before it counts as dead. What it might use then goes to the others.
    pub reclaim_after: Micros,
    /// The largest difference between the own store's clock and the median of all regions' before an alarm.
    pub max_clock_skew: Micros,
    /// Panic where an invariant is broken, instead of counting it.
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

/// An engine cannot start with these settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("`{setting}` is {value}, and must be a power of two from 1 to {MAX_PARTS}")]
pub struct InvalidSettings {
    /// The name of the setting.
    pub setting: &'static str,
    /// Its value.
    pub value: usize,
}
