//! `POST /v1/reset` for services, for example to clear failed attempts after a successful login.

use std::{collections::BTreeMap, sync::Arc};

use axum::{
    extract::{Request, State},
    http::StatusCode,
    response::Response,
};
use serde::{Deserialize, Serialize};
use tidegate_core::check::{MAX_LIMITS, PlanError};
use tidegate_limiter::{RateLimiter, ResetTarget};
use tidegate_listener::{
    body::{self, MAX_BODY_BYTES},
    problem::HttpProblem,
    response,
};
use utoipa::ToSchema;

use super::{Api, access::peer_of, errors::to_problem, json::LimitObject, parse_body};
use crate::{api::choice::choose_one, audit::AuditEvent};

const BILLED_USAGE_KEPT: &str = "this limit is billed, so its usage was kept: only the admin token \
                                 (`listen.admin_token_file`) or `tidegate reset --limit` can erase it. If it is not \
                                 money, write billed = false in the limit";

/// One limit of one caller.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Reset)]
struct ResetBody {
    /// The attributes of the caller's checks.
    attributes: BTreeMap<String, String>,
    /// Required if several policies match, or if other callers share the count.
    policy: Option<String>,
    /// The name of the limit.
    limit: String,
    /// The per-request limits sent with the caller's checks.
    #[serde(default)]
    #[schema(max_items = 16)]
    limits: Vec<LimitObject>,
}

/// The limit that was reset.
#[derive(Serialize, ToSchema)]
struct LimitResetResponse {
    /// The name of its policy.
    policy: String,
    /// The name of the limit.
    limit: String,
    /// Set if only the ban was lifted, because the limit is billed.
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<&'static str>,
}

/// Reset one limit of one caller.
///
/// A service calls this after a successful login, for example. It refunds the usage that this region has seen, and
/// lifts any ban. Other regions follow immediately. An unreachable region catches up later, except for regional
/// limits and buckets. Retry after a 503.
///
/// Here, only the admin token erases billed usage. The service token lifts a billed limit's ban, and gets a 403 if the limit
/// has no `ban`.
#[utoipa::path(
    post, path = "/v1/reset", operation_id = "reset", tag = "checks", security(("gateway" = [])),
    request_body(content = ResetBody, example = json!({"attributes": {"route": "/login", "user": "ada"}, "limit": "guesses"})),
    responses((status = 200, description = "The limit was reset.", body = LimitResetResponse)),
)]
pub(super) async fn post<L: RateLimiter>(
    State(api): State<Arc<Api<L>>>,
    request: Request,
) -> Result<Response, HttpProblem> {
    let access = api.require_any_token(request.headers(), peer_of(&request));
    let body = body::read(request.into_body(), MAX_BODY_BYTES).await?;
    let actor = access?;
    let ResetBody { attributes, policy, limit, limits } = parse_body(&body)?;
    if limits.len() > MAX_LIMITS {
        return Err(HttpProblem::field("limits", format!("at most {MAX_LIMITS} are allowed")));
    }
    let limits: Vec<_> = limits.into_iter().map(Into::into).collect();
    let mut attributes: Vec<_> =
        attributes.iter().map(|(name, value)| (&**name, &**value)).collect();
    let row = api.customers.find(&attributes);
    row.add_to(&mut attributes);

    let in_force = api.limiter.policies();
    let resolved = in_force
        .resolve_limits(&attributes, &limits)
        .map_err(|error| to_problem(PlanError::RequestLimit(error.into())))?;
    let ad_hoc = resolved.iter().filter(|policy| policy.limit(0).id.is_ad_hoc());
    let candidates = in_force.matching(&attributes).chain(ad_hoc);
    let chosen = choose_one(candidates, &attributes, policy.as_deref(), Some(&limit))?;

    let keeps_usage = in_force.is_billed(chosen.limit.id) && !actor.is_admin();
    let secret = api.limiter.hash_key();
    let (target, event) = if keeps_usage {
        // Without a ban there is nothing to do, and a 200 would let the service believe that the count is 0.
        let ban = in_force
            .ban_of(chosen.limit.id)
            .ok_or_else(|| HttpProblem::new(StatusCode::FORBIDDEN, BILLED_USAGE_KEPT))?;
        let event = AuditEvent { action: "lift_ban", ..AuditEvent::reset(chosen, &secret, None) };
        (ResetTarget::new(&attributes, chosen.policy, ban), event)
    } else {
        let usage = api.limiter.usage(&attributes, &limits).await.ok();
        (chosen, AuditEvent::reset(chosen, &secret, usage.as_ref()))
    };
    actor.track(&[event], api.limiter.reset(target)).await.map_err(to_problem)?;

    let warning = keeps_usage.then_some(BILLED_USAGE_KEPT);
    Ok(response::json(
        StatusCode::OK,
        &LimitResetResponse { policy: chosen.policy.name.to_string(), limit, warning },
    ))
}
