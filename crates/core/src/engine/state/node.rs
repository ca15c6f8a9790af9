//! State shared by all engine components: settings, count tables, the clock and the store's epochs.

use alloc::{boxed::Box, collections::BTreeMap};
use core::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::{
    current_regions::CurrentRegions,
    lost_usage::{LossCause, LostUsage, PendingUsage},
    settings::EngineSettings,
    store_pacer::{Lane, ReadyShards, StorePacer},
};
use crate::{
    check::{plan::PlannedLimit, window::WindowValidity},
    clock::{HybridClock, StoreClockOffset},
    ids::{Caller, Key, RegionNumber, StoreEpoch},
    invariants::Invariant,
    lock::{Lock, LockFamily},
    node_tables::{CallTime, RecordWindow, TableShard, UnwrittenSum},
    policy::{Limit, LimitSpec},
    sharding,
    store::{HoldId, Idempotency, LimitKind, OpKind, Operation, RequestId, StoreShard},
    time::{ClusterTime, Micros, MonoTime, StoreTime},
};

/// A shard's newest epoch, or 0 before the first. Checks read it without locking, and it is written under the restore
/// lock.
#[derive(Debug, Default)]
pub(crate) struct ShardEpoch {
    pub(crate) epoch: AtomicU64,
    /// Whether this node has seen an earlier epoch.
    pub(crate) is_successor: AtomicBool,
    /// The epoch that has all of this node's cached `strict` records.
    pub(crate) restored: AtomicU64,
}

/// State shared by all engine components. Feature-specific state belongs in its own component instead.
pub(crate) struct NodeState<L: LockFamily> {
    pub(crate) settings: EngineSettings,
    pub(crate) regions: CurrentRegions<L>,
    pub(crate) local_region: RegionNumber,
    /// When this incarnation started.
    pub(crate) began: MonoTime,
    pub(crate) shards: Box<[L::LockOf<TableShard>]>,
    pub(crate) clock: L::LockOf<HybridClock>,
    /// The newest epoch of each store shard.
    pub(crate) epochs: Box<[ShardEpoch]>,
    /// The number of violations of each invariant.
    pub(crate) broken: L::LockOf<BTreeMap<Invariant, u64>>,
    /// No other lock is taken while this one is held.
    pub(crate) losses: L::LockOf<LostUsage>,
    /// No other lock is taken while this one is held.
    pub(crate) pacer: L::LockOf<StorePacer>,
    /// See [`EngineStatus::uncertain_units`](crate::engine::EngineStatus::uncertain_units).
    pub(crate) uncertain_units: AtomicU64,
    /// State of the pseudo-random generator for decisions.
    random: AtomicU64,
}

impl<L: LockFamily> NodeState<L> {
    pub(crate) fn new(
        settings: EngineSettings,
        now: MonoTime,
        clock: ClusterTime,
        seed: u64,
    ) -> Self {
        let cached = settings.max_cached.div_ceil(settings.shards);
        Self {
            regions: CurrentRegions::new(settings.regions.clone()),
            local_region: RegionNumber::of(&settings.incarnation.id.region),
            began: now,
            shards: (0..settings.shards).map(|_| Lock::new(TableShard::new(cached))).collect(),
            clock: Lock::new(HybridClock::new(now, clock, settings.max_clock_skew)),
            epochs: (0..settings.store_shards).map(|_| ShardEpoch::default()).collect(),
            broken: Lock::new(BTreeMap::new()),
            losses: Lock::new(LostUsage::default()),
            pacer: Lock::new(StorePacer::new(settings.store_shards)),
            uncertain_units: AtomicU64::new(0),
            random: AtomicU64::new(seed),
            settings,
        }
    }

    /// The cluster time, which determines the current windows.
    pub(crate) fn cluster_time(&self, now: MonoTime) -> ClusterTime {
        self.clock.with(|clock| clock.cluster_time(now))
    }

    /// Timing for a call that was sent at `sent_at` and whose reply arrives `now`.
    pub(crate) fn call_time(&self, sent_at: MonoTime, now: MonoTime) -> CallTime {
        CallTime { sent_at, ran_at: sent_at, now, cluster: self.cluster_time(now) }
    }

    /// The offset of the store's clock from cluster time, and its present reading if that is known.
    pub(crate) fn store_clock(&self, now: MonoTime) -> (StoreClockOffset, Option<StoreTime>) {
        self.clock.with(|clock| (clock.store_offset(now), clock.store_time(now)))
    }

    pub(crate) fn with_shard<R>(&self, key: Key, f: impl FnOnce(&mut TableShard) -> R) -> R {
        self.shards[sharding::shard_of(key.caller, self.shards.len())].with(f)
    }

    /// Counts usage as lost, and queues it for the log.
    pub(crate) fn record_lost(
        &self,
        cause: LossCause,
        lost: impl IntoIterator<Item = PendingUsage>,
    ) {
        for usage in lost {
            self.losses.with(|losses| losses.record(cause, usage));
        }
    }

    /// Adds a sum to its shard's table, evicting another if necessary. Returns false if the table is full of sums in
    /// flight.
    pub(crate) fn add_unwritten(
        &self,
        sum: &mut UnwrittenSum,
        is_sending: bool,
        now: ClusterTime,
    ) -> bool {
        self.with_shard(sum.key, |shard| {
            let evicted = shard.unwritten.evict_for(sum, now);
            self.record_lost(LossCause::Overflow, evicted.iter().map(|sum| sum.usage(false)));
            for sum in &evicted {
                shard.degraded.track_lost(sum);
            }

            let stored_empty_at = shard.cache.get(&sum.key).map(|record| record.empty_at);
            shard.unwritten.add(sum, is_sending, stored_empty_at, now)
        })
    }

