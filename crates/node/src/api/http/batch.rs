//! `POST /v1/check/batch`: many checks in one body, answered in order.
//!
//! All checks are parsed before the first is made, so that a malformed one charges nothing.

use std::sync::Arc;

use axum::{
    extract::{Request, State},
    http::StatusCode,
};
use tidegate_core::check::Decision;
use tidegate_limiter::{CheckRequest, RateLimiter};
use tidegate_listener::{
    body::{self, BATCH_BYTES_MAX},
    problem::HttpProblem,
    response::{HeaderLines, RawResponse},
};

use super::{Api, answer, attributes::borrowed, check::idempotency_key, errors::to_problem, json};

pub(crate) async fn post<L: RateLimiter>(
    State(api): State<Arc<Api<L>>>,
    request: Request,
) -> Result<RawResponse, HttpProblem> {
    if idempotency_key(&request.headers().into())?.is_some() {
        let message = "is not supported for batches, because each check is charged separately: send checks that \
                       need a key one by one";
        return Err(HttpProblem::field("Idempotency-Key", message));
    }
    let trace = api.trace(request.headers());
    let body = body::read(request.into_body(), BATCH_BYTES_MAX).await?;
    let batch = json::batch(&body)?;
    let attributes = borrowed(&batch.pairs);
    let checks = batch.checks.iter().map(|(range, cost)| CheckRequest {
        trace: trace.as_ref(),
        ..CheckRequest::new(&attributes[range.clone()], *cost)
    });
    let costs: Vec<_> = batch.costs.iter().map(|(at, costs)| (*at, costs.borrowed())).collect();
    let mut requests: Vec<_> = checks.collect();
    for (at, costs) in &costs {
        requests[*at].costs = costs;
    }
    let decisions = api.limiter.check_batch(&requests).await.map_err(to_problem)?;
    let body = write(&decisions, &requests, &*api.limiter);
    Ok(RawResponse::json(StatusCode::OK, HeaderLines::default(), body))
}

/// The JSON of all answers.
fn write(
    decisions: &[Decision],
    requests: &[CheckRequest<'_>],
    limiter: &impl RateLimiter,
) -> Vec<u8> {
    let mut body =
        Vec::with_capacity(16 + decisions.iter().map(answer::usual_bytes).sum::<usize>());
    body.extend_from_slice(br#"{"results":["#);
    for (index, (decision, request)) in decisions.iter().zip(requests).enumerate() {
        if index > 0 {
            body.push(b',');
        }
        answer::write_check(&mut body, decision, request.cost, limiter);
    }
    body.extend_from_slice(b"]}");
    body
}
