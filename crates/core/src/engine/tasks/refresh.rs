//! Refreshes: a record is read again and sent, since the store has changed it without a reply to any node.
//!
//! That happens when a hold expires, a two-phase commit rolls back, or a reply is lost. Without room here, or if this
//! node ends, the sweep finds the change.

use alloc::{collections::BTreeMap, vec::Vec};

use crate::{
    check::plan::PlannedLimit,
    counts::{Extent, Observation, ReplySource},
    engine::{Engine, StoreResult},
    guard::{Guard, GuardFamily},
    ids::Key,
    memory,
    policy::LimitShape,
    store::{CallerBucket, StoreCommand, StoreReply, Work},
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

/// The records of a command.
#[derive(Debug)]
pub(super) struct RefreshTicket(Vec<(Key, WindowId, LimitShape)>);

/// The records to refresh, by time and by bucket of the store.
#[derive(Debug, Default)]
pub(in crate::engine) struct RefreshQueue {
    due: BTreeMap<(MonoTime, CallerBucket, Key, WindowId), LimitShape>,
    calls: usize,
}

impl RefreshQueue {
    pub(in crate::engine) fn memory_bytes(&self) -> usize {
        memory::of_tree(&self.due)
    }

    /// When the next command is due; `None` if none is, or not before an answer comes.
    pub(super) fn next_call(&self) -> Option<MonoTime> {
        self.due.first_key_value().filter(|_| self.calls < CALLS_MAX).map(|((due, ..), _)| *due)
    }
}

impl<G: GuardFamily> Engine<G> {
    /// Refreshes a record soon after a time, if other regions need its counts.
    pub(in crate::engine) fn refresh_at(
        &self,
        at: MonoTime,
        key: Key,
        shape: LimitShape,
        label: WindowId,
    ) {
        if shape.is_global() && self.has_peers() {
            let place = (at.next_tick(TICK), self.bucket_of(key.caller), key, label);
            self.refreshes.with(|queue| {
                (queue.due.len() < WAITING_MAX).then(|| queue.due.insert(place, shape))
            });
        }
    }

    /// Like [`refresh_at`](Self::refresh_at), for the record of a planned limit.
    pub(in crate::engine) fn refresh_limit(&self, at: MonoTime, plan: &PlannedLimit) {
        if let Some(shape) = self.shape_of(plan.limit()) {
            self.refresh_at(at, plan.key, shape, plan.label);
        }
    }

    /// Leaves the refreshes that are still to come to a sweep, since this node stops.
    pub(super) fn hand_refreshes_over(&self) {
        let is_global = |key: Key| {
            self.with_shard(key, |shard| {
                shard.cache.get(&key).is_some_and(|record| record.shape.is_global())
            })
        };
        if self.refreshes.with(|queue| queue.calls > 0 || !queue.due.is_empty())
            || self.reserved.with(|reserved| reserved.refunding_keys()).into_iter().any(is_global)
        {
            self.exchange.with(|exchange| exchange.handle_lost_changes());
        }
    }

    /// The next command of refreshes, if one is due.
    pub(super) fn poll_refresh(&self, now: MonoTime) -> Option<(StoreCommand, RefreshTicket)> {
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
                let ((.., key, label), shape) = first.remove_entry();
                records.push((key, label, shape));
            }
            queue.calls += 1;
            Some(records)
        })?;
        let operations = records
            .iter()
            .map(|(key, label, shape)| self.operation_on(*key, shape, *label, Work::Refresh, now));
        Some((StoreCommand::new(operations.collect()), RefreshTicket(records)))
    }

    /// Handles the result of a command of refreshes.
    pub(super) fn handle_refreshed(
        &self,
        (asked_at, now): (MonoTime, MonoTime),
        ticket: RefreshTicket,
        result: &StoreResult,
    ) {
        self.refreshes.with(|queue| queue.calls -= 1);
        let cluster = self.cluster_time(now);
        for (at, (key, label, shape)) in ticket.0.into_iter().enumerate() {
            match result {
                Ok(StoreReply::Done { operations, .. }) => {
                    let Some(reply) = operations.get(at) else { continue };
                    if !reply.passes {
                        // More holds have expired than one operation ends.
                        self.refresh_at(now, key, shape, label);
                    }
                    if self.note_answer([(key, shape.window, label, reply)].into_iter()) {
                        let source = ReplySource::Change(Extent::Region);
                        self.observe(
                            &Observation { key, shape, label, reply, source, asked_at },
                            (now, cluster),
                            None,
                        );
                    }
                }
                Err(StoreFailure::Record | StoreFailure::Full) | Ok(_) => {}
                Err(_) if label.next() < shape.window.id_at(cluster) => {}
                Err(_) => self.refresh_at(now + TICK, key, shape, label),
            }
        }
    }
}
