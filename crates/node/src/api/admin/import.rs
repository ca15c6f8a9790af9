//! `POST /v1/import`: one round of an import.

use axum::{Extension, extract::State, http::StatusCode, response::Response};
use serde::{Deserialize, Serialize};
use tidegate_limiter::fleet::{
    Fleet, ImportOptions, ImportOutcome, ImportRow, LimitChoice, MAX_IMPORT_ROWS,
};
use tidegate_listener::{body::MAX_BATCH_BYTES, problem::HttpProblem, response};
use utoipa::ToSchema;

use super::{json_body::JsonBody, query_errors::problem};
use crate::audit::{Actor, AuditEvent};

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ImportRequest {
    /// The policy name. Required if there is more than one.
    policy: Option<String>,
    /// The limit name. Required if there is more than one.
    limit: Option<String>,
    /// Only validates the rows.
    #[serde(default)]
    dry_run: bool,
    /// Accepts customers and billing days that neither the customer directory nor the store knows.
    #[serde(default)]
    force: bool,
    /// Exported rows, or only `attributes` and `used`.
    #[schema(max_items = 256)]
    rows: Vec<ImportRow>,
}

#[derive(Serialize, ToSchema)]
struct ImportResult<'a> {
    rows: &'a [ImportOutcome],
}

/// Import a batch of usage.
///
/// Charges each caller's shortfall against its row. Repeat the request until no row is `pending`, as `tidegate
/// import` does. If any row is invalid, nothing is written.
#[utoipa::path(
    post, path = "/v1/import", operation_id = "import_usage", tag = "operators", security(("operator" = [])),
    request_body = ImportRequest,
    responses(
        (status = 200, description = "The result of each row, in order.", body = ImportResult),
        (status = 503, description = "A region is unreachable or recovering. It is safe to retry."),
    ),
)]
pub(super) async fn import(
    State(fleet): State<Fleet>,
    Extension(actor): Extension<Actor>,
    JsonBody(request): JsonBody<ImportRequest, MAX_BATCH_BYTES>,
) -> Result<Response, HttpProblem> {
    if request.rows.len() > MAX_IMPORT_ROWS {
        return Err(HttpProblem::field("rows", format!("expected at most {MAX_IMPORT_ROWS} rows")));
    }

    let choice = LimitChoice { policy: request.policy.as_deref(), limit: request.limit.as_deref() };
    let options = ImportOptions { dry_run: request.dry_run, force: request.force };
    let plan = fleet.imports.plan(choice, &request.rows, options).await;
    let plan = plan.map_err(|error| problem(&error))?;

    let mut events = Vec::new();
    for row in &plan.rows {
        if let ImportOutcome::Valid { id, added: added @ 1.., .. } = *row {
            events.push(AuditEvent {
                policy: Some(&plan.policy),
                limit: Some(&plan.limit),
                caller: Some(id.0),
                amount: Some(added),
                ..AuditEvent::new("import")
            });
        }
    }
    actor.track(&events, fleet.imports.apply(&plan)).await.map_err(|error| problem(&error))?;

    Ok(response::json(StatusCode::OK, &ImportResult { rows: &plan.rows }))
}
