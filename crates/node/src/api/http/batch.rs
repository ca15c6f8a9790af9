//! Several checks in one request: `POST /v1/check/batch` and `POST /v1/check/lines`.
//!
//! Both are parsed into a [`Batch`], and reach the limiter through [`BorrowedBatch::requests`]. Apart from framing,
//! they differ only in isolation. A JSON batch is validated as a whole, and keeps each caller's checks in order. Lines
//! come from unrelated requests that a client has coalesced, so one line must never fail or delay another.

use std::{iter, sync::Arc};

use axum::{
    extract::{Request, State},
    http::StatusCode,
};
use futures_util::future::join_all;
use memchr::memchr;
use tidegate_core::check::Decision;
use tidegate_limiter::{CheckRequest, RateLimiter, telemetry::TraceSpan};
use tidegate_listener::{
    body::{self, MAX_BATCH_BYTES, MAX_BODY_BYTES},
    problem::HttpProblem,
    request::{HeaderList, RawRequest},
    response::{HeaderLines, RawResponse},
};

use super::{
    Api, attempt,
    attributes::borrowed,
    check::{ResponseDetail, idempotency_key},
    encode,
    errors::to_problem,
    json::{self, Batch, ParsedCheck},
    schemas,
};

const MAX_LINES: usize = 64;

/// Check up to 1,000 requests.
///
/// Each check is atomic, but the batch is not. If any check is invalid, none is charged. The body is limited to 1
/// MiB.
#[utoipa::path(
    post, path = "/v1/check/batch", operation_id = "batch", tag = "checks",
    request_body(content = schemas::Batch, example = json!({
        "checks": [{"attributes": {"api_key": "k"}}, {"attributes": {"api_key": "j"}, "cost": 5}]
    })),
    responses((status = 200, description = "Every check was decided.", body = schemas::BatchResponse)),
)]
pub(super) async fn post_json<L: RateLimiter>(
    State(api): State<Arc<Api<L>>>,
    request: Request,
) -> Result<RawResponse, HttpProblem> {
    reject_idempotency_key(&request.headers().into())?;
    let trace = api.trace(request.headers());
    let body = body::read(request.into_body(), MAX_BATCH_BYTES).await?;
    let batch = json::batch(&body)?;

    let batch = BorrowedBatch::new(&batch);
    let mut requests: Vec<_> = batch.requests(trace.as_ref()).collect();
    // Without a directory, both lists stay empty.
    let sent = requests
        .iter()
        .map(|request| request.attributes)
        .take_while(|_| api.customers.by().is_some());
    let rows: Vec<_> = sent.map(|sent| (api.customers.find(sent), sent)).collect();
    let resolved: Vec<_> = rows.iter().map(|(row, sent)| row.added_to(sent)).collect();
    for (request, attributes) in requests.iter_mut().zip(&resolved) {
        request.attributes = attributes;
    }
    let decisions = api.limiter.check_batch(&requests).await.map_err(to_problem)?;

    let mut response = json_response(&decisions, &requests, &*api.limiter);
    for (request, decision) in requests.iter().zip(&decisions) {
        response.rollbacks.extend(api.rollback(request, decision));
    }
    Ok(response)
}

/// Check up to 64 independent requests.
///
/// Client libraries use this. Each request line is the body of a check. Each response line has that check's status,
/// headers and body, separated by tabs. A check that would have to wait for quota gets 425: resend it on its own.
#[utoipa::path(
    post, path = "/v1/check/lines", operation_id = "check_lines", tag = "checks",
    request_body = String,
    responses((status = 200, description = "One line per check, in order.", body = String)),
)]
pub(super) async fn post_lines<L: RateLimiter>(
    State(api): State<Arc<Api<L>>>,
    request: Request,
) -> Result<RawResponse, HttpProblem> {
    let (head, body) = request.into_parts();
    let body = body::read(body, MAX_BODY_BYTES).await?;
    check_lines(&api, &(&head.headers).into(), &body).await
}

/// Whether the fast path may call [`check_lines`]. Requests from web pages go to the router, which rejects them.
pub(super) fn accepts_lines(request: &RawRequest<'_>) -> bool {
    (request.method, request.path) == ("POST", "/v1/check/lines")
        && request.headers.values("origin").next().is_none()
}

