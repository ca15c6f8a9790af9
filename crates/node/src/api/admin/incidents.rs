//! `/v1/incidents`: lists the events that may have lost usage, and accepts them.

use axum::{
    Extension, Router,
    extract::State,
    response::Response,
    routing::{get, post},
};
use serde::Deserialize;
use tidegate_limiter::fleet::{Fleet, IncidentList};
use tidegate_listener::problem::HttpProblem;
use utoipa::ToSchema;

use super::{json_body::JsonBody, query_errors::to_response};
use crate::audit::{Actor, AuditEvent};

const MAX_IDS: usize = 100;

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = AcceptIncidents)]
pub(super) struct AcceptRequest {
    /// The incidents' IDs.
    #[schema(min_items = 1, max_items = 100)]
    ids: Vec<String>,
}

pub(super) fn routes() -> Router<Fleet> {
    Router::new()
        .route("/v1/incidents", get(list_incidents))
        .route("/v1/incidents/accept", post(accept_incidents))
}

/// List the incidents that affect exports.
#[utoipa::path(
    get, path = "/v1/incidents", tag = "operators", security(("operator" = [])),
    responses(
        (status = 200, description = "The incidents.", body = IncidentList),
        (status = 503, description = "No region responds."),
    ),
)]
pub(super) async fn list_incidents(State(fleet): State<Fleet>) -> Result<Response, HttpProblem> {
    to_response(fleet.incidents.list().await)
}

/// Accept incidents.
///
/// Their rows can then become final, and stay `incomplete` if usage is known or likely to be missing. A silent node is
/// written off. This cannot be undone.
#[utoipa::path(
    post, path = "/v1/incidents/accept", tag = "operators", security(("operator" = [])),
    request_body(content = AcceptRequest, example = json!({"ids": ["5d1c0b7e"]})),
    responses(
        (status = 200, description = "The incidents afterwards.", body = IncidentList),
        (status = 404, description = "An ID is not listed, and nothing was accepted."),
        (status = 503, description = "A region does not respond. The others may have accepted their incidents."),
    ),
)]
pub(super) async fn accept_incidents(
    State(fleet): State<Fleet>,
    Extension(actor): Extension<Actor>,
    JsonBody(AcceptRequest { ids }): JsonBody<AcceptRequest>,
) -> Result<Response, HttpProblem> {
    let is_id = |id: &String| id.len() == 8 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    if !(1..=MAX_IDS).contains(&ids.len()) || !ids.iter().all(is_id) {
        let detail = format!(
            "give 1 to {MAX_IDS} IDs of eight hexadecimal digits, as `tidegate incident list` shows them"
        );
        return Err(HttpProblem::field("ids", detail));
    }

    let ids: Vec<_> = ids.iter().map(|id| id.to_ascii_lowercase()).collect();
    let detail = ids.join(" ");
    let event = AuditEvent { detail: Some(&detail), ..AuditEvent::new("accept_incidents") };
    to_response(actor.track(&[event], fleet.incidents.accept(&ids)).await)
}
