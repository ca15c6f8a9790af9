//! Finds out whether the store has admitted a request under its idempotency key, without charging it.

use std::time::Duration;

use tidegate_core::{
    check::{CheckLimits, Purpose},
    store::StoreReply,
};
use tidegate_system::clock;

use super::Limiter;
use crate::service::CheckRequest;

impl Limiter {
    /// See [`RateLimiter::first_attempt_age`](crate::service::RateLimiter::first_attempt_age).
    pub(super) async fn find_attempt(
        &self,
        request: CheckRequest<'_>,
        purpose: Purpose,
        at_least: Duration,
    ) -> Option<Duration> {
        let (subjects, options) = (request.subject(), self.options_of(&request));
        options.idempotency_key.filter(|(_, ttl)| clock::duration(*ttl) > at_least)?;

        let secret = self.hash_key();
        let limits = CheckLimits::find(&self.policies(), &secret, &subjects, &options).ok()?;
        let now = self.0.clock.now();
        let command = self
            .0
            .engine
            .plan_attempt_lookup(limits, &secret, now, &subjects, purpose, &options)?;
        match self.call_if_started("usage", &command).await {
            Ok(StoreReply::Repeated { now, first, .. }) => {
                Some(clock::duration(now.since(first.at)))
            }
            // A refund has used the key, and the store does not say when.
            Ok(StoreReply::IdempotencyMismatch { .. }) => Some(Duration::ZERO),
            _ => None,
        }
    }
}
