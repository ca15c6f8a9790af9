//! `POST /v1/reserve`, `/v1/settle`, `/v1/report`, `/v1/refund`: use that is known only afterwards.

use std::{sync::Arc, time::Duration};

use axum::{
    extract::{Request, State},
    http::StatusCode,
    response::{IntoResponse, Response},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tidegate_core::{
    check::{CheckLimits, CheckOptions, CheckSubject},
    time::WindowId,
};
use tidegate_limiter::{
    CheckRequest, RateLimiter, RefundRequest, ReportRequest, SettleError, SettleRequest,
    bounds::{COST_EXPECTED, RESERVE_MILLIS, is_cost},
    telemetry::TraceSpan,
};
use tidegate_listener::{
    body::{self, BODY_BYTES_MAX},
    problem::HttpProblem,
    response::{self, RawResponse},
};

use super::{
    Api,
    access::peer_of,
    answer,
    attributes::borrowed,
    check::key_and_body,
    errors::to_problem,
    json::{self, CheckBody, ExtraField, ExtraValues, UnitCosts},
};
use crate::audit::{Actor, AuditEvent};

/// How long a charge may be reserved.
const TTL: ExtraField = ExtraField {
    name: "ttl_ms",
    values: ExtraValues::Numbers(RESERVE_MILLIS),
    expected: "expected the length of the reservation in milliseconds, from 1 to 86400000",
};
/// What becomes of a reservation that is not settled in time.
const ON_EXPIRY: ExtraField = ExtraField {
    name: "on_expiry",
    values: ExtraValues::Words(&ON_EXPIRY_WORDS),
    expected: r#"expected "refund" or "charge""#,
};
const ON_EXPIRY_WORDS: [&str; 2] = ["refund", "charge"];
/// The id of a window, as in answers.
const LABEL: ExtraField = ExtraField {
    name: "label",
    values: ExtraValues::Numbers(0..=(1 << 53) - 1),
    expected: "expected the `label` of one of the limits in the answer to a check",
};

/// The body that settles a reservation.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SettleBody {
    /// The text from the answer to the reservation.
    reservation: String,
    /// All use so far, for the limits without a unit. With `costs` it may be left out, and the reserved `cost` stays.
    actual: Option<Value>,
    /// All use so far in each unit. A unit that the final settlement leaves out stays as it was reserved.
    costs: Option<UnitCosts>,
    /// With `false`, the reservation stays open, and its time begins anew.
    #[serde(rename = "final")]
    is_final: Option<bool>,
}

/// The body that cancels a reservation.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CancelBody {
    /// The text from the answer to the reservation.
    reservation: String,
}

/// The answer to the refund of a check.
#[derive(Serialize)]
struct ChargedBody {
    /// Always `true`.
    settled: bool,
    /// The part of the cost that was not refunded.
    charged: u64,
}

pub(crate) async fn reserve<L: RateLimiter>(
    State(api): State<Arc<Api<L>>>,
    request: Request,
) -> Result<RawResponse, HttpProblem> {
    let trace = api.trace(request.headers());
    let access = api.authenticate(&request.headers().into());
    let (key, body) = key_and_body(request).await?;
    let (body, [ttl, on_expiry]) = json::check_with(&body, [&TTL, &ON_EXPIRY])?;
    let CheckBody { pairs, cost, costs, limits } = body.if_allowed(|| access)?;
    let (attributes, costs) = (borrowed(&pairs), costs.borrowed());
    let check = CheckRequest {
        costs: &costs,
        idempotency_key: key.as_deref(),
        reserve: Some(Duration::from_millis(ttl)),
        charge_on_expiry: ON_EXPIRY_WORDS[on_expiry as usize] == "charge",
        limits: &limits,
        trace: trace.as_ref(),
        ..CheckRequest::new(&attributes, cost)
    };
    let decision = api.limiter.check(check).await.map_err(to_problem)?;
    let reservation = decision.reservation.as_deref();
    let token = reservation.map(|reservation| api.limiter.reservation_token(reservation));
    let body = answer::of_reservation(&decision, cost, token.as_deref());
    Ok(api.respond(&decision, StatusCode::TOO_MANY_REQUESTS, body))
}

