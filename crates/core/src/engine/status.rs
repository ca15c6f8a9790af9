//! The status of an engine, for operators, readiness and metrics.

use alloc::{collections::BTreeMap, vec::Vec};
use core::{mem, sync::atomic::Ordering};

use super::{
    ConfigStatus, Engine, Loss, MergeStats, PendingUsage, RecoveryStatus, ReserveStats,
    RestoreStatus, UpdateStats,
};
use crate::{
    clock::ClockStatus,
    finality::ReplicaStatus,
    ids::{LimitId, NodeId, RegionNumber},
    invariants::Invariant,
    lock::{Lock, LockFamily},
    memory::MemoryUsage,
    node_tables::{OverAdmission, TableShard},
    replication::{RegionStatus, ReplicationStats},
    time::{Micros, MonoTime},
};

/// The status of an engine. It is cheap enough to read every second.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EngineStatus {
    /// How the local store's clock compares with those of other regions.
    pub clock: ClockStatus,
    /// The configuration of regions.
    pub config: ConfigStatus,
    /// The store's epochs, and their cache restores.
    pub restore: RestoreStatus,
    /// The store's recovery from a loss of data.
    pub recovery: RecoveryStatus,
    /// Reservations that the node tracks.
    pub reservations: ReserveStats,
    /// Reports and settlements waiting for the store.
    pub updates: UpdateStats,
    /// Changes waiting to be merged into the store.
    pub merges: MergeStats,
    /// Changes that other regions have not acknowledged, summed over the regions.
    pub unacknowledged: usize,
    /// Whether another region is waiting for a fast anti-entropy pass from this one.
    pub needs_anti_entropy: bool,
    /// Whether admissions without the store still wait to be written, or late replies to be reconciled.
    pub has_unwritten: bool,
    /// Units admitted in degraded mode that will never be written to the store.
    pub lost_units: u64,
    /// Units by which the store may be too high or too low, because a call could not be reconciled with the decision
    /// that its client got. A check counts once for each of its limits.
    pub uncertain_units: u64,
    /// Store operations on a record that has reached [`MAX_ENTRIES`](crate::store::MAX_ENTRIES).
    pub full_records: u64,
    /// Whether a wrong clock or configuration suspends `strict` limits.
    pub strict_suspended: bool,
    /// Quarantined nodes and their remaining quarantine time.
    pub quarantined: Vec<(NodeId, Micros)>,
    /// Violation counts by invariant. Any entry indicates a bug.
    pub broken: BTreeMap<Invariant, u64>,
}

impl EngineStatus {
    /// Whether the node has usage that its store lacks.
    pub const fn has_backlog(&self) -> bool {
        self.has_unwritten || self.updates.queued > 0 || self.restore.running
    }
}

/// Metrics of an engine.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct EngineStats {
    /// Records in the cache.
    pub cached: usize,
    /// Usage sums waiting to be written to the store.
    pub unwritten: usize,
    /// [`EngineStatus::lost_units`] by limit. Limits beyond the first 4,096 are counted under `None`.
    pub lost_units: BTreeMap<Option<LimitId>, u64>,
    /// Memory that the tables use.
    pub memory: MemoryUsage,
    /// Replication counters: dropped frames, rejected counts and resends.
    pub replication: ReplicationStats,
    /// Checks retried in a different window because the store's clock disagreed.
    pub window_retries: u64,
    /// How often the forecast table was full, so that a limit was decided on known counts alone.
    pub unforecast: u64,
    /// Over-admission of global limits in windows that have ended.
    pub over_admitted: BTreeMap<LimitId, OverAdmission>,
}

impl<L: LockFamily> Engine<L> {
    /// The number under which other regions count this one.
    pub fn region_number(&self) -> RegionNumber {
        self.node.local_region
    }

    /// The status of replication to each other region that this node has met.
    pub fn other_regions(&self, now: MonoTime) -> Vec<RegionStatus> {
        self.peers.replication.with(|replication| replication.regions(now))
    }

    /// How far the other regions have stored this one's global usage.
    pub fn replicas(&self, now: MonoTime) -> Vec<ReplicaStatus> {
        let status = |region: RegionStatus| ReplicaStatus {
            region: RegionNumber::of(&region.name),
            lag: region.is_replica.then_some(region.unanswered),
            has_backlog: region.unacknowledged > 0,
        };
        self.other_regions(now).into_iter().map(status).collect()
    }

