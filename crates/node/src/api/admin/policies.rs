//! `/v1/policies`: where the policies come from, commands for their canary, and a plan from recent checks.

use std::sync::Arc;

use axum::{
    Extension, Router,
    body::Body,
    extract::{Path, State},
    http::StatusCode,
    response::Response,
    routing::{get, post},
};
use serde::{Deserialize, Serialize};
use tidegate_limiter::CanaryCounts;
use tidegate_listener::{
    body::{self, BATCH_BYTES_MAX},
    problem::HttpProblem,
    response,
};
use tokio::task;

use super::{Admin, AdminState};
use crate::{
    api::http::parse_body,
    audit::{Actor, AuditEvent},
};

/// What operators may read and change about a node's policies.
pub trait PolicyControl: Send + Sync {
    /// Where the policies come from, and the state of their canary.
    fn status(&self) -> PolicyStatus;

    /// Carries out a command, and passes it on to all nodes. The error says why it is not possible.
    fn command(&self, command: CanaryCommand) -> Result<(), String>;

    /// Compares recent checks with the policies in these files: names and texts. It may take seconds. The error has the
    /// mistakes in the files.
    fn forecast(&self, files: Vec<(String, String)>) -> Result<LiveForecast, String>;
}

/// The policies of a node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PolicyStatus {
    /// The source, without credentials.
    pub source: String,
    /// Whether it has answered the last attempt to read it.
    pub source_up: bool,
    /// Why the last attempt has failed or was rejected.
    pub error: Option<String>,
    /// The policies of all callers outside a running canary.
    pub current: VersionView,
    /// The hash of the rows, if the source is a table. The hash of the policies does not cover them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rows_hash: Option<String>,
    /// The last canary, until the source has other policies.
    pub canary: Option<CanaryView>,
}

/// One version of the policies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionView {
    /// Its hash.
    pub hash: String,
    /// How many policies it has.
    pub policies: usize,
    /// How many rows of a table it has.
    pub clients: usize,
    /// When it was read from the source, in milliseconds since 1970.
    pub loaded_at_ms: u64,
}

/// A canary.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CanaryView {
    /// How far it is.
    pub state: CanaryState,
    /// The state as a sentence, with the reason of a rollback.
    pub summary: String,
    /// The policies that it tries.
    pub new: VersionView,
    /// What they change, in up to 10 lines.
    pub changes: Vec<String>,
    /// The share of callers in the current or last step: 0 to 1.
    pub share: f64,
    /// The requests and callers of that step, on all nodes.
    pub counts: CanaryCounts,
}

/// The states of a canary. Where two nodes differ, the later one in this order wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CanaryState {
    /// The old policies hold, until an operator starts it.
    Waiting,
    /// The new policies hold for a share of callers.
    Running,
    /// The new policies hold for all callers.
    Promoted,
    /// The old policies hold again.
    RolledBack,
}

/// An operator's command for a canary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CanaryCommand {
    /// Begin with the first step.
    Start,
    /// Put the new policies in force for all callers.
    Promote,
    /// Put the old policies in force for all callers.
    Abort,
}

/// What new policies would make of the recent checks of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LiveForecast {
    /// How many callers have a recent check.
    pub callers: usize,
    /// Up to 1,000 callers that were admitted, and would be refused.
    pub newly_refused: Vec<CallerForecast>,
    /// Up to 1,000 callers that were refused, and would be admitted.
    pub newly_admitted: Vec<CallerForecast>,
    /// New limits, and buckets with a lower rate, which cannot be judged, as `policy/limit`.
    pub unknown_limits: Vec<String>,
}

/// A caller whom new policies would answer otherwise.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallerForecast {
    /// The attributes that name the caller. An API key is abridged.
    pub caller: String,
    /// The limit that refuses, as `policy/limit`.
    pub limit: String,
    /// The most that the caller has needed of it.
    pub needed: u64,
    /// What the new limit admits at a time, if it refuses.
    pub capacity: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PlanRequest {
    files: Vec<(String, String)>,
}

pub(super) fn routes() -> Router<Arc<dyn Admin>> {
    Router::new()
        .route("/v1/policies", get(status))
        .route("/v1/policies/canary/{command}", post(command))
        .route("/v1/policies/plan", post(plan))
}

fn control(node: &dyn Admin) -> Result<&dyn PolicyControl, HttpProblem> {
    let detail = "this node has no policies: set `policies` in its configuration";
    node.policy_control().ok_or_else(|| HttpProblem::new(StatusCode::NOT_FOUND, detail))
}

async fn status(State(node): AdminState) -> Result<Response, HttpProblem> {
    Ok(response::json(StatusCode::OK, &control(&*node)?.status()))
}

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
    answer_slowly(node, move |control| {
        control.command(command).map_err(|why| HttpProblem::new(StatusCode::CONFLICT, why))?;
        actor.record(&AuditEvent { detail: Some(&name), ..AuditEvent::new("canary") });
        Ok(control.status())
    })
    .await
}

async fn plan(State(node): AdminState, body: Body) -> Result<Response, HttpProblem> {
    let body = body::read(body, BATCH_BYTES_MAX).await?;
    let PlanRequest { files } = parse_body(&body)?;
    answer_slowly(node, |control| {
        control.forecast(files).map_err(|why| HttpProblem::new(StatusCode::BAD_REQUEST, why))
    })
    .await
}

/// Answers from another thread, since large policies take long, and checks must not wait.
async fn answer_slowly<T: Serialize + Send + 'static>(
    node: Arc<dyn Admin>,
    work: impl FnOnce(&dyn PolicyControl) -> Result<T, HttpProblem> + Send + 'static,
) -> Result<Response, HttpProblem> {
    let answer = task::spawn_blocking(move || work(control(&*node)?)).await;
    let broken =
        |_| HttpProblem::new(StatusCode::INTERNAL_SERVER_ERROR, "this is a bug: see the log");
    Ok(response::json(StatusCode::OK, &answer.map_err(broken)??))
}
