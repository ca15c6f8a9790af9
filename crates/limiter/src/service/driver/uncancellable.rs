//! A future that runs to completion even if the request awaiting it is cancelled.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    pin::Pin,
    task::{Context, Poll},
};

use tokio::runtime::Handle;

/// Polls a future inline, and spawns it as a task if it is dropped before completion.
///
/// Cancellation is rare, so this is cheaper than always spawning. Yields `None` if the future panics.
pub(super) struct Uncancellable<F: Future<Output: Send> + Send + 'static>(Option<Pin<Box<F>>>);

impl<F: Future<Output: Send> + Send + 'static> Uncancellable<F> {
    #[inline]
    pub(super) fn new(future: F) -> Self {
        Self(Some(Box::pin(future)))
    }
}

impl<F: Future<Output: Send> + Send + 'static> Future for Uncancellable<F> {
    type Output = Option<F::Output>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let future = self.0.as_mut().expect("a future is not polled after its end");
        let output = match catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(cx))) {
            Ok(Poll::Pending) => return Poll::Pending,
            Ok(Poll::Ready(output)) => Some(output),
            // The panic hook has reported it.
            Err(_) => None,
        };
        self.0 = None;
        Poll::Ready(output)
    }
}

impl<F: Future<Output: Send> + Send + 'static> Drop for Uncancellable<F> {
    fn drop(&mut self) {
        // Without a runtime, the process is ending.
        if let Some(unfinished) = self.0.take()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(unfinished);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn dropped_future_runs_to_completion() {
        for was_polled in [false, true] {
            let ((reply, replied), (count, counted)) = (oneshot::channel(), oneshot::channel());
            let mut call = Uncancellable::new(async { count.send(replied.await.unwrap()) });
            if was_polled {
                assert!((&mut call).now_or_never().is_none());
            }
            drop(call);
            reply.send(7).unwrap();
            assert_eq!(counted.await, Ok(7));
        }
    }

    #[tokio::test]
    async fn panic_does_not_propagate() {
        assert_eq!(Uncancellable::new(async { panic!("for the test") }).await, None::<()>);
        assert_eq!(Uncancellable::new(async { 7 }).await, Some(7));
    }
}
