//! The check path: plan, run one store transaction, complete. The fallback for a missed deadline comes last.

use std::{
    ops::ControlFlow,
    pin::pin,
    sync::{Arc, OnceLock},
    time::Duration,
};

use parking_lot::Mutex;
use tidegate_core::{
    check::{
        CheckLimits, CheckOptions, CheckSubject, Decision, PendingCheck, Purpose, TimeoutRace,
    },
    engine::{CheckPlan, Completion, StoreResult},
    ids::Secret,
    store::{StoreCommand, StoreReply, can_coalesce},
    store_guard::{CallTerms, Deadline, Flow, StoreFailure},
    time::{Micros, MonoTime},
};
use tidegate_store::{CallStatus, Store, StoreError};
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

/// The flows in which a check of a batch has been shed. Later checks in them are shed at once, since a batch has one
/// response and their waits would add up.
pub(super) type ShedFlows = Mutex<Vec<Flow>>;

/// The failure used for a check that was definitely not charged but has no error of its own.
pub(super) const NOT_CHARGED: StoreFailure = StoreFailure::Unreachable;

/// The outcome of waiting for Redis.
pub(super) enum CheckOutcome {
    Decided(Result<LimiterDecision, CheckError>),
    /// The client needs a fallback decision, while the pending check awaits the late reply.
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

/// Returns the operation label for store metrics.
pub(super) const fn op_of(purpose: Purpose) -> &'static str {
    match purpose {
        Purpose::Charge => "check",
        Purpose::Report => "report",
        Purpose::Usage => "usage",
    }
}

impl Limiter {
    /// Decides a check within the deadline, even if the store is slow or down.
    pub(super) async fn decide(
        &self,
        check: &IncomingCheck<'_>,
        batch: Option<&ShedFlows>,
        deadline: Duration,
    ) -> Result<LimiterDecision, CheckError> {
        match &*self.0.store {
            Store::Memory(store) => self.decide_in_memory(store, check),
            // Boxed so that this large future doesn't inflate the memory store's path.
            Store::Redis(_) => Box::pin(self.decide_within(check, batch, deadline)).await,
        }
    }

    /// Decides a check from the Redis reply. `early` arbitrates the race with a fallback decision.
    async fn decide_by_redis(
        &self,
        check: &IncomingCheck<'_>,
        batch: Option<&ShedFlows>,
        deadline: Deadline,
        early: &TimeoutRace,
        key_ttl: &OnceLock<Micros>,
    ) -> Result<CheckOutcome, CheckError> {
        let decided = |decision| Ok(CheckOutcome::Decided(Ok(decision)));
        let inner = &self.0;
        let op = op_of(check.purpose);

        // Plan.
        let policies = inner.policies.load();
        let secret = self.secret();
        let limits = CheckLimits::find(&policies, &secret, check.subjects, check.options)?;
        let (command, mut pending) = match self.plan(limits, &secret, check)? {
            ControlFlow::Break(decision) => return decided(decision),
            ControlFlow::Continue(call) => call,
        };
        if let Some(idempotency) = &command.idempotency {
            key_ttl.get_or_init(|| idempotency.ttl);
        }
        // The span ends when the store responds or the client gets a fallback decision.
        let _waiting = check.span.and_then(|span| span::of_store(span, &inner.store));
        pending.allow_early_decision(early.clone());

        // Send, alone or with other checks of the same records. Whoever sends a check also completes it.
        let flow = inner.known_callers.classify(&command);
        if batch.is_some_and(|shed| shed.lock().contains(&flow)) {
            return decided(inner.without_store(pending, StoreFailure::Overload.into()));
        }
        let terms = CallTerms { flow, deadline: Some(deadline) };
        let coalesces = check.purpose == Purpose::Charge
            && inner.store.is_single_shard(&command)
            && can_coalesce(&command);
        let role = if coalesces {
            coalesce::join(inner, &policies, command, pending, terms)
        } else {
            CoalesceRole::Alone(command, pending)
        };
        // A thread has few fast `ArcSwap` guards, so a check that waits must not hold one.
        drop(policies);
        // If the request is cancelled, a charge that Redis admits must still be counted.
        let completed = match role {
            CoalesceRole::Follower(response) => response.await.ok(),
            CoalesceRole::Alone(command, pending) => {
                let inner = Arc::clone(inner);
                let call = async move { inner.run_check(op, command, pending, terms).await };
                Uncancellable::new(call).await
            }
            CoalesceRole::Leader(slot, command, pending) => {
                Uncancellable::new(slot.run_one(op, command, pending, terms)).await
            }
        };
        if let Some(outcome) = completed {
            if let (Some(shed), CheckOutcome::Decided(Ok((_, Some(error))))) = (batch, &outcome)
                && error.kind == StoreFailure::Overload
            {
                shed.lock().push(flow);
            }
            return Ok(outcome);
        }

        error!("a check failed unexpectedly; falling back to on_store_failure");
        let error = StoreError::new(StoreFailure::Broken, "a check broke".into());
        decided(match self.plan_again(check, key_ttl)? {
            ControlFlow::Continue(pending) => inner.without_store(pending, error),
            ControlFlow::Break(decision) => (decision, None),
        })
    }

