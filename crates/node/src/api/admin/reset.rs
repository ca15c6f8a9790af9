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
use crate::{api::http::parse_body, audit::Actor};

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
}

#[derive(Serialize)]
struct ResetLimit<'a> {
    policy: &'a str,
    limit: &'a str,
    /// The attributes that identify the caller; empty if all callers share the count.
    key: &'a Labels,
}

/// Answers when this node has begun to refund the caller, and announces it to the others.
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
    if !dry_run {
        apply(&*node, &actor, &targets).await?;
    }

    let mut body = ResetResponse { policies: Vec::new(), limits: Vec::new() };
    for (caller, limit) in &targets {
        let policy = &caller.policy.name;
        body.policies.push(policy);
        body.limits.push(ResetLimit { policy, limit: &limit.name, key: &caller.labels });
    }
    body.policies.dedup();
    Ok(response::json(StatusCode::OK, &body))
}

/// Resets the targets, and records in the audit log how much usage that erased.
async fn apply(node: &dyn Admin, actor: &Actor, targets: &[Target<'_>]) -> Result<(), HttpProblem> {
    let queries = node.queries();
    let reads: Vec<_> =
        targets.iter().map(|target| current_usage(queries.as_ref(), target)).collect();
    let amounts = join_all(reads).await;

    if !node.reset(targets) {
        let detail = "this node has received more resets than it can announce at a time, 16 limits in 5 s: try again \
                      in 5 s, or name one by `limit`";
        return Err(HttpProblem::new(StatusCode::SERVICE_UNAVAILABLE, detail));
    }

    for (target, amount) in targets.iter().zip(amounts) {
        actor.record(&audit_event("reset", target, amount));
    }
    Ok(())
}

async fn current_usage(
    queries: Option<&ClusterQueries>,
    (caller, limit): &Target<'_>,
) -> Option<u64> {
    let usage = queries?.usage_of(caller).await.ok()?;
    usage.limits.iter().find(|entry| *entry.limit == *limit.name).map(|entry| entry.used)
}
