//! A rate limiter without a protocol in it.
//!
//! [`RateLimiter`] checks requests, records use, settles, refunds and reads usage; [`Limiter`] implements it.
//! HTTP, gRPC and clients in the same process call it alike. A protocol does three things: it reads a request within
//! [`bounds`], calls the limiter, and translates the answer or the error.
//!
//! ```
//! use tidegate_limiter::{CheckError, CheckRequest, RateLimiter};
//!
//! /// One request of a made-up protocol: returns `OK` or `DENIED`, or what the client did wrong.
//! async fn serve(limiter: &impl RateLimiter, api_key: &str, hits: u64) -> Result<&'static str, String> {
//!     let attributes = [("api_key", api_key)];
//!     let request = CheckRequest::new(&attributes, hits);
//!     match limiter.check(request).await {
//!         Ok(decision) if decision.allowed => Ok("OK"),
//!         Ok(_) => Ok("DENIED"),
//!         Err(error @ CheckError::IdempotencyMismatch) => Err(format!("ALREADY_EXISTS: {error}")),
//!         Err(error) => Err(format!("INVALID_ARGUMENT: {error}")),
//!     }
//! }
//! ```

use std::{future::Future, iter, ops::Deref, sync::Arc, time::Duration};

use tidegate_core::{
    check::{CallDescriptor, CheckSubject, Decision, DescriptorAnswer, OverrideError, Reservation},
    engine::UpdateAnswer,
    ids::{Caller, Secret},
    policy::{Attributes, Costs, Limit, Policy, PolicySet, RequestLimit},
    time::WindowId,
};

use crate::telemetry::TraceSpan;

pub use error::{BatchError, CheckError, FailedCheck, ReliefError, SettleError, UsageError};
pub use limiter::{CanaryCounts, Limiter, LimiterSettings};
pub use recent::{RecentCheck, RecordedRequest};

mod batch;
pub mod bounds;
mod error;
mod limiter;
mod recent;

/// A check: may this request pass, and what does it charge?
#[derive(Debug, Clone, Copy)]
pub struct CheckRequest<'a> {
    /// What the policies match, and what they count callers by.
    pub attributes: &'a Attributes<'a>,
    /// How much the request charges, within [`bounds::COST_MAX`].
    pub cost: u64,
    /// What it charges the limits with a unit, within [`bounds::COSTS_MAX`]. A unit that is left out costs 0.
    pub costs: &'a Costs<'a>,
    /// Further subjects of the same check, within [`bounds::SUBJECTS_MAX`]. All are charged, or none.
    pub further: &'a [CheckSubject<'a>],
    /// How long the check may wait for the store, if that is less than [`LimiterSettings::deadline`].
    pub deadline: Option<Duration>,
    /// Whether the check may wait for units of other regions. Otherwise it fails with [`CheckError::WouldWait`].
    pub may_wait: bool,
    /// Checks with the same key are charged once, and get the first one's decision.
    pub idempotency_key: Option<&'a str>,
    /// Reserves the charge for this long, a day at most, to be [settled](RateLimiter::settle).
    pub reserve: Option<Duration>,
    /// Whether the reservation stays charged if it expires. Otherwise it is refunded.
    pub charge_on_expiry: bool,
    /// Limits of this request. The protocol must have authenticated a gateway.
    pub limits: &'a [RequestLimit],
    /// The caller's span, to which that of the check belongs. `None` if it is not traced.
    pub trace: Option<&'a TraceSpan>,
}

impl<'a> CheckRequest<'a> {
    /// A check without an idempotency key, whose charge is final.
    pub fn new(attributes: &'a Attributes<'a>, cost: u64) -> Self {
        Self {
            attributes,
            cost,
            costs: &[],
            further: &[],
            deadline: None,
            may_wait: true,
            idempotency_key: None,
            reserve: None,
            charge_on_expiry: false,
            limits: &[],
            trace: None,
        }
    }

    fn subjects(&self) -> Subjects<'a> {
        let first = CheckSubject { attributes: self.attributes, cost: self.cost };
        match self.further {
            [] => Subjects::One([first]),
            further => {
                Subjects::Several(iter::once(first).chain(further.iter().copied()).collect())
            }
        }
    }

    /// Begins the span of the check, if it is traced.
    fn begin_span(&self) -> Option<TraceSpan> {
        self.trace?.begin("rate_limit.check")
    }
}

/// The subjects of a check. Nearly every check has one, and is spared the allocation.
enum Subjects<'a> {
    One([CheckSubject<'a>; 1]),
    Several(Vec<CheckSubject<'a>>),
}

impl<'a> Deref for Subjects<'a> {
    type Target = [CheckSubject<'a>];

    fn deref(&self) -> &Self::Target {
        match self {
            Self::One(only) => only,
            Self::Several(all) => all,
        }
    }
}

/// A call of Envoy's rate-limit service.
#[derive(Debug, Clone, Copy)]
pub struct DescriptorRequest<'a> {
    /// Chooses the tree of descriptors.
    pub domain: &'a str,
    /// Within [`bounds::SUBJECTS_MAX`].
    pub descriptors: &'a [CallDescriptor<'a>],
    /// How long the call may wait for the store, if that is less than [`LimiterSettings::deadline`].
    pub deadline: Duration,
    /// The caller's span, to which that of the check belongs. `None` if it is not traced.
    pub trace: Option<&'a TraceSpan>,
}

/// Records use that has happened. The protocol must have authenticated a gateway.
#[derive(Debug, Clone, Copy)]
pub struct ReportRequest<'a> {
    /// What the policies match, and what they count callers by.
    pub attributes: &'a Attributes<'a>,
    /// How much was used, within [`bounds::COST_MAX`].
    pub cost: u64,
    /// How much was used in each unit, as in a check.
    pub costs: &'a Costs<'a>,
    /// Limits of this request.
    pub limits: &'a [RequestLimit],
    /// Reports with the same key are counted once.
    pub idempotency_key: Option<&'a str>,
}

