//! Refreshes: a record is read again and sent, since the store has changed it without a reply to any node.
//!
//! That happens when a hold expires, a two-phase commit rolls back, or a reply is lost. Without room here, or if this
//! node ends, the sweep finds the change.
//!
//! A refresh also takes a caller's refusals to the store, since the next window's shares follow the demand.

use alloc::{collections::BTreeMap, vec::Vec};

use super::StoreSync;
use crate::{
    check::plan::PlannedLimit,
    engine::{DueCommand, StoreResult, reservations::LOOK_AFTER},
    guard::{Guard, GuardFamily},
    ids::Key,
    memory,
    node_tables::{CallTime, Extent, Observation, RecordWindow, ReplySource},
    policy::LimitShape,
    store::{COUNT_MAX, CallerBucket, Operation, StoreCommand, StoreReply, TwoPhaseCommit, Work},
    store_guard::StoreFailure,
    time::{Micros, MonoTime, WindowId},
};

/// The most refreshes that wait.
const WAITING_MAX: usize = 65_536;
/// Refreshes in one command, and commands under way.
const OPERATIONS_MAX: usize = 32;
const CALLS_MAX: usize = 8;
/// Times are rounded up to this, so that a busy key is refreshed once for many holds.
const TICK: Micros = Micros::from_millis(250);
/// Refusals are collected for this part of their window, from [`TICK`] up to [`REFUSALS_TICK_MAX`].
const REFUSALS_TICKS: u64 = 60;
const REFUSALS_TICK_MAX: Micros = Micros::from_secs(5);

/// The records of a command.
#[derive(Debug)]
pub(crate) struct RefreshTicket(Vec<(RecordWindow, Refresh)>);

/// The refresh of one record.
#[derive(Debug, Clone, Copy)]
struct Refresh {
    shape: LimitShape,
    /// Whether counts may have changed. Otherwise it has only refusals, whose loss needs no sweep.
    has_counts: bool,
    refused: u64,
}

/// The records to refresh, by time and by bucket of the store.
#[derive(Debug, Default)]
pub(crate) struct RefreshQueue {
    due: BTreeMap<(MonoTime, CallerBucket, Key, WindowId), Refresh>,
    calls: usize,
}

impl RefreshQueue {
    /// Whether counts may have changed that no other region has.
    pub(crate) fn has_counts(&self) -> bool {
        self.calls > 0 || self.due.values().any(|refresh| refresh.has_counts)
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        memory::of_tree(&self.due)
    }

    /// When the next command is due; `None` if none is, or not before an answer comes.
    pub(crate) fn next_call(&self) -> Option<MonoTime> {
        self.due.first_key_value().filter(|_| self.calls < CALLS_MAX).map(|((due, ..), _)| *due)
    }
}

impl<G: GuardFamily> StoreSync<G> {
    /// Refreshes a record soon after a time, if other regions need its counts.
    pub(crate) fn refresh_at(&self, at: MonoTime, record: RecordWindow) {
        let RecordWindow { key, shape, window_id } = record;
        if shape.is_global() && self.peers.has_any() {
            let slot = (at.next_tick(TICK), self.node.bucket_of(key.caller), key, window_id);
            self.refreshes.with(|queue| {
                if queue.due.len() < WAITING_MAX {
                    let new = Refresh { shape, has_counts: true, refused: 0 };
                    queue.due.entry(slot).or_insert(new).has_counts = true;
                }
            });
        }
    }

