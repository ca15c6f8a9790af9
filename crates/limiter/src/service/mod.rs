//! The protocol-independent interface of the limiter.
//!
//! A protocol validates a request against [`bounds`], calls [`RateLimiter`], and translates the result.

use std::{future::Future, sync::Arc, time::Duration};

use tidegate_core::{
    check::{
        CallDescriptor, Charging, CheckSubject, Decision, DescriptorDecision, LimitVerdict,
        OverrideError, Purpose, QuotaMode, Receipt, Reservation,
    },
    engine::Settlement,
    ids::Secret,
    policy::{Attributes, Costs, Limit, Policy, PolicySet, RequestLimit},
    store::CheckId,
};

use crate::DayUsage;
use crate::telemetry::TraceSpan;

pub(crate) use driver::SiblingCall;
pub use driver::{CanaryCounts, Limiter, LimiterSettings};
pub use error::{AdjustmentError, BatchError, CheckError, FailedCheck, SettleError, UsageError};

mod batch;
pub mod bounds;
mod driver;
mod error;
mod turnstile;

/// A request to check and charge all limits that apply to a caller.
///
/// ```
/// use tidegate_limiter::CheckRequest;
///
/// let request = CheckRequest::new(&[("api_key", "acme")], 1)
///     .costs(&[("tokens", 800)])
///     .idempotency_key("order-7");
/// ```
#[derive(Debug, Clone, Copy)]
#[must_use]
#[non_exhaustive]
pub struct CheckRequest<'a> {
    /// Up to 32 name-value pairs, which select the policies and identify the caller.
    pub attributes: &'a Attributes<'a>,
    /// The number of units to charge, 0 to 2^53 - 1.
    pub cost: u64,
    /// The costs for limits with a `unit`, by name: up to 16. An omitted unit costs 0.
    pub costs: &'a Costs<'a>,
    /// How long the check may wait for the store, capped by the configured `listen.deadline`.
    pub deadline: Option<Duration>,
    /// Whether the check may wait for a transfer from another region. If false, a check that would wait fails with
    /// [`CheckError::WouldWait`].
    pub may_wait: bool,
    /// Checks with the same key (1 to 255 bytes) are charged once, and get the first one's decision.
    pub idempotency_key: Option<&'a str>,
    /// Reserves the charge for this long, 1 ms to 24 h, to be [settled](RateLimiter::settle).
    pub reserve: Option<Duration>,
    /// Whether the reservation stays charged if it expires. Otherwise it is refunded.
    pub charge_on_expiry: bool,
    /// Frees the check's concurrency slots after this long, unless a partial settlement renews them. By default, and at
    /// most, they last for their limit's window.
    pub slot_ttl: Option<Duration>,
    /// The attributes as the client sent them, if the server has changed them. The idempotency key covers these.
    #[doc(hidden)]
    pub sent: Option<&'a Attributes<'a>>,
    /// Takes no concurrency slots, because the sender could not release them.
    #[doc(hidden)]
    pub takes_no_slots: bool,
    /// Set if its sender may retry it.
    #[doc(hidden)]
    pub attempt: Option<Attempt>,
    /// Which limits are charged.
    #[doc(hidden)]
    pub charging: Charging,
    /// Limits supplied with this request. Accept them only from trusted sources.
    pub limits: &'a [RequestLimit],
    /// The parent span, if the request is traced.
    #[doc(hidden)]
    pub trace: Option<&'a TraceSpan>,
}

/// One of the attempts of a check. A visitor who could claim a retry would get requests for free.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[doc(hidden)]
pub struct Attempt {
    /// Equal in all attempts.
    pub id: CheckId,
    /// Whether another node may have started an earlier one.
    pub is_retry: bool,
}

impl<'a> CheckRequest<'a> {
    /// Creates a check that charges `cost` units, 0 to 2^53 - 1.
    pub fn new(attributes: &'a Attributes<'a>, cost: u64) -> Self {
        Self {
            attributes,
            cost,
            costs: &[],
            deadline: None,
            may_wait: true,
            idempotency_key: None,
            reserve: None,
            charge_on_expiry: false,
            slot_ttl: None,
            sent: None,
            takes_no_slots: false,
            attempt: None,
            charging: Charging::All,
            limits: &[],
            trace: None,
        }
    }

