//! Calls that outlive their deadline.
//!
//! A timeout releases the client, but only the reply tells us whether Redis applied the call, so it stays pending until
//! then. Late calls hold no coalescing slot, and so cannot delay a failover. The scheduler bounds their number.

use std::sync::Arc;

use tidegate_core::engine::StoreResult;
use tidegate_store::LateReply;
use tokio::sync::oneshot;

use super::LimiterInner;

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
}
