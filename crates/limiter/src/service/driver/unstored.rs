//! Takes refunds and resets to the nodes of this region that have admitted usage without the store.

use tidegate_core::engine::{
    CallerReset, PendingUpdate, StoreResult, TakenRefund, UnappliedRefund,
};
use tokio::sync::{mpsc, oneshot};

use super::Limiter;

/// A request for the other nodes of this region, which `fleet/usage/unstored.rs` sends.
pub(crate) enum SiblingCall {
    /// Forwards a refund to the node that covers most of it, if that is more than `covered_here`. There is no response
    /// if the outcome is unknown.
    Refund { refund: UnappliedRefund, covered_here: u64, response: oneshot::Sender<TakenRefund> },
    /// Cancels a caller's unstored usage on every node.
    Reset { reset: CallerReset, response: oneshot::Sender<()> },
}

impl Limiter {
    /// Returns the queue of calls to siblings. Until then, and once it is dropped, none are made.
    pub(crate) fn open_sibling_calls(&self, capacity: usize) -> mpsc::Receiver<SiblingCall> {
        let (sender, receiver) = mpsc::channel(capacity);
        self.0.sibling_calls.get_or_init(|| sender);
        receiver
    }

    /// Returns false if there are no siblings, or too many calls are waiting.
    fn call_siblings(&self, call: SiblingCall) -> bool {
        let calls = self.0.sibling_calls.get().filter(|_| self.0.engine.live_nodes() > 1);
        calls.is_some_and(|calls| calls.try_send(call).is_ok())
    }

    /// Gives what the store's `result` leaves of a refund to the node that has its charge, which may be this one.
    pub(super) async fn forward_refund(&self, pending: &mut PendingUpdate, result: &StoreResult) {
        let Some(refund) = pending.unapplied_refund(result) else { return };
        let covered_here = self.covered_units(&refund);

        let mut taken = Some(TakenRefund::new());
        let (response, receiver) = oneshot::channel();
        if covered_here < refund.units()
            && self.call_siblings(SiblingCall::Refund {
                refund: refund.clone(),
                covered_here,
                response,
            })
        {
            taken = receiver.await.ok();
        }
        if covered_here > 0 && taken.as_ref().is_some_and(Vec::is_empty) {
            taken = Some(self.take_refund(&refund));
        }
        self.0.engine.deduct_forwarded(pending, &refund, taken);
    }

    pub(crate) fn covered_units(&self, refund: &UnappliedRefund) -> u64 {
        self.0.engine.covered_units(&self.policies(), self.0.clock.now(), refund)
    }

    pub(crate) fn take_refund(&self, refund: &UnappliedRefund) -> TakenRefund {
        let taken = self.0.engine.take_refund(&self.policies(), self.0.clock.now(), refund);
        self.0.wake_tasks();
        taken
    }

    /// Cancels a caller's unstored usage on every node of the region that responds.
    pub(super) async fn cancel_in_region(&self, reset: CallerReset) {
        self.cancel_unstored(reset);
        let (response, receiver) = oneshot::channel();
        if self.call_siblings(SiblingCall::Reset { reset, response }) {
            let _ = receiver.await;
        }
    }

    pub(crate) fn cancel_unstored(&self, reset: CallerReset) {
        self.0.engine.resets().cancel_unstored(&self.policies(), self.0.clock.now(), reset);
    }
}
