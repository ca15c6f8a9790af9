//! `POST /v1/reset`: resets a caller's usage.

use axum::{Extension, extract::State, http::StatusCode, response::Response};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tidegate_core::{check::PlanError, policy::PolicySet};
use tidegate_limiter::fleet::Fleet;
use tidegate_listener::{problem::HttpProblem, response};
use utoipa::ToSchema;

use super::{
    Admin, AdminState,
    json_body::JsonBody,
    selector::{
        Labels, NamedCaller, Resolver, Target, audit_event, request_limits, require_one_period,
    },
};
use crate::{
    api::http::{errors::to_problem, json::LimitObject},
    audit::Actor,
};

const BILLED_USAGE_KEPT: &str = "a reset keeps billed usage unless `limit` (--limit) names it, which erases it from \
                                 the bill. If the caller has used up that quota, grant a credit";

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = CallerReset)]
pub(super) struct ResetRequest {
    /// Instead of `attributes`: the exact value of an attribute in `labels`.
    name: Option<String>,
    /// Instead of `attributes`: the caller's ID. Requires `policy`.
    id: Option<String>,
    /// The attributes of the caller's checks.
    #[serde(default)]
    #[schema(value_type = BTreeMap<String, String>)]
    attributes: Labels,
    /// A limit that is sent with the caller's checks. Requires `attributes`.
    request_limit: Option<LimitObject>,
    /// Required if several policies match, or if other callers share the count.
    policy: Option<String>,
    /// Defaults to all limits. A billed limit's usage is erased only if this names it.
    limit: Option<String>,
    /// Keeps billed usage even if `limit` names it, and only lifts its ban.
    #[serde(default)]
    keep_billed: bool,
    /// Only lists the limits.
    #[serde(default)]
    dry_run: bool,
}

#[derive(Serialize, ToSchema)]
#[schema(as = CallerResetResponse)]
struct ResetResponse<'a> {
    policies: Vec<&'a str>,
    limits: Vec<ResetLimit<'a>>,
    /// The billed limits whose usage was kept.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    kept: Vec<ResetLimit<'a>>,
    /// Those of `kept` that have `ban`. Any ban was lifted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    unbanned: Vec<ResetLimit<'a>>,
    /// How to erase the usage that was kept.
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<&'a str>,
    /// The regions that missed the reset of a regional limit or bucket.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    missing_regions: Vec<String>,
}

#[derive(Serialize, ToSchema)]
struct ResetLimit<'a> {
    policy: &'a str,
    limit: &'a str,
    /// The attributes that identify the caller; empty if all callers share the count.
    #[schema(value_type = BTreeMap<String, String>)]
    key: &'a Labels,
}

/// Reset a caller in all regions.
///
/// Send this to `/v1/reset` on `listen.admin`. It refunds the usage that this region has seen in the current window,
/// and lifts any ban. An unreachable region applies both when it reconnects, and keeps its later usage. For regional
/// limits and buckets, `missing_regions` lists the regions where you need to repeat it. Billed usage is kept unless
/// `limit` names it.
#[utoipa::path(
    post, path = "/reset", operation_id = "free_caller", tag = "operators", security(("operator" = [])),
    request_body(content = ResetRequest, example = json!({"attributes": {"api_key": "k"}, "limit": "monthly"})),
    responses(
        (status = 200, description = "The limits that were reset.", body = ResetResponse, example = json!({
            "policies": ["plan"], "limits": [{"policy": "plan", "limit": "monthly", "key": {"api_key": "k"}}]
        })),
        (status = 404, description = "No limit matches."),
        (status = 409, description = "The attributes identify several callers: send `policy`."),
        (status = 503, description = "The local store is unavailable. Retry the request."),
    ),
)]
pub(super) async fn reset(
    State(node): AdminState,
    Extension(actor): Extension<Actor>,
    JsonBody(request): JsonBody<ResetRequest>,
) -> Result<Response, HttpProblem> {
    let ResetRequest { name, id, attributes, request_limit, policy, limit, keep_billed, dry_run } =
        request;

    let fleet = node.fleet();
    let named = NamedCaller::new(fleet.as_ref(), &node.customers(), name, id, attributes).await;
    let mut policies = node.policies();
    let attributes = named.attributes(&policies);
    let limits = request_limits(request_limit, &attributes)?;
    if !limits.is_empty() {
        let resolved = policies
            .resolve_limits(&attributes, &limits)
            .map_err(|error| to_problem(PlanError::RequestLimit(error.into())))?;
        policies = PolicySet::new(resolved).into();
    }
    let resolver = Resolver {
        fleet: fleet.as_ref(),
        policies: &policies,
        secret: node.hash_key(),
        policy: policy.as_deref(),
        limit: limit.as_deref(),
    };
    let selected = resolver.limits(named.selector(&attributes)?).await?;
    let mut names: Vec<_> = selected.iter().map(|(caller, _)| &*caller.policy.name).collect();
    names.dedup();

    let keeps_billed = keep_billed || limit.is_none();
    let is_kept = |(_, limit): &Target<'_>| keeps_billed && policies.is_billed(limit.id);
    let (kept, erased): (Vec<_>, Vec<_>) = selected.iter().cloned().partition(is_kept);
    erased.iter().try_for_each(require_one_period)?;
    let bans: Vec<_> = kept
        .iter()
        .filter_map(|(caller, limit)| Some((caller.clone(), policies.ban_of(limit.id)?)))
        .collect();
    let missing_regions =
        if dry_run { Vec::new() } else { apply(&*node, &actor, &erased, &bans).await? };

    let body = ResetResponse {
        policies: names,
        limits: describe(&erased),
        kept: describe(&kept),
        unbanned: describe(&bans),
        warning: (!kept.is_empty()).then_some(BILLED_USAGE_KEPT),
        missing_regions,
    };
    Ok(response::json(StatusCode::OK, &body))
}

fn describe<'a>(targets: &'a [Target<'_>]) -> Vec<ResetLimit<'a>> {
    let limits = targets.iter().map(|(caller, limit)| ResetLimit {
        policy: &caller.policy.name,
        limit: &limit.name,
        key: &caller.labels,
    });
    limits.collect()
}

/// Resets the targets and lifts the bans. Records in the audit log how much usage that erased.
async fn apply(
    node: &dyn Admin,
    actor: &Actor,
    targets: &[Target<'_>],
    bans: &[Target<'_>],
) -> Result<Vec<String>, HttpProblem> {
    let fleet = node.fleet();
    let reads: Vec<_> =
        targets.iter().map(|target| current_usage(fleet.as_ref(), target)).collect();
    let amounts = join_all(reads).await;

    let event = |(target, amount)| audit_event("reset", target, amount);
    let mut events: Vec<_> = targets.iter().zip(amounts).map(event).collect();
    events.extend(bans.iter().map(|ban| audit_event("lift_ban", ban, None)));
    let all: Vec<_> = targets.iter().chain(bans).cloned().collect();
    actor.track(&events, node.reset(&all)).await.map_err(to_problem)
}

async fn current_usage(fleet: Option<&Fleet>, (caller, limit): &Target<'_>) -> Option<u64> {
    let usage = fleet?.lookup.usage_of(caller).await.ok()?;
    usage.limits.iter().find(|entry| *entry.limit == *limit.name).map(|entry| entry.used)
}
