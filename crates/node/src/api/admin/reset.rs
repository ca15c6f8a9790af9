//! `POST /v1/reset`: an operator frees a caller whose limits are used up.

use axum::{Extension, body::Body, extract::State, http::StatusCode, response::Response};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tidegate_limiter::queries::ClusterQueries;
use tidegate_listener::{
    body::{self, BODY_BYTES_MAX},
    problem::HttpProblem,
    response,
};

use super::{
    Admin, AdminState,
    selector::{Labels, Resolver, Selector, Target, as_attributes, audit_event},
};
use crate::{
    api::http::{errors::to_problem, parse_body},
    audit::Actor,
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ResetRequest {
    name: Option<String>,
    id: Option<String>,
    #[serde(default)]
    attributes: Labels,
    policy: Option<String>,
    limit: Option<String>,
    /// Whether the limits are only listed.
    #[serde(default)]
    dry_run: bool,
}

#[derive(Serialize)]
struct ResetResponse<'a> {
    policies: Vec<&'a str>,
    limits: Vec<ResetLimit<'a>>,
    /// The regions that missed the reset of a regional limit or bucket.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    missing_regions: Vec<String>,
}

#[derive(Serialize)]
struct ResetLimit<'a> {
    policy: &'a str,
    limit: &'a str,
    /// The attributes that identify the caller; empty if all callers share the count.
    key: &'a Labels,
}

/// Responds once the local store has the reset.
pub(super) async fn reset(
    State(node): AdminState,
    Extension(actor): Extension<Actor>,
    body: Body,
) -> Result<Response, HttpProblem> {
    let body = body::read(body, BODY_BYTES_MAX).await?;
    let ResetRequest { name, id, attributes, policy, limit, dry_run } = parse_body(&body)?;

    let attributes = as_attributes(&attributes);
    let policies = node.policies();
    let queries = node.queries();
    let resolver = Resolver {
        queries: queries.as_ref(),
        policies: &policies,
        secret: node.secret(),
        policy: policy.as_deref(),
        limit: limit.as_deref(),
    };
    let targets =
        resolver.targets(Selector::new(name.as_deref(), id.as_deref(), &attributes)?).await?;
    let missing_regions =
        if dry_run { Vec::new() } else { apply(&*node, &actor, &targets).await? };

    let mut body = ResetResponse { policies: Vec::new(), limits: Vec::new(), missing_regions };
    for (caller, limit) in &targets {
        let policy = &caller.policy.name;
        body.policies.push(policy);
        body.limits.push(ResetLimit { policy, limit: &limit.name, key: &caller.labels });
    }
    body.policies.dedup();
    Ok(response::json(StatusCode::OK, &body))
}

/// Resets the targets, and records in the audit log how much usage that erased.
async fn apply(
    node: &dyn Admin,
    actor: &Actor,
    targets: &[Target<'_>],
) -> Result<Vec<String>, HttpProblem> {
    let queries = node.queries();
    let reads: Vec<_> =
        targets.iter().map(|target| current_usage(queries.as_ref(), target)).collect();
    let amounts = join_all(reads).await;

    let event = |(target, amount)| audit_event("reset", target, amount);
    let events: Vec<_> = targets.iter().zip(amounts).map(event).collect();
    actor.track(&events, node.reset(targets)).await.map_err(to_problem)
}

async fn current_usage(
    queries: Option<&ClusterQueries>,
    (caller, limit): &Target<'_>,
) -> Option<u64> {
    let usage = queries?.usage_of(caller).await.ok()?;
    usage.limits.iter().find(|entry| *entry.limit == *limit.name).map(|entry| entry.used)
}
