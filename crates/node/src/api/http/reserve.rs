//! `POST /v1/reserve`, `/v1/settle`, `/v1/report` and `/v1/refund`, for costs that are not known up front.

use std::{sync::Arc, time::Duration};

use axum::{
    extract::{Request, State},
    http::StatusCode,
    response::{IntoResponse, Response},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tidegate_core::check::{CheckLimits, CheckOptions, CheckSubject, Purpose, Reservation};
use tidegate_limiter::config::PUBLIC_SECRET;
use tidegate_limiter::{
    CheckRequest, RateLimiter, RefundOutcome, RefundRequest, ReportRequest, SettleError,
    SettleRequest,
    bounds::{COST_EXPECTED, RESERVE_MILLIS, is_cost},
    telemetry::TraceSpan,
};
use tidegate_listener::{
    body::{self, MAX_BODY_BYTES},
    problem::HttpProblem,
    response::{self, RawResponse},
};
use utoipa::ToSchema;

use super::{
    Api,
    access::peer_of,
    attributes::borrowed,
    check::key_and_body,
    errors::to_problem,
    json::{self, CheckBody, ExtraField, ExtraValues, UnitCosts},
    response::CheckResponse,
    schemas::{Check, CheckRefund, IdempotencyKey, Reserve},
};
use crate::audit::{Actor, AuditEvent};

/// How long a charge may be reserved.
const TTL: ExtraField = ExtraField {
    name: "ttl_ms",
    values: ExtraValues::Numbers(RESERVE_MILLIS),
    expected: "expected the length of the reservation in milliseconds, from 1 to 86400000",
};
/// How to handle a reservation that expires before it is settled.
const ON_EXPIRY: ExtraField = ExtraField {
    name: "on_expiry",
    values: ExtraValues::Words(&ON_EXPIRY_WORDS),
    expected: r#"expected "refund" or "charge""#,
};
const ON_EXPIRY_WORDS: [&str; 2] = ["refund", "charge"];
/// The window ID from a check's response.
const WINDOW_ID: ExtraField = ExtraField {
    name: "window_id",
    values: ExtraValues::Numbers(0..=(1 << 53) - 1),
    expected: "expected the `window_id` of one of the limits in the response to a check",
};

/// The body that settles a reservation.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Settlement)]
struct SettleBody {
    /// The token that the reservation returned.
    reservation: String,
    /// Total usage so far, for limits without a unit. If only `costs` is given, the reserved `cost` stays.
    #[schema(value_type = Option<u64>, maximum = 9007199254740991_u64)]
    actual: Option<Value>,
    /// Total usage so far, by unit. Units that the final settlement omits stay as reserved.
    costs: Option<UnitCosts>,
    /// If `false`, the reservation stays open and its TTL restarts.
    #[serde(rename = "final")]
    is_final: Option<bool>,
}

#[derive(Deserialize, ToSchema)]
#[serde(untagged)]
#[allow(dead_code, reason = "it exists only for its schema")]
pub(super) enum Refund {
    Reservation(CancelBody),
    Receipt(ReceiptBody),
    Check(CheckRefund),
}

#[derive(Serialize, ToSchema)]
#[serde(untagged)]
#[allow(dead_code, reason = "it exists only for its schema")]
pub(super) enum RefundResponse<'a> {
    Reservation(Box<CheckResponse<'a>>),
    Check(ChargedBody),
}

/// The body that cancels a reservation.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Cancellation)]
pub(super) struct CancelBody {
    /// The token that the reservation returned.
    reservation: String,
}

/// The body that refunds a check whose request has ended with a free status.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = ReceiptRefund)]
pub(super) struct ReceiptBody {
    /// The receipt that the check returned.
    receipt: String,
    /// The status of the response.
    status: u16,
}

/// The result of refunding a check.
#[derive(Serialize, ToSchema)]
#[schema(as = CheckRefundResponse)]
#[serde(deny_unknown_fields)]
pub(super) struct ChargedBody {
    /// Always `true`.
    settled: bool,
    /// The part of the cost that was not refunded.
    charged: u64,
    /// Whether the refund is only queued on the node, where a crash would lose it.
    degraded: bool,
}

/// Reserve an estimated cost.
///
/// This is a check whose charge is [settled later](http-behaviour.md#reservations).
#[utoipa::path(
    post, path = "/v1/reserve", tag = "budgets", security((), ("gateway" = [])),
    params(IdempotencyKey),
    request_body(content = Reserve, example = json!({"attributes": {"api_key": "k"}, "cost": 800, "ttl_ms": 60000})),
    responses(
        (status = 200, description = "The request is allowed.", body = CheckResponse),
        (status = 429, description = "The request is denied.", body = CheckResponse),
    ),
)]
pub(crate) async fn reserve<L: RateLimiter>(
    State(api): State<Arc<Api<L>>>,
    request: Request,
) -> Result<RawResponse, HttpProblem> {
    if api.limiter.hash_key() == PUBLIC_SECRET {
        let detail = "reservations need signed tokens: give the node a `cluster.secret_file`";
        return Err(HttpProblem::new(StatusCode::FORBIDDEN, detail));
    }
    let trace = api.trace(request.headers());
    let access = api.authenticate(&request.headers().into());
    let (key, body) = key_and_body(request).await?;
    let (body, [ttl, on_expiry]) = json::check_with(&body, [&TTL, &ON_EXPIRY])?;
    let CheckBody { pairs, cost, costs, limits, .. } = body.if_allowed(|| access)?;
    let attributes = borrowed(&pairs);
    let costs = costs.borrowed();
    let check = CheckRequest::new(&attributes, cost)
        .costs(&costs)
        .idempotency_key(key.as_deref())
        .reserve(Duration::from_millis(ttl))
        .charge_on_expiry(ON_EXPIRY_WORDS[on_expiry as usize] == "charge")
        .limits(&limits)
        .trace(trace.as_ref());
    let row = api.as_first_attempt(api.customers.find(&attributes), check, Purpose::Charge).await;
    let resolved = row.added_to(&attributes);
    let decision = api.limiter.check(check.resolved_to(&resolved)).await.map_err(to_problem)?;
    let reservation = decision.reservation.as_deref();
    let token = reservation.map(|reservation| api.limiter.reservation_token(reservation));
    let held = reservation.map(|held| held.by_unit(held.estimate())).unwrap_or_default();

    let mut body = CheckResponse::new(&decision, cost);
    body.reserved = Some(reservation.map(Reservation::cost));
    body.costs = &held;
    body.reservation = Some(token.as_deref());
    let mut response = api.respond(&decision, StatusCode::TOO_MANY_REQUESTS, body.to_json());
    response.rollbacks.extend(api.rollback(&check, &decision));
    Ok(response)
}