    /// Sets [`costs`](field@Self::costs).
    pub const fn costs(self, costs: &'a Costs<'a>) -> Self {
        Self { costs, ..self }
    }

    /// Sets [`limits`](field@Self::limits).
    pub const fn limits(self, limits: &'a [RequestLimit]) -> Self {
        Self { limits, ..self }
    }

    /// Sets [`idempotency_key`](field@Self::idempotency_key).
    pub fn idempotency_key(self, idempotency_key: impl Into<Option<&'a str>>) -> Self {
        Self { idempotency_key: idempotency_key.into(), ..self }
    }

    /// Sets [`deadline`](field@Self::deadline).
    pub fn deadline(self, deadline: impl Into<Option<Duration>>) -> Self {
        Self { deadline: deadline.into(), ..self }
    }

    /// Sets [`may_wait`](field@Self::may_wait).
    pub const fn may_wait(self, may_wait: bool) -> Self {
        Self { may_wait, ..self }
    }

    /// Sets [`reserve`](field@Self::reserve).
    pub fn reserve(self, reserve: impl Into<Option<Duration>>) -> Self {
        Self { reserve: reserve.into(), ..self }
    }

    /// Sets [`charge_on_expiry`](field@Self::charge_on_expiry).
    pub const fn charge_on_expiry(self, charge_on_expiry: bool) -> Self {
        Self { charge_on_expiry, ..self }
    }

    /// Sets [`slot_ttl`](field@Self::slot_ttl).
    pub fn slot_ttl(self, slot_ttl: impl Into<Option<Duration>>) -> Self {
        Self { slot_ttl: slot_ttl.into(), ..self }
    }

    /// Replaces the attributes, except for the idempotency key.
    #[doc(hidden)]
    pub const fn resolved_to(self, attributes: &'a Attributes<'a>) -> Self {
        Self { attributes, sent: Some(self.attributes), ..self }
    }

    #[doc(hidden)]
    pub const fn attempt(self, attempt: Option<Attempt>) -> Self {
        Self { attempt, ..self }
    }

    #[doc(hidden)]
    pub const fn charging(self, charging: Charging) -> Self {
        Self { charging, ..self }
    }

    #[doc(hidden)]
    pub const fn without_slots(self) -> Self {
        Self { takes_no_slots: true, ..self }
    }

    #[doc(hidden)]
    pub fn trace(self, trace: impl Into<Option<&'a TraceSpan>>) -> Self {
        Self { trace: trace.into(), ..self }
    }

    const fn subject(&self) -> [CheckSubject<'a>; 1] {
        [CheckSubject { attributes: self.attributes, cost: self.cost }]
    }

    /// Begins the span of the check, if it is traced.
    fn begin_span(&self) -> Option<TraceSpan> {
        self.trace?.begin("rate_limit.check")
    }
}

/// A request to the Envoy rate limit service.
#[derive(Debug, Clone, Copy)]
pub struct DescriptorRequest<'a> {
    /// Selects the descriptor tree.
    pub domain: &'a str,
    /// Up to [`bounds::MAX_SUBJECTS`] descriptors.
    pub descriptors: &'a [CallDescriptor<'a>],
    /// Whether their costs are checked, charged or both.
    pub mode: QuotaMode,
    /// How long the call may wait for the store, capped by the configured `listen.deadline`.
    pub deadline: Duration,
    /// The parent span, if the request is traced.
    #[doc(hidden)]
    pub trace: Option<&'a TraceSpan>,
}

/// Usage that has already occurred. Accept it only from trusted sources.
#[derive(Debug, Clone, Copy)]
#[must_use]
#[non_exhaustive]
pub struct ReportRequest<'a> {
    /// Up to 32 name-value pairs, which select the policies and identify the caller.
    pub attributes: &'a Attributes<'a>,
    /// How much was used, 0 to 2^53 - 1.
    pub cost: u64,
    /// How much was used in each unit, as in a check.
    pub costs: &'a Costs<'a>,
    /// Limits supplied with this request.
    pub limits: &'a [RequestLimit],
    /// Reports with the same key are counted once.
    pub idempotency_key: Option<&'a str>,
    /// The attributes as the client sent them, if the server has changed them. The idempotency key covers these.
    #[doc(hidden)]
    pub sent: Option<&'a Attributes<'a>>,
}

