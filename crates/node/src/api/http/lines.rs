//! `POST /v1/check/lines`: independent checks that share a request, one on each line.
//!
//! A client sends the checks that its process makes at the same moment. They belong to different customers. So unlike
//! in a batch, each has its own status and headers, and neither a mistake nor a wait of one affects the others.

use std::sync::Arc;

use axum::{
    extract::{Request, State},
    http::StatusCode,
};
use futures_util::future::join_all;
use tidegate_limiter::{CheckRequest, RateLimiter, telemetry::TraceSpan};
use tidegate_listener::{
    body::{self, BODY_BYTES_MAX},
    problem::HttpProblem,
    request::{HeaderList, RawRequest},
    response::{HeaderLines, RawResponse},
};

use super::{Api, answer, attributes::borrowed, check::idempotency_key, errors::to_problem, json};

/// The most checks in one request.
const LINES_MAX: usize = 64;

pub(super) async fn post<L: RateLimiter>(
    State(api): State<Arc<Api<L>>>,
    request: Request,
) -> Result<RawResponse, HttpProblem> {
    let (head, body) = request.into_parts();
    let body = body::read(body, BODY_BYTES_MAX).await?;
    answer(&api, &(&head.headers).into(), &body).await
}

/// Whether a request is for [`answer()`]. That of a web page takes the usual way, where it is refused.
pub(super) fn accepts(request: &RawRequest<'_>) -> bool {
    (request.method, request.path) == ("POST", "/v1/check/lines")
        && request.headers.values("origin").next().is_none()
}

/// Decides all lines concurrently, and answers each with a line.
pub(super) async fn answer<L: RateLimiter>(
    api: &Api<L>,
    headers: &HeaderList<'_>,
    body: &[u8],
) -> Result<RawResponse, HttpProblem> {
    if idempotency_key(headers)?.is_some() {
        return Err(HttpProblem::field("Idempotency-Key", "belongs to one check: send that alone"));
    }
    let lines = body.split_inclusive(|byte| *byte == b'\n');
    let lines: Vec<_> = lines.take(LINES_MAX + 1).collect();
    if !(1..=LINES_MAX).contains(&lines.len()) {
        return Err(HttpProblem::field("body", "expected 1 to 64 lines, each with a check"));
    }
    let trace = api.trace(headers);
    let checks = lines.into_iter().map(|line| check(api, headers, line, trace.as_ref()));
    let answers = join_all(checks).await;

    let mut body = Vec::with_capacity(1_024 * answers.len());
    for answer in answers {
        write_line(&mut body, &answer.unwrap_or_else(RawResponse::from));
    }
    let mut headers = HeaderLines::default();
    headers.field("content-type").raw("text/plain; charset=utf-8");
    Ok(RawResponse { status: StatusCode::OK, headers, body })
}

/// Answers a line as `POST /v1/check` does, except that the check never waits for another region.
async fn check<L: RateLimiter>(
    api: &Api<L>,
    headers: &HeaderList<'_>,
    line: &[u8],
    trace: Option<&TraceSpan>,
) -> Result<RawResponse, HttpProblem> {
    let body = json::check(line)?.if_allowed(|| api.authenticate(headers))?;
    let (attributes, costs) = (borrowed(&body.pairs), body.costs.borrowed());
    let request = CheckRequest {
        costs: &costs,
        limits: &body.limits,
        may_wait: false,
        trace,
        ..CheckRequest::new(&attributes, body.cost)
    };
    let decision = api.limiter.check(request).await.map_err(to_problem)?;
    let json = answer::of_check(&decision, body.cost, &*api.limiter);
    Ok(api.respond(&decision, StatusCode::TOO_MANY_REQUESTS, json))
}

/// Appends the status, each header and the body, separated by tabs. None of them contains a tab or a line break.
fn write_line(out: &mut Vec<u8>, response: &RawResponse) {
    out.extend_from_slice(response.status.as_str().as_bytes());
    // Each field begins with a line break.
    let fields = response.headers.as_bytes().split(|byte| *byte == b'\r').skip(1);
    for field in
        fields.map(|field| &field[1..]).filter(|field| !field.starts_with(b"content-type:"))
    {
        out.push(b'\t');
        out.extend_from_slice(field);
    }
    out.push(b'\t');
    out.extend_from_slice(&response.body);
    out.push(b'\n');
}