    /// Takes `refused` units to a record soon, together with the refusals that the key's forecast then has.
    pub(crate) fn report_refusals(&self, now: MonoTime, record: RecordWindow, refused: u64) {
        let RecordWindow { key, shape, window_id } = record;
        let ticks = shape.window.usual_length().divided_by(REFUSALS_TICKS).0 / TICK.0;
        let due = now.next_tick(TICK.times(ticks).clamp(TICK, REFUSALS_TICK_MAX));
        let is_next = self.refreshes.with(|queue| {
            let is_next = queue.due.first_key_value().is_none_or(|((first, ..), _)| due < *first);
            // Callers decide how many refusals there are. They must leave room for expired holds.
            if queue.due.len() < WAITING_MAX / 2 {
                let new = Refresh { shape, has_counts: false, refused: 0 };
                let slot = (due, self.node.bucket_of(key.caller), key, window_id);
                let known = queue.due.entry(slot).or_insert(new);
                known.refused = known.refused.saturating_add(refused);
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

    /// Refreshes the records of a check that the store has not admitted, if it took a two-phase commit. Other regions may
    /// have received a hold's charge. A rollback can fail without a sign, so this waits until the holds have expired.
    pub(crate) fn refresh_after_rollback(&self, now: MonoTime, planned: &[PlannedLimit]) {
        let mut buckets = planned.iter().map(|plan| self.node.bucket_of(plan.key.caller));
        let is_two_phase = buckets.next().is_some_and(|first| buckets.any(|other| other != first));
        // Like refusals, these must leave room for expired reservations.
        if is_two_phase && self.refreshes.with(|queue| queue.due.len() < WAITING_MAX / 2) {
            // The time is rounded up, so that repeated refusals of a key share one refresh.
            let expired =
                (now + TwoPhaseCommit::HOLDS_FOR + LOOK_AFTER).next_tick(TwoPhaseCommit::HOLDS_FOR);
            planned.iter().for_each(|plan| self.refresh_limit(expired, plan));
        }
    }

    /// The next command of refreshes, if one is due.
    pub(crate) fn poll_refresh(&self, now: MonoTime) -> DueCommand<RefreshTicket> {
        let records = self.refreshes.with(|queue| {
            let due = queue.next_call().filter(|due| *due <= now)?;
            let bucket = queue.due.first_key_value()?.0.1;
            let mut records = Vec::new();
            while records.len() < OPERATIONS_MAX
                && let Some(first) = queue.due.first_entry()
                && (first.key().0, first.key().1) == (due, bucket)
            {
                let ((.., key, window_id), refresh) = first.remove_entry();
                records.push((RecordWindow { key, shape: refresh.shape, window_id }, refresh));
            }
            queue.calls += 1;
            Some(records)
        })?;
        let operations = records.iter().map(|&(record, Refresh { refused, .. })| {
            let key = record.key;
            let of_forecast = self.node.with_shard(key, |shard| shard.hot_keys.take_refused(&key));
            let refused = refused.saturating_add(of_forecast).min(COUNT_MAX);
            Operation { refused, ..self.node.operation_on(record, Work::Refresh, now) }
        });
        Some((StoreCommand::new(operations.collect()), RefreshTicket(records)))
    }

    /// Handles the result of a command of refreshes.
    pub(crate) fn handle_refreshed(
        &self,
        time: CallTime,
        ticket: RefreshTicket,
        result: &StoreResult,
    ) {
        self.refreshes.with(|queue| queue.calls -= 1);
        let is_over =
            |of: RecordWindow| of.window_id.next() < of.shape.window.latest().id_at(time.cluster);
        for (at, (record, Refresh { has_counts, .. })) in ticket.0.into_iter().enumerate() {
            match result {
                Ok(StoreReply::Done { operations, .. }) => {
                    let Some(reply) = operations.get(at) else { continue };
                    if !reply.passes {
                        // More holds have expired than one operation ends.
                        self.refresh_at(time.now, record);
                    }
                    let source = ReplySource::Change(Extent::Region);
                    self.observe_if_current(&Observation { record, reply, source, time });
                }
                Err(StoreFailure::Record | StoreFailure::Full) | Ok(_) => {}
                Err(_) if !has_counts || is_over(record) => {}
                Err(_) => self.refresh_at(time.now + TICK, record),
            }
        }
    }
}
