//! The path of a check through a node: plan, one step of the store, complete.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use tidegate_core::{
    check::{
        CheckOptions, CheckSubject, CheckTicket, Decision, DescriptorAnswer, EarlyAnswer,
        LIMITS_MAX, OverrideError, PlanError, Purpose, Reservation, ReservationTerms,
    },
    engine::{
        CallerRefundResult, CallerRefundTicket, CheckPlan, Completion, Engine, StoreResult,
        UpdateAnswer, UpdateStep,
    },
    ids::{Caller, Secret},
    policy::{Attributes, PolicySet},
    store::{StoreCommand, StoreReply, can_coalesce},
    store_guard::StoreFailure,
    time::{Micros, MonoTime},
};
use tokio::{
    sync::Notify,
    time::{self, Instant},
};
use tracing::error;

use canary::CanaryComparison;
use coalesce::{CheckCoalescer, CoalesceRole};

use super::{
    BatchError, CheckError, CheckRequest, DescriptorRequest, FailedCheck, RateLimiter, RecentCheck,
    RefundRequest, ReportRequest, SettleError, SettleRequest, UsageError, batch,
    recent::RecentChecks,
};
use crate::{
    clock::{self, SystemClock},
    guard::Mutexes,
    store::{Permit, Store, StoreError, ThrottledLog},
    telemetry::{Metrics, TraceSpan},
};

pub use canary::CanaryCounts;

mod canary;
mod coalesce;
mod descriptors;
mod span;
#[cfg(test)]
mod tests;
mod webhook;

/// How long a client waits for a store's reply that is being evaluated when its deadline passes.
const EVALUATION_MAX: Duration = Duration::from_millis(1);

/// Settings of a limiter.
#[derive(Debug, Clone, Copy)]
pub struct LimiterSettings {
    /// The first secret that callers are hashed with.
    pub secret: Secret,
    /// How long idempotency keys are remembered.
    pub remember: Micros,
    /// How long a check waits for the store. Then `on_store_failure` answers it.
    pub deadline: Duration,
}

/// Decides checks; clones share everything.
#[derive(Clone)]
pub struct Limiter(Arc<LimiterInner>);

/// A decision, and the store's error if the store has not made it.
type LimiterDecision = (Decision, Option<StoreError>);

struct LimiterInner {
    engine: Arc<Engine<Mutexes>>,
    store: Arc<Store>,
    failure_log: ThrottledLog,
    policies: ArcSwap<PolicySet>,
    secret: ArcSwap<Secret>,
    metrics: Arc<Metrics>,
    clock: SystemClock,
    /// How long idempotency keys are remembered.
    remember: Micros,
    /// How long a check waits for the store.
    deadline: Duration,
    recent: RecentChecks,
    canary: CanaryComparison,
    /// Coalesces checks of the same records (single-flight).
    coalescer: CheckCoalescer,
    /// Until the start is over, checks are answered by `on_store_failure`.
    started: AtomicBool,
    /// Wakes the task that sends frames, when peers should receive a check's result at once.
    frames_requested: Notify,
    /// Wakes the task that calls the store in the background, when other regions have requested rights.
    transfers_requested: Notify,
}

impl Limiter {
    /// A limiter that has not started: see [`start`](Self::start).
    pub fn new(
        engine: Arc<Engine<Mutexes>>,
        store: Arc<Store>,
        policies: Arc<PolicySet>,
        settings: LimiterSettings,
        metrics: Arc<Metrics>,
        clock: SystemClock,
    ) -> Self {
        metrics.policies_in_force(&policies);
        Self(Arc::new(LimiterInner {
            engine,
            store,
            failure_log: ThrottledLog::default(),
            canary: CanaryComparison::new(&policies),
            policies: ArcSwap::new(policies),
            secret: ArcSwap::from_pointee(settings.secret),
            metrics,
            clock,
            remember: settings.remember,
            deadline: settings.deadline,
            recent: RecentChecks::default(),
            coalescer: CheckCoalescer::default(),
            started: AtomicBool::new(false),
            frames_requested: Notify::new(),
            transfers_requested: Notify::new(),
        }))
    }

    /// Initial sync is over: sends checks to the store from now on.
    pub fn start(&self) {
        self.0.started.store(true, Ordering::Release);
    }

    /// Whether checks go to the store.
    pub fn has_started(&self) -> bool {
        self.0.started.load(Ordering::Acquire)
    }