/// Record usage after the fact.
///
/// The usage always counts, even beyond the limit. `allowed` indicates whether any quota remains. While the store is
/// down, the node queues the report. Without `costs`, it fails with 400 if a `concurrency` limit applies.
#[utoipa::path(
    post, path = "/v1/report", tag = "budgets", security(("gateway" = [])),
    params(IdempotencyKey),
    request_body = Check,
    responses((status = 200, description = "The usage was recorded.", body = CheckResponse)),
)]
pub(crate) async fn report<L: RateLimiter>(
    State(api): State<Arc<Api<L>>>,
    request: Request,
) -> Result<RawResponse, HttpProblem> {
    let trace = api.trace(request.headers());
    let access = api.authenticate(&request.headers().into());
    let (key, body) = key_and_body(request).await?;
    access?;
    let CheckBody { pairs, cost, costs, limits, .. } = json::check(&body)?;
    let attributes = borrowed(&pairs);
    let costs = costs.borrowed();
    let report = ReportRequest::new(&attributes, cost)
        .costs(&costs)
        .limits(&limits)
        .idempotency_key(key.as_deref());
    let attempt = CheckRequest::new(&attributes, cost)
        .costs(&costs)
        .limits(&limits)
        .idempotency_key(key.as_deref());
    let row =
        api.as_first_attempt(api.customer_of_usage(&attributes)?, attempt, Purpose::Report).await;
    let resolved = row.added_to(&attributes);
    let report = report.resolved_to(&resolved);
    let decision = traced(trace, "rate_limit.report", api.limiter.report(report)).await?.decision;
    Ok(api.respond(&decision, StatusCode::OK, CheckResponse::new(&decision, cost).to_json()))
}

