//! The status of an engine, for operators, readiness and metrics.

use alloc::{collections::BTreeMap, vec::Vec};

use super::{
    ConfigStatus, Engine, HealStatus, MergeStats, ReserveStats, RosterStatus, UpdateStats,
};
use crate::{
    clock::ClockStatus,
    guard::{Guard, GuardFamily},
    ids::NodeId,
    invariants::Invariant,
    replication::RegionStatus,
    time::{Micros, MonoTime},
};

/// The status of an engine. It reads no counts, so it may be read every second.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EngineStatus {
    /// How the own store's clock compares with the other regions' clocks.
    pub clock: ClockStatus,
    /// The configuration of regions.
    pub config: ConfigStatus,
    /// The store's epochs, and their healing.
    pub heal: HealStatus,
    /// The node's membership in its store's rosters.
    pub roster: RosterStatus,
    /// Reservations that the node tracks.
    pub reservations: ReserveStats,
    /// Reports and settlements that wait for the store.
    pub updates: UpdateStats,
    /// Changes that wait to be merged into the store.
    pub merges: MergeStats,
    /// Changes that other regions have not acknowledged, summed over the regions.
    pub unacknowledged: usize,
    /// Whether another region waits for a fast sweep of this one, or for the rest of it.
    pub needs_sweep: bool,
    /// Whether admissions without the store still wait to be written.
    pub has_unwritten: bool,
    /// Units that were admitted without the store, and that it will never count.
    pub lost_units: u64,
    /// Whether spending of `strict` and `bounded` limits is suspended.
    pub rights_suspended: bool,
    /// Nodes that are quarantined, and how much longer.
    pub quarantined: Vec<(NodeId, Micros)>,
    /// Broken invariants, by invariant; empty as long as there is no bug.
    pub broken: BTreeMap<Invariant, u64>,
}

impl<G: GuardFamily> Engine<G> {
    /// The status of replication to each other region that this node has met.
    pub fn other_regions(&self, now: MonoTime) -> Vec<RegionStatus> {
        self.exchange.with(|exchange| exchange.regions(now))
    }

    /// The status of this engine. Sizes and counters of its tables are in [`stats`](Self::stats), and what each peer
    /// has sent is in [`peers`](Self::peers).
    pub fn status(&self, now: MonoTime) -> EngineStatus {
        EngineStatus {
            clock: self.clock_status(now),
            config: self.config_status(now),
            heal: self.heal_status(),
            roster: self.roster_status(),
            reservations: self.reserve_stats(),
            updates: self.updates.with(|updates| updates.stats()),
            merges: self.merges.with(|queue| queue.stats()),
            unacknowledged: self.exchange.with(|exchange| exchange.unacknowledged()),
            needs_sweep: self.exchange.with(|exchange| exchange.needs_sweep()),
            has_unwritten: self.sums.with(|writer| writer.has_work()),
            lost_units: self.sums.with(|writer| writer.lost()),
            rights_suspended: self.rights_are_suspended(now),
            quarantined: self.quarantined(now),
            broken: self.broken(),
        }
    }
}
