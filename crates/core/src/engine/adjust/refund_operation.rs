//! The store operation that refunds and resets have in common.

use crate::{
    check::window::WindowValidity,
    engine::Engine,
    ids::Key,
    lock::LockFamily,
    policy::{Algorithm, Limit, Scope},
    store::{OpKind, Operation},
    time::{MonoTime, WindowId},
};

impl<L: LockFamily> Engine<L> {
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
        let window = key.caller.align(limit.window);
        let mut bounds =
            WindowValidity::of(window, window_id, clock).with_retention(limit.is_strict());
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
            bounds.not_after = WindowValidity::of(window, window_id.next(), clock).not_after;
        }
        let limit_kind = bounds.limit_kind(limit);
        let quota = if limit.scope == Scope::Global { limit.stored_quota() } else { 0 };
        Operation { quota, ..bounds.operation(key, limit_kind, op_kind) }
    }
}
