//! `/v1/overrides`: blocks, tiers and quotas that are set at run time. Attribute values never appear in URLs.

use std::collections::BTreeSet;

use axum::{
    Extension, Router,
    extract::State,
    http::StatusCode,
    response::Response,
    routing::{get, post},
};
use serde::Deserialize;
use serde_json::json;
use tidegate_limiter::{
    fleet::{
        Fleet, MAX_RESTORE_BYTES, Override, OverrideChange, OverrideEffect, OverrideList,
        OverrideRequest, OverrideWrite, OverrideWriteError,
    },
    internal::CallerId,
};
use tidegate_listener::{problem::HttpProblem, response};
use utoipa::ToSchema;

use super::json_body::JsonBody;
use crate::audit::{Actor, AuditEvent};

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct OverrideRemoval {
    /// Instead of the other fields: the ID of one override.
    id: Option<CallerId>,
    /// The attribute that selects checks.
    attribute: Option<String>,
    /// Its exact value.
    value: Option<String>,
    /// Removes only this policy's overrides.
    policy: Option<String>,
    /// Removes blocks. If several kinds of override match, `block`, `tier` or `quota` must say which are meant.
    #[serde(default)]
    block: bool,
    /// Removes tiers.
    #[serde(default)]
    tier: bool,
    /// Removes quotas and raises.
    #[serde(default)]
    quota: bool,
}

pub(super) fn routes() -> Router<Fleet> {
    Router::new()
        .route("/v1/overrides", get(list_overrides).post(set_overrides))
        .route("/v1/overrides/search", post(super::console::override_search::search))
        .route("/v1/overrides/remove", post(remove_overrides))
        .route("/v1/overrides/restore", post(restore_overrides))
}

/// List the run-time overrides.
///
/// The response is also a backup.
#[utoipa::path(
    get, path = "/v1/overrides", tag = "operators", security(("operator" = [])),
    responses(
        (status = 200, description = "The overrides that this node has loaded.", body = OverrideList),
        (status = 503, description = "The node has not loaded them yet."),
    ),
)]
pub(super) async fn list_overrides(State(fleet): State<Fleet>) -> Result<Response, HttpProblem> {
    // During an outage, the loaded overrides are the ones in force. But an empty list must not pass for a backup.
    if fleet.overrides.refresh().await.is_err() && !fleet.overrides.is_loaded() {
        let detail = "this node has not loaded the overrides from its store yet: use another node";
        return Err(HttpProblem::new(StatusCode::SERVICE_UNAVAILABLE, detail));
    }
    fleet.overrides.require_all().map_err(to_problem)?;
    Ok(response::json(StatusCode::OK, &fleet.overrides.list().await))
}

/// Block a caller, or set its tier or quotas, in all regions.
///
/// The block, the tier and each quota are separate [overrides](overrides.md). Setting one leaves the others in place,
/// and a temporary one covers a longer one until it ends.
#[utoipa::path(
    post, path = "/v1/overrides", tag = "operators", security(("operator" = [])),
    request_body(content = OverrideRequest, example = json!({"attribute": "api_key", "value": "k-123", "block": true})),
    responses(
        (status = 200, description = "The overrides that were set.", body = OverrideChange),
        (status = 400, description = "The request is invalid, or names an unknown policy, limit or tier."),
        (status = 409, description = "There are too many overrides."),
        (status = 503, description = "The local store is unavailable."),
    ),
)]
pub(super) async fn set_overrides(
    State(fleet): State<Fleet>,
    Extension(actor): Extension<Actor>,
    JsonBody(request): JsonBody<OverrideRequest>,
) -> Result<Response, HttpProblem> {
    fleet.overrides.refresh().await.map_err(to_problem)?;
    let overrides = fleet.overrides.prepare(request).map_err(to_problem)?;
    apply(&fleet, &actor, OverrideWrite::Set, overrides).await
}

/// Remove run-time overrides in all regions.
#[utoipa::path(
    post, path = "/v1/overrides/remove", tag = "operators", security(("operator" = [])),
    request_body = OverrideRemoval,
    responses(
        (status = 200, description = "The overrides that were removed.", body = OverrideChange),
        (status = 404, description = "No override matches."),
        (status = 409, description = "Several kinds of override match: send `block`, `tier` or `quota`."),
        (status = 503, description = "The local store is unavailable."),
    ),
)]
pub(super) async fn remove_overrides(
    State(fleet): State<Fleet>,
    Extension(actor): Extension<Actor>,
    JsonBody(request): JsonBody<OverrideRemoval>,
) -> Result<Response, HttpProblem> {
    fleet.overrides.refresh().await.map_err(to_problem)?;
    let overrides = match request {
        OverrideRemoval {
            id: Some(id),
            attribute: None,
            value: None,
            policy: None,
            block: false,
            tier: false,
            quota: false,
        } => fleet.overrides.select(|entry| entry.id() == id),
        OverrideRemoval {
            id: None,
            attribute: Some(attribute),
            value: Some(value),
            policy,
            block,
            tier,
            quota,
        } => {
            let mut found = fleet.overrides.of_value(&attribute, &value, policy.as_deref());
            if block || tier || quota {
                let meant = [("block", block), ("tier", tier), ("quota", quota)];
                found.retain(|entry| meant.contains(&(kind_of(entry), true)));
            } else {
                require_one_kind(&found)?;
            }
            found
        }
        _ => {
            return Err(HttpProblem::field("body", "send either `id`, or `attribute` and `value`"));
        }
    };
    if overrides.is_empty() {
        fleet.overrides.require_all().map_err(to_problem)?;
        let detail = "no run-time override matches: see `tidegate override list`";
        return Err(HttpProblem::new(StatusCode::NOT_FOUND, detail));
    }
    apply(&fleet, &actor, OverrideWrite::Remove, overrides).await
}

