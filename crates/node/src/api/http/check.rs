//! Single checks: `POST /v1/check` and `GET /check`.

use std::{str, sync::Arc};

use axum::{
    extract::{Request, State},
    http::StatusCode,
};
use tidegate_core::check::{Decision, Purpose};
use tidegate_limiter::{
    Attempt, CheckRequest, RateLimiter, bounds::MAX_IDEMPOTENCY_KEY_BYTES, telemetry::TraceSpan,
};
use tidegate_listener::{
    body::{self, MAX_BODY_BYTES, RequestBody},
    problem::HttpProblem,
    request::{HeaderList, RawRequest},
    response::RawResponse,
};

use super::{
    Api, attempt,
    attributes::borrowed,
    encode,
    errors::to_problem,
    headers, json, query,
    response::CheckResponse,
    schemas::{AttributeQuery, Check, IdempotencyKey},
};

/// Check a request.
///
/// The request is charged if every limit allows it. The response has [rate-limit headers](http-behaviour.md#headers).
/// With `Prefer: return=minimal`, an allowed request gets no body unless it has a `delay_ms`, a `reservation` or a `receipt`.
#[utoipa::path(
    post, path = "/v1/check", operation_id = "check", tag = "checks", security((), ("gateway" = [])),
    params(IdempotencyKey),
    request_body(content = Check, example = json!({"attributes": {"api_key": "k", "customer": "acme"}})),
    responses(
        (status = 200, description = "The request is allowed.", body = CheckResponse, example = json!({
            "allowed": true, "policy": "plan", "limit": "monthly", "quota": 1000, "cost": 1, "remaining": 999,
            "reset_after_ms": 189701619, "retry_after_ms": null, "reason": null, "shadow": false, "degraded": false,
            "consistency": "eventual", "staleness_ms": 985, "limits": [{"policy": "plan", "name": "monthly",
            "quota": 1000, "window_ms": 2678400000_u64, "window_id": 683, "algorithm": "fixed-window", "scope": "global",
            "consistency": "eventual", "allowed": true, "used": 1, "remaining": 999, "reset_after_ms": 189701619,
            "retry_after_ms": null, "staleness_ms": 985}]
        })),
        (status = 429, description = "The request is denied.", body = CheckResponse),
    ),
)]
pub(crate) async fn post<L: RateLimiter>(
    State(api): State<Arc<Api<L>>>,
    request: Request,
) -> Result<RawResponse, HttpProblem> {
    let trace = api.trace(request.headers());
    let length = ResponseDetail::preferred(&request.headers().into());
    let access = api.authenticate(&request.headers().into());
    let attempt = attempt::of_client(&request.headers().into())?;
    let (key, body) = key_and_body(request).await?;
    let body = json::check(&body)?.if_allowed(|| access)?;
    api.check(body, key.as_deref(), attempt, length, trace.as_ref()).await
}

/// Whether the fast path may call `handle`. Browser requests go to the router, which rejects them.
pub(super) fn accepts(request: &RawRequest<'_>) -> bool {
    (request.method, request.path) == ("POST", "/v1/check")
        && request.headers.values("origin").next().is_none()
}

/// The fast-path equivalent of [`post`].
pub(super) async fn handle<L: RateLimiter>(
    api: &Api<L>,
    request: &RawRequest<'_>,
) -> Result<RawResponse, HttpProblem> {
    let trace = api.trace(&request.headers);
    let key = idempotency_key(&request.headers)?;
    let body = json::check(request.body)?.if_allowed(|| api.authenticate(&request.headers))?;
    let attempt = attempt::of_client(&request.headers)?;
    api.check(body, key, attempt, ResponseDetail::preferred(&request.headers), trace.as_ref()).await
}

/// Check a request given as a query string.
///
/// Over HTTP/1.1, this takes about twice the CPU time of `POST /v1/check`. `user_id` and `tenant_id` are aliases of
/// the attributes `user` and `tenant`.
#[utoipa::path(
    get, path = "/check", operation_id = "check_query", tag = "checks",
    params(AttributeQuery, ("cost" = Option<u64>, Query, description = "Defaults to 1."), IdempotencyKey),
    responses(
        (status = 200, description = "The request is allowed.", body = CheckResponse),
        (status = 429, description = "The request is denied.", body = CheckResponse),
    ),
)]
pub(crate) async fn get<L: RateLimiter>(
    State(api): State<Arc<Api<L>>>,
    request: Request,
) -> Result<RawResponse, HttpProblem> {
    let headers = request.headers().into();
    let idempotency_key = idempotency_key(&headers)?;
    let query = query::attributes(request.uri().query().unwrap_or_default())?;
    let attributes = borrowed(&query.attributes);
    let cost = query.cost.unwrap_or(1);
    let trace = api.trace(request.headers());
    let trace = trace.as_ref();
    let check = CheckRequest::new(&attributes, cost).idempotency_key(idempotency_key).trace(trace);
    api.decide(check, ResponseDetail::preferred(&headers)).await
}

