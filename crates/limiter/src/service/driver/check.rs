//! The path of a check: match, plan, call the store, complete, record.

use std::{ops::ControlFlow, time::Duration};

use tidegate_core::{
    check::{CheckLimits, CheckOptions, CheckSubject, Decision, PendingCheck, Purpose},
    engine::{CheckPlan, Completion},
    store::{StoreCommand, StoreReply},
    time::MonoTime,
};
use tidegate_store::{MemoryStore, Store, StoreError};
use tidegate_system::clock;

use super::{
    Limiter, LimiterInner,
    redis_call::{RedisCall, ShedFlows},
    span,
};
use crate::{
    service::{CheckError, CheckRequest},
    telemetry::TraceSpan,
};

impl Limiter {
    /// Decides a check within its deadline, even if the store is slow or down.
    ///
    /// `matched` has its limits if they are known already, since a batch matches all its checks before it charges any.
    pub(super) async fn run_check(
        &self,
        check: &mut IncomingCheck<'_>,
        matched: Option<CheckLimits>,
    ) -> Result<Outcome, CheckError> {
        let (inner, secret) = (&self.0, self.secret());
        let IncomingCheck { now, subjects, purpose, options, .. } = *check;

        let decide = async {
            // Match: find the limits that apply, and the caller under each. A block needs neither.
            let policies = inner.policies.load();
            let time = || inner.engine.cluster_time(now);
            if check.request.is_some()
                && let Some(denial) = Decision::of_global_blocks(&policies, subjects, time)
            {
                return Ok(denial.into());
            }
            let find = || CheckLimits::find(&policies, &secret, subjects, options);
            let limits = matched.map_or_else(find, Ok)?;
            if let Some(limit) = limits.undated.filter(|_| purpose == Purpose::Charge) {
                inner.metrics.missing_anchor(limit);
            }
            let mut redis = RedisCall::planned_with(&policies);
            // A thread has few fast guards, so a check that waits must not hold one.
            drop(policies);

            // Plan: one command checks and charges all limits. The pending check has what it takes to read the reply.
            let plan = inner.engine.plan(limits, &secret, now, subjects, purpose, options);
            if matches!(plan, CheckPlan::Unmatched) && purpose == Purpose::Charge {
                inner.metrics.events.unmatched.inc();
            }
            let CheckPlan::Send(mut command, mut pending) = plan else {
                return without_call(plan);
            };
            let has_started = self.has_started();
            if command.idempotency.is_some() && purpose == Purpose::Charge && has_started {
                inner.budget_key(now, &mut command, &mut pending);
            }

            let _span = check.span.and_then(|span| span::of_store(span, &inner.store));
            loop {
                // Call the store. The memory store replies at once. Redis's future is large, and boxed so that it does
                // not inflate this one.
                let call = match &*inner.store {
                    _ if !has_started => {
                        inner.fail(pending, inner.store.unreachable_error(&command))
                    }
                    Store::Memory(store) => inner.call_memory(store, check, &command, pending),
                    Store::Redis(_) => {
                        match Box::pin(redis.run(self, check, command, pending)).await {
                            ControlFlow::Continue(call) => call,
                            // The deadline has passed, so `on_store_failure` has decided. The reply is reconciled later.
                            ControlFlow::Break(fallback) => return fallback,
                        }
                    }
                };

                // Complete: the reply, or the store's failure, becomes a decision. A wrong clock takes a second call.
                match inner.complete_call(call) {
                    (Completion::Decided(decision), store_error) => {
                        return Ok(Outcome { decision, store_error });
                    }
                    (Completion::Retry(again, same), _) => (command, pending) = (again, same),
                    (Completion::IdempotencyMismatch, _) => {
                        return Err(CheckError::IdempotencyMismatch);
                    }
                }
            }
        };
        let mut result = decide.await;
        let Some(request) = check.request else { return result };

        // Wait for units from another region, if the limit says so. A batch has one response, so its checks never wait.
        let is_alone = check.batch.is_none();
        if result.as_ref().is_ok_and(|denial| denial.decision.may_wait()) {
            if !request.may_wait {
                result = Err(CheckError::WouldWait);
            } else if is_alone {
                result = self.wait_for_units(check, result?, request.deadline).await;
            }
        }

        // Record the result. While new customers' labels are unwritten, their responses are held back.
        self.record_decision(request, check, &mut result);
        if is_alone && let Ok(Outcome { decision, .. }) = &result {
            self.wait_for_labels([decision], check.now, check.deadline).await;
        }
        result
    }

