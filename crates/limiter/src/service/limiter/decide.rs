//! The path of a check through a node: plan, one step of the store, complete.

use std::{ops::ControlFlow, pin::pin, sync::Arc, time::Duration};

use tidegate_core::{
    check::{
        CheckLimits, CheckOptions, CheckSubject, Decision, PendingCheck, Purpose, TimeoutRace,
    },
    engine::{CheckPlan, Completion, StoreResult},
    ids::Secret,
    store::{StoreCommand, StoreReply, can_coalesce},
    store_guard::StoreFailure,
    time::MonoTime,
};
use tidegate_store::{CallStatus, Permit, Store, StoreError};
use tokio::time::{self, Instant};
use tracing::error;

use super::{
    Limiter, LimiterDecision, LimiterInner,
    coalesce::{self, CoalesceRole},
    late::LateReplyGuard,
    span,
    uncancellable::Uncancellable,
};
use crate::{service::CheckError, telemetry::TraceSpan};

/// How long a client waits for a store's reply that is being evaluated when its deadline passes.
const MAX_EVALUATION: Duration = Duration::from_millis(1);

/// The permit that a check of a batch has waited for, or why it got none. Other checks have `Ok(None)`, and request
/// their permits when they are planned.
pub(super) type EarlyPermit = Result<Option<Permit>, StoreError>;

/// Completes a check that the store has certainly not charged, where no call of its own has failed.
pub(super) const NOT_CHARGED: StoreFailure = StoreFailure::Unreachable;

/// How a client's wait for Redis ends.
pub(super) enum CheckOutcome {
    Decided(Result<LimiterDecision, CheckError>),
    /// The client needs a fallback decision, while the check's ticket awaits the late reply.
    TimedOut(LateReplyGuard),
}

/// A check to decide.
#[derive(Clone, Copy)]
pub(super) struct IncomingCheck<'a> {
    /// When the check arrived.
    pub(super) now: MonoTime,
    pub(super) subjects: &'a [CheckSubject<'a>],
    pub(super) purpose: Purpose,
    pub(super) options: &'a CheckOptions<'a>,
    pub(super) span: Option<&'a TraceSpan>,
}

/// The label of a check's calls in the metrics of the store.
pub(super) const fn op_of(purpose: Purpose) -> &'static str {
    match purpose {
        Purpose::Charge => "check",
        Purpose::Report => "report",
        Purpose::Usage => "usage",
    }
}

impl Limiter {
    /// Decides a check within the deadline, whatever the store does.
    pub(super) async fn decide(
        &self,
        check: &IncomingCheck<'_>,
        permit: EarlyPermit,
        deadline: Duration,
    ) -> Result<LimiterDecision, CheckError> {
        match &*self.0.store {
            Store::Memory(store) => self.decide_in_memory(store, check),
            // Boxed, since this future is large. Otherwise checks of the memory store would have to copy it too.
            Store::Redis(_) => Box::pin(self.decide_within(check, permit, deadline)).await,
        }
    }

    /// Plans the call to the store, or decides a check that needs or gets none.
    #[inline]
    pub(super) fn plan(
        &self,
        limits: CheckLimits,
        secret: &Secret,
        check: &IncomingCheck<'_>,
    ) -> Result<ControlFlow<LimiterDecision, (StoreCommand, PendingCheck)>, CheckError> {
        let (inner, IncomingCheck { now, subjects, purpose, options, .. }) = (&self.0, *check);
        let plan = inner.engine.plan_limits(limits, secret, now, subjects, purpose, options);
        let decision = match plan {
            CheckPlan::Send(command, pending) if self.has_started() => {
                return Ok(ControlFlow::Continue((command, pending)));
            }
            CheckPlan::Send(command, pending) => {
                inner.without_store(pending, inner.store.unreachable_error(&command))
            }
            CheckPlan::Unmatched => {
                if purpose == Purpose::Charge {
                    inner.metrics.events.unmatched.inc();
                }
                (Decision::unlimited(), None)
            }
            CheckPlan::Unlimited => (Decision::unlimited(), None),
            CheckPlan::Replayed(decision) => (*decision, None),
            CheckPlan::IdempotencyMismatch => return Err(CheckError::IdempotencyMismatch),
        };
        Ok(ControlFlow::Break(decision))
    }

