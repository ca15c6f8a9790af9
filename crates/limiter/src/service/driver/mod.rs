//! Drives the engine for each request, by running its commands against the store. See `check` for the check path.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use tidegate_core::{
    check::{
        Charging, CheckOptions, CheckSubject, Decision, DescriptorDecision, LimitVerdict,
        OverrideError, Purpose, QuotaMode, Receipt, Reservation, ReservationTerms, WaitQueue,
    },
    engine::{Engine, EngineStatus, Settlement},
    ids::{RegionNumber, Secret},
    policy::{Attributes, PolicySet, RequestLimit},
    store::{StoreCommand, StoreReply},
    store_guard::{CallTerms, Deadline, Flow, KnownCallers, StoreFailure},
    time::{Micros, MonoTime},
};
use tidegate_store::{CallStatus, Store, StoreError, ThrottledLog};
use tidegate_system::{
    clock::{self, SystemClock},
    lock::Mutexes,
    log_throttle::LogThrottle,
};
use tokio::sync::Notify;

use super::{
    AdjustmentError, Attempt, BatchError, CheckError, CheckRequest, DescriptorRequest, RateLimiter,
    RefundOutcome, RefundRequest, ReportRequest, ResetTarget, SettleError, SettleRequest,
    UsageError, bounds::RESERVE_MILLIS, turnstile::Turnstile,
};
use crate::{
    callers::{CallerTables, DayUsage},
    telemetry::{Metrics, TraceSpan},
};

use canary::CanaryComparison;
use check::{IncomingCheck, Outcome, Waiting};
use coalesce::CheckCoalescer;
use key_budget::KeyCounts;
use reset::UnsentResets;
use retry::ChargedChecks;
pub(crate) use unstored::SiblingCall;

pub use canary::CanaryCounts;

mod attributes;
mod batch;
mod callers;
mod canary;
mod check;
mod coalesce;
mod days;
mod descriptors;
mod first_attempt;
mod key_budget;
mod late;
mod receipts;
mod redis_call;
mod reset;
mod retry;
mod span;
#[cfg(test)]
mod tests;
mod uncancellable;
mod unstored;
mod updates;
mod wait;
mod webhook;

/// The size of the table of known callers: 2 MiB, for up to 786,432 of them.
const KNOWN_CALLER_SETS: usize = 1 << 18;

/// Limiter settings.
#[derive(Debug, Clone, Copy)]
pub struct LimiterSettings {
    /// The secret for hashing callers.
    pub secret: Secret,
    /// How long idempotency keys are remembered.
    pub idempotency_ttl: Micros,
    /// How long a check waits for the store before falling back to `on_store_failure`.
    pub deadline: Duration,
}

/// A handle to an embedded rate limiter. Clones are cheap and share all state.
///
/// Create one with [`Limiter::builder`], and call it through [`RateLimiter`].
#[derive(Clone)]
pub struct Limiter(Arc<LimiterInner>);

struct LimiterInner {
    engine: Arc<Engine<Mutexes>>,
    region: RegionNumber,
    store: Arc<Store>,
    failure_log: ThrottledLog,
    unknown_tiers: LogThrottle,
    missing_keys: LogThrottle,
    /// The names of the attributes that checks have sent.
    attribute_names: ArcSwap<Vec<Box<str>>>,
    policies: ArcSwap<PolicySet>,
    secret: Secret,
    /// Reservation tokens are signed with the first, and accepted under any.
    signing_keys: ArcSwap<Vec<Secret>>,
    metrics: Arc<Metrics>,
    clock: SystemClock,
    /// How long idempotency keys are remembered.
    idempotency_ttl: Micros,
    key_counts: KeyCounts,
    /// How long a check waits for the store.
    deadline: Duration,
    callers: CallerTables,
    directory: OnceLock<Arc<dyn crate::callers::CustomerDirectory>>,
    unsent_resets: UnsentResets,
    sibling_calls: OnceLock<tokio::sync::mpsc::Sender<SiblingCall>>,
    canary: CanaryComparison,
    /// Coalesces checks of the same records (single-flight).
    coalescer: CheckCoalescer,
    charged_checks: ChargedChecks,
    known_callers: KnownCallers,
    turnstile: Turnstile,
    waiting: Mutex<WaitQueue>,
    /// Checks fall back to `on_store_failure` until this is set.
    started: AtomicBool,
    /// Wakes the task that sends frames, when peers should receive a check's result at once.
    frames_requested: Notify,
    /// Wakes the background store task when a frame or reply creates work for it.
    store_calls_requested: Notify,
}