    /// Plans the store call, or returns a decision if no call is needed or possible.
    #[inline]
    pub(super) fn plan(
        &self,
        limits: CheckLimits,
        secret: &Secret,
        check: &IncomingCheck<'_>,
    ) -> Result<ControlFlow<LimiterDecision, (StoreCommand, PendingCheck)>, CheckError> {
        let (inner, IncomingCheck { now, subjects, purpose, options, .. }) = (&self.0, *check);
        if let Some(limit) = limits.undated.filter(|_| purpose == Purpose::Charge) {
            inner.metrics.missing_anchor(limit);
        }
        let plan = inner.engine.plan_limits(limits, secret, now, subjects, purpose, options);
        let decision = match plan {
            CheckPlan::Send(mut command, mut pending) if self.has_started() => {
                if command.idempotency.is_some() && purpose == Purpose::Charge {
                    inner.budget_key(now, &mut command, &mut pending);
                }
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
}

impl LimiterInner {
    /// Runs a check against the store, retrying if its windows don't match the store's clock.
    pub(super) async fn run_check(
        self: &Arc<Self>,
        op: &'static str,
        mut command: StoreCommand,
        mut pending: PendingCheck,
        terms: CallTerms,
    ) -> CheckOutcome {
        loop {
            let (status, replied_at) = self.call(op, &command, terms).await;
            let result = match status {
                CallStatus::Finished(result) => result,
                CallStatus::TimedOut(reply) => {
                    let complete = |inner: &Self, result| inner.complete_late(pending, result);
                    return CheckOutcome::TimedOut(self.on_late_reply(reply, complete));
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

    /// Completes a check with the store's response. Also returns the error if the store did not decide it.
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
        let refused = failure.as_ref().map_or(&[][..], |failure| &failure.refused);
        let completion = self.engine.complete_with(now, pending, result, refused);
        self.wake_tasks();
        (completion, failure)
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

/// Grace period past the deadline for a reply that is already being evaluated.
const MAX_EVALUATION: Duration = Duration::from_millis(1);

impl Limiter {
    /// Decides a check with Redis, falling back to `on_store_failure` if the deadline passes.
    async fn decide_within(
        &self,
        check: &IncomingCheck<'_>,
        batch: Option<&ShedFlows>,
        deadline: Duration,
    ) -> Result<LimiterDecision, CheckError> {
        let (early, key_ttl) = (TimeoutRace::default(), OnceLock::new());
        let deadline = self.0.deadline_from(check.now, deadline);
        let deciding = self.decide_by_redis(check, batch, deadline, &early, &key_ttl);
        let mut deciding = pin!(deciding);
        let mut deadline = self.0.clock.timer_at(deadline.reply_by);
        let outcome = loop {
            if let Ok(outcome) = time::timeout_at(deadline, deciding.as_mut()).await {
                break outcome?;
            }
            if let Some(result) = self.decide_early(check, &early, &key_ttl) {
                self.0.metrics.store_failed(StoreFailure::Timeout);
                return result;
            }
            deadline = Instant::now() + MAX_EVALUATION;
        };

        match outcome {
            CheckOutcome::Decided(result) => result,
            CheckOutcome::TimedOut(_guard) => {
                self.decide_early(check, &early, &key_ttl).expect("the guard holds back the reply")
            }
        }
    }

    /// Applies `on_store_failure` while the call is still in flight. Returns `None` if the reply is already being
    /// evaluated.
    fn decide_early(
        &self,
        check: &IncomingCheck<'_>,
        early: &TimeoutRace,
        key_ttl: &OnceLock<Micros>,
    ) -> Option<Result<LimiterDecision, CheckError>> {
        let inner = &self.0;
        let result = match self.plan_again(check, key_ttl) {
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

    /// Plans a second pending check for the fallback decision, because the store call owns the first. `key_ttl` is the
    /// lifetime with which that has sent its idempotency key.
    fn plan_again(
        &self,
        check: &IncomingCheck<'_>,
        key_ttl: &OnceLock<Micros>,
    ) -> Result<ControlFlow<Decision, PendingCheck>, CheckError> {
        let IncomingCheck { subjects, purpose, options, .. } = *check;
        let policies = self.policies();
        let now = self.0.clock.now();

        match self.0.engine.plan_with(&policies, &self.secret(), now, subjects, purpose, options)? {
            CheckPlan::Send(mut command, mut pending) => {
                if let Some(ttl) = key_ttl.get() {
                    pending.shorten_key(&mut command, *ttl);
                }
                Ok(ControlFlow::Continue(pending))
            }
            CheckPlan::Unmatched | CheckPlan::Unlimited => {
                Ok(ControlFlow::Break(Decision::unlimited()))
            }
            CheckPlan::Replayed(decision) => Ok(ControlFlow::Break(*decision)),
            CheckPlan::IdempotencyMismatch => Err(CheckError::IdempotencyMismatch),
        }
    }
}
