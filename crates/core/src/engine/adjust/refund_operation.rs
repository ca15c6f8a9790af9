//! The store operation that refunds, resets and settlements without a hold have in common.

use crate::{
    check::plan::{PlannedLimit, WindowValidity},
    engine::Engine,
    guard::GuardFamily,
    ids::Key,
    policy::{Algorithm, Limit, Scope},
    store::{OpKind, Operation, Shortfall},
    time::{Micros, MonoTime, StoreTime, WindowId},
};

/// A refund whose window closes this soon no longer waits for a restore, since it would be lost altogether.
const CLOSING_MARGIN: Micros = Micros::from_secs(5);

impl<G: GuardFamily> Engine<G> {
    /// Builds a refund that is valid for as long as the window accepts refunds.
    pub(super) fn refund_operation(
        &self,
        now: MonoTime,
        limit: &Limit,
        key: Key,
        window_id: WindowId,
        op_kind: OpKind,
    ) -> Operation {
        let (clock, _) = self.node.store_clock(now);
        let mut bounds =
            WindowValidity::of(limit.window, window_id, clock).with_retention(limit.is_strict());
        // A charge still counts in the next window of a bucket or a sliding window. A log may have dropped it by then,
        // and would refund the entry of another request.
        let allows_late_refund = match limit.algorithm {
            Algorithm::SlidingLog => false,
            Algorithm::FixedWindow
            | Algorithm::SlidingWindow
            | Algorithm::TokenBucket(_)
            | Algorithm::LeakyBucket(_)
            | Algorithm::Concurrency => true,
        };
        if allows_late_refund {
            bounds.not_after = WindowValidity::of(limit.window, window_id.next(), clock).not_after;
        }
        let limit_kind = bounds.limit_kind(limit);
        let quota = if limit.scope == Scope::Global { limit.quota } else { 0 };
        Operation { quota, ..bounds.operation(key, limit_kind, op_kind) }
    }

    /// Builds a refund that the store may turn down while usage is missing or stale, so it must be retried.
    pub(super) fn retryable_refund(
        &self,
        now: MonoTime,
        plan: &PlannedLimit,
        window_id: WindowId,
        amount: u64,
        shortfall: Shortfall,
    ) -> Operation {
        let operation =
            self.refund_operation(now, plan.limit(), plan.key, window_id, OpKind::refund(amount));
        let is_closing = operation.not_after <= self.estimated_store_time(now) + CLOSING_MARGIN;
        let restore_time = if is_closing {
            Micros::ZERO
        } else {
            self.restore.expected_time(now, plan.key.caller)
        };
        Operation { op_kind: OpKind::Refund { amount, shortfall, restore_time }, ..operation }
    }

    /// The deadline of a refund that is planned now.
    pub(super) fn refund_deadline(&self, now: MonoTime) -> StoreTime {
        self.node.command_deadline(self.node.store_clock(now).1)
    }
}
