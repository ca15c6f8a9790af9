//! `POST /v1/store/free`, which deletes a policy's usage.

use axum::{Extension, extract::State, response::Response};
use serde::Deserialize;
use tidegate_limiter::fleet::{Fleet, FreedMemory};
use tidegate_listener::problem::HttpProblem;
use utoipa::ToSchema;

use super::{json_body::JsonBody, query_errors::to_response};
use crate::audit::{Actor, AuditEvent};

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = FreeMemory)]
pub(super) struct FreeRequest {
    /// The policy's name or `id`, or `(request)` for all limits that only requests define.
    policy: String,
    /// Required for a policy that has a `billed` or `strict` limit, or that has been removed.
    #[serde(default)]
    force: bool,
}

/// Free a policy's memory.
///
/// Deletes the counts, bans, reservations and labels of all its callers, in every region. They start from zero.
/// Other regions keep billed usage, unless their policies list it under `discard`.
#[utoipa::path(
    post, path = "/v1/store/free", operation_id = "free_memory", tag = "operators", security(("operator" = [])),
    request_body(content = FreeRequest, example = json!({"policy": "anonymous"})),
    responses(
        (status = 200, description = "What was deleted.", body = FreedMemory, example = json!({"deleted": {"eu": 91000}, "kept": []})),
        (status = 400, description = "The policy needs `force`."),
        (status = 404, description = "There is no such policy."),
        (status = 503, description = "A region does not respond. The others may have deleted their counts."),
    ),
)]
pub(super) async fn free(
    State(fleet): State<Fleet>,
    Extension(actor): Extension<Actor>,
    JsonBody(FreeRequest { policy, force }): JsonBody<FreeRequest>,
) -> Result<Response, HttpProblem> {
    let detail = force.then_some("force");
    let event = AuditEvent { policy: Some(&policy), detail, ..AuditEvent::new("free_memory") };
    to_response(actor.track(&[event], fleet.free_memory.free_policy(&policy, force)).await)
}
