//! `/v1/policies`: policy source status and canary commands.

use std::sync::Arc;

use axum::{
    Extension, Router,
    extract::{Path, State},
    http::StatusCode,
    response::Response,
    routing::{get, post},
};
use serde::{Deserialize, Serialize};
use tidegate_limiter::internal::CanaryCounts;
use tidegate_listener::{problem::HttpProblem, response};
use tokio::task;
use utoipa::ToSchema;

use super::{Admin, AdminState};
use crate::{
    audit::{Actor, AuditEvent},
    policies::{CanaryCommand, CanaryError, CanaryState},
};

/// Admin operations on a node's policies.
pub trait PolicyControl: Send + Sync {
    /// Where the policies come from, and the state of their canary.
    fn status(&self) -> PolicyStatus;

    /// Runs a canary command and propagates it to all nodes.
    fn command(&self, command: CanaryCommand) -> Result<(), CanaryError>;
}

/// The policies of a node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PolicyStatus {
    /// The source, without credentials.
    pub source: String,
    /// Whether the source responded to the last read.
    pub source_up: bool,
    /// Why the last read failed or was rejected.
    #[schema(required)]
    pub error: Option<String>,
    /// The active policies for callers outside a running canary.
    pub current: VersionView,
    /// The hash of the rows, if the source is a table. The hash of the policies does not cover them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rows_hash: Option<String>,
    /// The latest canary, until the source changes again.
    #[schema(required)]
    pub canary: Option<CanaryView>,
}

/// One version of the policies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = PolicyVersion)]
pub struct VersionView {
    /// The hash of this version.
    pub hash: String,
    /// The number of policies.
    pub policies: usize,
    /// The number of client rows loaded from a table.
    pub clients: usize,
    /// When this version was loaded, as a Unix timestamp in milliseconds.
    pub loaded_at_ms: u64,
}

/// A canary rollout.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = Canary)]
pub struct CanaryView {
    /// The state of the rollout.
    pub state: CanaryState,
    /// A human-readable summary, including the reason for any rollback.
    pub summary: String,
    /// The policies being rolled out.
    pub new: VersionView,
    /// A summary of the changes, up to 10 lines.
    pub changes: Vec<String>,
    /// The share of callers in the current or last step: 0 to 1.
    pub share: f64,
    /// The requests and callers of that step, on all nodes.
    pub counts: CanaryCounts,
}

pub(super) fn routes() -> Router<Arc<dyn Admin>> {
    Router::new()
        .route("/v1/policies", get(status))
        .route("/v1/policies/canary/{command}", post(command))
}

fn control(node: &dyn Admin) -> Result<&dyn PolicyControl, HttpProblem> {
    let detail = "this node has no policies: set `policies` in its configuration";
    node.policy_control().ok_or_else(|| HttpProblem::new(StatusCode::NOT_FOUND, detail))
}

/// Read the status of the policy source and the canary.
#[utoipa::path(
    get, path = "/v1/policies", operation_id = "policies", tag = "operators",
    responses((status = 200, description = "The status.", body = PolicyStatus)),
)]
async fn status(State(node): AdminState) -> Result<Response, HttpProblem> {
    Ok(response::json(StatusCode::OK, &control(&*node)?.status()))
}

/// Control the canary.
///
/// [Commands](policy-sources.md#commands) reach every node of the cluster.
#[utoipa::path(
    post, path = "/v1/policies/canary/{command}", operation_id = "steer_canary", tag = "operators", security(("operator" = [])),
    params(("command" = String, Path, description = "`start`, `promote` or `abort`.")),
    responses(
        (status = 200, description = "The new status.", body = PolicyStatus),
        (status = 409, description = "The command is not possible in the current state."),
    ),
)]
async fn command(
    State(node): AdminState,
    Extension(actor): Extension<Actor>,
    Path(name): Path<String>,
) -> Result<Response, HttpProblem> {
    let command = match name.as_str() {
        "start" => CanaryCommand::Start,
        "promote" => CanaryCommand::Promote,
        "abort" => CanaryCommand::Abort,
        _ => {
            let detail = "the commands are start, promote and abort";
            return Err(HttpProblem::new(StatusCode::NOT_FOUND, detail));
        }
    };
    respond_blocking(node, move |control| {
        control
            .command(command)
            .map_err(|reason| HttpProblem::new(StatusCode::CONFLICT, reason.to_string()))?;
        actor.record(&AuditEvent { detail: Some(&name), ..AuditEvent::new("canary") });
        Ok(control.status())
    })
    .await
}

/// Runs `work` on a blocking thread, so that large policy sets do not delay checks.
async fn respond_blocking<T: Serialize + Send + 'static>(
    node: Arc<dyn Admin>,
    work: impl FnOnce(&dyn PolicyControl) -> Result<T, HttpProblem> + Send + 'static,
) -> Result<Response, HttpProblem> {
    let response = task::spawn_blocking(move || work(control(&*node)?)).await;
    let broken =
        |_| HttpProblem::new(StatusCode::INTERNAL_SERVER_ERROR, "this is a bug: see the log");
    Ok(response::json(StatusCode::OK, &response.map_err(broken)??))
}
