//! Refreshes: a record is read again and sent, since the store has changed it without a reply to any node.
//!
//! That happens when a hold expires, a two-phase commit rolls back, or a reply is lost. Without room here, or if this
//! node ends, the sweep finds the change.
//!
//! A refresh also takes a caller's refusals to the store, since the next window's shares follow the demand.

use alloc::{collections::BTreeMap, vec::Vec};

use super::Records;
use crate::{
    check::plan::PlannedLimit,
    counts::{Extent, Observation, ReplySource},
    engine::StoreResult,
    guard::{Guard, GuardFamily},
    ids::Key,
    memory,
    policy::LimitShape,
    store::{COUNT_MAX, CallerBucket, Operation, StoreCommand, StoreReply, Work},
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
pub(crate) struct RefreshTicket(Vec<(Key, WindowId, Refresh)>);

/// The refresh of one record.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Refresh {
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

impl<G: GuardFamily> Records<G> {
    /// Refreshes a record soon after a time, if other regions need its counts.
    pub(crate) fn refresh_at(
        &self,
        at: MonoTime,
        key: Key,
        shape: LimitShape,
        window_id: WindowId,
    ) {
        if shape.is_global() && self.peers.has_any() {
            let record = (at.next_tick(TICK), self.node.bucket_of(key.caller), key, window_id);
            self.refreshes.with(|queue| {
                if queue.due.len() < WAITING_MAX {
                    let new = Refresh { shape, has_counts: true, refused: 0 };
                    queue.due.entry(record).or_insert(new).has_counts = true;
                }
            });
        }
    }

    /// Takes `refused` units to a record soon, together with the refusals that the key's forecast then has.
    pub(crate) fn report_refusals(
        &self,
        now: MonoTime,
        key: Key,
        window_id: WindowId,
        shape: LimitShape,
        refused: u64,
    ) {
        let ticks = shape.window.usual_length().divided_by(REFUSALS_TICKS).0 / TICK.0;
        let due = now.next_tick(TICK.times(ticks).clamp(TICK, REFUSALS_TICK_MAX));
        let is_next = self.refreshes.with(|queue| {
            let is_next = queue.due.first_key_value().is_none_or(|((first, ..), _)| due < *first);
            // Callers decide how many refusals there are. They must leave room for expired holds.
            if queue.due.len() < WAITING_MAX / 2 {
                let new = Refresh { shape, has_counts: false, refused: 0 };
                let known = queue
                    .due
                    .entry((due, self.node.bucket_of(key.caller), key, window_id))
                    .or_insert(new);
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
        if let Some(shape) = self.node.shape_of(plan.limit()) {
            self.refresh_at(at, plan.key, shape, plan.window_id);
        }
    }

    /// The next command of refreshes, if one is due.
    pub(crate) fn poll_refresh(&self, now: MonoTime) -> Option<(StoreCommand, RefreshTicket)> {
        let records = self.refreshes.with(|queue| {
            let due = queue.next_call().filter(|due| *due <= now)?;
            let bucket = queue.due.first_key_value()?.0.1;
            let mut records = Vec::new();
            while records.len() < OPERATIONS_MAX
                && let Some(first) = queue
                    .due
                    .first_entry()
                    .filter(|first| (first.key().0, first.key().1) == (due, bucket))
            {
                let ((.., key, window_id), refresh) = first.remove_entry();
                records.push((key, window_id, refresh));
            }
            queue.calls += 1;
            Some(records)
        })?;
        let operations = records.iter().map(|&(key, window_id, Refresh { shape, refused, .. })| {
            let of_forecast = self.node.with_shard(key, |shard| shard.hot_keys.take_refused(&key));
            let refused = refused.saturating_add(of_forecast).min(COUNT_MAX);
            Operation {
                refused,
                ..self.node.operation_on(key, &shape, window_id, Work::Refresh, now)
            }
        });
        Some((StoreCommand::new(operations.collect()), RefreshTicket(records)))
    }

    /// Handles the result of a command of refreshes.
    pub(crate) fn handle_refreshed(
        &self,
        sent_at: MonoTime,
        now: MonoTime,
        ticket: RefreshTicket,
        result: &StoreResult,
    ) {
        self.refreshes.with(|queue| queue.calls -= 1);
        let cluster = self.node.cluster_time(now);
        for (at, (key, window_id, Refresh { shape, has_counts, .. })) in
            ticket.0.into_iter().enumerate()
        {
            match result {
                Ok(StoreReply::Done { operations, .. }) => {
                    let Some(reply) = operations.get(at) else { continue };
                    if !reply.passes {
                        // More holds have expired than one operation ends.
                        self.refresh_at(now, key, shape, window_id);
                    }
                    let source = ReplySource::Change(Extent::Region);
                    let seen = Observation { key, shape, window_id, reply, source, sent_at };
                    self.observe_if_current(&seen, now, cluster);
                }
                Err(StoreFailure::Record | StoreFailure::Full) | Ok(_) => {}
                Err(_) if !has_counts || window_id.next() < shape.window.id_at(cluster) => {}
                Err(_) => self.refresh_at(now + TICK, key, shape, window_id),
            }
        }
    }
}
