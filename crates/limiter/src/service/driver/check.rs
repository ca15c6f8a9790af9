//! The path of a check: match, plan, call the store, complete, record.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::OnceLock,
    time::Duration,
};

use tidegate_core::{
    check::{Charging, CheckLimits, CheckOptions, CheckSubject, Decision, PendingCheck, Purpose},
    engine::{CheckPlan, Completion},
    store::{StoreCommand, StoreReply},
    store_guard::{Flow, StoreFailure},
    time::MonoTime,
};
use tidegate_store::{MemoryStore, Store, StoreError};
use tidegate_system::clock;

use super::{
    Limiter, LimiterInner,
    coalesce::PolicyVersion,
    redis_call::{RedisCall, ShedFlows},
    retry, span,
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
        matched: Option<(CheckLimits, PolicyVersion)>,
    ) -> Result<Outcome, CheckError> {
        let (inner, secret) = (&self.0, self.hash_key());
        let IncomingCheck { now, subjects, purpose, options, .. } = *check;

        let decide = async {
            // Match: find the limits that apply, and the caller under each. A block needs neither.
            let policies = inner.policies.load();
            let time = || inner.engine.cluster_time(now);
            if check.request.is_some()
                && let Some(denial) = Decision::before_limits(&policies, subjects, time)
            {
                return Ok(denial.into());
            }
            let (limits, version) = match matched {
                Some(matched) => matched,
                None => (
                    CheckLimits::find(&policies, &secret, subjects, options)?,
                    PolicyVersion::of(&policies),
                ),
            };
            if let Some(limit) = limits.undated.filter(|_| purpose == Purpose::Charge) {
                inner.metrics.missing_anchor(limit);
            }
            let mut redis = RedisCall::planned_with(version);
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

            let _span =
                check.span.filter(|_| has_started).and_then(|it| span::of_store(it, &inner.store));
            loop {
                // Call the store. The memory store replies at once. Redis's future is large, and boxed so that it does
                // not inflate this one.
                let call = match &*inner.store {
                    _ if !has_started => {
                        inner.fail(pending, inner.store.unreachable_error(&command))
                    }
                    _ if retry::is_unprotected(options.charging, &command) => {
                        inner.fail(pending, StoreFailure::Overload.into())
                    }
                    Store::Memory(store) => inner.call_memory(store, check, &command, pending),
                    Store::Redis(_) => {
                        match Box::pin(redis.run(self, check, command, pending)).await {
                            CheckStep::Next(call) => call,
                            // The deadline has passed, so `on_store_failure` has decided. The reply is reconciled later.
                            CheckStep::Done(fallback) => return fallback,
                        }
                    }
                };

                // Complete: the reply, or the store's failure, becomes a decision. A wrong clock takes a second call.
                match self.complete_check(check, call) {
                    CheckStep::Next(retry) => (command, pending) = retry,
                    CheckStep::Done(result) => return result,
                }
            }
        };
        let mut result = decide.await;
        let Some(request) = check.request else { return result };

        // Wait, if the limit says so and units are on their way from another region.
        if result.as_ref().is_ok_and(|denial| denial.decision.may_wait()) {
            result = match check.waiting {
                Waiting::Allowed => self.wait_for_units(check, result?, request.deadline).await,
                Waiting::Skipped => result,
                Waiting::Refused => Err(CheckError::WouldWait),
            };
        }

        // Record the result.
        self.record_decision(request, check, &mut result);
        result
    }

    /// Completes a check whose client is still waiting. If the engine panics, `on_store_failure` decides.
    #[inline]
    fn complete_check(
        &self,
        check: &IncomingCheck<'_>,
        call: EndedCall,
    ) -> CheckStep<(StoreCommand, PendingCheck)> {
        let complete = |call: EndedCall| {
            let store_error = call.error();
            match self.0.complete_call(call) {
                Completion::Decided(decision) => {
                    CheckStep::Done(Ok(Outcome { decision, store_error }))
                }
                Completion::Retry(command, pending) => CheckStep::Next((command, pending)),
                Completion::IdempotencyMismatch => {
                    CheckStep::Done(Err(CheckError::IdempotencyMismatch))
                }
            }
        };
        catch_unwind(AssertUnwindSafe(|| complete(call))).unwrap_or_else(|_| {
            match self.replace_broken_call(check, None) {
                CheckStep::Next(call) => complete(call),
                CheckStep::Done(result) => CheckStep::Done(result),
            }
        })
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
            span::describe(span, &self.hash_key(), request.attributes, result);
        }
        if let Err(CheckError::Plan(error)) = result {
            self.record_plan_error(error);
            self.count_if_newly_rejected(subjects, options, purpose, true);
        }
        let Ok(Outcome { decision, .. }) = result else { return };
        inner.metrics.observe(decision, clock::duration(ended.since(check.now)));
        self.record_callers(decision, subjects, true, ended);
        self.add_receipt(request, decision, ended);

        // A block is the same under both versions of the policies.
        let is_blocked = !decision.allowed && decision.limits.is_empty();
        if inner.canary.is_on()
            && !is_blocked
            && !self.count_if_newly_rejected(subjects, options, purpose, false)
            && request.limits.is_empty()
            && request.charging == Charging::All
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
    pub(super) waiting: Waiting,
    /// The flows in which it is shed without a call, if it shares such a list with other checks.
    pub(super) shed: Option<&'a ShedFlows>,
    /// The flow of its [pipeline](crate::service::batch), whose checks must stay in one queue.
    pub(super) pipeline: Option<&'a OnceLock<Flow>>,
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
            waiting: Waiting::Skipped,
            shed: None,
            pipeline: None,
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

/// How to treat a denial that units from another region may soon lift.
#[derive(Clone, Copy)]
pub(super) enum Waiting {
    /// Retry until they have arrived.
    Allowed,
    /// Return the denial.
    Skipped,
    /// Fail with [`CheckError::WouldWait`].
    Refused,
}

/// The result of one step of a check.
pub(super) enum CheckStep<T> {
    /// The input of the next step.
    Next(T),
    /// The check has ended.
    Done(Result<Outcome, CheckError>),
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

impl EndedCall {
    /// Why the store has not decided the check, if it has not.
    #[inline]
    fn error(&self) -> Option<StoreError> {
        match &self.result {
            // The store also responds like this to a command that it has started after its deadline.
            Ok(StoreReply::WrongWindow { .. }) => {
                Some(StoreError::rejected("the clocks of node and store disagree".into()))
            }
            Ok(_) => None,
            Err(error) => Some(error.clone()),
        }
    }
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

    /// Hands a call's result to the engine.
    #[inline]
    pub(super) fn complete_call(&self, call: EndedCall) -> Completion {
        let EndedCall { mut pending, result, at } = call;
        let completion = match result {
            Ok(reply) => self.engine.complete(at, pending, Ok(reply), &[]),
            Err(error) => {
                // A store that is out of memory refuses new callers before it rejects a write.
                if !matches!(error.kind, StoreFailure::Full | StoreFailure::Rejected) {
                    self.refuse_unknown_callers(&mut pending);
                }
                self.engine.complete(at, pending, Err(error.kind), &error.refused)
            }
        };
        self.wake_tasks();
        completion
    }

    /// Keeps the fallback from admitting callers that the store has no space for.
    #[cold]
    pub(super) fn refuse_unknown_callers(&self, pending: &mut PendingCheck) {
        self.engine.refuse_unknown_callers(pending, |caller| self.store.is_in_last_tenth(caller));
    }
}