/// Settle a reservation.
///
/// Refunds the unused part, or charges the excess. In the response, `allowed` indicates whether any quota remains.
/// A [very large excess](http-behaviour.md#large-settlements) under a billed limit fails with 403 unless the request has the service token.
#[utoipa::path(
    post, path = "/v1/settle", tag = "budgets", security((), ("gateway" = [])),
    request_body(content = SettleBody, example = json!({"reservation": "…", "actual": 312})),
    responses((status = 200, description = "The reservation was settled.", body = CheckResponse)),
)]
pub(crate) async fn settle<L: RateLimiter>(
    State(api): State<Arc<Api<L>>>,
    request: Request,
) -> Result<RawResponse, HttpProblem> {
    let trace = api.trace(request.headers());
    let is_gateway = api.authenticate(&request.headers().into()).is_ok();
    let body = body::read(request.into_body(), MAX_BODY_BYTES).await?;
    let SettleBody { reservation, actual, costs, is_final } = json::parse_body(&body)?;
    if actual.is_none() && costs.is_none() {
        return Err(HttpProblem::field("body", "missing field `actual`, or `costs`"));
    }
    let actual = match actual.map(|actual| actual.as_u64().filter(|actual| is_cost(*actual))) {
        Some(None) => return Err(HttpProblem::field("actual", COST_EXPECTED)),
        valid => valid.flatten(),
    };
    let costs = &costs.as_ref().map(UnitCosts::borrowed).unwrap_or_default();
    let is_final = is_final.unwrap_or(true);
    let request = SettleRequest::new(&reservation)
        .actual(actual)
        .costs(costs)
        .finalize(is_final)
        .trusted(is_gateway);
    traced(trace, "rate_limit.settle", api.settle(request)).await
}

