//! `POST /v1/reserve`, `/v1/settle`, `/v1/refund`: reserves a charge, settles it, and refunds.

use std::{sync::Arc, time::Duration};

use axum::{
    extract::{Request, State},
    http::StatusCode,
    response::Response,
};
use opentelemetry_http::HeaderExtractor;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tidegate_core::time::WindowId;

use super::{
    Api, answer,
    attributes::borrowed,
    check::key_and_body,
    json::{self, ExtraField, ExtraValues},
};
use crate::{
    api::listener::{
        body::{self, BODY_BYTES_MAX},
        problem::HttpProblem,
        response::{self, RawResponse},
    },
    service::{
        CheckRequest, RateLimiter, RefundRequest, SettleError,
        bounds::{COST_MAX, RESERVE_MILLIS},
    },
    telemetry::TraceSpan,
};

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
    reservation: String,
    actual: Value,
}

/// The body that cancels a reservation.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CancelBody {
    reservation: String,
}

#[derive(Serialize)]
struct ChargedBody {
    settled: bool,
    charged: u64,
}

pub(crate) async fn reserve<L: RateLimiter>(
    State(api): State<Arc<Api<L>>>,
    request: Request,
) -> Result<RawResponse, HttpProblem> {
    let trace = api.trace(&HeaderExtractor(request.headers()));
    let (key, body) = key_and_body(request).await?;
    let (pairs, cost, [ttl, on_expiry]) = json::check_with(&body, [&TTL, &ON_EXPIRY])?;
    let check = CheckRequest {
        attributes: &borrowed(&pairs),
        cost,
        idempotency_key: key.as_deref(),
        reserve: Some(Duration::from_millis(ttl)),
        charge_on_expiry: ON_EXPIRY_WORDS[on_expiry as usize] == "charge",
        trace: trace.as_ref(),
    };
    let decision = api.limiter.check(check).await?;
    let reservation = decision.reservation.as_ref();
    let token = reservation.map(|reservation| api.limiter.reservation_token(reservation));
    let body = answer::body_with(&decision, cost, token.as_deref());
    Ok(api.respond(&decision, StatusCode::TOO_MANY_REQUESTS, body))
}

pub(crate) async fn settle<L: RateLimiter>(
    State(api): State<Arc<Api<L>>>,
    request: Request,
) -> Result<Response, HttpProblem> {
    let trace = api.trace(&HeaderExtractor(request.headers()));
    let body = body::read(request.into_body(), BODY_BYTES_MAX).await?;
    let SettleBody { reservation, actual } = read(&body)?;
    let Some(actual) = actual.as_u64().filter(|actual| *actual <= COST_MAX) else {
        return Err(HttpProblem::field("actual", "expected a whole number from 0 to 1000000"));
    };
    let span = trace.and_then(|trace| trace.begin("rate_limit.settle"));
    answer_settled(api.limiter.settle(&reservation, actual).await, span)
}

pub(crate) async fn refund<L: RateLimiter>(
    State(api): State<Arc<Api<L>>>,
    request: Request,
) -> Result<Response, HttpProblem> {
    let trace = api.trace(&HeaderExtractor(request.headers()));
    let (key, body) = key_and_body(request).await?;
    let begin_span = || trace.and_then(|trace| trace.begin("rate_limit.refund"));
    let of_reservation = serde_json::from_slice::<Value>(&body)
        .is_ok_and(|value| value.get("reservation").is_some());
    let (span, settled) = if of_reservation {
        let CancelBody { reservation } = read(&body)?;
        (begin_span(), api.limiter.settle(&reservation, 0).await)
    } else {
        let (pairs, cost, [label]) = json::check_with(&body, [&LABEL])?;
        let refund = RefundRequest {
            attributes: &borrowed(&pairs),
            cost,
            window: WindowId(label),
            idempotency_key: key.as_deref(),
        };
        (begin_span(), api.limiter.refund(refund).await)
    };
    answer_settled(settled, span)
}

fn read<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, HttpProblem> {
    serde_json::from_slice(body).map_err(|error| HttpProblem::field("body", error.to_string()))
}

/// Answers a settlement or a refund, and ends its span.
fn answer_settled(
    settled: Result<u64, SettleError>,
    span: Option<TraceSpan>,
) -> Result<Response, HttpProblem> {
    if let Some(span) = span {
        span.set("rate_limit.status", if settled.is_ok() { "settled" } else { "error" });
        if settled.is_err() {
            span.fail();
        }
    }
    let charged = settled?;
    Ok(response::json(StatusCode::OK, &ChargedBody { settled: true, charged }))
}
