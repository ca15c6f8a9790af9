//! Rereads and replicates records that the store changed without any node seeing a reply.
//!
//! This happens when a hold expires, a two-phase commit rolls back, or a reply is lost. If the queue is full or this
//! node stops, anti-entropy picks up the change.
//!
//! A refresh also reports a caller's denials to the store, since the next window's shares depend on demand.

use alloc::{collections::BTreeMap, vec::Vec};

use super::StoreSync;
use crate::{
    check::plan::PlannedLimit,
    engine::{DueCommand, state::store_pacer::Lane},
    ids::{Key, LimitId},
    limit_queue::LimitQueue,
    lock::{Lock, LockFamily},
    memory,
    node_tables::RecordWindow,
    policy::LimitSpec,
    store::{
        MAX_CALL_COST, MAX_COUNT, OpKind, Operation, StoreCommand, StoreShard, TwoPhaseCommit,
    },
    time::{Micros, MonoTime, WindowId},
};

/// The delay between a reservation's expiry and its refresh, to allow for clock skew.
pub(crate) const RECHECK_DELAY: Micros = Micros::from_millis(500);

/// The maximum number of queued refreshes.
const MAX_WAITING: usize = 65_536;
/// A limit with fewer refreshes than this is not the reason for a full queue.
const FEW_WAITING: usize = 1_024;
/// Times are rounded up to this, so that a busy key is refreshed once for many holds.
const TICK: Micros = Micros::from_millis(250);
/// Denials are batched for the window length divided by this, clamped between [`TICK`] and [`MAX_DENIALS_TICK`].
const DENIALS_TICKS: u64 = 60;
const MAX_DENIALS_TICK: Micros = Micros::from_secs(5);

/// The records of a command.
#[derive(Debug)]
pub(crate) struct PendingRefresh(pub(super) Vec<(RecordWindow, Refresh)>);

/// The refresh of one record.
#[derive(Debug, Clone, Copy)]
pub(super) struct Refresh {
    spec: LimitSpec,
    /// Whether counts may have changed. If not, the refresh only reports denials, and losing it needs no anti-entropy.
    pub(super) has_counts: bool,
    denied: u64,
}

/// The records to refresh.
#[derive(Debug, Default)]
pub(crate) struct RefreshQueue {
    scheduled: BTreeMap<(MonoTime, Key, WindowId), Refresh>,
    /// No queue is empty.
    due: BTreeMap<StoreShard, LimitQueue<(RecordWindow, Refresh)>>,
    /// The number of scheduled or due refreshes of each limit.
    lengths: BTreeMap<LimitId, usize>,
    pub(super) calls: usize,
}

impl RefreshQueue {
    /// Whether there may be count changes that have not been replicated.
    pub(crate) fn has_counts(&self) -> bool {
        let due = self.due.values().flat_map(LimitQueue::iter).map(|(_, refresh)| refresh);
        self.calls > 0 || self.scheduled.values().chain(due).any(|refresh| refresh.has_counts)
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        memory::of_tree(&self.scheduled)
            + self.due.values().map(LimitQueue::memory_bytes).sum::<usize>()
    }

    fn len(&self) -> usize {
        self.scheduled.len() + self.due.values().map(LimitQueue::len).sum::<usize>()
    }

    /// Callers control the number of denials, so a quarter of the queue is reserved for other limits, and another for
    /// expired holds.
    fn accepts_denial(&self, limit: LimitId) -> bool {
        let has_few = self.lengths.get(&limit).is_none_or(|len| *len < FEW_WAITING);
        self.len() < if has_few { MAX_WAITING / 4 * 3 } else { MAX_WAITING / 2 }
    }

    fn schedule(&mut self, at: MonoTime, record: RecordWindow) -> &mut Refresh {
        self.scheduled.entry((at, record.key, record.window_id)).or_insert_with(|| {
            *self.lengths.entry(record.key.limit).or_default() += 1;
            Refresh { spec: record.spec, has_counts: false, denied: 0 }
        })
    }

    fn next_scheduled(&self) -> Option<MonoTime> {
        self.scheduled.keys().next().map(|(at, ..)| *at)
    }

    /// Queues the refreshes that have become due.
    fn advance(&mut self, now: MonoTime, store_shards: usize) {
        while let Some(first) = self.scheduled.first_entry().filter(|first| first.key().0 <= now) {
            let ((_, key, window_id), refresh) = first.remove_entry();
            let record = RecordWindow { key, spec: refresh.spec, window_id };
            let due = self.due.entry(StoreShard::of(key.caller, store_shards)).or_default();
            due.push_back(key.limit, (record, refresh));
        }
    }
}

