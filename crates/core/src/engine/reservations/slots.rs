//! Restores concurrency slots in a store that has lost them.

use alloc::vec::Vec;
use core::ops::Bound;

use super::{OpenReservation, POLL_INTERVAL, RETRY_AFTER, Reservations};
use crate::{
    check::plan::WindowValidity,
    clock::StoreClockOffset,
    engine::{DueCommand, StoreResult, store_pacer::Lane},
    guard::{Guard, GuardFamily},
    ids::StoreEpoch,
    policy::{Algorithm, PolicySet},
    store::{HoldId, HoldTerms, LimitKind, OnExpiry, OpKind, Operation, StoreCommand, StoreReply},
    time::{ClusterTime, Micros, MonoTime, StoreTime},
};

/// The maximum number of reservations examined per poll.
const MAX_SCANNED_PER_POLL: usize = 4_096;

/// A slot restore in flight.
#[derive(Debug)]
pub(crate) struct PendingSlotRestore {
    id: HoldId,
    /// The slots' previous epochs, put back if the command fails.
    before: Vec<Option<StoreEpoch>>,
}

impl<G: GuardFamily> Reservations<G> {
    /// Returns the next command to restore held slots after an epoch change, if one is due.
    pub(super) fn poll_slot_restore(
        &self,
        policies: &PolicySet,
        now: MonoTime,
    ) -> DueCommand<PendingSlotRestore> {
        let ready = self.node.ready_shards(Lane::Slots, now);
        if ready.is_empty() {
            return None;
        }

        let begun = self.healing.status().epochs;
        let (clock, store_time) = self.node.store_clock(now);
        let store_time = store_time?;
        let cluster = self.node.cluster_time(now);
        self.open.with(|reserved| {
            if reserved.looked != begun {
                (reserved.looked, reserved.another) = (begun, Some(now));
            }
            if reserved.scan_cursor.is_none() && reserved.another.is_some_and(|from| from <= now) {
                (reserved.scan_cursor, reserved.another) = (Some(HoldId(0)), None);
            }
            for _ in 0..MAX_SCANNED_PER_POLL {
                let from = Bound::Excluded(reserved.scan_cursor?);
                let next = reserved.by_id.range_mut((from, Bound::Unbounded)).next();
                let Some((id, open)) = next else {
                    reserved.scan_cursor = None;
                    return None;
                };
                reserved.scan_cursor = Some(*id);
                let id = *id;
                let in_force = self.epochs_of(&open.reservation);
                let before = open.epochs.clone();
                let mut operations = Vec::new();
                for (at, epoch) in in_force.into_iter().enumerate() {
                    // Only slots are restored here. Counts come back as entries and can no longer be settled.
                    if open.epochs[at] < epoch
                        && let Some(operation) =
                            restore_operation(policies, open, at, clock, store_time, cluster)
                    {
                        operations.push(operation);
                        open.epochs[at] = epoch;
                    }
                }
                let Some(first) = operations.first() else { continue };
                if ready.contains(self.node.store_shard_of(first.key.caller)) {
                    // The idempotency key prevents restoring a slot that another node has released.
                    let idempotency = open.reservation.idempotency(Micros::ZERO);
                    let command = StoreCommand::idempotent(idempotency, operations);
                    return Some((command, PendingSlotRestore { id, before }));
                }

                // Leave it to the next scan, so that a stalled shard does not block the others.
                open.epochs = before;
                reserved.another.get_or_insert(now + POLL_INTERVAL);
            }
            None
        })
    }

    /// Handles the result of a slot restore, scheduling a retry on failure.
    pub(crate) fn handle_slot_restore(
        &self,
        now: MonoTime,
        pending: PendingSlotRestore,
        result: &StoreResult,
    ) {
        self.open.with(|reserved| reserved.next_poll = now);
        let is_restored = match result {
            Ok(StoreReply::Done { operations, .. }) => operations.iter().all(|op| op.passes),
            // Another node has released it.
            Ok(StoreReply::Repeated { .. }) => true,
            _ => false,
        };
        if is_restored {
            return;
        }
        self.open.with(|reserved| {
            if let Some(open) = reserved.by_id.get_mut(&pending.id) {
                open.epochs = pending.before;
                // Retry in a later scan, so that this slot does not block the others.
                reserved.another = Some(reserved.another.unwrap_or(now + RETRY_AFTER));
            }
        });
    }
}

/// Builds the operation that restores a slot, or `None` if the charge is not a slot or has expired.
fn restore_operation(
    policies: &PolicySet,
    open: &OpenReservation,
    at: usize,
    clock: StoreClockOffset,
    store_time: StoreTime,
    cluster: ClusterTime,
) -> Option<Operation> {
    let charged = open.reservation.charged.get(at)?;
    let policies = policies.for_key(charged.key, None);
    let (_, limit) = policies.limit(charged.key.limit)?;
    let id = open.reservation.id;
    // A slot cannot outlive its limit's window length.
    let ends = open.reservation.ends.min(open.reservation.made() + limit.window.nominal_length());
    if limit.algorithm != Algorithm::Concurrency || ends <= store_time {
        return None;
    }
    // The record's newest window is the current one.
    let window_id = limit.window.id_at(cluster);
    let bounds = WindowValidity::of(limit.window, window_id, clock);
    let hold = HoldTerms { id, ttl: ends.since(store_time), on_expiry: OnExpiry::Refund };
    let op_kind = OpKind::Restore { hold, amount: charged.cost };
    Some(bounds.operation(charged.key, LimitKind::Concurrency, op_kind))
}