/// Cancel a reservation, or refund a check.
///
/// Canceling refunds everything that is not yet settled. Refunding a check [is
/// bounded](http-behaviour.md#refunding-a-check), and [needs a token](security.md#lowering-usage) if the node has
/// one, or if it lowers billed usage.
#[utoipa::path(
    post, path = "/v1/refund", tag = "budgets",
    params(IdempotencyKey),
    request_body = Refund,
    responses(
        (status = 200, description = "The refund was applied.", body = RefundResponse),
        (status = 404, description = "The window has expired, or neither the customer directory nor the store knows the customer."),
    ),
)]
pub(crate) async fn refund<L: RateLimiter>(
    State(api): State<Arc<Api<L>>>,
    request: Request,
) -> Result<Response, HttpProblem> {
    const SPAN: &str = "rate_limit.refund";
    let access = api.authorize_refund(request.headers(), peer_of(&request));
    let limits_access = api.require_any_token(request.headers(), None).map(drop);
    let trace = api.trace(request.headers());
    let (key, body) = key_and_body(request).await?;
    let fields = serde_json::from_slice::<Value>(&body).unwrap_or_default();
    if fields.get("receipt").is_some() {
        let ReceiptBody { receipt, status } = json::parse_body(&body)?;
        let refund = api.limiter.redeem(&receipt, status);
        let RefundOutcome { charged, degraded } = match traced(trace, SPAN, refund).await {
            Err(problem) if problem.status == StatusCode::NOT_FOUND => {
                let detail = "this receipt is invalid, is from another region, has expired, or has no limit under which \
                              this status is free";
                return Err(HttpProblem::new(StatusCode::NOT_FOUND, detail));
            }
            result => result?,
        };
        return Ok(response::json(
            StatusCode::OK,
            &ChargedBody { settled: true, charged, degraded },
        ));
    }
    if fields.get("reservation").is_some() {
        let CancelBody { reservation } = json::parse_body(&body)?;
        let request = SettleRequest::new(&reservation).actual(0);
        return Ok(traced(trace, SPAN, api.settle(request)).await?.into_response());
    }

    // A receipt or a reservation proves its own charge. Attributes prove nothing, so they need a token.
    let actor = access?;
    let (body, [window_id]) = json::check_with(&body, [&WINDOW_ID])?;
    let CheckBody { pairs, cost, costs, limits, .. } = body.if_allowed(|| limits_access)?;
    if !costs.is_empty() {
        let message = "is not supported in a refund: reserve and settle instead";
        return Err(HttpProblem::field("costs", message));
    }
    let mut attributes = borrowed(&pairs);
    let row = api.customer_of_usage(&attributes)?;
    let attempt =
        CheckRequest::new(&attributes, cost).limits(&limits).idempotency_key(key.as_deref());
    let row = api.as_first_attempt(row, attempt, Purpose::Report).await;
    row.add_to(&mut attributes);
    let refund = RefundRequest::new(&attributes, cost, window_id)
        .anonymous(actor.is_anonymous())
        .limits(&limits)
        .idempotency_key(key.as_deref());
    let RefundOutcome { charged, degraded } =
        traced(trace, SPAN, api.refund(&actor, refund)).await?;
    if charged == cost && !degraded {
        api.require_known_customer(&row, &attributes, &limits, window_id).await?;
    }
    Ok(response::json(StatusCode::OK, &ChargedBody { settled: true, charged, degraded }))
}

impl<L: RateLimiter> Api<L> {
    /// Refunds a check, with one audit line per matching policy, since each has its own ID for the caller.
    async fn refund(
        &self,
        actor: &Actor,
        request: RefundRequest<'_>,
    ) -> Result<RefundOutcome, SettleError> {
        let RefundRequest { attributes, cost, window, .. } = request;
        let policies = self.limiter.policies();
        let secret = self.limiter.hash_key();

        // A check's size limits also bound the matching work below and the number of audit lines.
        let subject = CheckSubject { attributes, cost };
        let options = CheckOptions { allow_anonymous: true, ..CheckOptions::default() };
        CheckLimits::find(&policies, &secret, &[subject], &options)?;

        let detail = format!("window {window}");
        let events: Vec<_> = policies
            .matching(attributes)
            .map(|policy| AuditEvent {
                policy: Some(&policy.name),
                caller: Some(policy.caller(&secret, attributes)),
                amount: Some(cost),
                detail: Some(&detail),
                ..AuditEvent::new("refund")
            })
            .collect();
        actor.track(&events, self.limiter.refund(request)).await
    }

    async fn settle(&self, request: SettleRequest<'_>) -> Result<RawResponse, SettleError> {
        let settled = self.limiter.settle(request).await?;
        let open = settled.decision.reservation.as_deref();
        let token = open.map(|open| self.limiter.reservation_token(open));

        let mut body = CheckResponse::new(&settled.decision, settled.charged);
        body.settled = Some(true);
        body.charged = Some(settled.charged);
        body.costs = &settled.costs;
        body.reservation = Some(token.as_deref());
        Ok(self.respond(&settled.decision, StatusCode::OK, body.to_json()))
    }
}

/// Runs a limiter call in a span called `name`, if the request is traced.
async fn traced<T>(
    trace: Option<TraceSpan>,
    name: &'static str,
    call: impl Future<Output = Result<T, SettleError>>,
) -> Result<T, HttpProblem> {
    let span = trace.and_then(|trace| trace.begin(name));
    let result = call.await;
    if let Some(span) = span {
        span.set("rate_limit.status", if result.is_ok() { "settled" } else { "error" });
        if result.is_err() {
            span.fail();
        }
    }
    result.map_err(to_problem)
}
