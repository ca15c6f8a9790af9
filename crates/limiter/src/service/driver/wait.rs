//! Lets a check wait for units from another region, if its limit has a `wait`.

use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tidegate_core::check::{MAX_WAIT, WaitQueue, Waiter};
use tidegate_system::clock;
use tokio::time::sleep;

use super::{
    Limiter,
    check::{IncomingCheck, Outcome},
};
use crate::service::CheckError;

/// Minimum time for the final attempt. With less, it could time out and look like a store failure.
const MIN_STORE_TIME: Duration = Duration::from_millis(10);

/// A slot in the wait queue, released on drop.
struct WaitPermit<'a> {
    queue: &'a Mutex<WaitQueue>,
    waiter: Option<Waiter>,
}

impl Drop for WaitPermit<'_> {
    fn drop(&mut self) {
        if let Some(waiter) = self.waiter.take() {
            self.queue.lock().leave(waiter);
        }
    }
}

impl Limiter {
    /// Retries a denied check until it is allowed or its wait expires. `deadline` is the client's deadline, if known.
    /// `check.now` is advanced to the last attempt, so latency metrics exclude the wait.
    pub(super) fn wait_for_units<'a>(
        &'a self,
        check: &'a mut IncomingCheck<'_>,
        denial: Outcome,
        deadline: Option<Duration>,
    ) -> BoxFuture<'a, Result<Outcome, CheckError>> {
        // Boxed because it is rare, and runs the check that has called it again.
        Box::pin(self.retry_denied(check, denial, deadline))
    }

    async fn retry_denied(
        &self,
        check: &mut IncomingCheck<'_>,
        denial: Outcome,
        deadline: Option<Duration>,
    ) -> Result<Outcome, CheckError> {
        let inner = &self.0;
        let now = self.0.clock.now();
        let left = deadline.map(|all| all.saturating_sub(clock::duration(now.since(check.now))));
        // Leave time for the final attempt.
        let for_store = left.map_or(inner.deadline, |left| inner.deadline.min(left / 4));
        let has_time = for_store >= MIN_STORE_TIME.min(inner.deadline);
        let within = left.map_or(MAX_WAIT, |left| clock::span(left.saturating_sub(for_store)));
        let entry = has_time.then(|| inner.waiting.lock().enter(&denial.decision, now, within));
        let Some((waiter, mut pause)) = entry.flatten() else {
            // Count this, or a `wait` that is far too short would be invisible in metrics.
            inner.metrics.events.waited[usize::from(false)].inc();
            return Ok(denial);
        };
        let permit = WaitPermit { queue: &inner.waiting, waiter: Some(waiter) };
        loop {
            sleep(clock::duration(pause)).await;
            check.now = inner.clock.now();
            let mut attempt = IncomingCheck { deadline: for_store, request: None, ..*check };
            let response = self.run_check(&mut attempt, None).await?;
            let now = inner.clock.now();
            let Some(next) =
                permit.waiter.as_ref().and_then(|waiter| waiter.pause(&response.decision, now))
            else {
                inner.metrics.events.waited[usize::from(response.decision.allowed)].inc();
                return Ok(response);
            };
            pause = next;
        }
    }
}
