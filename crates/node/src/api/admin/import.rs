//! `POST /v1/import`: one round of an import.

use axum::{Extension, body::Body, extract::State, http::StatusCode, response::Response};
use serde::Deserialize;
use serde_json::json;
use tidegate_limiter::queries::{
    ClusterQueries, ImportOutcome, ImportRow, LimitChoice, MAX_IMPORT_ROWS,
};
use tidegate_listener::{
    body::{self, BATCH_BYTES_MAX},
    problem::HttpProblem,
    response,
};

use super::callers::problem;
use crate::{
    api::http::parse_body,
    audit::{Actor, AuditEvent},
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ImportRequest {
    policy: Option<String>,
    limit: Option<String>,
    #[serde(default)]
    dry_run: bool,
    rows: Vec<ImportRow>,
}

pub(super) async fn import(
    State(queries): State<ClusterQueries>,
    Extension(actor): Extension<Actor>,
    body: Body,
) -> Result<Response, HttpProblem> {
    let request: ImportRequest = parse_body(&body::read(body, BATCH_BYTES_MAX).await?)?;
    if request.rows.len() > MAX_IMPORT_ROWS {
        return Err(HttpProblem::field("rows", format!("expected at most {MAX_IMPORT_ROWS} rows")));
    }

    let choice = LimitChoice { policy: request.policy.as_deref(), limit: request.limit.as_deref() };
    let plan = queries.plan_import(choice, &request.rows, request.dry_run).await;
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
    actor.track(&events, queries.apply_import(&plan)).await.map_err(|error| problem(&error))?;

    Ok(response::json(StatusCode::OK, &json!({ "rows": plan.rows })))
}