/// Reports how much a reservation has used.
#[derive(Debug, Clone, Copy)]
pub struct SettleRequest<'a> {
    /// The text from [`RateLimiter::reservation_token`].
    pub token: &'a str,
    /// All use so far, within [`bounds::COST_MAX`]: more or less than was reserved. `None`: what was reserved.
    pub actual: Option<u64>,
    /// All use so far in each unit. [`Reservation::use_of`] has the rule for units that are left out.
    pub costs: &'a Costs<'a>,
    /// Whether the reservation ends. Otherwise its time begins anew.
    pub is_final: bool,
    /// Whether the protocol has authenticated a gateway. Otherwise use counts up to
    /// [`Reservation::settlement_max`].
    pub is_gateway: bool,
}

/// Refunds the charge of an admitted check.
#[derive(Debug, Clone, Copy)]
pub struct RefundRequest<'a> {
    /// The attributes of the check.
    pub attributes: &'a Attributes<'a>,
    /// The amount to refund. Limits with a unit refund nothing.
    pub cost: u64,
    /// The window that was charged, from the check's [`Decision`].
    pub window: WindowId,
    /// The limits that came with the check. The protocol must have authenticated the client.
    pub limits: &'a [RequestLimit],
    /// Refunds with the same key are carried out once.
    pub idempotency_key: Option<&'a str>,
}

/// One limit of one caller.
#[derive(Debug, Clone, Copy)]
pub struct LimitOfCaller<'a> {
    /// The attributes of a request of the caller.
    pub attributes: &'a Attributes<'a>,
    /// A policy in force that applies to it.
    pub policy: &'a Policy,
    /// One of that policy's limits.
    pub limit: &'a Limit,
}

/// Decides checks, settles reservations, and refunds.
///
/// A caller may drop a future, for instance when its client goes away. What the store carries out is still counted.
/// It must poll a future that it keeps: other checks of the same records may wait for its call to the store.
pub trait RateLimiter: Send + Sync + 'static {
    /// Checks a request, and charges it if it is allowed.
    fn check(
        &self,
        request: CheckRequest<'_>,
    ) -> impl Future<Output = Result<Decision, CheckError>> + Send;

    /// Checks several requests, and returns their decisions in the same order. Requests of one caller are checked one
    /// after the other, and others concurrently.
    ///
    /// If too many limits apply to one of the requests, or one has an idempotency key, none is charged.
    fn check_batch(
        &self,
        requests: &[CheckRequest<'_>],
    ) -> impl Future<Output = Result<Vec<Decision>, BatchError>> + Send;

    /// Decides a call by the descriptors of its domain. `None` if the domain has none, and policies must decide.
    fn check_descriptors(
        &self,
        request: DescriptorRequest<'_>,
    ) -> impl Future<Output = Result<Option<DescriptorAnswer>, OverrideError>> + Send;

    /// The policies in force.
    fn policies(&self) -> Arc<PolicySet>;

    /// The key that callers are hashed with.
    fn secret(&self) -> Secret;

    /// The text by which clients settle a reservation.
    fn reservation_token(&self, reservation: &Reservation) -> String;

    /// Charges use that has happened, also beyond the limits.
    fn report(
        &self,
        request: ReportRequest<'_>,
    ) -> impl Future<Output = Result<UpdateAnswer, SettleError>> + Send;

    /// Settles a reservation. A call after the final one returns the result of that.
    fn settle(
        &self,
        request: SettleRequest<'_>,
    ) -> impl Future<Output = Result<UpdateAnswer, SettleError>> + Send;

    /// Refunds a check, and returns how much of the requested `cost` stays charged: 0 if all of it was refunded.
    fn refund(
        &self,
        request: RefundRequest<'_>,
    ) -> impl Future<Output = Result<u64, SettleError>> + Send;

    /// Refunds all that a caller has used of a limit, and lifts its ban. It completes when this region has done so.
    /// The regions that can be reached follow at once. The protocol must have authenticated a gateway.
    fn reset(&self, of: LimitOfCaller<'_>) -> impl Future<Output = Result<(), ReliefError>> + Send;

    /// The recent checks of a caller that this node remembers, the newest first: all refusals, and a sample of the
    /// others.
    fn recent_checks(&self, caller: Caller) -> Vec<RecentCheck>;

    /// Reads from the store how much a caller has used, and charges nothing. Each limit of the result has its usage by
    /// region. `limits` are those that come with the caller's checks.
    fn usage(
        &self,
        attributes: &Attributes<'_>,
        limits: &[RequestLimit],
    ) -> impl Future<Output = Result<Decision, UsageError>> + Send;
}