impl<'a> ReportRequest<'a> {
    /// Creates a report of `cost` units, 0 to 2^53 - 1.
    pub const fn new(attributes: &'a Attributes<'a>, cost: u64) -> Self {
        Self { attributes, cost, costs: &[], limits: &[], idempotency_key: None, sent: None }
    }

    /// Replaces the attributes, except for the idempotency key.
    #[doc(hidden)]
    pub const fn resolved_to(self, attributes: &'a Attributes<'a>) -> Self {
        Self { attributes, sent: Some(self.attributes), ..self }
    }

    /// Sets [`costs`](field@Self::costs).
    pub const fn costs(self, costs: &'a Costs<'a>) -> Self {
        Self { costs, ..self }
    }

    /// Sets [`limits`](field@Self::limits).
    pub const fn limits(self, limits: &'a [RequestLimit]) -> Self {
        Self { limits, ..self }
    }

    /// Sets [`idempotency_key`](field@Self::idempotency_key).
    pub fn idempotency_key(self, idempotency_key: impl Into<Option<&'a str>>) -> Self {
        Self { idempotency_key: idempotency_key.into(), ..self }
    }
}

/// Reports how much a reservation has used.
#[derive(Debug, Clone, Copy)]
#[must_use]
#[non_exhaustive]
pub struct SettleRequest<'a> {
    /// The token from [`RateLimiter::reservation_token`].
    pub token: &'a str,
    /// Total usage so far, 0 to 2^53 - 1. May be above or below the reserved amount, which is the default.
    pub actual: Option<u64>,
    /// Total usage so far in each unit. See [`Reservation::usage_of`] for how omitted units are treated.
    pub costs: &'a Costs<'a>,
    /// Whether the reservation ends. Otherwise its TTL restarts.
    pub is_final: bool,
    /// Whether the amounts come from a trusted service. Otherwise they are
    /// [bounded](Reservation::bound_usage).
    pub is_gateway: bool,
}

impl<'a> SettleRequest<'a> {
    /// Creates a final settlement that charges the reserved amount.
    pub const fn new(token: &'a str) -> Self {
        Self { token, actual: None, costs: &[], is_final: true, is_gateway: false }
    }

    /// Sets [`actual`](field@Self::actual).
    pub fn actual(self, actual: impl Into<Option<u64>>) -> Self {
        Self { actual: actual.into(), ..self }
    }

    /// Sets [`costs`](field@Self::costs).
    pub const fn costs(self, costs: &'a Costs<'a>) -> Self {
        Self { costs, ..self }
    }

    /// Sets [`is_final`](field@Self::is_final).
    pub const fn finalize(self, is_final: bool) -> Self {
        Self { is_final, ..self }
    }

    /// Sets [`is_gateway`](field@Self::is_gateway).
    pub const fn trusted(self, is_gateway: bool) -> Self {
        Self { is_gateway, ..self }
    }
}

/// The result of a [`RefundRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RefundOutcome {
    /// The part of the cost that was not refunded.
    pub charged: u64,
    /// Whether the refund is only queued on this node, where a crash would lose it.
    pub degraded: bool,
}

/// Refunds the charge of an admitted check.
#[derive(Debug, Clone, Copy)]
#[must_use]
#[non_exhaustive]
pub struct RefundRequest<'a> {
    /// The attributes of the check.
    pub attributes: &'a Attributes<'a>,
    /// The amount to refund. Limits with a unit refund nothing.
    pub cost: u64,
    /// The [public ID](tidegate_core::check::LimitVerdict::public_window_id) of the window that was charged.
    pub window: u64,
    /// The limits that came with the check. Accept them only from trusted sources.
    pub limits: &'a [RequestLimit],
    /// Refunds with the same key are applied once.
    pub idempotency_key: Option<&'a str>,
    /// Whether the sender has shown no credential, and so must not lower billed usage.
    pub is_anonymous: bool,
}

