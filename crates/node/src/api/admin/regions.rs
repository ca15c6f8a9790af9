//! `/v1/cluster/regions`, which lists and changes the cluster's regions.

use axum::{Extension, extract::State, response::Response};
use serde_json::json;
use tidegate_limiter::fleet::{Fleet, RegionChange, RegionsReport};
use tidegate_listener::problem::HttpProblem;

use super::{json_body::JsonBody, query_errors::to_response};
use crate::audit::{Actor, AuditEvent};

/// List the cluster's regions.
#[utoipa::path(
    get, path = "/v1/cluster/regions", tag = "operators",
    responses((status = 200, description = "The regions.", body = RegionsReport)),
)]
pub(super) async fn regions(State(fleet): State<Fleet>) -> Result<Response, HttpProblem> {
    to_response(fleet.region_changes.change(None).await)
}

/// Advance a change of regions by one step.
///
/// Repeat the request until `waiting_for` is empty, as `tidegate cluster regions` does.
#[utoipa::path(
    post, path = "/v1/cluster/regions", tag = "operators", security(("operator" = [])),
    request_body = RegionChange,
    responses(
        (status = 200, description = "The progress.", body = RegionsReport),
        (status = 400, description = "The change is not possible."),
    ),
)]
pub(super) async fn change_regions(
    State(fleet): State<Fleet>,
    Extension(actor): Extension<Actor>,
    JsonBody(change): JsonBody<RegionChange>,
) -> Result<Response, HttpProblem> {
    let detail = json!(change).to_string();
    let event = AuditEvent { detail: Some(&detail), ..AuditEvent::new("change_regions") };
    to_response(actor.track(&[event], fleet.region_changes.change(Some(&change))).await)
}
