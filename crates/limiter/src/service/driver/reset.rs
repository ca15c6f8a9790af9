//! Quota credits and usage resets.

use std::sync::Arc;

use tidegate_core::{
    check::{CheckLimits, MatchedLimit, PlanError},
    engine::{CallerReset, Credit, CreditError, CreditOutcome, CreditStep, ResetStep},
    ids::{CallerHasher, Secret},
    policy::Limit,
    store::StoreReply,
};
use tokio::sync::{Mutex, mpsc};

use super::Limiter;
use crate::{
    callers::ResolvedCaller,
    service::{AdjustmentError, ResetTarget},
};

/// Maximum number of resets queued for other regions.
const MAX_UNSENT: usize = 8_192;

/// Local resets waiting to be sent to other regions.
pub(crate) struct UnsentResets {
    sender: mpsc::Sender<CallerReset>,
    pub(crate) receiver: Mutex<mpsc::Receiver<CallerReset>>,
}

impl Default for UnsentResets {
    fn default() -> Self {
        let (sender, receiver) = mpsc::channel(MAX_UNSENT);
        Self { sender, receiver: Mutex::new(receiver) }
    }
}

impl Limiter {
    /// Adds units to a caller's quota until the end of its window. For a global limit, the credit applies in all
    /// regions.
    ///
    /// Credits with the same idempotency key are applied once per window.
    ///
    /// # Errors
    ///
    /// Fails if the limit or caller cannot be credited, or the store does not respond.
    #[doc(hidden)]
    pub async fn credit(
        &self,
        caller: &ResolvedCaller<'_>,
        limit: &Limit,
        amount: u64,
        idempotency_key: Option<&str>,
    ) -> Result<CreditOutcome, AdjustmentError> {
        caller.require_date(limit)?;
        let quota = caller.quota(limit).ok_or(CreditError::Unlimited)?;
        let policy =
            Arc::new(caller.policy.only_for(limit, Some(quota), &caller.known_attributes()));
        let key = limit.key(caller.id, caller.anchor(limit));
        let matched = MatchedLimit { policy, caller: key.caller, cost: 1 };

        // Unkeyed, so that a retry still finds a credit that was imported from a cluster with another secret.
        let hash = |key| CallerHasher::new(&Secret([0; 16])).part(key).finish().0[0] as u32;
        let number = idempotency_key.map_or_else(rand::random, hash);
        let outcome = self.grant(matched, Credit { limit: limit.id, amount, number }).await?;

        self.callers().names.observe_credit(caller, limit, quota, self.cluster_time());
        Ok(outcome)
    }

    /// Adds a credit to the current window of a caller's record.
    pub(crate) async fn grant(
        &self,
        matched: MatchedLimit,
        credit: Credit,
    ) -> Result<CreditOutcome, CreditError> {
        let limiter = self.clone();
        // Spawned so that the pending call completes even if this future is dropped.
        let task = tokio::spawn(async move {
            let inner = &limiter.0;
            let credits = limiter.0.engine.credits();
            let mut step =
                credits.add(inner.clock.now(), &CheckLimits::of_matched(&[matched]), credit);
            loop {
                let (command, pending) = match step {
                    CreditStep::Send(command, pending) => (command, pending),
                    CreditStep::Done(response) => return response,
                };
                let result = limiter.call_if_started("merge", &command).await;
                step = credits.handle(inner.clock.now(), pending, &result);
                inner.wake_tasks();
            }
        });
        task.await.unwrap_or(Err(CreditError::NoReply))
    }

    /// See [`RateLimiter::reset`](crate::service::RateLimiter::reset).
    pub(super) async fn reset_everywhere(
        &self,
        of: ResetTarget<'_>,
    ) -> Result<(), AdjustmentError> {
        let ResetTarget { attributes, policy, limit } = of;
        let caller = policy.caller(&self.hash_key(), attributes);
        let anchor = policy.anchor_of(limit, attributes);
        if limit.anchor.is_some() && anchor.is_none() {
            return Err(PlanError::missing_date(limit).into());
        }
        let reset = CallerReset { at: self.cluster_time(), caller, limit: limit.id, anchor };
        if reset.needs_message(&self.policies()) {
            // Queued first, so that a full queue rejects the whole reset.
            self.0.unsent_resets.sender.try_send(reset).map_err(|_| AdjustmentError::Full)?;
        }
        self.reset_locally(reset, true).await
    }

    /// Applies a reset to the local store. `is_origin` is false for another region's message.
    pub(crate) async fn reset_locally(
        &self,
        reset: CallerReset,
        is_origin: bool,
    ) -> Result<(), AdjustmentError> {
        let limiter = self.clone();
        // The task finishes the reset even if the client disconnects.
        let task = tokio::spawn(async move {
            // A call that crosses a window boundary can fail on a healthy store.
            let mut result = limiter.try_reset(reset, is_origin).await;
            if result.is_err() {
                result = limiter.try_reset(reset, is_origin).await;
            }
            // The store is down or may have refused the caller, whom the nodes then count themselves.
            if result != Ok(true) {
                limiter.cancel_in_region(reset).await;
            }
            result.map(drop)
        });
        task.await.unwrap_or(Err(AdjustmentError::NotReset))
    }

    /// Returns whether the store has ever charged the caller in the current window.
    async fn try_reset(
        &self,
        reset: CallerReset,
        is_origin: bool,
    ) -> Result<bool, AdjustmentError> {
        let mut is_stored = false;
        let policies = self.policies();
        let resets = self.0.engine.resets();
        let mut step = resets.begin(&policies, self.0.clock.now(), reset, is_origin);
        loop {
            let (command, pending) = match step {
                ResetStep::Send(command, pending) => (command, pending),
                ResetStep::Done => return Ok(is_stored),
                ResetStep::Failed => return Err(AdjustmentError::NotReset),
            };
            let result = self.call_if_started("refund", &command).await;
            if let Ok(StoreReply::Done { operations, .. }) = &result {
                is_stored |= operations.first().is_some_and(|reply| reply.counts.used > 0);
            }
            step = resets.handle(self.0.clock.now(), pending, &result);
            self.0.wake_tasks();
        }
    }

    pub(crate) fn unsent_resets(&self) -> &UnsentResets {
        &self.0.unsent_resets
    }
}