impl Limiter {
    /// Creates a limiter without background tasks, for testing. Call [`start`](Self::start) before using it. Services
    /// should use [`builder`](Self::builder).
    #[doc(hidden)]
    pub fn new(
        engine: Arc<Engine<Mutexes>>,
        store: Arc<Store>,
        policies: Arc<PolicySet>,
        settings: LimiterSettings,
        metrics: Arc<Metrics>,
        clock: SystemClock,
    ) -> Self {
        metrics.set_active_policies(&policies);
        store.protect(&policies);
        let callers = CallerTables::default();
        callers.names.protect(&policies);
        policies.set_time(engine.cluster_time(clock.now()));
        // The memory store has no queues.
        let known_caller_sets =
            if matches!(*store, Store::Redis(_)) { KNOWN_CALLER_SETS } else { 1 };
        Self(Arc::new(LimiterInner {
            region: engine.region_number(),
            engine,
            store,
            failure_log: ThrottledLog::default(),
            unknown_tiers: LogThrottle::default(),
            missing_keys: LogThrottle::default(),
            attribute_names: ArcSwap::default(),
            canary: CanaryComparison::new(&policies),
            policies: ArcSwap::new(policies),
            secret: settings.secret,
            signing_keys: ArcSwap::from_pointee(vec![settings.secret]),
            metrics,
            clock,
            idempotency_ttl: settings.idempotency_ttl,
            key_counts: KeyCounts::default(),
            deadline: settings.deadline,
            callers,
            unsent_resets: UnsentResets::default(),
            directory: OnceLock::new(),
            sibling_calls: OnceLock::new(),
            coalescer: CheckCoalescer::default(),
            charged_checks: ChargedChecks::default(),
            known_callers: KnownCallers::new(known_caller_sets),
            turnstile: Turnstile::default(),
            waiting: Mutex::default(),
            started: AtomicBool::new(false),
            frames_requested: Notify::new(),
            store_calls_requested: Notify::new(),
        }))
    }

    /// Returns the engine.
    #[doc(hidden)]
    pub fn engine(&self) -> &Arc<Engine<Mutexes>> {
        &self.0.engine
    }

    /// Returns the regional store.
    #[doc(hidden)]
    pub fn store(&self) -> &Arc<Store> {
        &self.0.store
    }