    /// The store shard that holds a caller's records.
    pub(crate) fn store_shard_of(&self, caller: Caller) -> StoreShard {
        StoreShard::of(caller, self.epochs.len())
    }

    /// The store shards in which a lane may start a background call.
    pub(crate) fn ready_shards(&self, lane: Lane, now: MonoTime) -> ReadyShards {
        self.pacer.with(|pacer| pacer.ready_shards(lane, now))
    }

    /// Whether a lane may start a background call in one store shard.
    pub(crate) fn is_ready(&self, lane: Lane, store_shard: StoreShard, now: MonoTime) -> bool {
        self.pacer.with(|pacer| pacer.is_ready(lane, store_shard, now))
    }

    /// The newest epoch of a shard.
    pub(crate) fn epoch_of(&self, store_shard: StoreShard) -> Option<StoreEpoch> {
        let epoch = self.epochs.get(store_shard.index())?.epoch.load(Ordering::Acquire);
        (epoch > 0).then_some(StoreEpoch(epoch))
    }

    /// Whether this node has seen a later epoch of the shard that stores `key`.
    pub(crate) fn is_superseded(&self, key: Key, epoch: StoreEpoch) -> bool {
        self.epoch_of(self.store_shard_of(key.caller)).is_some_and(|newest| epoch < newest)
    }

    /// Whether a shard's epoch has changed since this node started.
    pub(crate) fn has_new_epoch(&self, store_shard: StoreShard) -> bool {
        self.epochs
            .get(store_shard.index())
            .is_some_and(|seen| seen.is_successor.load(Ordering::Acquire))
    }

    /// Whether all of this node's cached `strict` records were written into an epoch.
    pub(crate) fn is_restored(&self, store_shard: StoreShard, epoch: StoreEpoch) -> bool {
        let seen = self.epochs.get(store_shard.index());
        seen.is_some_and(|seen| seen.restored.load(Ordering::Acquire) == epoch.0)
    }

    /// A limit's spec in this cluster for the caller of a record, or `None` for a concurrency limit.
    pub(crate) fn spec_for(&self, limit: &Limit, caller: Caller) -> Option<LimitSpec> {
        LimitSpec::of(limit, caller, self.regions.share_limits())
    }

    /// The spec of a planned limit, or `None` for a concurrency limit.
    pub(crate) fn spec_of(&self, plan: &PlannedLimit) -> Option<LimitSpec> {
        self.spec_for(plan.limit(), plan.key.caller)
    }

    /// The record of a planned limit in its window; `None` for a concurrency limit.
    pub(crate) fn record_of(&self, plan: &PlannedLimit) -> Option<RecordWindow> {
        let spec = self.spec_of(plan)?;
        Some(RecordWindow { key: plan.key, spec, window_id: plan.window_id })
    }

    /// Builds an operation that makes no decision, and therefore only needs the limit's spec.
    pub(crate) fn operation_on(
        &self,
        record: RecordWindow,
        op_kind: OpKind,
        now: MonoTime,
    ) -> Operation {
        let RecordWindow { key, spec, window_id } = record;
        let clock = self.clock.with(|clock| clock.store_offset(now));
        let bounds =
            WindowValidity::of(spec.window, window_id, clock).with_retention(spec.is_strict());
        let limit_kind = spec.meter_rule(bounds.starts).map_or(LimitKind::Count, LimitKind::Meter);
        let quota = if spec.is_global() { spec.quota } else { 0 };
        Operation { quota, ..bounds.operation(key, limit_kind, op_kind) }
    }

    /// The deadline of a command that is built now, by the store's clock. There is none if that clock is unknown.
    pub(crate) fn command_deadline(&self, store_time: Option<StoreTime>) -> StoreTime {
        let until =
            store_time.zip(self.settings.max_call_time).map(|(store_time, max)| store_time + max);
        until.unwrap_or(StoreTime(u64::MAX))
    }

    /// Returns the next SplitMix64 output, which is distinct for every call.
    pub(crate) fn next_random(&self) -> u64 {
        let step = 0x9e37_79b9_7f4a_7c15_u64;
        let mut z = self.random.fetch_add(step, Ordering::Relaxed).wrapping_add(step);
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// A new unique id for a hold.
    pub(crate) fn hold_id(&self) -> HoldId {
        HoldId((self.next_random() >> 11).max(1))
    }

    /// The ID of a report without an idempotency key, which the store remembers for `ttl`.
    pub(crate) fn random_idempotency(&self, ttl: Micros) -> Idempotency {
        Idempotency::new(RequestId([self.next_random(), self.next_random()]), ttl)
    }

    /// Records the possible difference between stored usage and the usage acknowledged to clients.
    pub(crate) fn count_uncertain(&self, units: u64) {
        self.uncertain_units.fetch_add(units, Ordering::Relaxed);
    }

    /// Returns `condition`, and counts the invariant as broken if it is false.
    pub(crate) fn check_invariant(&self, invariant: Invariant, condition: bool) -> bool {
        if !condition {
            assert!(!self.settings.strict_invariants, "{invariant} is broken");
            self.broken.with(|broken| *broken.entry(invariant).or_default() += 1);
        }
        condition
    }
}
