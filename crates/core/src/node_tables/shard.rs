//! One shard of a node's tables. All limits of a caller are in one shard, behind one lock.

use alloc::vec::Vec;

use super::{
    Change, Extent,
    cache::{CachedRecord, RecordCache, local_entries},
    fallback::FallbackShares,
    unwritten::UnwrittenSums,
};
use crate::{
    forecast::HotKeys,
    ids::Key,
    policy::{Counting, LimitSpec},
    store::{Entry, EpochTag, OperationReply},
    time::{ClusterTime, Micros, MonoTime, WindowId},
};

/// A shard tracks one hot key for this many cached records.
const RECORDS_PER_HOT_KEY: usize = 16;
/// Minimum number of callers that a shard can track during a store outage, even with the cache disabled.
const MIN_FALLBACK_KEYS: usize = 1_024;

/// The kind of operation that produced a reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplySource {
    /// A peek. The local counts in its reply have not been written to the store.
    Peek,
    /// A merge of recent remote usage, usually for a caller that this node never serves.
    Merge,
    /// A merge from anti-entropy, read repair or a restore, which says nothing about current demand.
    Repair,
    /// An operation that has changed no count, except by ending expired holds.
    Denial,
    /// An operation that has changed these entries.
    Change(Extent),
}

/// One window of a key's record, with its limit's spec.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RecordWindow {
    pub(crate) key: Key,
    pub(crate) spec: LimitSpec,
    pub(crate) window_id: WindowId,
}

/// When a store call was sent, and when its reply arrived in monotonic and cluster time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CallTime {
    pub(crate) sent_at: MonoTime,
    /// An estimate of when the store ran it, which is later if it waited in the scheduler.
    pub(crate) ran_at: MonoTime,
    pub(crate) now: MonoTime,
    pub(crate) cluster: ClusterTime,
}

/// A store's reply about one record.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Observation<'a> {
    pub(crate) record: RecordWindow,
    pub(crate) reply: &'a OperationReply,
    pub(crate) source: ReplySource,
    pub(crate) time: CallTime,
}

