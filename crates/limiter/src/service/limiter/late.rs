//! Calls that outlive `store.timeout`.
//!
//! A timeout releases the client, but only the reply tells us whether Redis applied the call, so it stays pending until
//! then. Late calls hold no permit or coalescing slot, and so cannot delay a failover.

use std::{sync::Arc, time::Duration};

use tidegate_core::{engine::StoreResult, store_guard::StoreFailure};
use tidegate_store::LateReply;
use tokio::{
    sync::{Semaphore, oneshot},
    time::timeout,
};

use super::LimiterInner;

/// How long a reply is awaited after its call has timed out.
const LATE_REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of requests that await a late reply. The usage of further ones is uncertain.
const MAX_LATE_REQUESTS: usize = 16_384;

/// The calls that await a late reply.
pub(super) struct LateCalls {
    capacity: Semaphore,
}

/// Holds back a late reply until all clones are dropped, so that clients get their fallback decisions first.
#[derive(Clone)]
pub(super) struct LateReplyGuard {
    _release: Arc<oneshot::Sender<()>>,
}

impl Default for LateCalls {
    fn default() -> Self {
        Self { capacity: Semaphore::new(MAX_LATE_REQUESTS) }
    }
}

impl LateCalls {
    /// Waits for the reply to a call made for this many requests. Fails with a timeout if the call is given up.
    async fn wait(&self, reply: LateReply, requests: usize) -> StoreResult {
        let Ok(_capacity) = self.capacity.try_acquire_many(requests as u32) else {
            return Err(StoreFailure::Timeout);
        };

        let result = timeout(LATE_REPLY_TIMEOUT, reply).await.map_err(|_| StoreFailure::Timeout)?;
        result.map_err(|error| error.kind)
    }
}

impl LimiterInner {
    /// Passes a call's eventual result to `complete` in the background, once the returned guard is dropped.
    pub(super) fn on_late_reply(
        self: &Arc<Self>,
        reply: LateReply,
        requests: usize,
        complete: impl FnOnce(&Self, StoreResult) + Send + 'static,
    ) -> LateReplyGuard {
        let (release, released) = oneshot::channel();
        let inner = Arc::clone(self);
        tokio::spawn(async move {
            let result = inner.late_calls.wait(reply, requests).await;
            let _ = released.await;
            complete(&inner, result);
            inner.wake_tasks();
        });
        LateReplyGuard { _release: Arc::new(release) }
    }
}

#[cfg(test)]
mod tests {
    use std::{future, pin::pin};

    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn waiting_is_bounded_in_number_and_time() {
        let calls = LateCalls::default();
        let rejection = || future::ready(Err(StoreFailure::Full.into())).boxed();
        let mut silent = pin!(calls.wait(future::pending().boxed(), MAX_LATE_REQUESTS));
        assert!(silent.as_mut().now_or_never().is_none());

        assert_eq!(calls.wait(rejection(), 1).await, Err(StoreFailure::Timeout));
        assert_eq!(silent.await, Err(StoreFailure::Timeout));
        assert_eq!(calls.wait(rejection(), 1).await, Err(StoreFailure::Full));
    }
}
