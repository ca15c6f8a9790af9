//! A check's call to Redis, and its timeout.
//!
//! Redis may charge a check whose client has stopped waiting, so the call owns the pending check and outlives the
//! request. If it ends in time, it hands the pending check back. Otherwise it [completes it late](super::late).

use std::{pin::pin, sync::Arc};

use parking_lot::Mutex;
use tidegate_core::{
    check::{Charging, CheckLimits, CheckOptions, PendingCheck, Purpose, TimeoutRace},
    engine::CheckPlan,
    store::{StoreCommand, can_coalesce},
    store_guard::{CallTerms, Flow, StoreFailure},
    time::Micros,
};
use tidegate_store::{CallStatus, StoreError};
use tokio::time;
use tracing::error;

use super::{
    Limiter, LimiterInner,
    check::{CheckStep, EndedCall, IncomingCheck, Outcome, without_call},
    coalesce::{self, CoalesceRole, PolicyVersion},
    late::{CallEnd, Handback},
    uncancellable::Uncancellable,
};
use crate::service::CheckError;

/// The flows in which a check of a batch has been shed. Later checks in them are shed at once, since a batch has one
/// response and their waits would add up.
pub(super) type ShedFlows = Mutex<Vec<Flow>>;

/// The state that a check's calls to Redis share.
pub(super) struct RedisCall {
    policies: PolicyVersion,
    /// The queue that it waits in. Classifying it twice would make a new caller look like a known one.
    flow: Option<Flow>,
}

impl RedisCall {
    #[inline]
    pub(super) const fn planned_with(policies: PolicyVersion) -> Self {
        Self { policies, flow: None }
    }

    /// Sends a command, and returns its call if that ends by the deadline. If not, `on_store_failure` decides.
    pub(super) async fn run(
        &mut self,
        limiter: &Limiter,
        check: &IncomingCheck<'_>,
        command: StoreCommand,
        mut pending: PendingCheck,
    ) -> CheckStep<EndedCall> {
        let inner = &limiter.0;
        let classify = || inner.known_callers.classify(&command);
        let shared = || check.pipeline.map_or_else(classify, |flow| *flow.get_or_init(classify));
        let flow = *self.flow.get_or_insert_with(shared);
        if check.shed.is_some_and(|shed| shed.lock().contains(&flow)) {
            return CheckStep::Next(inner.fail(pending, StoreFailure::Overload.into()));
        }

        let deadline = inner.deadline_from(check.now, check.deadline);
        let key_ttl = command.idempotency.map(|key| key.ttl);
        let race = TimeoutRace::default();
        pending.allow_early_decision(race.clone());
        let terms = CallTerms { flow, deadline: Some(deadline) };
        let role = self.join(inner, check, command, pending, terms);
        let is_leader = matches!(role, CoalesceRole::Leader(..));
        // Dropping this lets the call complete the check, so it must outlive the fallback decision below.
        let sending = pin!(send(inner, check, role, terms));
        let end = if is_leader {
            // It makes a single call, which the store times.
            Ok(sending.await)
        } else {
            time::timeout_at(inner.clock.timer_at(deadline.reply_by), sending).await
        };

        let _guard = match end {
            // The node has stalled, so this is a timeout whose timer has merely not fired yet.
            Ok(Some(CallEnd::Ended(handback)))
                if !handback.is_decided() && limiter.may_be_retried(check) =>
            {
                return CheckStep::Done(limiter.decide_at_deadline(check, &race, key_ttl));
            }
            Ok(Some(CallEnd::Ended(handback))) => {
                let call = handback.take();
                let is_shed =
                    call.result.as_ref().is_err_and(|it| it.kind == StoreFailure::Overload);
                if let Some(shed) = check.shed.filter(|_| is_shed) {
                    shed.lock().push(flow);
                }
                return CheckStep::Next(call);
            }
            // The store's timer has fired.
            Ok(Some(CallEnd::TimedOut(guard))) => Some(guard),
            // This timer has fired first, as it does while the check waits for a shared call.
            Err(_) => {
                inner.metrics.store_failed(StoreFailure::Timeout);
                None
            }
            // The call has panicked, and lost the pending check.
            Ok(None) => return limiter.replace_broken_call(check, key_ttl),
        };
        CheckStep::Done(limiter.decide_at_deadline(check, &race, key_ttl))
    }

    /// Finds out whether a command is sent alone, or with other checks of the same records.
    fn join(
        &self,
        inner: &Arc<LimiterInner>,
        check: &IncomingCheck<'_>,
        command: StoreCommand,
        pending: PendingCheck,
        terms: CallTerms,
    ) -> CoalesceRole {
        let coalesces = check.purpose == Purpose::Charge
            && check.pipeline.is_none()
            && inner.store.is_one_shard(command.operations.iter().map(|it| &it.key))
            && can_coalesce(&command);
        if coalesces {
            coalesce::join(inner, self.policies, command, pending, terms)
        } else {
            CoalesceRole::Alone(command, pending)
        }
    }
}