impl<'a> RefundRequest<'a> {
    /// Creates a refund of `cost` units, 0 to 2^53 - 1, that were charged in `window`.
    pub const fn new(attributes: &'a Attributes<'a>, cost: u64, window: u64) -> Self {
        Self { attributes, cost, window, limits: &[], idempotency_key: None, is_anonymous: false }
    }

    /// Sets [`is_anonymous`](Self::is_anonymous).
    pub const fn anonymous(self, is_anonymous: bool) -> Self {
        Self { is_anonymous, ..self }
    }

    /// Sets [`limits`](field@Self::limits).
    pub const fn limits(self, limits: &'a [RequestLimit]) -> Self {
        Self { limits, ..self }
    }

    /// Sets [`idempotency_key`](field@Self::idempotency_key).
    pub fn idempotency_key(self, idempotency_key: impl Into<Option<&'a str>>) -> Self {
        Self { idempotency_key: idempotency_key.into(), ..self }
    }
}

/// The caller and limit to reset.
#[derive(Debug, Clone, Copy)]
#[must_use]
#[non_exhaustive]
pub struct ResetTarget<'a> {
    /// Request attributes that identify the caller.
    pub attributes: &'a Attributes<'a>,
    /// An active policy that applies to the caller.
    pub policy: &'a Policy,
    /// One of that policy's limits.
    pub limit: &'a Limit,
}

impl<'a> ResetTarget<'a> {
    /// Selects a limit of one of the current [policies](RateLimiter::policies), for the caller with `attributes`.
    pub const fn new(attributes: &'a Attributes<'a>, policy: &'a Policy, limit: &'a Limit) -> Self {
        Self { attributes, policy, limit }
    }
}