    /// Completes when peers should receive a check's result at once.
    pub async fn frames_requested(&self) {
        self.0.frames_requested.notified().await;
    }

    /// Requests that frames are sent to peers at once.
    pub fn wake_frames(&self) {
        self.0.frames_requested.notify_one();
    }

    /// Completes when another region has requested rights.
    pub async fn transfers_requested(&self) {
        self.0.transfers_requested.notified().await;
    }

    /// Reports that another region has requested rights.
    pub fn wake_transfers(&self) {
        self.0.transfers_requested.notify_one();
    }

    /// The policies in force.
    pub fn policies(&self) -> Arc<PolicySet> {
        self.0.policies.load_full()
    }

    /// Why the store has refused a call within the last minute, if it has.
    pub fn recent_store_refusal(&self) -> Option<StoreError> {
        self.0.failure_log.recent_refusal(self.0.clock.now())
    }

    /// Puts other policies in force, for every check that begins from now on.
    pub fn set_policies(&self, policies: Arc<PolicySet>) {
        self.0.metrics.policies_in_force(&policies);
        self.0.canary.follow(&policies);
        self.0.policies.store(policies);
    }

    /// The recent checks of all callers that this node remembers.
    pub fn all_recent_checks(&self) -> Vec<RecentCheck> {
        self.0.recent.all()
    }

    /// The secret that callers are hashed with.
    pub fn secret(&self) -> Secret {
        **self.0.secret.load()
    }

    /// Hashes callers with this secret from now on.
    pub fn set_secret(&self, secret: Secret) {
        self.0.secret.store(Arc::new(secret));
    }

    /// Reads the store's clock, and returns whether it answered. Where checks are rare, the last reading grows old.
    pub async fn read_clock(&self) -> bool {
        let inner = &self.0;
        let sent_at = inner.clock.now();
        let Ok(reading) = inner.store.read_clock().await else { return false };
        inner.engine.handle_store_clock(sent_at, inner.clock.now(), reading);
        true
    }

    /// Runs a command that is no check, under the same guard as checks.
    pub async fn run_upkeep(
        &self,
        op: &'static str,
        command: &StoreCommand,
    ) -> Result<StoreReply, StoreError> {
        self.0.call(op, command).await
    }

    /// Runs a command, and sends it once more if it has an idempotency key and its result is unknown.
    async fn run_idempotent(&self, op: &'static str, command: &StoreCommand) -> StoreResult {
        if !self.has_started() {
            return Err(StoreFailure::Unreachable);
        }
        let mut answer = self.run_upkeep(op, command).await;
        let may_be_done = |failure: &StoreError| !failure.kind.was_not_applied();
        if command.once.is_some() && answer.as_ref().is_err_and(may_be_done) {
            answer = self.run_upkeep(op, command).await;
        }
        answer.map_err(|failure| failure.kind)
    }

    /// Runs a refund. A task owns its ticket, as for a check.
    async fn run_refund(
        &self,
        command: StoreCommand,
        ticket: CallerRefundTicket,
    ) -> CallerRefundResult {
        let limiter = self.clone();
        let task = tokio::spawn(async move {
            let outcome = limiter.run_idempotent("refund", &command).await;
            let inner = &limiter.0;
            inner.engine.handle_caller_refund(inner.clock.now(), ticket, &outcome)
        });
        task.await.unwrap_or(CallerRefundResult::NoReply)
    }

    /// Runs a report or a settlement until it is written or queued.
    async fn run_update(
        &self,
        op: &'static str,
        mut step: UpdateStep,
    ) -> Result<UpdateAnswer, SettleError> {
        let limiter = self.clone();
        // The task owns the ticket, as for a check.
        let task = tokio::spawn(async move {
            let inner = &limiter.0;
            loop {
                let (command, ticket) = match step {
                    UpdateStep::Send(command, ticket) => (command, ticket),
                    UpdateStep::Done(answer) => return Ok(*answer?),
                };
                let result = if limiter.has_started() {
                    inner.call(op, &command).await.map_err(|failure| failure.kind)
                } else {
                    Err(StoreFailure::Unreachable)
                };
                step = inner.engine.handle_update(inner.clock.now(), ticket, &result);
                if inner.engine.is_urgent() {
                    limiter.wake_frames();
                }
            }
        });
        task.await.unwrap_or(Err(SettleError::StoreUnavailable))
    }

