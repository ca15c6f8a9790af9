//! Gives a caller more room: a credit from an operator, or a reset by a service.

use std::sync::Arc;

use tidegate_core::{
    check::{CheckLimits, MatchedLimit},
    engine::{
        CallerReset, Credit, CreditAnswer, CreditError, CreditStep, DirectReset, LIFT_BAN_AFTER,
    },
    ids::CallerHasher,
    policy::Limit,
    store_guard::CallPriority,
};
use tidegate_system::clock;
use tokio::{
    sync::{Mutex, mpsc, oneshot},
    time::sleep,
};

use super::Limiter;
use crate::{
    callers::ResolvedCaller,
    service::{LimitOfCaller, ReliefError},
};

/// The most resets that wait to be sent to other regions.
const UNSENT_MAX: usize = 8_192;

/// How often another region's reset is sent again, a second apart: after a failure, and to lift a ban.
const REPEATS_MAX: usize = 3;

/// The resets that this node has carried out, until they are sent to the other regions.
pub(crate) struct UnsentResets {
    sender: mpsc::Sender<CallerReset>,
    pub(crate) receiver: Mutex<mpsc::Receiver<CallerReset>>,
}

impl Default for UnsentResets {
    fn default() -> Self {
        let (sender, receiver) = mpsc::channel(UNSENT_MAX);
        Self { sender, receiver: Mutex::new(receiver) }
    }
}

impl Limiter {
    /// Adds units to a caller's quantity until its window ends. Under a global limit they hold in all regions.
    ///
    /// Credits with the same idempotency key count once in a window.
    ///
    /// # Errors
    ///
    /// If the limit or the caller takes no credit, or the store does not answer.
    pub async fn credit(
        &self,
        caller: &ResolvedCaller<'_>,
        limit: &Limit,
        amount: u64,
        idempotency_key: Option<&str>,
    ) -> Result<CreditAnswer, ReliefError> {
        let quota = caller.quota(limit).ok_or(CreditError::Unlimited)?;
        let policy = Arc::new(caller.policy.only(limit, Some(quota)));
        let matched = MatchedLimit { policy, caller: caller.id, cost: 1 };
        let limits = CheckLimits::of_matched(&matched, caller.anchor(limit));

        let secret = self.secret();
        let hash = |key| CallerHasher::new(&secret).part("credit").part(key).finish().0[0] as u32;
        let number = idempotency_key.map_or_else(rand::random, hash);
        let limiter = self.clone();
        let credit = Credit { limit: limit.id, amount, number };
        // The task owns the ticket.
        let task = tokio::spawn(async move {
            let (inner, credits) = (&limiter.0, limiter.0.engine.credits());
            let mut step = credits.add(inner.clock.now(), &limits, credit);
            loop {
                let (command, ticket) = match step {
                    CreditStep::Send(command, ticket) => (command, ticket),
                    CreditStep::Done(answer) => return answer,
                };
                let result =
                    limiter.call_if_started("merge", CallPriority::FailsClosed, &command).await;
                step = credits.handle(inner.clock.now(), ticket, &result);
                inner.wake_tasks();
            }
        });
        Ok(task.await.unwrap_or(Err(CreditError::NoReply))?)
    }

    /// See [`RateLimiter::reset`](crate::service::RateLimiter::reset).
    pub(super) async fn reset_everywhere(&self, of: LimitOfCaller<'_>) -> Result<(), ReliefError> {
        let LimitOfCaller { attributes, policy, limit } = of;
        let (caller, anchor) =
            (policy.caller(&self.secret(), attributes), policy.anchor_of(limit, attributes));
        let reset = CallerReset { id: 0, at: self.cluster_time(), caller, limit: limit.id, anchor };
        // First, so that a reset is refused as a whole.
        self.0.unsent_resets.sender.try_send(reset).map_err(|_| ReliefError::Full)?;
        let limiter = self.clone();
        // The task owns the tickets, and lifts the ban also if the service goes away.
        let task = tokio::spawn(async move {
            let first = limiter.reset_once(reset, true, false).await;
            if first != DirectReset::Banned {
                return first;
            }
            sleep(clock::duration(LIFT_BAN_AFTER)).await;
            limiter.reset_once(reset, true, true).await
        });
        matches!(task.await, Ok(DirectReset::Done)).then_some(()).ok_or(ReliefError::NotReset)
    }

    /// Carries out the reset of another region's service. It completes after the first call to the store.
    pub(crate) async fn follow_reset(&self, reset: CallerReset) {
        let (limiter, (called, first_call)) = (self.clone(), oneshot::channel::<()>());
        // The task owns the tickets.
        tokio::spawn(async move {
            let mut result = limiter.reset_once(reset, false, false).await;
            drop(called);
            for _ in 0..REPEATS_MAX {
                if result == DirectReset::Done {
                    return;
                }
                sleep(clock::duration(LIFT_BAN_AFTER)).await;
                result = limiter.reset_once(reset, false, result == DirectReset::Banned).await;
            }
        });
        let _ = first_call.await;
    }

    async fn reset_once(
        &self,
        reset: CallerReset,
        is_origin: bool,
        lifts_ban: bool,
    ) -> DirectReset {
        let (inner, resets) = (&self.0, self.0.engine.resets());
        let planned =
            resets.plan_direct(&self.policies(), inner.clock.now(), reset, is_origin, lifts_ban);
        // Without the limit, nothing of it counts.
        let Some((command, ticket)) = planned else { return DirectReset::Done };
        let reply = self.call_if_started("refund", CallPriority::FailsClosed, &command).await;
        let result = resets.handle_direct(inner.clock.now(), ticket, &reply);
        inner.wake_tasks();
        result
    }

    pub(crate) fn unsent_resets(&self) -> &UnsentResets {
        &self.0.unsent_resets
    }
}
