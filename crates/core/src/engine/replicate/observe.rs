//! Caches each store reply, marks its change for replication, and restores entries that the store has evicted.

use core::sync::atomic::Ordering;

use super::{
    StoreSync,
    merge_queue::MergeReason,
    unseen_changes::{PendingRefresh, Refresh},
};
use crate::{
    check::plan::PlannedLimit,
    engine::{StoreResult, state::store_pacer::Pace},
    lock::{Lock, LockFamily},
    node_tables::{CallTime, Extent, Observation, RecordWindow, ReplySource},
    policy::Limit,
    store::{Entry, EpochTag, StoreReply},
    store_guard::StoreFailure,
    time::{Micros, MonoTime, WindowId},
};

/// The usage at which a key's demand starts being tracked. For small limits, a quarter of the quota is enough.
const MIN_HOT_USAGE: u64 = 8;
/// The greatest age of another region's counts in normal operation.
const MAX_STALENESS: Micros = Micros::from_millis(500);

impl<L: LockFamily> StoreSync<L> {
    /// Handles a reply for one record. `limit` is set if the reply is for a client request.
    ///
    /// Returns false and ignores the reply if it concerns a `strict` record in an epoch that has ended. The region may
    /// already have recovered without that write, so the node must neither admit a request nor announce a transfer.
    pub(crate) fn observe(&self, seen: &Observation<'_>, limit: Option<&Limit>) -> bool {
        if seen.reply.entries.is_full(seen.record.window_id) {
            self.full_records.fetch_add(1, Ordering::Relaxed);
        }
        if self.node.settings.max_cached == 0 {
            return true;
        }
        let (RecordWindow { key, spec, .. }, now) = (seen.record, seen.time.now);
        let store_shard = self.node.store_shard_of(key.caller);
        let has_peers = self.peers.has_any();
        let may_be_hot =
            has_peers && !matches!(seen.source, ReplySource::Peek | ReplySource::Repair);
        let hot_window = if may_be_hot { self.hot_window(seen, limit) } else { None };

        let follow_up = self.node.with_shard(key, |shard| {
            // Read under the lock: either the new epoch is visible, or its restore has yet to scan this shard.
            let epoch = self.node.epoch_of(store_shard).map(EpochTag::of);
            if spec.is_strict() && seen.is_late(epoch) {
                return None;
            }
            if let Some(length) = hot_window {
                shard.hot_keys.watch(&key, spec, length, now);
            }
            // Changes made before the first connection reach no outbox, but make this node request anti-entropy.
            Some(shard.observe(seen, epoch, has_peers || self.node.settings.expects_peers))
        });
        let Some(follow_up) = follow_up else {
            if matches!(seen.source, ReplySource::Change(_)) {
                // If the write has survived, the other regions still need it.
                self.refresh_at(now, seen.record);
            }
            return false;
        };

        if follow_up.has_unsent {
            self.peers.track_change(now);
        }
        if !follow_up.restore.is_empty() {
            self.merges.with(|queue| {
                for change in follow_up.restore {
                    queue.push(store_shard, change, MergeReason::Lost);
                }
            });
            self.peers.pacing.want_store();
        }
        true
    }

    /// Returns the limit's window length if a reply shows that the key needs a forecast. Most keys never do.
    fn hot_window(&self, seen: &Observation<'_>, limit: Option<&Limit>) -> Option<Micros> {
        let (RecordWindow { spec, window_id, .. }, reply) = (seen.record, seen.reply);
        let capacity = limit.map_or(spec.quota, Limit::ceiling);
        let length = limit.map_or(spec.window, |limit| limit.window).nominal_length();
        let used = reply.status.map_or(reply.total(), |status| status.used);
        let is_hot = if spec.is_strict() {
            let has_transfers = reply.entries.of(window_id).any(Entry::is_transfer);
            let elapsed = seen.time.cluster.since(spec.window.start(window_id));
            let is_busy = MAX_STALENESS.times(used) >= elapsed;
            let may_run_out =
                3 * self.node.regions.count() as u64 * (reply.local_usage(window_id) + 1)
                    >= capacity;
            has_transfers
                || used >= MIN_HOT_USAGE.min(capacity / 4).max(1) && (is_busy || may_run_out)
        } else {
            // A forecast only helps if, at the limit's maximum rate, at least one unit can be in flight between
            // regions.
            let may_be_in_flight =
                u128::from(spec.quota) * u128::from(MAX_STALENESS.0) >= u128::from(length.0);
            limit.is_some_and(Limit::is_eventual)
                && may_be_in_flight
                && used >= (capacity / 4).max(1)
                && reply.entries.all().iter().any(|entry| !entry.is_local())
        };
        is_hot.then_some(length)
    }

    /// Counts a denied request as demand in window `id`, if other regions base their decisions on it.
    pub(crate) fn track_denied_demand(&self, now: MonoTime, plan: &PlannedLimit, id: WindowId) {
        // A request that can never pass is not demand, so no region needs to reserve units for it.
        if plan.cost == 0 || plan.cost > plan.limit().capacity() {
            return;
        }
        let is_steady = self.node.with_shard(plan.key, |shard| {
            let forecast = shard.hot_keys.touch(&plan.key, now)?;
            forecast.handle_denial(now, plan.cost);
            Some(forecast.is_steady())
        });
        // A steady caller's denials piggyback on its next check. After a burst, there may be no further check in the
        // window.
        if is_steady != Some(true)
            && self.peers.demand_cap_duration(plan.limit()) > Micros::ZERO
            && let Some(spec) = self.node.spec_of(plan)
        {
            let record = RecordWindow { key: plan.key, spec, window_id: id };
            self.report_denials(now, record, if is_steady.is_some() { 0 } else { plan.cost });
        }
    }

    /// Handles the result of a refresh command.
    pub(crate) fn handle_refreshed(
        &self,
        time: CallTime,
        pending: PendingRefresh,
        result: &StoreResult,
    ) -> Pace {
        let mut pace = Pace::Continue;
        self.refreshes.with(|queue| queue.calls -= 1);
        let is_over = |of: RecordWindow| of.window_id.next() < of.spec.window.id_at(time.cluster);
        for (at, (record, Refresh { has_counts, .. })) in pending.0.into_iter().enumerate() {
            match result {
                Ok(StoreReply::Done { operations, .. }) => {
                    let Some(reply) = operations.get(at) else { continue };
                    if !reply.passes {
                        // More holds have expired than one operation can release.
                        self.refresh_at(time.now, record);
                    }
                    let source = ReplySource::Change(Extent::Region);
                    self.observe(&Observation { record, reply, source, time }, None);
                }
                Err(StoreFailure::Record | StoreFailure::Full) | Ok(_) => {}
                Err(_) if !has_counts || is_over(record) => {}
                Err(_) => {
                    self.refresh_at(time.now, record);
                    pace = Pace::BackOff;
                }
            }
        }
        pace
    }
}