    /// Returns the limiter's metrics.
    #[doc(hidden)]
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.0.metrics
    }

    /// Returns the limiter's clock.
    #[doc(hidden)]
    pub fn clock(&self) -> SystemClock {
        self.0.clock
    }

    /// Returns the engine's current status.
    pub(crate) fn status(&self) -> EngineStatus {
        self.0.engine.status(self.0.clock.now())
    }

    /// Sends checks to the store from now on.
    #[doc(hidden)]
    pub fn start(&self) {
        self.0.started.store(true, Ordering::Release);
        self.wake_store_calls();
    }

    /// Whether checks go to the store.
    #[doc(hidden)]
    pub fn has_started(&self) -> bool {
        self.0.started.load(Ordering::Acquire)
    }

    /// Completes when peers should receive a check's result at once.
    pub(crate) async fn frames_requested(&self) {
        self.0.frames_requested.notified().await;
    }

    /// Wakes the replication task to send frames immediately.
    pub(crate) fn wake_frames(&self) {
        self.0.frames_requested.notify_one();
    }

    /// Completes when a background call to the store is due at once.
    pub(crate) async fn store_calls_requested(&self) {
        self.0.store_calls_requested.notified().await;
    }

    /// Wakes the background store task.
    pub(crate) fn wake_store_calls(&self) {
        self.0.store_calls_requested.notify_one();
    }

    /// Returns the active policies.
    pub fn policies(&self) -> Arc<PolicySet> {
        self.0.policies.load_full()
    }

    /// Returns the error if the store has rejected a call in the last minute.
    #[doc(hidden)]
    pub fn recent_store_rejection(&self) -> Option<StoreError> {
        self.0.failure_log.recent_rejection(self.0.clock.now())
    }

    /// Replaces the policies for all subsequent checks.
    pub(crate) fn set_policies(&self, policies: Arc<PolicySet>) {
        self.0.metrics.set_active_policies(&policies);
        self.0.store.protect(&policies);
        self.0.callers.names.protect(&policies);
        self.0.canary.follow(&policies);
        policies.set_time(self.0.engine.cluster_time(self.0.clock.now()));
        self.0.policies.store(policies);
    }

    /// Replaces the keys of reservation tokens, of which there must be one. Until then, the hash key signs them.
    pub(crate) fn set_signing_keys(&self, keys: Vec<Secret>) {
        self.0.signing_keys.store(Arc::new(keys));
    }

    /// The key that callers are hashed with.
    #[doc(hidden)]
    pub fn hash_key(&self) -> Secret {
        self.0.secret
    }

    /// Refreshes the store clock reading, which goes stale when checks are rare. Returns whether the store responded.
    #[doc(hidden)]
    pub async fn read_clock(&self) -> bool {
        let inner = &self.0;
        let sent_at = inner.clock.now();
        let Ok(reading) = inner.store.read_clock().await else { return false };
        inner.engine.handle_store_clock(sent_at, inner.clock.now(), reading);
        true
    }

    /// Runs a background command when its turn comes.
    pub(crate) async fn run_background(
        &self,
        op: &'static str,
        command: &StoreCommand,
        flow: Flow,
    ) -> Result<StoreReply, StoreError> {
        self.0.call(op, command, CallTerms::background(flow)).await.0.into_result()
    }

    /// Runs a client's request. While new customers' labels are unwritten, their responses are held back.
    async fn check_request(&self, mut request: CheckRequest<'_>) -> Result<Decision, CheckError> {
        if let Some(Attempt { id, is_retry: true }) = request.attempt {
            request.charging = Box::pin(self.charging_of_retry(&request, id)).await;
        }
        let (span, subject, options) =
            (request.begin_span(), request.subject(), self.options_of(&request));
        let mut check = self.incoming(
            self.0.clock.request_start(),
            &request,
            &subject,
            &options,
            span.as_ref(),
        );
        let decision = self.run_check(&mut check, None).await?.decision;
        self.wait_for_labels([&decision], check.now, check.deadline).await;
        Ok(decision)
    }

    /// The check for a client's request that has arrived at `now`.
    #[inline]
    fn incoming<'a>(
        &self,
        now: MonoTime,
        request: &'a CheckRequest<'a>,
        subjects: &'a [CheckSubject<'a>],
        options: &'a CheckOptions<'a>,
        span: Option<&'a TraceSpan>,
    ) -> IncomingCheck<'a> {
        let deadline = request.deadline.map_or(self.0.deadline, |own| own.min(self.0.deadline));
        let check = IncomingCheck::new(now, deadline, subjects, Purpose::Charge, options);
        let waiting = if request.may_wait { Waiting::Allowed } else { Waiting::Refused };
        IncomingCheck { span, request: Some(request), waiting, ..check }
    }

    /// Converts a request to the engine's options.
    #[inline]
    fn options_of<'a>(&self, request: &CheckRequest<'a>) -> CheckOptions<'a> {
        let reserve = request.reserve.map(|ttl| ReservationTerms {
            id: self.0.engine.hold_id(),
            // A token cannot encode a longer TTL.
            ttl: clock::span(ttl.min(Duration::from_millis(*RESERVE_MILLIS.end()))),
            charge_on_expiry: request.charge_on_expiry,
        });
        let is_delivery = matches!(request.charging, Charging::Delivered { .. });
        let key_ttl = if is_delivery { retry::DELIVERY_KEY_TTL } else { self.0.idempotency_ttl };
        let idempotency_key = request.idempotency_key.map(|key| (key, key_ttl));
        CheckOptions {
            idempotency_key,
            sent: request.sent,
            reserve,
            slot_ttl: request.slot_ttl.map(clock::span),
            takes_no_slots: request.takes_no_slots,
            costs: request.costs,
            limits: request.limits,
            matched: &[],
            allow_anonymous: false,
            id: request.attempt.map(|attempt| attempt.id),
            charging: request.charging,
        }
    }
}

impl LimiterInner {
    /// Wakes any background tasks that have new work.
    #[inline]
    fn wake_tasks(&self) {
        if self.engine.is_urgent() {
            self.frames_requested.notify_one();
        }
        if self.engine.wants_store() {
            self.store_calls_requested.notify_one();
        }
    }

    fn deadline_from(&self, arrival: MonoTime, budget: Duration) -> Deadline {
        Deadline::new(arrival, clock::span(budget), self.store.timeout())
    }

    /// Runs a store command, and returns its status and completion time.
    async fn call(
        &self,
        op: &'static str,
        command: &StoreCommand,
        terms: CallTerms,
    ) -> (CallStatus, MonoTime) {
        let sent_at = self.clock.now();
        let status = self.store.call(command, terms).await;
        let replied_at = self.clock.now();

        let error = status.error().inspect(|error| self.record_failure(error));
        if error.is_none_or(|error| error.kind.was_sent()) {
            self.metrics.record_store_latency(op, clock::duration(replied_at.since(sent_at)));
        }
        (status, replied_at)
    }

