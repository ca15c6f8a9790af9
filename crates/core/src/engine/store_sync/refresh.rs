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
    engine::{
        DueCommand, StoreResult,
        reservations::RECHECK_DELAY,
        store_pacer::{Lane, Pace, ReadyShards},
    },
    guard::{Guard, GuardFamily},
    ids::Key,
    memory,
    node_tables::{CallTime, Extent, Observation, RecordWindow, ReplySource},
    policy::LimitSpec,
    store::{
        MAX_CALL_COST, MAX_COUNT, OpKind, Operation, StoreCommand, StoreReply, StoreShard,
        TwoPhaseCommit,
    },
    store_guard::StoreFailure,
    time::{Micros, MonoTime, WindowId},
};

/// The maximum number of queued refreshes.
const MAX_WAITING: usize = 65_536;
/// Times are rounded up to this, so that a busy key is refreshed once for many holds.
const TICK: Micros = Micros::from_millis(250);
/// Denials are batched for the window length divided by this, clamped between [`TICK`] and [`MAX_DENIALS_TICK`].
const DENIALS_TICKS: u64 = 60;
const MAX_DENIALS_TICK: Micros = Micros::from_secs(5);

/// The records of a command.
#[derive(Debug)]
pub(crate) struct PendingRefresh(Vec<(RecordWindow, Refresh)>);

/// The refresh of one record.
#[derive(Debug, Clone, Copy)]
struct Refresh {
    spec: LimitSpec,
    /// Whether counts may have changed. If not, the refresh only reports denials, and losing it needs no anti-entropy.
    has_counts: bool,
    denied: u64,
}

/// The records to refresh, by store shard and time.
#[derive(Debug, Default)]
pub(crate) struct RefreshQueue {
    due: BTreeMap<StoreShard, BTreeMap<(MonoTime, Key, WindowId), Refresh>>,
    calls: usize,
}

impl RefreshQueue {
    /// Whether there may be count changes that have not been replicated.
    pub(crate) fn has_counts(&self) -> bool {
        self.calls > 0
            || self.due.values().flat_map(BTreeMap::values).any(|refresh| refresh.has_counts)
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.due.values().map(memory::of_tree).sum()
    }

    fn len(&self) -> usize {
        self.due.values().map(BTreeMap::len).sum()
    }

    /// The time and shard of the earliest refresh in a ready shard.
    fn earliest(&self, ready: &ReadyShards) -> Option<(MonoTime, StoreShard)> {
        let shards = self.due.iter().filter(|(shard, _)| ready.contains(**shard));
        shards.filter_map(|(shard, due)| Some((due.keys().next()?.0, *shard))).min()
    }
}

impl<G: GuardFamily> StoreSync<G> {
    /// Schedules a refresh shortly after `at`, if other regions need the record's counts.
    pub(crate) fn refresh_at(&self, at: MonoTime, record: RecordWindow) {
        let RecordWindow { key, spec, window_id } = record;
        if spec.is_global() && self.peers.has_any() {
            let slot = (at.next_tick(TICK), key, window_id);
            let store_shard = self.node.store_shard_of(key.caller);
            self.refreshes.with(|queue| {
                if queue.len() < MAX_WAITING {
                    let new = Refresh { spec, has_counts: true, denied: 0 };
                    queue
                        .due
                        .entry(store_shard)
                        .or_default()
                        .entry(slot)
                        .or_insert(new)
                        .has_counts = true;
                }
            });
        }
    }

    /// Schedules a write of `denied` units, plus any denials that the key's forecast has accumulated by then.
    pub(crate) fn report_denials(&self, now: MonoTime, record: RecordWindow, denied: u64) {
        let RecordWindow { key, spec, window_id } = record;
        let ticks = spec.window.nominal_length().divided_by(DENIALS_TICKS).0 / TICK.0;
        let due = now.next_tick(TICK.times(ticks).clamp(TICK, MAX_DENIALS_TICK));
        let is_next = self.refreshes.with(|queue| {
            let store_shard = self.node.store_shard_of(key.caller);
            let first = queue.due.get(&store_shard).and_then(|due| due.keys().next());
            let is_next = first.is_none_or(|(first, ..)| due < *first);
            // Callers control the number of denials, so reserve half the queue for expired holds.
            if queue.len() < MAX_WAITING / 2 {
                let new = Refresh { spec, has_counts: false, denied: 0 };
                let slot = (due, key, window_id);
                let known = queue.due.entry(store_shard).or_default().entry(slot).or_insert(new);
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
        // As with denials, leave capacity for expired reservations.
        if is_two_phase && self.refreshes.with(|queue| queue.len() < MAX_WAITING / 2) {
            // Round up, so that repeated denials of a key share one refresh.
            let expired = (now + TwoPhaseCommit::HOLDS_FOR + RECHECK_DELAY)
                .next_tick(TwoPhaseCommit::HOLDS_FOR);
            planned.iter().for_each(|plan| self.refresh_limit(expired, plan));
        }
    }

    /// When the next command of refreshes is due.
    pub(crate) fn next_refresh(&self, now: MonoTime) -> Option<MonoTime> {
        let ready = self.node.ready_shards(Lane::Refresh, now);
        self.refreshes.with(|queue| queue.earliest(&ready)).map(|(due, _)| due)
    }

    /// The next command of refreshes, if one is due.
    pub(crate) fn poll_refresh(&self, now: MonoTime) -> DueCommand<PendingRefresh> {
        let ready = self.node.ready_shards(Lane::Refresh, now);
        let mut operations = Vec::new();
        let records = self.refreshes.with(|queue| {
            let (due, store_shard) = queue.earliest(&ready).filter(|(due, _)| *due <= now)?;
            let waiting = queue.due.get_mut(&store_shard)?;
            let mut records = Vec::new();
            let mut cost = 0;
            while cost < MAX_CALL_COST
                && let Some(first) = waiting.first_entry().filter(|first| first.key().0 == due)
            {
                let ((_, key, window_id), refresh) = first.remove_entry();
                let record = RecordWindow { key, spec: refresh.spec, window_id };
                let operation = self.node.operation_on(record, OpKind::Refresh, now);
                cost += operation.cost();
                operations.push(Operation { denied: refresh.denied, ..operation });
                records.push((record, refresh));
            }
            queue.calls += 1;
            Some(records)
        })?;

        for Operation { key, denied, .. } in &mut operations {
            let of_forecast = self.node.with_shard(*key, |shard| shard.hot_keys.take_denied(key));
            *denied = denied.saturating_add(of_forecast).min(MAX_COUNT);
        }
        Some((StoreCommand::new(operations), PendingRefresh(records)))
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
        let is_over =
            |of: RecordWindow| of.window_id.next() < of.spec.window.latest().id_at(time.cluster);
        for (at, (record, Refresh { has_counts, .. })) in pending.0.into_iter().enumerate() {
            match result {
                Ok(StoreReply::Done { operations, .. }) => {
                    let Some(reply) = operations.get(at) else { continue };
                    if !reply.passes {
                        // More holds have expired than one operation can release.
                        self.refresh_at(time.now, record);
                    }
                    let source = ReplySource::Change(Extent::Region);
                    self.observe_if_current(&Observation { record, reply, source, time });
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
