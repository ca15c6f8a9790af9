//! `/v1/webhooks`: queue status, and retrying or discarding failed deliveries.

use std::sync::Arc;

use axum::{
    Extension, Router,
    extract::{Path, State},
    http::StatusCode,
    response::Response,
    routing::{get, post},
};
use serde::Serialize;
use tidegate_listener::{problem::HttpProblem, response};
use tidegate_webhook::{SenderStatus, Webhooks};
use utoipa::{OpenApi, ToSchema};

use super::{Admin, AdminState};
use crate::{
    api::webhook::sender,
    audit::{Actor, AuditEvent},
};

#[derive(OpenApi)]
#[openapi(paths(status, command))]
pub(super) struct Endpoints;

#[derive(Serialize, ToSchema)]
struct ReleasedDeliveries {
    deliveries: u64,
}

pub(super) fn routes() -> Router<Arc<dyn Admin>> {
    Router::new()
        .route("/v1/webhooks", get(status))
        .route("/v1/webhooks/{sender}/{command}", post(command))
}

fn webhooks(node: &dyn Admin) -> Result<&Webhooks, HttpProblem> {
    node.webhooks().ok_or_else(|| {
        HttpProblem::new(StatusCode::NOT_FOUND, "this process is not running `tidegate webhook`")
    })
}

/// List the queues of `tidegate webhook`.
#[utoipa::path(
    get, path = "/v1/webhooks", operation_id = "webhooks", tag = "operators",
    responses((status = 200, description = "One entry per sender.", body = Vec<SenderStatus>)),
)]
async fn status(State(node): AdminState) -> Result<Response, HttpProblem> {
    Ok(response::json(StatusCode::OK, &webhooks(&*node)?.status()))
}

/// Retry or discard all of a sender's failed deliveries.
#[utoipa::path(
    post, path = "/v1/webhooks/{sender}/{command}", operation_id = "release_webhooks", tag = "operators", security(("operator" = [])),
    params(("sender" = String, Path), ("command" = String, Path, description = "`retry` or `discard`.")),
    responses((status = 200, description = "The number of deliveries affected.", body = ReleasedDeliveries)),
)]
async fn command(
    State(node): AdminState,
    Extension(actor): Extension<Actor>,
    Path((name, command)): Path<(String, String)>,
) -> Result<Response, HttpProblem> {
    let retries = match command.as_str() {
        "retry" => true,
        "discard" => false,
        _ => {
            return Err(HttpProblem::new(
                StatusCode::NOT_FOUND,
                "the commands are retry and discard",
            ));
        }
    };
    let webhooks = webhooks(&*node)?;
    let release = webhooks.release_failed(sender(webhooks, &name)?, retries);
    let detail = format!("{command} {name}");
    let event = AuditEvent { detail: Some(&detail), ..AuditEvent::new("failed_webhooks") };
    let released = actor.track(&[event], release).await.map_err(|_| {
        HttpProblem::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "Redis is unavailable; it is safe to retry",
        )
    })?;
    Ok(response::json(StatusCode::OK, &ReleasedDeliveries { deliveries: released }))
}