/// Makes or awaits a check's call. Returns `None` if that panics.
async fn send(
    inner: &Arc<LimiterInner>,
    check: &IncomingCheck<'_>,
    role: CoalesceRole,
    terms: CallTerms,
) -> Option<CallEnd> {
    match role {
        CoalesceRole::Follower(response) => response.await.ok(),
        CoalesceRole::Leader(slot, command, pending) => {
            Uncancellable::new(slot.run_one(command, pending, terms)).await
        }
        CoalesceRole::Alone(command, pending) => {
            Uncancellable::new(Arc::clone(inner).send_alone(check.op(), command, pending, terms))
                .await
        }
    }
}

impl Limiter {
    /// Applies `on_store_failure` while the call is still in flight.
    fn decide_at_deadline(
        &self,
        check: &IncomingCheck<'_>,
        race: &TimeoutRace,
        key_ttl: Option<Micros>,
    ) -> Result<Outcome, CheckError> {
        let inner = &self.0;
        match self.plan_again(check, key_ttl) {
            CheckStep::Next(mut pending) => {
                inner.refuse_unknown_callers(&mut pending);
                let decision = inner.engine.decide_early(inner.clock.now(), &pending, race);
                let decision = decision.expect("nothing completes a check while its client waits");
                inner.wake_tasks();
                Ok(Outcome { decision, store_error: Some(StoreFailure::Timeout.into()) })
            }
            // The policies have changed meanwhile, or the node has a decision for this request by now.
            CheckStep::Done(result) => {
                race.claim(result.as_ref().is_ok_and(|outcome| outcome.decision.allowed));
                result
            }
        }
    }

    /// Returns a failed call in place of one that has panicked, and lost its pending check.
    #[cold]
    pub(super) fn replace_broken_call(
        &self,
        check: &IncomingCheck<'_>,
        key_ttl: Option<Micros>,
    ) -> CheckStep<EndedCall> {
        error!("a check failed unexpectedly; falling back to on_store_failure");
        let error = StoreError::new(StoreFailure::Broken, "a check broke".into());
        match self.plan_again(check, key_ttl) {
            CheckStep::Next(pending) => CheckStep::Next(self.0.fail(pending, error)),
            CheckStep::Done(result) => CheckStep::Done(result),
        }
    }

    /// Plans a second pending check for the fallback decision, because the store call owns the first, and must complete
    /// it exactly once. `key_ttl` is the lifetime with which that has sent its idempotency key.
    fn plan_again(
        &self,
        check: &IncomingCheck<'_>,
        key_ttl: Option<Micros>,
    ) -> CheckStep<PendingCheck> {
        let IncomingCheck { subjects, purpose, options, .. } = *check;
        let (secret, now) = (self.hash_key(), self.0.clock.now());
        let find = |options| CheckLimits::find(&self.policies(), &secret, subjects, options);
        let unbilled = CheckOptions { charging: Charging::Unbilled, ..*options };
        let limits = find(options).and_then(|limits| {
            if !self.may_be_retried(check) {
                return Ok(limits);
            }
            // Another node has billed the retry unless Redis has listed this attempt, so nothing may be written back.
            self.0.engine.count_doubtful_retry(limits.billed_cost());
            find(&unbilled)
        });
        let limits = match limits {
            Ok(limits) => limits,
            Err(error) => return CheckStep::Done(Err(error.into())),
        };

        let plan = self.0.engine.plan(limits, &secret, now, subjects, purpose, options);
        let CheckPlan::Send(mut command, mut pending) = plan else {
            return CheckStep::Done(without_call(plan));
        };
        if let Some(ttl) = key_ttl {
            pending.shorten_key(&mut command, ttl);
        }
        CheckStep::Next(pending)
    }
}

impl LimiterInner {
    /// Sends one check's command.
    pub(super) async fn send_alone(
        self: Arc<Self>,
        op: &'static str,
        command: StoreCommand,
        mut pending: PendingCheck,
        terms: CallTerms,
    ) -> CallEnd {
        loop {
            let (status, at) = self.call(op, &command, terms).await;
            let result = match status {
                CallStatus::Finished(result) => result,
                CallStatus::TimedOut(reply) => {
                    let complete = |inner: &Self, result| inner.complete_late(pending, result);
                    return CallEnd::TimedOut(self.on_late_reply(reply, complete));
                }
            };

            // A check with an idempotency key may be sent again.
            let is_reply_lost = result.as_ref().is_err_and(|error| !error.kind.was_not_applied());
            if !(is_reply_lost && pending.try_resend()) {
                return CallEnd::Ended(Handback::new(self, EndedCall { pending, result, at }));
            }
        }
    }
}