/// The field of [`OverrideRemoval`] that selects an override.
const fn kind_of(entry: &Override) -> &'static str {
    match entry.effect {
        OverrideEffect::Block => "block",
        OverrideEffect::Tier(_) => "tier",
        OverrideEffect::Quota { .. } | OverrideEffect::Raise { .. } => "quota",
    }
}

/// Fails rather than guess, since whoever lifts a block rarely means to end the customer's plan too.
fn require_one_kind(overrides: &[Override]) -> Result<(), HttpProblem> {
    let kinds: BTreeSet<_> = overrides.iter().map(kind_of).collect();
    if kinds.len() <= 1 {
        return Ok(());
    }

    let options: Vec<_> = kinds.iter().map(|kind| format!("`{kind}` (--{kind})")).collect();
    let detail = format!(
        "several kinds of override match, so nothing was removed. Choose one or more: {}",
        options.join(", ")
    );
    Err(HttpProblem::new(StatusCode::CONFLICT, detail))
}

/// Restore run-time overrides from a backup.
///
/// Send up to 48 KiB at a time. Overrides that have since expired, changed or been removed are skipped.
#[utoipa::path(
    post, path = "/v1/overrides/restore", tag = "operators", security(("operator" = [])),
    request_body(content = OverrideList, example = json!({"overrides": []})),
    responses(
        (status = 200, description = "The overrides that were restored.", body = OverrideChange),
        (status = 400, description = "The backup is invalid, or has a value that only another hash key can match."),
        (status = 409, description = "There are too many overrides."),
        (status = 503, description = "The local store is unavailable."),
    ),
)]
pub(super) async fn restore_overrides(
    State(fleet): State<Fleet>,
    Extension(actor): Extension<Actor>,
    JsonBody(backup): JsonBody<OverrideList, MAX_RESTORE_BYTES>,
) -> Result<Response, HttpProblem> {
    fleet.overrides.refresh().await.map_err(to_problem)?;
    let overrides =
        backup.overrides.into_iter().map(|listed| fleet.overrides.rehash(listed.entry)).collect();
    apply(&fleet, &actor, OverrideWrite::Restore, overrides).await
}

/// Writes and audits the overrides.
async fn apply(
    fleet: &Fleet,
    actor: &Actor,
    write: OverrideWrite,
    overrides: Vec<Override>,
) -> Result<Response, HttpProblem> {
    let action = match write {
        OverrideWrite::Set => "set_override",
        OverrideWrite::Remove => "remove_override",
        OverrideWrite::Restore => "restore_override",
    };
    let details: Vec<_> = overrides.iter().map(audit_detail).collect();
    let mut events = Vec::new();
    for (entry, detail) in overrides.iter().zip(&details) {
        let policy = entry.policy.as_deref();
        events.push(AuditEvent { policy, detail: Some(detail), ..AuditEvent::new(action) });
    }
    let change = actor.track(&events, fleet.overrides.write(write, overrides.clone())).await;
    Ok(response::json(StatusCode::OK, &change.map_err(to_problem)?))
}

/// Omits the value and the note, either of which may name a caller.
fn audit_detail(entry: &Override) -> String {
    let Override { attribute, hash, effect, until, .. } = entry;
    json!({"id": entry.id(), "attribute": attribute, "hash": hash, "effect": effect, "until": until}).to_string()
}

fn to_problem(error: OverrideWriteError) -> HttpProblem {
    match error {
        OverrideWriteError::Invalid(message) => HttpProblem::new(StatusCode::BAD_REQUEST, message),
        OverrideWriteError::Full => HttpProblem::new(StatusCode::CONFLICT, error.to_string()),
        OverrideWriteError::Unavailable(_)
        | OverrideWriteError::Unreadable(_)
        | OverrideWriteError::Unconfirmed(_) => {
            HttpProblem::new(StatusCode::SERVICE_UNAVAILABLE, error.to_string())
        }
    }
}