impl Observation<'_> {
    /// Whether the reply comes from another epoch than the newest one that the node has seen.
    pub(crate) fn is_late(&self, newest: Option<EpochTag>) -> bool {
        self.reply.epoch != EpochTag::NONE
            && newest.is_some_and(|newest| newest != self.reply.epoch)
    }

    /// Whether the store has no usage of this key from any region.
    fn is_unused(&self) -> bool {
        let reply = self.reply;
        // A bucket's level can outlive its entries, as that of a long ban does.
        let has_level = matches!(self.record.spec.counting, Counting::Bucket { .. })
            && reply.status.is_some_and(|status| status.used > 0);
        !has_level && reply.total() == 0 && reply.previous.net() == 0 && reply.entries.is_empty()
    }

    /// Whether the key deserves a new cache slot. `current` is the entry that the store charges.
    fn is_worth_caching(&self, current: &Entry, is_hot: bool) -> bool {
        let spec = &self.record.spec;
        match self.source {
            ReplySource::Change(_) => !current.is_empty() || !self.is_unused(),
            // A denied client could otherwise evict real callers by making up keys.
            ReplySource::Denial => !self.is_unused() || current.counts.used > 0,
            ReplySource::Peek => false,
            // Rebalancing a hot key needs the other regions' entries, even without local requests.
            ReplySource::Merge | ReplySource::Repair => {
                (is_hot && spec.is_strict()) || self.reply.total() > spec.quota
            }
        }
    }

    /// Merges the reply and its `local` entries into the cached record. Returns which entries to replicate.
    fn merge_entries(
        &self,
        record: &mut CachedRecord,
        local: [Entry; 2],
        is_hot: bool,
    ) -> Option<Extent> {
        self.reply.entries.all().iter().for_each(|entry| record.entries.merge(*entry));
        if self.source == ReplySource::Peek {
            // The store has not written the local counts that a peek shows.
            return None;
        }

        let [mut current, previous] = local;
        let extent = self.extent_to_send(record, &current, is_hot);
        if is_hot && extent.is_some() {
            // Other regions need the time to derive this region's demand.
            current.at = self.time.cluster;
        }

        record.entries.merge(current);
        record.entries.merge(previous);
        record.epoch = current.epoch;
        record.seen_at = self.time.now;
        extent
    }

    /// The window of a late refund that has to be replicated. `record` must not include the reply yet.
    fn new_late_refund(&self, record: &CachedRecord) -> Option<WindowId> {
        let is_new = |entry: &&Entry| {
            entry.is_late_refund()
                && entry.is_local()
                // The store chose the window, and its clock may have jumped.
                && entry.window_id <= record.spec.window.id_at(self.time.cluster).next()
                && record.entries.find(entry).is_none_or(|known| known.counts.refunded < entry.counts.refunded)
        };
        self.reply.entries.all().iter().rfind(is_new).map(|entry| entry.window_id)
    }

    /// Chooses the entries to replicate. `record` must not include `current` yet.
    fn extent_to_send(
        &self,
        record: &CachedRecord,
        current: &Entry,
        is_hot: bool,
    ) -> Option<Extent> {
        let extent = match self.source {
            ReplySource::Change(extent) => Some(extent),
            ReplySource::Denial => {
                // Even a denial refunds expired holds, and forecasts of a hot key include its denials.
                let known_refunds =
                    record.present(self.record.window_id).map_or(0, |known| known.counts.refunded);
                (is_hot || current.counts.refunded > known_refunds).then_some(Extent::Present)
            }
            ReplySource::Peek | ReplySource::Merge | ReplySource::Repair => None,
        };

        let has_changed_epoch = record.epoch != current.epoch && !record.entries.is_empty();
        // A failover must not replicate every quiet caller.
        let may_stay_local = extent == Some(Extent::UnlessQuiet) && record.unsent.is_none();
        if !has_changed_epoch || may_stay_local {
            return extent;
        }

        // The previous epoch's last change may still be unsent, and `Present` no longer covers it.
        let unsent = record.unsent.map(|(_, extent)| extent);
        extent.or(unsent).map(|extent| extent.max(Extent::Region))
    }

    /// Adds a new epoch's first usage to the cached level of a bucket that the store has lost. Neither level includes
    /// the other, and the restore would keep only the higher one. `record` must not include `current` yet.
    fn add_to_lost_level(&self, record: &mut CachedRecord, current: &Entry) {
        let spec = &self.record.spec;
        let is_first = self.source != ReplySource::Peek && record.entries.find(current).is_none();
        if is_first
            && matches!(spec.counting, Counting::Bucket { .. })
            && let Some(status) = self.reply.status
        {
            let windows = current.counts.net() as f64 / spec.quota.max(1) as f64;
            let drain_time = Micros((windows * spec.window.nominal_length().0 as f64) as u64);
            record.empty_at += drain_time.min(status.reset);
        }
    }

    /// Caches the time at which a bucket will have drained.
    fn update_level(&self, record: &mut CachedRecord, is_lost: bool) {
        let CallTime { ran_at, now, cluster, .. } = self.time;
        if let (Some(status), Counting::Bucket { .. }) =
            (self.reply.status, self.record.spec.counting)
        {
            let empty_at = cluster - now.since(ran_at) + status.reset;
            // After a loss the store's level is too low, and the restore needs the cached one.
            record.empty_at = if is_lost { record.empty_at.max(empty_at) } else { empty_at };
        }
    }
}

/// Work triggered by an observation.
#[derive(Debug, Default)]
pub(crate) struct FollowUp {
    /// Whether a change waits to be sent.
    pub(crate) has_unsent: bool,
    /// Copies to restore because the store has lost them.
    pub(crate) restore: Vec<Change>,
}

/// One shard of a node's tables.
#[derive(Debug)]
pub(crate) struct TableShard {
    pub(crate) cache: RecordCache,
    /// Keys whose demand is tracked.
    pub(crate) hot_keys: HotKeys,
    /// Shares of limits while the store is unavailable.
    pub(crate) degraded: FallbackShares,
    /// Usage admitted from those shares and not yet written to the store.
    pub(crate) unwritten: UnwrittenSums,
}

impl TableShard {
    /// An empty shard that caches `max_cached` records.
    pub(crate) fn new(max_cached: usize) -> Self {
        Self {
            cache: RecordCache::new(max_cached),
            hot_keys: HotKeys::new(max_cached.div_ceil(RECORDS_PER_HOT_KEY)),
            degraded: FallbackShares::new(max_cached.max(MIN_FALLBACK_KEYS)),
            unwritten: UnwrittenSums::new(4 * max_cached.max(MIN_FALLBACK_KEYS)),
        }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.cache.memory_bytes()
            + self.hot_keys.memory_bytes()
            + self.degraded.memory_bytes()
            + self.unwritten.memory_bytes()
    }