    /// Decides a check that came `now` within the deadline, whatever the store does.
    async fn decide(
        &self,
        now: MonoTime,
        deadline: Duration,
        subjects: &[CheckSubject<'_>],
        purpose: Purpose,
        options: &CheckOptions<'_>,
        span: Option<&TraceSpan>,
    ) -> Result<LimiterDecision, CheckError> {
        let inner = &self.0;
        if inner.store.is_local() {
            // It answers at once.
            return self.decide_by_store(now, subjects, purpose, options, None, span).await;
        }
        let early = EarlyAnswer::default();
        let deciding = self.decide_by_store(now, subjects, purpose, options, Some(&early), span);
        let mut deciding = pin!(deciding);
        let mut deadline = Instant::now() + deadline;
        loop {
            if let Ok(answer) = time::timeout_at(deadline, deciding.as_mut()).await {
                return answer;
            }
            if early.begin() {
                break;
            }
            deadline = Instant::now() + EVALUATION_MAX;
        }
        // The task that calls the store goes on, and completes its own ticket.
        let why = StoreFailure::Timeout.into();
        let answer = self.decide_without_reply(subjects, purpose, options, why);
        if !answer.as_ref().is_ok_and(|(decision, _)| decision.allowed) {
            early.note_refusal();
        }
        answer
    }

    /// Decides a check by `on_store_failure`, with a ticket of its own. The first ticket is lost, or still waits for the
    /// store.
    fn decide_without_reply(
        &self,
        subjects: &[CheckSubject<'_>],
        purpose: Purpose,
        options: &CheckOptions<'_>,
        why: StoreError,
    ) -> Result<LimiterDecision, CheckError> {
        let inner = &self.0;
        let (policies, secret, now) = (self.policies(), self.secret(), inner.clock.now());
        let plan = inner.engine.plan_with(&policies, &secret, now, subjects, purpose, options);
        Ok(match plan? {
            CheckPlan::Unmatched | CheckPlan::Unlimited => (without_limits(), None),
            CheckPlan::Full(ticket) | CheckPlan::Send(_, ticket) => {
                inner.without_store(ticket, why)
            }
            CheckPlan::Replayed(decision) => (*decision, None),
            CheckPlan::IdempotencyMismatch => return Err(CheckError::IdempotencyMismatch),
        })
    }

    /// Decides a check by the store's reply. `early` is set if its client may be answered before.
    async fn decide_by_store(
        &self,
        now: MonoTime,
        subjects: &[CheckSubject<'_>],
        purpose: Purpose,
        options: &CheckOptions<'_>,
        early: Option<&EarlyAnswer>,
        span: Option<&TraceSpan>,
    ) -> Result<LimiterDecision, CheckError> {
        let inner = &self.0;
        let (policies, secret) = (inner.policies.load(), **inner.secret.load());
        let plan = inner.engine.plan_with(&policies, &secret, now, subjects, purpose, options);
        let (command, mut ticket) = match plan? {
            CheckPlan::Unmatched => {
                if purpose == Purpose::Charge {
                    inner.metrics.count_unmatched();
                }
                return Ok((without_limits(), None));
            }
            CheckPlan::Unlimited => return Ok((without_limits(), None)),
            CheckPlan::Full(ticket) => {
                return Ok(inner.without_store(ticket, StoreFailure::Full.into()));
            }
            CheckPlan::Send(command, ticket) => (command, ticket),
            CheckPlan::Replayed(decision) => return Ok((*decision, None)),
            CheckPlan::IdempotencyMismatch => return Err(CheckError::IdempotencyMismatch),
        };
        if !self.has_started() {
            let why = inner.store.why_unreachable(&command);
            return Ok(inner.without_store(ticket, why));
        }
        let op = match purpose {
            Purpose::Charge => "check",
            Purpose::Report => "report",
            Purpose::Usage => "usage",
        };
        // Ends when the store has answered, or when the client is answered without it.
        let _waiting = span.and_then(|span| span::of_store(span, &inner.store));
        if inner.store.is_local() {
            return inner.run_check(op, command, ticket, &mut None).await;
        }
        if let Some(early) = early {
            ticket.allow_early_answer(early.clone());
        }
        let on_one_server = match inner.store.access(&command) {
            Ok(access) => access.is_some(),
            Err(why) => return Ok(inner.without_store(ticket, why)),
        };
        let coalesces = purpose == Purpose::Charge && on_one_server && can_coalesce(&command);
        let role = if coalesces {
            coalesce::join(inner, &policies, command, ticket)
        } else {
            CoalesceRole::Alone(command, ticket)
        };
        // A task owns the ticket: if the request's future is dropped, what Redis admits is still counted.
        let answered = match role {
            CoalesceRole::Follower(answer) => {
                answer.await.map_err(|_| "the store call that it shared failed".to_owned())
            }
            CoalesceRole::Alone(command, ticket) => match inner.store.admit(&command, None) {
                Err(why) => return Ok(inner.without_store(ticket, why)),
                Ok(mut permit) => {
                    let inner = Arc::clone(inner);
                    let check =
                        async move { inner.run_check(op, command, ticket, &mut permit).await };
                    tokio::spawn(check).await.map_err(|panic| panic.to_string())
                }
            },
            CoalesceRole::Leader(mut slot, command, ticket) => {
                match slot.acquire_permit(&command) {
                    Err(why) => return Ok(inner.without_store(ticket, why)),
                    Ok(()) => {
                        let check = async move { slot.run_one(op, command, ticket).await };
                        tokio::spawn(check).await.map_err(|panic| panic.to_string())
                    }
                }
            }
        };
        match answered {
            Ok(answer) => answer,
            Err(panic) => {
                error!(%panic, "a check failed unexpectedly; it is answered by on_store_failure");
                let why = StoreError::new(StoreFailure::Broken, "a check broke".into());
                self.decide_without_reply(subjects, purpose, options, why)
            }
        }
    }
}

impl LimiterInner {
    /// Runs a command at the store, if the guard admits it.
    async fn call(
        &self,
        op: &'static str,
        command: &StoreCommand,
    ) -> Result<StoreReply, StoreError> {
        let answer = match self.store.admit(command, None) {
            Ok(mut permit) => self.call_with(op, command, &mut permit).await.0,
            Err(why) => Err(why),
        };
        if let Err(failure) = &answer {
            self.note_failure(failure);
        }
        answer
    }

    /// Runs a command at the store, and also returns when it was answered.
    async fn call_with(
        &self,
        op: &'static str,
        command: &StoreCommand,
        permit: &mut Option<Permit>,
    ) -> (Result<StoreReply, StoreError>, MonoTime) {
        let sent_at = self.clock.now();
        let answer = self.store.apply(command).await;
        let answered_at = self.clock.now();
        let took = answered_at.since(sent_at);
        self.metrics.store_answered(op, clock::duration(took));
        if let Some(permit) = permit {
            permit.note(took, &answer);
        }
        (answer, answered_at)
    }

    /// Runs a check at the store, or answers it without the store if the guard rejects it.
    async fn run_if_admitted(
        &self,
        op: &'static str,
        command: StoreCommand,
        ticket: CheckTicket,
    ) -> Result<LimiterDecision, CheckError> {
        match self.store.admit(&command, None) {
            Ok(mut permit) => self.run_check(op, command, ticket, &mut permit).await,
            Err(why) => Ok(self.without_store(ticket, why)),
        }
    }

    /// Runs a check at the store, and once more if its windows did not fit the store's clock.
    async fn run_check(
        &self,
        op: &'static str,
        mut command: StoreCommand,
        mut ticket: CheckTicket,
        permit: &mut Option<Permit>,
    ) -> Result<LimiterDecision, CheckError> {
        loop {
            let (answer, answered_at) = self.call_with(op, &command, permit).await;
            if let Err(failure) = &answer {
                self.note_failure(failure);
                // A check with an idempotency key may be sent again.
                if !failure.kind.was_not_applied() && ticket.try_resend() {
                    continue;
                }
            }
            match self.conclude(answered_at, ticket, answer) {
                (Completion::Decided(decision), failure) => return Ok((decision, failure)),
                (Completion::Retry(again, same), _) => (command, ticket) = (again, same),
                (Completion::IdempotencyMismatch, _) => {
                    return Err(CheckError::IdempotencyMismatch);
                }
            }
        }
    }

    /// Completes a check with the store's answer. Also returns the error, if the store has not decided the check.
    fn conclude(
        &self,
        now: MonoTime,
        ticket: CheckTicket,
        answer: Result<StoreReply, StoreError>,
    ) -> (Completion, Option<StoreError>) {
        let failure = match &answer {
            Ok(StoreReply::WrongWindow { .. }) => {
                Some(StoreError::refused("the clocks of node and store disagree".into()))
            }
            Ok(_) => None,
            Err(failure) => Some(failure.clone()),
        };
        let result = answer.map_err(|failure| failure.kind);
        (self.complete(now, ticket, result), failure)
    }

    fn complete(&self, now: MonoTime, ticket: CheckTicket, result: StoreResult) -> Completion {
        let completion = self.engine.complete(now, ticket, result);
        if self.engine.is_urgent() {
            self.frames_requested.notify_one();
        }
        completion
    }

    fn note_failure(&self, failure: &StoreError) {
        self.metrics.store_failed(failure.kind);
        self.failure_log.note(self.clock.now(), failure);
    }

    fn without_store(&self, ticket: CheckTicket, why: StoreError) -> LimiterDecision {
        self.note_failure(&why);
        match self.complete(self.clock.now(), ticket, Err(why.kind)) {
            Completion::Decided(decision) => (decision, Some(why)),
            Completion::Retry(..) | Completion::IdempotencyMismatch => {
                unreachable!("only a store says so")
            }
        }
    }
}

/// No limit applies: the request passes.
fn without_limits() -> Decision {
    Decision {
        allowed: true,
        reason: None,
        shadow: false,
        degraded: false,
        binding: None,
        limits: Vec::new(),
        reservation: None,
    }
}

/// Fails if too many limits apply to a request.
fn check_limit_count(policies: &PolicySet, request: &CheckRequest<'_>) -> Result<(), PlanError> {
    let count = |CheckSubject { attributes, .. }| -> usize {
        policies.matching(attributes).map(|policy| policy.limits_for(attributes).count()).sum()
    };
    let found = request.subjects().map(count).sum();
    if found > LIMITS_MAX {
        return Err(PlanError::TooManyLimits { found });
    }
    Ok(())
}

impl RateLimiter for Limiter {
    fn policies(&self) -> Arc<PolicySet> {
        Self::policies(self)
    }

    async fn check(&self, request: CheckRequest<'_>) -> Result<Decision, CheckError> {
        let inner = &self.0;
        let started = inner.clock.now();
        let reserve = request.reserve.map(|lasts| ReservationTerms {
            id: inner.engine.hold_id(),
            lasts: clock::span(lasts),
            charge_on_expiry: request.charge_on_expiry,
        });
        let idempotency_key = request.idempotency_key.map(|key| (key, inner.remember));
        let options =
            CheckOptions { idempotency_key, reserve, limits: request.limits, matched: &[] };
        let span = request.trace.and_then(|trace| trace.begin("rate_limit.check"));
        // Nearly every check has one subject, and is spared the allocation.
        let subjects: &[_] = match request.further {
            [] => &[CheckSubject { attributes: request.attributes, cost: request.cost }],
            _ => &request.subjects().collect::<Vec<_>>(),
        };
        let deadline = request.deadline.map_or(inner.deadline, |own| own.min(inner.deadline));
        let result = self
            .decide(started, deadline, subjects, Purpose::Charge, &options, span.as_ref())
            .await;
        if let Some(span) = &span {
            span::describe(span, &self.secret(), request.attributes, &result);
        }
        let (decision, _) = result?;
        inner.metrics.observe(&decision, clock::duration(inner.clock.now().since(started)));
        let is_plain = request.further.is_empty() && request.limits.is_empty();
        inner.recent.note(&decision, is_plain.then_some(request.attributes), clock::unix_time);
        if inner.canary.is_on() && request.limits.is_empty() {
            self.compare_with_old(subjects, &decision);
        }
        Ok(decision)
    }

    async fn check_batch(
        &self,
        requests: &[CheckRequest<'_>],
    ) -> Result<Vec<Decision>, BatchError> {
        let policies = self.policies();
        let mut failed = Vec::new();
        for (index, request) in requests.iter().enumerate() {
            if request.idempotency_key.is_some() {
                failed.push(FailedCheck { index, error: CheckError::IdempotencyKeyInBatch });
            } else if let Err(error) = check_limit_count(&policies, request) {
                failed.push(FailedCheck { index, error: error.into() });
            }
        }
        if !failed.is_empty() {
            return Err(BatchError { failed });
        }
        let secret = self.secret();
        let callers = |index: usize| {
            let attributes = requests[index].attributes;
            policies.matching(attributes).map(|policy| policy.caller(&secret, attributes)).collect()
        };
        let results =
            batch::run_in_order(requests.len(), callers, |index| self.check(requests[index])).await;
        let mut decisions = Vec::with_capacity(requests.len());
        for (index, result) in results.into_iter().enumerate() {
            match result {
                Ok(decision) => decisions.push(decision),
                Err(error) => {
                    return Err(BatchError { failed: vec![FailedCheck { index, error }] });
                }
            }
        }
        Ok(decisions)
    }

    async fn check_descriptors(
        &self,
        request: DescriptorRequest<'_>,
    ) -> Result<Option<DescriptorAnswer>, OverrideError> {
        self.decide_descriptors(request).await
    }

    fn reservation_token(&self, reservation: &Reservation) -> String {
        reservation.to_token(&self.secret())
    }

    async fn report(&self, request: ReportRequest<'_>) -> Result<UpdateAnswer, SettleError> {
        let (inner, ReportRequest { attributes, cost, limits, idempotency_key }) =
            (&self.0, request);
        let idempotency_key = idempotency_key.map(|key| (key, inner.remember));
        let options = CheckOptions { idempotency_key, limits, ..CheckOptions::default() };
        let subject = CheckSubject { attributes, cost };
        let first = inner.engine.report(
            &self.policies(),
            &self.secret(),
            inner.clock.now(),
            subject,
            &options,
        )?;
        self.run_update("report", first).await
    }

    async fn settle(&self, request: SettleRequest<'_>) -> Result<UpdateAnswer, SettleError> {
        let (inner, SettleRequest { token, mut actual, is_final, is_gateway }) = (&self.0, request);
        let reservation =
            Reservation::from_token(token, &self.secret()).ok_or(SettleError::NotFound)?;
        let policies = self.policies();
        if !is_gateway && actual > reservation.cost() {
            // The excess is a report, and only gateways may report any amount.
            actual = actual.min(reservation.settlement_max(&policies));
        }
        let first =
            inner.engine.settle(&policies, inner.clock.now(), reservation, actual, is_final);
        self.run_update("settle", first).await
    }

    async fn refund(&self, request: RefundRequest<'_>) -> Result<u64, SettleError> {
        let RefundRequest { attributes, cost, window, idempotency_key } = request;
        let inner = &self.0;
        let (policies, secret) = (self.policies(), self.secret());
        let idempotency_key = idempotency_key.map(|key| (key, inner.remember));
        let (now, subject) = (inner.clock.now(), CheckSubject { attributes, cost });
        let planned = inner.engine.plan_caller_refund(
            &policies,
            &secret,
            now,
            &subject,
            window,
            idempotency_key,
        );
        let (command, ticket) = planned.ok_or(SettleError::NotFound)?;
        match self.run_refund(command, ticket).await {
            CallerRefundResult::NoReply if idempotency_key.is_none() => Err(SettleError::Uncertain),
            CallerRefundResult::NoReply => Err(SettleError::StoreUnavailable),
            CallerRefundResult::Charged(charged) => Ok(charged),
            CallerRefundResult::Unknown => Err(SettleError::NotFound),
            CallerRefundResult::IdempotencyMismatch => Err(SettleError::IdempotencyMismatch),
        }
    }

    fn recent_checks(&self, caller: Caller) -> Vec<RecentCheck> {
        self.0.recent.of(caller)
    }

    async fn usage(&self, attributes: &Attributes<'_>) -> Result<Decision, UsageError> {
        let options = CheckOptions::default();
        let (now, subjects) = (self.0.clock.now(), [CheckSubject { attributes, cost: 1 }]);
        let reading = self.decide(now, self.0.deadline, &subjects, Purpose::Usage, &options, None);
        let (decision, failure) = reading.await.map_err(|error| match error {
            CheckError::Plan(error) => error,
            CheckError::IdempotencyMismatch | CheckError::IdempotencyKeyInBatch => {
                unreachable!("it has no idempotency key")
            }
        })?;
        match failure.filter(|_| decision.degraded) {
            None => Ok(decision),
            Some(failure) => {
                self.0.failure_log.note_usage_failure(self.0.clock.now(), &failure);
                let store = self.0.store.kind();
                Err(UsageError::StoreUnavailable { store, why: failure.kind.summary() })
            }
        }
    }
}