    /// The status of this engine. Sizes and counters of its tables are in [`stats`](Self::stats), and what each peer
    /// has sent is in [`peers`](Self::peers).
    pub fn status(&self, now: MonoTime) -> EngineStatus {
        EngineStatus {
            clock: self.node.clock.with(|clock| clock.status(now)),
            config: self.weights.config_status(),
            restore: self.restore.status(),
            recovery: self.recovery.status(),
            reservations: self.reservations.stats(),
            updates: self.updates.with(|updates| updates.stats()),
            merges: self.store_sync.merges.with(|queue| queue.stats()),
            unacknowledged: self.peers.replication.with(|replication| replication.unacknowledged()),
            needs_anti_entropy: self
                .peers
                .replication
                .with(|replication| replication.needs_anti_entropy()),
            has_unwritten: self.is_reconciling()
                || self.write_back.queue.with(|queue| queue.has_work()),
            lost_units: self.node.losses.with(|losses| losses.total),
            uncertain_units: self.node.uncertain_units.load(Ordering::Relaxed),
            full_records: self.store_sync.full_records.load(Ordering::Relaxed),
            strict_suspended: self.escrow.is_suspended(now),
            quarantined: self.peers.replication.with(|replication| replication.quarantined(now)),
            broken: self.node.broken.with(|broken| broken.clone()),
        }
    }

    /// The number of usage totals and updates that are waiting to be written to the store.
    pub fn write_backlog(&self, now: MonoTime) -> usize {
        let sums = self.node.shards.iter().map(|shard| shard.with(|shard| shard.unwritten.len()));
        sums.sum::<usize>() + self.status(now).updates.queued
    }

    /// Sizes and counters of the engine's tables. This locks every shard of the counts for a moment, so read it for
    /// metrics only.
    pub fn stats(&self) -> EngineStats {
        let mut stats = EngineStats::default();
        let memory = &mut stats.memory;
        for shard in &self.node.shards {
            shard.with(|shard| {
                stats.cached += shard.cache.len();
                stats.unwritten += shard.unwritten.len();
                memory.counts += size_of::<TableShard>() + shard.memory_bytes();
                stats.unforecast += shard.hot_keys.skipped();
                for (limit, over) in shard.cache.over_admitted() {
                    stats.over_admitted.entry(*limit).or_default().add(*over);
                }
            });
        }
        memory.counts += self.denials.memory_bytes()
            + self.write_back.queue.with(|queue| queue.memory_bytes())
            + self.store_sync.refreshes.with(|queue| queue.memory_bytes());
        memory.reserved = self.reservations.open.with(|open| open.memory_bytes())
            + self.updates.with(|updates| updates.memory_bytes())
            + self.transfers.memory_bytes()
            + self.local_decisions.memory_bytes();
        self.peers.replication.with(|replication| {
            stats.replication = replication.stats().clone();
            memory.peers = replication.memory_bytes();
        });
        memory.peers += self.store_sync.merges.with(|queue| queue.memory_bytes());
        memory.peers += self.store_sync.samples.with(|samples| samples.memory_bytes());
        stats.lost_units = self.node.losses.with(|losses| losses.by_limit.clone());
        stats.window_retries = self.window_retries.load(Ordering::Relaxed);
        stats
    }

    /// Returns the losses since the last call. They are already included in
    /// [`lost_units`](crate::engine::EngineStatus::lost_units), or in the uncertain units.
    pub fn take_losses(&self) -> Vec<Loss> {
        self.node.losses.with(|losses| mem::take(&mut losses.unlogged)).into_values().collect()
    }

    /// Adds usage that was dropped outside the engine to [`lost_units`](crate::engine::EngineStatus::lost_units).
    pub fn count_lost(&self, lost: &[PendingUsage]) {
        self.node.losses.with(|losses| lost.iter().for_each(|usage| losses.count(usage)));
    }

    /// The growth of [`uncertain_units`](crate::engine::EngineStatus::uncertain_units) since the last call.
    pub fn take_uncertain_units(&self) -> u64 {
        let total = self.node.uncertain_units.load(Ordering::Relaxed);
        total.saturating_sub(self.logged_uncertain_units.fetch_max(total, Ordering::Relaxed))
    }
}