/// How much detail to return for an allowed check.
#[derive(Clone, Copy)]
pub(super) enum ResponseDetail {
    Whole,
    /// The status and the headers: `Prefer: return=minimal` (RFC 7240).
    Minimal,
}

impl ResponseDetail {
    fn preferred(headers: &HeaderList<'_>) -> Self {
        let mut preferences =
            headers.values("prefer").flat_map(|list| list.split(|byte| *byte == b','));
        let is_minimal = |one: &[u8]| one.trim_ascii().eq_ignore_ascii_case(b"return=minimal");
        if preferences.any(is_minimal) { Self::Minimal } else { Self::Whole }
    }
}

const IDEMPOTENCY_KEY: &str = "idempotency-key";

/// Reads a request's optional idempotency key and its whole body.
pub(in crate::api) async fn key_and_body(
    request: Request,
) -> Result<(Option<String>, RequestBody<'static>), HttpProblem> {
    let (head, body) = request.into_parts();
    let key = idempotency_key(&(&head.headers).into())?.map(str::to_owned);
    // Free the head now, since the body may take seconds to arrive.
    drop(head);
    Ok((key, body::read(body, MAX_BODY_BYTES).await?))
}

/// Parses and validates the optional `Idempotency-Key` header.
pub(super) fn idempotency_key<'a>(
    headers: &HeaderList<'a>,
) -> Result<Option<&'a str>, HttpProblem> {
    let mut values = headers.values(IDEMPOTENCY_KEY);
    let Some(value) = values.next() else { return Ok(None) };
    let wrong = |message| Err(HttpProblem::field("Idempotency-Key", message));
    if values.next().is_some() {
        return wrong("given twice");
    }
    let is_printable = value.iter().all(|byte| matches!(byte, b' '..=b'~' | b'\t'));
    match str::from_utf8(value) {
        Ok(key) if is_printable && (1..=MAX_IDEMPOTENCY_KEY_BYTES).contains(&key.len()) => {
            Ok(Some(key))
        }
        _ => wrong("expected 1 to 255 printable ASCII characters"),
    }
}

impl<L: RateLimiter> Api<L> {
    /// Runs the check that a body describes.
    async fn check(
        &self,
        body: json::CheckBody<'_>,
        idempotency_key: Option<&str>,
        attempt: Option<Attempt>,
        length: ResponseDetail,
        trace: Option<&TraceSpan>,
    ) -> Result<RawResponse, HttpProblem> {
        let attributes = borrowed(&body.pairs);
        let limits = &body.limits;
        let costs = body.costs.borrowed();
        let check = CheckRequest::new(&attributes, body.cost)
            .costs(&costs)
            .idempotency_key(idempotency_key)
            .attempt(attempt)
            .limits(limits)
            .slot_ttl(body.slot_ttl)
            .trace(trace);
        self.decide(check, length).await
    }

    /// Runs a check, and responds with 200 if it is allowed or 429 if it is denied.
    pub(super) async fn decide(
        &self,
        request: CheckRequest<'_>,
        length: ResponseDetail,
    ) -> Result<RawResponse, HttpProblem> {
        let mut row = self.customers.find(request.attributes);
        if request.idempotency_key.is_some() {
            // Boxed so that it doesn't inflate the future of every check.
            row = Box::pin(self.as_first_attempt(row, request, Purpose::Charge)).await;
        }
        let attributes = row.added_to(request.attributes);
        let decision =
            self.limiter.check(request.resolved_to(&attributes)).await.map_err(to_problem)?;
        // The tokens and the shaper delay are only available in the body.
        let needs_body = || {
            decision.reservation.is_some()
                || decision.receipt.is_some()
                || decision.limits.iter().any(|verdict| verdict.delay.is_some())
        };
        let body = match length {
            ResponseDetail::Minimal if decision.allowed && !needs_body() => Vec::new(),
            _ => encode::check_body(&decision, request.cost, &*self.limiter),
        };
        let mut response = self.respond(&decision, StatusCode::TOO_MANY_REQUESTS, body);
        response.rollbacks.extend(self.rollback(&request, &decision));
        Ok(response)
    }

    /// The response to a check: its status, its headers, and this body.
    pub(super) fn respond(
        &self,
        decision: &Decision,
        denied: StatusCode,
        body: Vec<u8>,
    ) -> RawResponse {
        let status = if decision.allowed { StatusCode::OK } else { denied };
        RawResponse::json(status, headers::of(decision, &*self.unix_now), body)
    }
}