pub(crate) async fn report<L: RateLimiter>(
    State(api): State<Arc<Api<L>>>,
    request: Request,
) -> Result<RawResponse, HttpProblem> {
    let trace = api.trace(request.headers());
    let access = api.authenticate(&request.headers().into());
    let (key, body) = key_and_body(request).await?;
    access?;
    let CheckBody { pairs, cost, costs, limits } = json::check(&body)?;
    let report = ReportRequest {
        attributes: &borrowed(&pairs),
        cost,
        costs: &costs.borrowed(),
        limits: &limits,
        idempotency_key: key.as_deref(),
    };
    let decision = traced(trace, "rate_limit.report", api.limiter.report(report)).await?.decision;
    Ok(api.respond(&decision, StatusCode::OK, answer::body(&decision, cost)))
}

pub(crate) async fn settle<L: RateLimiter>(
    State(api): State<Arc<Api<L>>>,
    request: Request,
) -> Result<RawResponse, HttpProblem> {
    let trace = api.trace(request.headers());
    let is_gateway = api.authenticate(&request.headers().into()).is_ok();
    let body = body::read(request.into_body(), BODY_BYTES_MAX).await?;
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
    let request = SettleRequest { token: &reservation, actual, costs, is_final, is_gateway };
    traced(trace, "rate_limit.settle", api.settle(request)).await
}

pub(crate) async fn refund<L: RateLimiter>(
    State(api): State<Arc<Api<L>>>,
    request: Request,
) -> Result<Response, HttpProblem> {
    const SPAN: &str = "rate_limit.refund";
    let access = api.authorize_refund(request.headers(), peer_of(&request));
    let limits_access = api.require_any_token(request.headers(), None).map(drop);
    let trace = api.trace(request.headers());
    let (key, body) = key_and_body(request).await?;
    if serde_json::from_slice::<Value>(&body).is_ok_and(|value| value.get("reservation").is_some())
    {
        let CancelBody { reservation } = json::parse_body(&body)?;
        let request = SettleRequest {
            token: &reservation,
            actual: Some(0),
            costs: &[],
            is_final: true,
            is_gateway: false,
        };
        return Ok(traced(trace, SPAN, api.settle(request)).await?.into_response());
    }

    // A reservation proves its own charge. Attributes prove nothing, so they need a token.
    let actor = access?;
    let (body, [label]) = json::check_with(&body, [&LABEL])?;
    let CheckBody { pairs, cost, costs, limits } = body.if_allowed(|| limits_access)?;
    if !costs.is_empty() {
        let message = "is not supported in a refund: reserve and settle instead";
        return Err(HttpProblem::field("costs", message));
    }
    let refund = RefundRequest {
        attributes: &borrowed(&pairs),
        cost,
        window: WindowId(label),
        limits: &limits,
        idempotency_key: key.as_deref(),
    };
    let charged = traced(trace, SPAN, api.refund(&actor, refund)).await?;
    Ok(response::json(StatusCode::OK, &ChargedBody { settled: true, charged }))
}

impl<L: RateLimiter> Api<L> {
    /// Refunds a check, with one audit line per matching policy, since each has its own ID for the caller.
    async fn refund(&self, actor: &Actor, request: RefundRequest<'_>) -> Result<u64, SettleError> {
        let RefundRequest { attributes, cost, window, .. } = request;
        let policies = self.limiter.policies();
        let secret = self.limiter.secret();

        // The bounds of a check also bound the matching below, and the number of lines.
        let subject = CheckSubject { attributes, cost };
        CheckLimits::find(&policies, &secret, &[subject], &CheckOptions::default())?;

        let detail = format!("window {}", window.0);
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
        let body = answer::of_settlement(&settled, token.as_deref());
        Ok(self.respond(&settled.decision, StatusCode::OK, body))
    }
}

/// Runs a call of the limiter in a span of this name, if its request is traced.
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
