//! Refunds of checks that were made without a reservation, identified by caller, amount and window.
//!
//! The store refunds at most what its own region has used. A refund does not move allocation: the refunded units stay in
//! the region, unspent.
//!
//! A hold shows that its charge has arrived and is not refunded yet. A refund has no such proof, so it waits for enough
//! usage, and is resent only while the store would remember an earlier attempt.

use alloc::vec::Vec;

use super::{PendingUpdate, RefundState};
use crate::{
    check::plan::PlannedLimit,
    engine::Engine,
    lock::LockFamily,
    node_tables::CallTime,
    store::{LimitKind, OpKind, Operation, OperationReply, Shortfall},
    time::{Micros, MonoTime},
};

/// How long a refund waits for its charge, which may be buffered at another node. It then refunds whatever is there.
const MAX_CHARGE_DELAY: Micros = Micros::from_secs(30);
/// A refund whose window closes this soon no longer waits for a restore, since it would be lost altogether.
const CLOSING_MARGIN: Micros = Micros::from_secs(5);

impl<L: LockFamily> Engine<L> {
    /// Builds the operations for the next part of a refund, one for each limit.
    pub(super) fn refund_operations(
        &self,
        now: MonoTime,
        pending: &mut PendingUpdate,
    ) -> Vec<Operation> {
        let part = &pending.parts[pending.written];
        let is_safe = part.refund.state == RefundState::Ready
            && !pending.known.is_final
            && !pending.may_charge_twice(now)
            && pending
                .late_charge_in
                .is_none_or(|epoch| self.node.epoch_of(part.store_shard) == Some(epoch));
        let operation = |plan: &PlannedLimit| {
            if is_safe && plan.cost > 0 {
                return self.refund_of(now, pending, plan);
            }
            // The store still records the refund's key, and a retry expects one reply per limit.
            let read = Operation::new(plan.key, plan.window_id, LimitKind::Count, OpKind::Refresh);
            Operation { enforce: false, ..read }
        };
        let operations = part.check.planned.iter().map(operation).collect();

        let part = &mut pending.parts[pending.written];
        part.check.sent_at = now;
        part.refund.sent_in =
            is_safe.then(|| self.node.epoch_of(part.store_shard).unwrap_or_default());
        operations
    }

    /// Builds a refund that the store may turn down while usage is missing or stale, so that it is retried.
    fn refund_of(&self, now: MonoTime, pending: &PendingUpdate, plan: &PlannedLimit) -> Operation {
        let PlannedLimit { key, window_id, cost: amount, .. } = *plan;
        let operation =
            self.refund_operation(now, plan.limit(), key, window_id, OpKind::refund(amount));

        let is_closing = operation.not_after <= self.estimated_store_time(now) + CLOSING_MARGIN;
        let restore_time =
            if is_closing { Micros::ZERO } else { self.restore.expected_time(now, key.caller) };
        // After an outage, any node may still have the charge.
        let shortfall =
            if pending.queued.is_some() { Shortfall::Forbidden } else { self.shortfall(now, plan) };
        let short_since = pending.parts[pending.written].refund.short_since;
        let may_wait = short_since.is_none_or(|(since, epoch)| {
            now.since(since) < MAX_CHARGE_DELAY || self.node.is_superseded(key, epoch)
        });

        Operation {
            op_kind: OpKind::Refund { amount, shortfall, restore_time },
            // A shadow limit may not have been charged.
            enforce: may_wait && plan.is_enforced(),
            ..operation
        }
    }

    /// Decides whether a refund must wait for unwritten or lost usage.
    ///
    /// The first epoch that a node sees counts as intact, so that a brand-new store accepts every refund.
    fn shortfall(&self, now: MonoTime, plan: &PlannedLimit) -> Shortfall {
        if self.has_unwritten(plan, self.node.cluster_time(now)) {
            return Shortfall::Forbidden;
        }

        let shard = self.node.store_shard_of(plan.key.caller);
        let intact = self.node.epoch_of(shard).filter(|_| !self.node.has_new_epoch(shard));
        Shortfall::UnlessLostSince(intact.unwrap_or_default())
    }

    /// Handles the replies to a part that the store has just applied.
    pub(super) fn handle_refunded(
        &self,
        time: CallTime,
        pending: &mut PendingUpdate,
        replies: &[OperationReply],
    ) {
        let part = &mut pending.parts[pending.written];
        if pending.known.is_final {
            // The node has seen this refund succeed before the store lost its key.
            part.refund.unrefunded = Some(0);
            return;
        }

        for (plan, reply) in part.check.planned.iter().zip(replies) {
            if let Some(record) = self.node.record_of(plan) {
                self.denials.observe_refund(time, record, reply);
            }
            if pending.queued.is_some() {
                // The client was told that all of it would be refunded.
                self.node.count_uncertain(plan.cost.saturating_sub(reply.refund));
            }
        }
        part.refund.unrefunded = unrefunded(&part.check.planned, replies);
    }
}

/// The units that stay charged under the limit that refunded least, or `None` if the store skipped all of them.
pub(super) fn unrefunded(planned: &[PlannedLimit], replies: &[OperationReply]) -> Option<u64> {
    let applied = planned.iter().zip(replies).filter(|(_, reply)| reply.passes);
    applied.map(|(plan, reply)| plan.cost.saturating_sub(reply.refund)).max()
}