impl<L: LockFamily> StoreSync<L> {
    /// Schedules a refresh shortly after `at`, if other regions need the record's counts.
    pub(crate) fn refresh_at(&self, at: MonoTime, record: RecordWindow) {
        if record.spec.is_global() && self.peers.has_any() {
            self.refreshes.with(|queue| {
                if queue.len() < MAX_WAITING {
                    queue.schedule(at.next_tick(TICK), record).has_counts = true;
                }
            });
        }
    }

    /// Schedules a write of `denied` units, plus any denials that the key's forecast has accumulated by then.
    pub(crate) fn report_denials(&self, now: MonoTime, record: RecordWindow, denied: u64) {
        let ticks = record.spec.window.nominal_length().divided_by(DENIALS_TICKS).0 / TICK.0;
        let due = now.next_tick(TICK.times(ticks).clamp(TICK, MAX_DENIALS_TICK));
        let is_next = self.refreshes.with(|queue| {
            let is_next = queue.next_scheduled().is_none_or(|first| due < first);
            if queue.accepts_denial(record.key.limit) {
                let known = queue.schedule(due, record);
                known.denied = known.denied.saturating_add(denied);
            }
            is_next
        });
        if is_next {
            self.peers.pacing.want_store();
        }
    }

    /// Like [`refresh_at`](Self::refresh_at), for the record of a planned limit.
    pub(crate) fn refresh_limit(&self, at: MonoTime, plan: &PlannedLimit) {
        if let Some(record) = self.node.record_of(plan) {
            self.refresh_at(at, record);
        }
    }

    /// Refreshes the records of a two-phase commit that did not admit its check, since other regions may have received
    /// a hold's charge. A rollback can fail silently, so this waits until the holds have expired.
    pub(crate) fn refresh_after_rollback(&self, now: MonoTime, planned: &[PlannedLimit]) {
        let mut store_shards = planned.iter().map(|plan| self.node.store_shard_of(plan.key.caller));
        let is_two_phase =
            store_shards.next().is_some_and(|first| store_shards.any(|other| other != first));
        if is_two_phase {
            // Round up, so that repeated denials of a key share one refresh.
            let expired = (now + TwoPhaseCommit::HOLDS_FOR + RECHECK_DELAY)
                .next_tick(TwoPhaseCommit::HOLDS_FOR);
            for plan in planned {
                if self.refreshes.with(|queue| queue.accepts_denial(plan.key.limit)) {
                    self.refresh_limit(expired, plan);
                }
            }
        }
    }

    /// When the next command of refreshes is due.
    pub(crate) fn next_refresh(&self, now: MonoTime) -> Option<MonoTime> {
        let ready = self.node.ready_shards(Lane::Refresh, now);
        self.refreshes.with(|queue| {
            ready.first_in(&queue.due).map(|_| now).or_else(|| queue.next_scheduled())
        })
    }

    /// The next command of refreshes, if one is due.
    pub(crate) fn poll_refresh(&self, now: MonoTime) -> DueCommand<PendingRefresh> {
        let ready = self.node.ready_shards(Lane::Refresh, now);
        let mut operations = Vec::new();
        let records = self.refreshes.with(|queue| {
            queue.advance(now, self.node.epochs.len());
            let store_shard = ready.first_in(&queue.due)?;
            let waiting = queue.due.get_mut(&store_shard)?;
            let mut records = Vec::new();
            let mut cost = 0;
            while cost < MAX_CALL_COST
                && let Some((record, refresh)) = waiting.pop()
            {
                queue.lengths.entry(record.key.limit).and_modify(|len| *len -= 1);
                let operation = self.node.operation_on(record, OpKind::Refresh, now);
                cost += operation.cost();
                operations.push(Operation { denied: refresh.denied, ..operation });
                records.push((record, refresh));
            }

            if waiting.is_empty() {
                queue.due.remove(&store_shard);
            }
            queue.lengths.retain(|_, len| *len > 0);
            queue.calls += 1;
            Some(records)
        })?;

        for Operation { key, denied, .. } in &mut operations {
            let of_forecast = self.node.with_shard(*key, |shard| shard.hot_keys.take_denied(key));
            *denied = denied.saturating_add(of_forecast).min(MAX_COUNT);
        }
        Some((StoreCommand::new(operations), PendingRefresh(records)))
    }
}