    fn record_failure(&self, failure: &StoreError) {
        if failure.kind == StoreFailure::Overload {
            self.turnstile.handle_overload();
        }
        self.metrics.store_failed(failure.kind);
        self.failure_log.record(self.clock.now(), failure);
    }
}

impl RateLimiter for Limiter {
    fn policies(&self) -> Arc<PolicySet> {
        Self::policies(self)
    }

    fn check(
        &self,
        request: CheckRequest<'_>,
    ) -> impl Future<Output = Result<Decision, CheckError>> + Send {
        self.check_request(request)
    }

    fn check_batch(
        &self,
        requests: &[CheckRequest<'_>],
    ) -> impl Future<Output = Result<Vec<Decision>, BatchError>> + Send {
        self.run_batch(requests)
    }

    fn check_subjects(
        &self,
        request: CheckRequest<'_>,
        subjects: &[CheckSubject<'_>],
        mode: QuotaMode,
    ) -> impl Future<Output = Result<Decision, CheckError>> + Send {
        self.decide_subjects(request, subjects, mode)
    }

    async fn wait_for_turn(&self, checks: usize) {
        // The memory store finishes each check at once.
        if matches!(*self.0.store, Store::Redis(_)) {
            self.0.turnstile.pass(checks).await;
        }
    }

    async fn first_attempt_age(
        &self,
        request: CheckRequest<'_>,
        purpose: Purpose,
        at_least: Duration,
    ) -> Option<Duration> {
        self.find_attempt(request, purpose, at_least).await
    }

    fn has_foreign_store(&self) -> bool {
        self.0.store.rejection().is_some()
    }

    async fn check_descriptors(
        &self,
        request: DescriptorRequest<'_>,
    ) -> Result<Option<DescriptorDecision>, OverrideError> {
        self.decide_descriptors(request).await
    }

    fn hash_key(&self) -> Secret {
        Self::hash_key(self)
    }

    fn reservation_token(&self, reservation: &Reservation) -> String {
        reservation.to_token(&self.0.signing_keys.load()[0])
    }

    fn receipt_token(&self, receipt: &Receipt) -> String {
        receipt.to_token(&self.0.signing_keys.load()[0])
    }

    async fn redeem(&self, receipt: &str, status: u16) -> Result<RefundOutcome, SettleError> {
        self.redeem_receipt(receipt, status).await
    }

    async fn days(&self, usage: &LimitVerdict) -> Result<Option<Vec<DayUsage>>, UsageError> {
        self.read_days(usage).await.map_err(|failure| UsageError::StoreUnavailable {
            store: self.0.store.kind(),
            reason: failure.kind.summary(),
        })
    }

    async fn report(&self, request: ReportRequest<'_>) -> Result<Settlement, SettleError> {
        self.charge_report(request).await
    }

    async fn settle(&self, request: SettleRequest<'_>) -> Result<Settlement, SettleError> {
        self.settle_reservation(request).await
    }

    async fn refund(&self, request: RefundRequest<'_>) -> Result<RefundOutcome, SettleError> {
        self.refund_caller(request).await
    }

    async fn reset(&self, of: ResetTarget<'_>) -> Result<(), AdjustmentError> {
        self.reset_everywhere(of).await
    }

    async fn usage(
        &self,
        attributes: &Attributes<'_>,
        limits: &[RequestLimit],
    ) -> Result<Decision, UsageError> {
        let options = CheckOptions { limits, allow_anonymous: true, ..CheckOptions::default() };
        let subjects = &[CheckSubject { attributes, cost: 1 }];
        let now = self.0.clock.now();
        let mut check =
            IncomingCheck::new(now, self.0.deadline, subjects, Purpose::Usage, &options);
        let reading = self.run_check(&mut check, None).await;
        let Outcome { decision, store_error } = reading.map_err(|error| match error {
            CheckError::Plan(error) => error,
            CheckError::IdempotencyMismatch
            | CheckError::IdempotencyKeyInBatch
            | CheckError::WouldWait => {
                unreachable!("it has no idempotency key, and never waits")
            }
        })?;
        match store_error.filter(|_| decision.degraded) {
            None => Ok(decision),
            Some(failure) => {
                self.0.failure_log.track_usage_failure(self.0.clock.now(), &failure);
                let store = self.0.store.kind();
                Err(UsageError::StoreUnavailable { store, reason: failure.kind.summary() })
            }
        }
    }
}