/// Decides all lines concurrently, as `POST /v1/check` would, but without waiting for other regions.
pub(super) async fn check_lines<L: RateLimiter>(
    api: &Api<L>,
    headers: &HeaderList<'_>,
    body: &[u8],
) -> Result<RawResponse, HttpProblem> {
    reject_idempotency_key(headers)?;
    let lines = split_after(b'\n', body);
    let count = lines.clone().count();
    if !(1..=MAX_LINES).contains(&count) {
        return Err(HttpProblem::field("body", "expected 1 to 64 lines, each with a check"));
    }

    let first = attempt::of_client(headers)?;
    api.limiter.wait_for_turn(count).await;

    let mut batch = Batch { pairs: Vec::new(), checks: Vec::with_capacity(count) };
    let mut invalid = Vec::new();
    for (index, line) in lines.enumerate() {
        if let Err(problem) = batch.push_line(line, || api.authenticate(headers)) {
            invalid.push((index, problem));
        }
    }

    let trace = api.trace(headers);
    let batch = BorrowedBatch::new(&batch);
    let valid = (0..count).filter(|line| invalid.iter().all(|(other, _)| other != line));
    let pending = join_all(batch.requests(trace.as_ref()).zip(valid).map(|(request, line)| {
        let attempt = first.map(|first| attempt::at_line(first, line));
        // After a 425, a retry would come back as a new check.
        let may_wait = first.is_some_and(|first| first.is_retry);
        api.decide(request.may_wait(may_wait).attempt(attempt), ResponseDetail::Whole)
    }));
    let mut results = pending.await;
    // The indices ascend, so each error lands at the position of its line.
    for (index, problem) in invalid {
        results.insert(index, Err(problem));
    }
    for problem in results.iter().filter_map(|result| result.as_ref().err()) {
        api.count_if_invalid(problem.status);
    }
    Ok(lines_response(results))
}

fn reject_idempotency_key(headers: &HeaderList<'_>) -> Result<(), HttpProblem> {
    if idempotency_key(headers)?.is_some() {
        let message = "is not supported for batches, because each check is charged separately: send checks that \
                       need a key one by one";
        return Err(HttpProblem::field("Idempotency-Key", message));
    }
    Ok(())
}

/// The slices that a batch's requests borrow. Flat lists avoid an allocation per check.
struct BorrowedBatch<'a> {
    checks: &'a [ParsedCheck],
    attributes: Vec<(&'a str, &'a str)>,
    costs: Vec<(&'a str, u64)>,
}

impl<'a> BorrowedBatch<'a> {
    fn new(batch: &'a Batch<'_>) -> Self {
        let costs = batch.checks.iter().flat_map(|check| check.costs.iter()).collect();
        Self { checks: &batch.checks, attributes: borrowed(&batch.pairs), costs }
    }

    fn requests(&'a self, trace: Option<&'a TraceSpan>) -> impl Iterator<Item = CheckRequest<'a>> {
        let mut remaining_costs = self.costs.as_slice();
        self.checks.iter().map(move |check| {
            let (costs, rest) = remaining_costs.split_at(check.costs.iter().len());
            remaining_costs = rest;

            let attributes = &self.attributes[check.attributes.clone()];
            CheckRequest::new(attributes, check.cost)
                .costs(costs)
                .limits(&check.limits)
                .slot_ttl(check.slot_ttl)
                .trace(trace)
        })
    }
}

/// Writes a [`schemas::BatchResponse`] with the fast path's writer.
fn json_response(
    decisions: &[Decision],
    requests: &[CheckRequest<'_>],
    limiter: &impl RateLimiter,
) -> RawResponse {
    let mut body =
        Vec::with_capacity(16 + decisions.iter().map(encode::estimated_bytes).sum::<usize>());
    body.extend_from_slice(br#"{"results":["#);
    for (index, (decision, request)) in decisions.iter().zip(requests).enumerate() {
        if index > 0 {
            body.push(b',');
        }
        encode::write_check(&mut body, decision, request.cost, limiter);
    }
    body.extend_from_slice(b"]}");
    RawResponse::json(StatusCode::OK, HeaderLines::default(), body)
}

fn lines_response(results: Vec<Result<RawResponse, HttpProblem>>) -> RawResponse {
    let bytes = |line: &RawResponse| line.headers.as_bytes().len() + line.body.len() + 8;
    let mut body = Vec::with_capacity(results.iter().flatten().map(bytes).sum());
    let mut rollbacks = Vec::new();
    for result in results {
        let mut line = result.unwrap_or_else(RawResponse::from);
        write_line(&mut body, &line);
        rollbacks.append(&mut line.rollbacks);
    }

    let mut headers = HeaderLines::default();
    headers.field("content-type").raw("text/plain; charset=utf-8");
    RawResponse { status: StatusCode::OK, headers, body, rollbacks }
}

/// Like `split_inclusive`, but many bytes at a time.
fn split_after(separator: u8, mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> + Clone {
    iter::from_fn(move || {
        let end = memchr(separator, bytes).map_or(bytes.len(), |at| at + 1);
        bytes.split_off(..end).filter(|part| !part.is_empty())
    })
}

/// Appends the status, each header and the body, separated by tabs. None of them contains a tab or a line break.
fn write_line(out: &mut Vec<u8>, response: &RawResponse) {
    out.extend_from_slice(response.status.as_str().as_bytes());
    // Each field begins with a line break.
    let fields = split_after(b'\n', response.headers.as_bytes()).skip(1);
    for field in fields.filter(|field| !field.starts_with(b"content-type:")) {
        out.push(b'\t');
        out.extend_from_slice(field.strip_suffix(b"\r\n").unwrap_or(field));
    }
    out.push(b'\t');
    out.extend_from_slice(&response.body);
    out.push(b'\n');
}