    /// Decides a check by Redis, or by `on_store_failure` once the deadline has passed or its call has timed out.
    async fn decide_within(
        &self,
        check: &IncomingCheck<'_>,
        permit: EarlyPermit,
        deadline: Duration,
    ) -> Result<LimiterDecision, CheckError> {
        let early = TimeoutRace::default();
        let deciding = self.decide_by_redis(check, permit, &early);
        let mut deciding = pin!(deciding);
        let mut deadline = Instant::now() + deadline;
        let outcome = loop {
            if let Ok(outcome) = time::timeout_at(deadline, deciding.as_mut()).await {
                break outcome?;
            }
            if let Some(result) = self.decide_early(check, &early) {
                self.0.metrics.store_failed(StoreFailure::Timeout);
                return result;
            }
            deadline = Instant::now() + MAX_EVALUATION;
        };

        match outcome {
            CheckOutcome::Decided(result) => result,
            CheckOutcome::TimedOut(_guard) => {
                self.decide_early(check, &early).expect("the guard holds back the reply")
            }
        }
    }

    /// Decides a check by `on_store_failure` while its call goes on. Returns `None` if the reply is being evaluated.
    fn decide_early(
        &self,
        check: &IncomingCheck<'_>,
        early: &TimeoutRace,
    ) -> Option<Result<LimiterDecision, CheckError>> {
        let inner = &self.0;
        let result = match self.plan_again(check) {
            Ok(ControlFlow::Continue(pending)) => {
                let decision = inner.engine.decide_early(inner.clock.now(), &pending, early)?;
                inner.wake_tasks();
                return Some(Ok((decision, Some(StoreFailure::Timeout.into()))));
            }
            Ok(ControlFlow::Break(decision)) => Ok((decision, None)),
            Err(error) => Err(error),
        };
        let allowed = result.as_ref().is_ok_and(|(decision, _)| decision.allowed);
        early.claim(allowed).then_some(result)
    }

    /// Plans a second ticket for a fallback decision, because the call to the store owns the first.
    fn plan_again(
        &self,
        check: &IncomingCheck<'_>,
    ) -> Result<ControlFlow<Decision, PendingCheck>, CheckError> {
        let IncomingCheck { subjects, purpose, options, .. } = *check;
        let policies = self.policies();
        let now = self.0.clock.now();

        match self.0.engine.plan_with(&policies, &self.secret(), now, subjects, purpose, options)? {
            CheckPlan::Send(_, pending) => Ok(ControlFlow::Continue(pending)),
            CheckPlan::Unmatched | CheckPlan::Unlimited => {
                Ok(ControlFlow::Break(Decision::unlimited()))
            }
            CheckPlan::Replayed(decision) => Ok(ControlFlow::Break(*decision)),
            CheckPlan::IdempotencyMismatch => Err(CheckError::IdempotencyMismatch),
        }
    }

    /// Decides a check by the reply of Redis. Its client may be answered before, through `early`.
    async fn decide_by_redis(
        &self,
        check: &IncomingCheck<'_>,
        permit: EarlyPermit,
        early: &TimeoutRace,
    ) -> Result<CheckOutcome, CheckError> {
        let decided = |decision| Ok(CheckOutcome::Decided(Ok(decision)));
        let inner = &self.0;
        let purpose = check.purpose;
        let op = op_of(check.purpose);
        let policies = inner.policies.load();
        let secret = self.secret();
        let limits = CheckLimits::find(&policies, &secret, check.subjects, check.options)?;
        let (command, mut pending) = match self.plan(limits, &secret, check)? {
            ControlFlow::Break(decision) => return decided(decision),
            ControlFlow::Continue(call) => call,
        };
        // Ends when the store has answered, or when the client is answered without it.
        let _waiting = check.span.and_then(|span| span::of_store(span, &inner.store));
        pending.allow_early_decision(early.clone());
        // A check keeps a permit that its own call does not use until it is answered, so that batches stay bounded.
        let (on_one_server, mut permit) = match (inner.store.access(&command), permit) {
            (Ok(access), Ok(permit)) => (access.is_some(), permit),
            (Err(reason), _) | (_, Err(reason)) => {
                return decided(inner.without_store(pending, reason));
            }
        };
        let coalesces = purpose == Purpose::Charge && on_one_server && can_coalesce(&command);
        let role = if coalesces {
            coalesce::join(inner, &policies, command, pending)
        } else {
            CoalesceRole::Alone(command, pending)
        };
        // A thread has few fast `ArcSwap` guards, so a check that waits must not hold one.
        drop(policies);
        // If the request is cancelled, a charge that Redis admits must still be counted.
        let answered = match role {
            CoalesceRole::Follower(response) => response.await.ok(),
            CoalesceRole::Alone(command, pending) => {
                let inner = Arc::clone(inner);
                let permit = permit.take_if(|_| on_one_server);
                let call = async move { inner.run_if_admitted(op, command, pending, permit).await };
                Uncancellable::new(call).await
            }
            CoalesceRole::Leader(mut slot, command, pending) => {
                slot.permit = permit;
                match slot.acquire_permit(&command, pending.priority()) {
                    Err(reason) => return decided(inner.without_store(pending, reason)),
                    Ok(()) => Uncancellable::new(slot.run_one(op, command, pending)).await,
                }
            }
        };
        if let Some(outcome) = answered {
            return Ok(outcome);
        }

        error!("a check failed unexpectedly; it is answered by on_store_failure");
        let error = StoreError::new(StoreFailure::Broken, "a check broke".into());
        decided(match self.plan_again(check)? {
            ControlFlow::Continue(pending) => inner.without_store(pending, error),
            ControlFlow::Break(decision) => (decision, None),
        })
    }
}