    /// A record's *unstored* usage: the unwritten and lost units, which only this node knows, minus its queued refunds.
    pub(crate) fn unstored(&self, record: &RecordWindow, now: ClusterTime) -> u64 {
        let unwritten = self.unwritten.units(record.key, &record.spec, record.window_id, now);
        self.degraded.unstored(record, unwritten)
    }

    /// Cancels up to `units` of unstored usage, except what is being written. Returns how many it has cancelled.
    pub(crate) fn cancel(&mut self, record: &RecordWindow, units: u64, now: ClusterTime) -> u64 {
        let RecordWindow { key, spec, window_id } = *record;
        let unwritten = self.unwritten.cancel(key, &spec, window_id, units, now);
        unwritten + self.degraded.cancel_lost(record, units - unwritten)
    }

    /// Merges a reply into the cache. `epoch` is the newest epoch of the record's store. Changes are queued only if
    /// `has_peers` is set.
    pub(crate) fn observe(
        &mut self,
        seen: &Observation<'_>,
        epoch: Option<EpochTag>,
        has_peers: bool,
    ) -> FollowUp {
        let Observation { record: RecordWindow { key, spec, window_id }, reply, source, .. } =
            *seen;
        let CallTime { sent_at, now, cluster, .. } = seen.time;
        let local = local_entries(window_id, reply);
        let [current, _] = &local;
        let is_hot = self.hot_keys.get(&key).is_some();
        if !seen.is_worth_caching(current, is_hot) && self.cache.get(&key).is_none() {
            return FollowUp::default();
        }
        // Anti-entropy must not make a single-use key look like a returning caller.
        let is_request = source != ReplySource::Repair;
        let Some(record) = self.cache.entry(&key, spec, window_id, is_request) else {
            return FollowUp::default();
        };

        // A loss shows only in the difference between the cache and the reply, so look before merging them.
        let has_lost_level =
            record.epoch != current.epoch && record.empty_at > cluster && seen.is_unused();
        // A late reply from the previous epoch has counts that the restore may have passed already.
        let is_lost = seen.is_late(epoch)
            || has_lost_level
            || record.is_lost_in(reply, current, sent_at, cluster);
        if is_lost && !seen.is_late(epoch) {
            seen.add_to_lost_level(record, current);
        }

        let late_refund = seen.new_late_refund(record).map(|id| (id, Extent::Region));
        let extent = seen.merge_entries(record, local, is_hot);
        seen.update_level(record, is_lost);
        if matches!(source, ReplySource::Change(_) | ReplySource::Denial) {
            // A merge carries its sender's quota, which may be outdated.
            record.spec = spec;
        }

        // Schedule the restore, the forecast and replication.
        let mut follow_up = FollowUp::default();
        // No later reply may come, so a late charge cannot wait for the next restore that is allowed.
        let is_late_change = seen.is_late(epoch) && matches!(source, ReplySource::Change(_));
        if is_lost && (record.may_restore(now) || is_late_change) {
            follow_up.restore.extend(record.copies(key.caller, cluster));
        }
        if is_hot && let Some(forecast) = self.hot_keys.touch(&key, now) {
            forecast.observe(&record.entries, cluster);
        }
        if record.may_need_extra_slots() {
            self.cache.recount(&key);
        }
        let changes = [extent.map(|extent| (window_id, extent)), late_refund];
        for (window_id, extent) in
            changes.into_iter().flatten().filter(|_| has_peers && spec.is_global())
        {
            self.cache.mark_unsent(&key, window_id, extent);
            follow_up.has_unsent = true;
        }
        self.cache.trim();
        follow_up
    }

    /// Caches the local usage in a stored response, which has none of the record's other entries.
    pub(crate) fn observe_replay(
        &mut self,
        now: MonoTime,
        record: RecordWindow,
        reply: &OperationReply,
    ) {
        let RecordWindow { key, spec, window_id } = record;
        let [usage, _] = local_entries(window_id, reply);
        if let Some(cached) = self.cache.entry(&key, spec, window_id, true) {
            cached.entries.merge(usage);
            cached.seen_at = now;
        }
        self.cache.trim();
    }

    /// Incrementally removes expired entries. Counts are dropped only if `may_forget` says that the clock is reliable.
    pub(crate) fn sweep(&mut self, now: MonoTime, cluster: ClusterTime, may_forget: bool) {
        self.hot_keys.sweep(now);
        if may_forget {
            self.cache.sweep(cluster);
            self.degraded.sweep(now, cluster);
        }
    }
}