    /// Completes the retry times of a denial, and records the result of a check in its span, the metrics, the caller
    /// tables and the canary.
    fn record_decision(
        &self,
        request: &CheckRequest<'_>,
        check: &mut IncomingCheck<'_>,
        result: &mut Result<Outcome, CheckError>,
    ) {
        let inner = &self.0;
        let IncomingCheck { subjects, purpose, options, .. } = *check;
        let ended = inner.clock.now();
        check.ended = Some(ended);
        if let Ok(Outcome { decision, .. }) = result
            && !decision.allowed
        {
            let now = inner.engine.cluster_time(ended);
            decision.account_for_overrides(&inner.policies.load(), subjects, now);
        }

        self.record_attribute_names(subjects);
        if let Some(span) = check.span {
            span::describe(span, &self.secret(), request.attributes, result);
        }
        if let Err(CheckError::Plan(error)) = result {
            self.record_plan_error(error);
            self.count_if_newly_rejected(subjects, options, purpose, true);
        }
        let Ok(Outcome { decision, .. }) = result else { return };
        inner.metrics.observe(decision, clock::duration(ended.since(check.now)));
        self.record_callers(decision, subjects, true, ended);

        // A block is the same under both versions of the policies.
        let is_blocked = !decision.allowed && decision.limits.is_empty();
        if inner.canary.is_on()
            && !is_blocked
            && !self.count_if_newly_rejected(subjects, options, purpose, false)
            && request.limits.is_empty()
        {
            self.compare_with_old(subjects, request.costs, decision);
        }
    }
}

/// A check to decide.
#[derive(Clone, Copy)]
pub(super) struct IncomingCheck<'a> {
    /// When the check arrived, or began its latest attempt.
    pub(super) now: MonoTime,
    /// How long it may wait for the store from then.
    pub(super) deadline: Duration,
    pub(super) subjects: &'a [CheckSubject<'a>],
    pub(super) purpose: Purpose,
    pub(super) options: &'a CheckOptions<'a>,
    pub(super) span: Option<&'a TraceSpan>,
    /// `None` for a lookup or a further attempt, which are neither blocked nor recorded, and never wait for units.
    pub(super) request: Option<&'a CheckRequest<'a>>,
    /// Shared by the checks of its batch, if it is in one.
    pub(super) batch: Option<&'a ShedFlows>,
    /// When its result was recorded.
    pub(super) ended: Option<MonoTime>,
}

impl<'a> IncomingCheck<'a> {
    /// A check that the node makes for itself.
    pub(super) const fn new(
        now: MonoTime,
        deadline: Duration,
        subjects: &'a [CheckSubject<'a>],
        purpose: Purpose,
        options: &'a CheckOptions<'a>,
    ) -> Self {
        Self {
            now,
            deadline,
            subjects,
            purpose,
            options,
            span: None,
            request: None,
            batch: None,
            ended: None,
        }
    }

    /// The label of its store calls in metrics.
    pub(super) const fn op(&self) -> &'static str {
        match self.purpose {
            Purpose::Charge => "check",
            Purpose::Report => "report",
            Purpose::Usage => "usage",
        }
    }
}

/// A decided check.
pub(super) struct Outcome {
    pub(super) decision: Decision,
    /// Why the store has not decided it, if it has not.
    pub(super) store_error: Option<StoreError>,
}

impl From<Decision> for Outcome {
    fn from(decision: Decision) -> Self {
        Self { decision, store_error: None }
    }
}

/// The result of a plan that needs no store.
pub(super) fn without_call(plan: CheckPlan) -> Result<Outcome, CheckError> {
    match plan {
        CheckPlan::Unmatched | CheckPlan::Unlimited => Ok(Decision::unlimited().into()),
        CheckPlan::Replayed(decision) => Ok((*decision).into()),
        CheckPlan::IdempotencyMismatch => Err(CheckError::IdempotencyMismatch),
        CheckPlan::Send(..) => unreachable!("it needs the store"),
    }
}

/// A store call that has ended, and must be [completed](LimiterInner::complete_call) exactly once.
pub(super) struct EndedCall {
    pub(super) pending: PendingCheck,
    pub(super) result: Result<StoreReply, StoreError>,
    pub(super) at: MonoTime,
}

impl LimiterInner {
    #[inline]
    fn call_memory(
        &self,
        store: &MemoryStore,
        check: &IncomingCheck<'_>,
        command: &StoreCommand,
        pending: PendingCheck,
    ) -> EndedCall {
        let result = store.apply(command);
        // The measured time includes planning, which saves one reading of the clock.
        let at = self.clock.now();
        self.metrics.record_store_latency(check.op(), clock::duration(at.since(check.now)));
        if let Err(failure) = &result {
            self.record_failure(failure);
        }
        EndedCall { pending, result, at }
    }

    /// Ends a call without sending it.
    pub(super) fn fail(&self, pending: PendingCheck, error: StoreError) -> EndedCall {
        self.record_failure(&error);
        EndedCall { pending, result: Err(error), at: self.clock.now() }
    }

    /// Hands a call's result to the engine. Also returns the error if the store did not decide the check.
    #[inline]
    pub(super) fn complete_call(
        &self,
        EndedCall { pending, result, at }: EndedCall,
    ) -> (Completion, Option<StoreError>) {
        let error = match &result {
            Ok(StoreReply::WrongWindow { .. }) => {
                Some(StoreError::rejected("the clocks of node and store disagree".into()))
            }
            Ok(_) => None,
            Err(error) => Some(error.clone()),
        };
        let refused = error.as_ref().map_or(&[][..], |error| &error.refused);
        let completion = self.engine.complete(at, pending, result.map_err(|it| it.kind), refused);
        self.wake_tasks();
        (completion, error)
    }
}
