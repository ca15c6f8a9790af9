//! `POST /v1/deliver`: bills the checks that a client let pass while no node responded.

use std::sync::Arc;

use axum::{
    extract::{Request, State},
    http::StatusCode,
    response::Response,
};
use serde::Serialize;
use tidegate_core::{
    check::{
        Charging, CheckLimits, CheckOptions, CheckSubject, Decision, MAX_DELIVERED_CHECKS, Purpose,
        Reason,
    },
    ids::Secret,
    policy::PolicySet,
};
use tidegate_limiter::{CheckRequest, RateLimiter};
use tidegate_listener::{problem::HttpProblem, response};
use utoipa::ToSchema;

use super::{
    Api,
    attributes::borrowed,
    errors::to_problem,
    json, key_and_body,
    schemas::{Check, IdempotencyKey},
};

/// Each further try needs another request to have taken units in between.
const MAX_TRIES: usize = 4;

/// The result of a delivery.
#[derive(Serialize, ToSchema)]
struct Delivery {
    /// How many of the checks fitted into the caller's quotas and rate limits. A repeated delivery may state a different number.
    accepted: u64,
}

/// Bill checks that failed open.
///
/// Client libraries use this after an outage. The check counts `count` times toward its billed limits, in their current
/// windows, as far as their quotas or overage allow, and at most as often as its rate limits admit it in the longest
/// billed window. A blocked caller is charged nothing. `Idempotency-Key` is required.
#[utoipa::path(
    post, path = "/v1/deliver", operation_id = "deliver", tag = "checks",
    params(("count" = u64, Query, minimum = 1, maximum = 1000000000, description = "How often the check failed open."),
        ("status" = Option<u16>, Query, description = "The status of those responses. Limits under which it is free are not charged."), IdempotencyKey),
    request_body = Check,
    responses(
        (status = 200, description = "The delivery is done.", body = Delivery),
        (status = 503, description = "Send it again later, with the same key."),
    ),
)]
pub(super) async fn post<L: RateLimiter>(
    State(api): State<Arc<Api<L>>>,
    request: Request,
) -> Result<Response, HttpProblem> {
    let query = request.uri().query().unwrap_or_default();
    let (query, status) = query.split_once("&status=").unwrap_or((query, "200"));
    let status: u16 = status
        .parse()
        .map_err(|_| HttpProblem::field("status", "expected an HTTP status, such as 502"))?;
    let count = query.strip_prefix("count=").and_then(|count| count.parse().ok());
    let count = count.filter(|count: &u64| (1..=MAX_DELIVERED_CHECKS).contains(count));
    let count = count.ok_or_else(|| {
        let message = format!(
            "expected the number of checks, from 1 to {MAX_DELIVERED_CHECKS}, as in /v1/deliver?count=12"
        );
        HttpProblem::field("count", message)
    })?;
    let access = api.authenticate(&request.headers().into());
    let (key, body) = key_and_body(request).await?;
    let key =
        key.ok_or_else(|| HttpProblem::field("Idempotency-Key", "is required: send a random one"))?;
    let body = json::check(&body)?.if_allowed(|| access)?;

    let (sent, costs) = (borrowed(&body.pairs), body.costs.borrowed());
    let check = CheckRequest::new(&sent, body.cost)
        .costs(&costs)
        .limits(&body.limits)
        .idempotency_key(&*key)
        .charging(Charging::Delivered { times: count, status });
    let row = api.as_first_attempt(api.customer_of_usage(&sent)?, check, Purpose::Charge).await;
    let attributes = row.added_to(&sent);
    let check = check.resolved_to(&attributes);

    let mut count = count.min(max_deliverable(&api.limiter.policies(), &check));
    if count == 0 {
        return Ok(response::json(StatusCode::OK, &Delivery { accepted: 0 }));
    }

    // The store remembers a key only once it has charged, so all tries share it.
    for _ in 0..MAX_TRIES {
        let decision = api
            .limiter
            .check(check.charging(Charging::Delivered { times: count, status }))
            .await
            .map_err(to_problem)?;
        let accepted = if decision.allowed { count } else { fitting(&decision, count) };
        if decision.allowed || accepted == 0 {
            return Ok(response::json(StatusCode::OK, &Delivery { accepted }));
        }
        if accepted >= count {
            break;
        }
        count = accepted;
    }
    let detail =
        "the store is unavailable, or other regions hold the quota: send the delivery again later";
    Err(HttpProblem::new(StatusCode::SERVICE_UNAVAILABLE, detail))
}

/// The bound that the engine puts on a delivery of this check, which `accepted` must state.
fn max_deliverable(policies: &PolicySet, check: &CheckRequest<'_>) -> u64 {
    let subjects = [CheckSubject { attributes: check.attributes, cost: check.cost }];
    let options =
        CheckOptions { costs: check.costs, limits: check.limits, ..CheckOptions::default() };
    // The secret only names the caller. An error is left to the check itself, which reports it.
    let limits = CheckLimits::find(policies, &Secret([0; 16]), &subjects, &options);
    limits.map_or(MAX_DELIVERED_CHECKS, |limits| limits.max_deliverable())
}

/// How many of `count` checks the limits have room for, after they have denied them all.
fn fitting(denial: &Decision, count: u64) -> u64 {
    // Without the store, the usage is only a guess.
    if denial.reason != Some(Reason::Blocked) && denial.degraded
        || denial.reason == Some(Reason::StoreRecovering)
    {
        return count;
    }
    let exceeded = denial.limits.iter().filter(|verdict| !verdict.allowed);
    let room =
        exceeded.map(|it| it.limit().ceiling().saturating_sub(it.used) / (it.cost / count).max(1));
    room.min().unwrap_or(0)
}
