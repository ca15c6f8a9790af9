//! Calls that outlive their deadline or their client.
//!
//! A timeout releases the client, but only the reply tells us whether Redis applied the call, so it stays pending until
//! then. Late calls hold no coalescing slot, and so cannot delay a failover. The scheduler bounds their number.

use std::sync::Arc;

use tidegate_core::{
    check::PendingCheck,
    engine::{Completion, StoreResult},
    store::StoreReply,
    store_guard::{CallTerms, StoreFailure},
};
use tidegate_store::LateReply;
use tokio::{runtime::Handle, sync::oneshot};

use super::{LimiterInner, check::EndedCall};

/// The failure used for a command that was definitely not applied but has no error of its own.
pub(super) const NOT_APPLIED: StoreFailure = StoreFailure::Unreachable;

/// How a call to Redis has ended for its client.
#[expect(
    clippy::large_enum_variant,
    reason = "nearly all calls end in time, and must not allocate"
)]
pub(super) enum CallEnd {
    Ended(Handback),
    /// The client needs a fallback decision, while the pending check awaits the late reply.
    TimedOut(LateReplyGuard),
}

/// An ended call on its way back to its client. If that has gone, dropping this completes the check, so that a charge
/// is still counted.
pub(super) struct Handback {
    inner: Arc<LimiterInner>,
    call: Option<EndedCall>,
}

impl Handback {
    pub(super) const fn new(inner: Arc<LimiterInner>, call: EndedCall) -> Self {
        Self { inner, call: Some(call) }
    }

    /// Whether the store has denied the check.
    pub(super) fn is_denied(&self) -> bool {
        let reply = self.call.as_ref().and_then(|call| call.result.as_ref().ok());
        matches!(reply, Some(StoreReply::Done { admitted: false, .. }))
    }

    /// Whether the store has admitted or denied the check.
    #[inline]
    pub(super) const fn is_decided(&self) -> bool {
        matches!(&self.call, Some(EndedCall { result: Ok(StoreReply::Done { .. }), .. }))
    }

    #[inline]
    pub(super) fn take(mut self) -> EndedCall {
        self.call.take().expect("only this method and the drop take it")
    }
}

impl Drop for Handback {
    fn drop(&mut self) {
        let Some(call) = self.call.take() else { return };
        match (self.inner.complete_call(call), Handle::try_current()) {
            // The store is healthy, so it decides. A gateway that has given up serves the request anyway.
            (Completion::Retry(command, pending), Ok(runtime)) => {
                let inner = Arc::clone(&self.inner);
                let flow = inner.known_callers.classify(&command);
                let deadline = Some(inner.deadline_from(inner.clock.now(), inner.deadline));
                runtime.spawn(inner.send_alone(
                    "check",
                    command,
                    pending,
                    CallTerms { flow, deadline },
                ));
            }
            (completion, _) => self.inner.give_up_retry(completion),
        }
    }
}

/// Holds back a late reply until all clones are dropped, so that clients get their fallback decisions first.
#[derive(Clone)]
pub(super) struct LateReplyGuard {
    _release: Arc<oneshot::Sender<()>>,
}

impl LimiterInner {
    /// Passes a call's eventual result to `complete` in the background, once the returned guard is dropped.
    pub(super) fn on_late_reply(
        self: &Arc<Self>,
        reply: LateReply,
        complete: impl FnOnce(&Self, StoreResult) + Send + 'static,
    ) -> LateReplyGuard {
        let (release, released) = oneshot::channel();
        let inner = Arc::clone(self);
        tokio::spawn(async move {
            let result = reply.await.map_err(|error| error.kind);
            let _ = released.await;
            complete(&inner, result);
            inner.wake_tasks();
        });
        LateReplyGuard { _release: Arc::new(release) }
    }

    /// Completes a check whose client no longer waits.
    pub(super) fn complete_late(&self, pending: PendingCheck, result: StoreResult) {
        self.give_up_retry(self.engine.complete(self.clock.now(), pending, result, &[]));
    }

    /// Ends a check that needs another call, which would serve no one.
    fn give_up_retry(&self, completion: Completion) {
        if let Completion::Retry(_, pending) = completion {
            self.engine.complete(self.clock.now(), pending, Err(NOT_APPLIED), &[]);
            self.wake_tasks();
        }
    }
}