/// The operations of a [`Limiter`]. Not meant to be implemented outside Tidegate: it may gain methods in any release.
///
/// # Cancellation
///
/// Any future may be dropped; whatever the store has applied stays counted. A future that is kept must be polled,
/// because other checks for the same caller may be waiting on its store call.
pub trait RateLimiter: Send + Sync + 'static {
    /// Checks a request, and charges it if it is allowed.
    ///
    /// # Errors
    ///
    /// Returns a [`CheckError`] and charges nothing if the request is invalid. A denial is not an error, and neither
    /// is a store outage: the policy's `on_store_failure` then decides.
    fn check(
        &self,
        request: CheckRequest<'_>,
    ) -> impl Future<Output = Result<Decision, CheckError>> + Send;

    /// Checks up to 1,000 requests, and returns their decisions in order. Requests for the same caller run
    /// sequentially, and others concurrently.
    ///
    /// # Errors
    ///
    /// Returns a [`BatchError`] that lists the failed checks. If any request matches too many limits or has an
    /// idempotency key, none is charged.
    fn check_batch(
        &self,
        requests: &[CheckRequest<'_>],
    ) -> impl Future<Output = Result<Vec<Decision>, BatchError>> + Send;

    /// Waits until a saturated limiter can take this many more checks. Call it before starting several
    /// [checks](Self::check) at once; [`check_batch`](Self::check_batch) does so itself.
    fn wait_for_turn(&self, _checks: usize) -> impl Future<Output = ()> + Send {
        async {}
    }

    /// How long ago the store admitted this check or report under its idempotency key, if it has. The store is not asked
    /// if keys expire before they are `at_least` old.
    #[doc(hidden)]
    fn first_attempt_age(
        &self,
        _request: CheckRequest<'_>,
        _purpose: Purpose,
        _at_least: Duration,
    ) -> impl Future<Output = Option<Duration>> + Send {
        async { None }
    }

    /// Whether the store belongs to another region or secret. Checks are then decided as in an outage, so a server
    /// should leave them to other nodes.
    fn has_foreign_store(&self) -> bool {
        false
    }

    /// Decides an Envoy call by the policies. Its `subjects`, up to [`bounds::MAX_SUBJECTS`], are charged atomically in
    /// place of the request's own.
    #[doc(hidden)]
    fn check_subjects(
        &self,
        request: CheckRequest<'_>,
        subjects: &[CheckSubject<'_>],
        mode: QuotaMode,
    ) -> impl Future<Output = Result<Decision, CheckError>> + Send;

    /// Decides a call using its domain's descriptors. Returns `None` if the domain has none and policies apply instead.
    #[doc(hidden)]
    fn check_descriptors(
        &self,
        request: DescriptorRequest<'_>,
    ) -> impl Future<Output = Result<Option<DescriptorDecision>, OverrideError>> + Send;

    /// Returns the active policies.
    fn policies(&self) -> Arc<PolicySet>;

    /// The key that callers are hashed with.
    #[doc(hidden)]
    fn hash_key(&self) -> Secret;

    /// Encodes a [`Decision::reservation`] as the token for a [`SettleRequest`].
    fn reservation_token(&self, reservation: &Reservation) -> String;

    /// Encodes a [`Decision::receipt`] as the token for [`redeem`](Self::redeem). Never show it to the caller.
    fn receipt_token(&self, receipt: &Receipt) -> String;

    /// Refunds a check, once, under those of its limits whose `free_statuses` include the status of its response.
    ///
    /// # Errors
    ///
    /// Returns [`SettleError::NotFound`] if the receipt is invalid, has expired, is from another region or has no such
    /// limit. It is safe to retry after [`SettleError::StoreUnavailable`].
    fn redeem(
        &self,
        receipt: &str,
        status: u16,
    ) -> impl Future<Output = Result<RefundOutcome, SettleError>> + Send;

    /// Charges usage that has already occurred, even if it exceeds the limits.
    ///
    /// # Errors
    ///
    /// Returns [`SettleError::Plan`] if the report is invalid, [`SettleError::IdempotencyMismatch`] if its key was
    /// used for another request, or [`SettleError::Full`] if it cannot be queued.
    fn report(
        &self,
        request: ReportRequest<'_>,
    ) -> impl Future<Output = Result<Settlement, SettleError>> + Send;

    /// Settles a reservation. Repeating a final settlement returns the original result.
    ///
    /// # Errors
    ///
    /// Returns [`SettleError::NotFound`] if the token is invalid or has expired, [`SettleError::Plan`] if the costs
    /// are invalid, [`SettleError::TooLarge`] if they need a trusted service, or [`SettleError::Full`] if the settlement
    /// cannot be queued.
    fn settle(
        &self,
        request: SettleRequest<'_>,
    ) -> impl Future<Output = Result<Settlement, SettleError>> + Send;

    /// Refunds a check, or queues the refund if the store cannot apply it yet.
    ///
    /// # Errors
    ///
    /// Returns [`SettleError::NotFound`] if the window has expired, or [`SettleError::Billed`] if an anonymous refund
    /// would lower billed usage. It is safe to retry after [`SettleError::StoreUnavailable`].
    fn refund(
        &self,
        request: RefundRequest<'_>,
    ) -> impl Future<Output = Result<RefundOutcome, SettleError>> + Send;

    /// Resets a caller's usage of a limit and lifts its ban. Expose this only to trusted services.
    ///
    /// It also erases billed usage. To lift only a ban, pass the bucket that [`PolicySet::ban_of`] returns.
    ///
    /// It completes once the local region has applied the reset. Reachable regions follow immediately.
    ///
    /// # Errors
    ///
    /// Returns [`AdjustmentError::Full`] if too many resets are queued, or [`AdjustmentError::NotReset`] if the store
    /// did not confirm. Both are safe to retry.
    fn reset(
        &self,
        of: ResetTarget<'_>,
    ) -> impl Future<Output = Result<(), AdjustmentError>> + Send;

    /// Reads a caller's usage by limit and region, without charging. Pass the same `limits` as in its checks.
    ///
    /// # Errors
    ///
    /// Returns [`UsageError::Plan`] if the request is invalid, or [`UsageError::StoreUnavailable`] during an outage.
    fn usage(
        &self,
        attributes: &Attributes<'_>,
        limits: &[RequestLimit],
    ) -> impl Future<Output = Result<Decision, UsageError>> + Send;

    /// Splits a verdict from [`usage`](Self::usage) by day. Returns `None` unless its limit has `days`.
    ///
    /// # Errors
    ///
    /// Returns [`UsageError::StoreUnavailable`] during an outage.
    fn days(
        &self,
        _usage: &LimitVerdict,
    ) -> impl Future<Output = Result<Option<Vec<DayUsage>>, UsageError>> + Send {
        async { Ok(None) }
    }
}