impl LimiterInner {
    /// Runs a check at the store, or answers it without the store if the guard rejects it.
    pub(super) async fn run_if_admitted(
        self: &Arc<Self>,
        op: &'static str,
        command: StoreCommand,
        pending: PendingCheck,
        permit: Option<Permit>,
    ) -> CheckOutcome {
        match self.store.admit(&command, pending.priority(), permit) {
            Ok(mut permit) => self.run_check(op, command, pending, &mut permit).await,
            Err(reason) => CheckOutcome::Decided(Ok(self.without_store(pending, reason))),
        }
    }

    /// Runs a check at the store, and once more if its windows did not fit the store's clock.
    pub(super) async fn run_check(
        self: &Arc<Self>,
        op: &'static str,
        mut command: StoreCommand,
        mut pending: PendingCheck,
        permit: &mut Option<Permit>,
    ) -> CheckOutcome {
        loop {
            let (status, replied_at) = self.call_with(op, &command, permit).await;
            let result = match status {
                CallStatus::Finished(result) => result,
                CallStatus::TimedOut(reply) => {
                    let complete = |inner: &Self, result| inner.complete_late(pending, result);
                    return CheckOutcome::TimedOut(self.on_late_reply(reply, 1, complete));
                }
            };

            // A check with an idempotency key may be sent again.
            let is_reply_lost = result.as_ref().is_err_and(|error| !error.kind.was_not_applied());
            if is_reply_lost && pending.try_resend() {
                continue;
            }

            match self.conclude(replied_at, pending, result) {
                (Completion::Decided(decision), failure) => {
                    return CheckOutcome::Decided(Ok((decision, failure)));
                }
                (Completion::Retry(again, same), _) => (command, pending) = (again, same),
                (Completion::IdempotencyMismatch, _) => {
                    return CheckOutcome::Decided(Err(CheckError::IdempotencyMismatch));
                }
            }
        }
    }

    /// Completes a check whose client no longer waits.
    pub(super) fn complete_late(&self, pending: PendingCheck, result: StoreResult) {
        let now = self.clock.now();
        if let Completion::Retry(_, pending) = self.complete(now, pending, result) {
            // The client disconnected without a decision, so another call would serve no one.
            self.complete(now, pending, Err(NOT_CHARGED));
        }
    }

    /// Completes a check with the store's answer. Also returns the error, if the store has not decided the check.
    #[inline]
    pub(super) fn conclude(
        &self,
        now: MonoTime,
        pending: PendingCheck,
        response: Result<StoreReply, StoreError>,
    ) -> (Completion, Option<StoreError>) {
        let failure = match &response {
            Ok(StoreReply::WrongWindow { .. }) => {
                Some(StoreError::rejected("the clocks of node and store disagree".into()))
            }
            Ok(_) => None,
            Err(failure) => Some(failure.clone()),
        };
        let result = response.map_err(|failure| failure.kind);
        (self.complete(now, pending, result), failure)
    }

    #[inline]
    fn complete(&self, now: MonoTime, pending: PendingCheck, result: StoreResult) -> Completion {
        let completion = self.engine.complete(now, pending, result);
        self.wake_tasks();
        completion
    }

    pub(super) fn without_store(
        &self,
        pending: PendingCheck,
        reason: StoreError,
    ) -> LimiterDecision {
        self.record_failure(&reason);
        match self.complete(self.clock.now(), pending, Err(reason.kind)) {
            Completion::Decided(decision) => (decision, Some(reason)),
            Completion::Retry(..) | Completion::IdempotencyMismatch => {
                unreachable!("only a store says so")
            }
        }
    }
}
