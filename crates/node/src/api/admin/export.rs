//! `GET /v1/export`, which streams every caller's usage.

use std::{io, time::Duration};

use axum::{
    Extension,
    body::Body,
    extract::{Query, State, rejection::QueryRejection},
    http::header,
    response::{IntoResponse, Response},
};
use futures_util::{StreamExt as _, stream};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tidegate_limiter::fleet::{
    Export, ExportOptions, ExportRow, ExportWindow, Fleet, LimitChoice, SplitBy,
};
use tidegate_listener::problem::HttpProblem;

use super::query_errors::{problem, read};
use crate::audit::{Actor, AuditEvent};

/// Time allowed to flush a failed export's last line before aborting the connection.
const LAST_LINE: Duration = Duration::from_millis(100);

#[derive(Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct ExportQuery {
    /// The policy name. Required if there is more than one.
    policy: Option<String>,
    /// The limit name. Required if there is more than one.
    limit: Option<String>,
    /// The window to export. Defaults to `current`.
    #[serde(default)]
    #[param(inline)]
    window: ExportWindow,
    /// Splits each caller's row into parts that add up to it. They cannot be imported.
    #[param(inline)]
    by: Option<SplitBy>,
    /// Exports even if a region does not respond, or a node holds unwritten usage.
    #[serde(default)]
    allow_missing: bool,
    /// Exports even if an open incident may have lost usage. The affected rows are `incomplete`, and not final.
    #[serde(default)]
    allow_evictions: bool,
}

/// Export every caller's usage.
///
/// The previous window can be read until the current one ends. The export first waits up to 3 s for every connected
/// node to write its usage of that window. The header `Tidegate-Missing-Nodes` names nodes that are silent or were
/// skipped, and `Tidegate-Incidents` has the IDs of the window's incidents. If a region fails or loses data during the export, the last line has `error`, and the connection breaks.
/// `Tidegate-Orphaned-Counts` names billed counts that the policies neither keep nor discard. No row is then final.
/// Limits in shadow mode and `concurrency` limits cannot be exported.
#[utoipa::path(
    get, path = "/v1/export", tag = "operators", security(("operator" = [])),
    params(ExportQuery),
    responses(
        (status = 200, description = "One JSON line per caller.", body = ExportRow, content_type = "application/x-ndjson"),
        (status = 409, description = "An open incident may have lost some of the window's usage."),
        (status = 429, description = "This node is already running two exports."),
        (status = 503, description = "A region does not respond, or a node holds unwritten usage."),
    ),
)]
pub(super) async fn export(
    State(fleet): State<Fleet>,
    Extension(actor): Extension<Actor>,
    query: Result<Query<ExportQuery>, QueryRejection>,
) -> Result<Response, HttpProblem> {
    let ExportQuery { policy, limit, window, by, allow_missing, allow_evictions } = read(query)?;
    let choice = LimitChoice { policy: policy.as_deref(), limit: limit.as_deref() };
    let options = ExportOptions { window, by, allow_missing, allow_evictions };
    let export = fleet.exports.start(choice, options).await.map_err(|error| problem(&error))?;
    actor.record(&AuditEvent {
        policy: Some(export.policy_name()),
        limit: Some(export.limit_name()),
        detail: Some(match window {
            ExportWindow::Current => "current window",
            ExportWindow::Previous => "previous window",
        }),
        ..AuditEvent::new("export")
    });

    let labels =
        export.labels().iter().map(|name| utf8_percent_encode(name, NON_ALPHANUMERIC).to_string());
    let headers = [
        (header::CONTENT_TYPE.as_str(), "application/x-ndjson".to_owned()),
        ("tidegate-show", labels.collect::<Vec<_>>().join(",")),
        ("tidegate-regions", [export.regions(), export.removed_regions()].concat().join(",")),
        ("tidegate-missing-regions", export.missing_regions().join(",")),
        ("tidegate-missing-nodes", export.missing_nodes().join(",")),
        ("tidegate-incidents", Vec::from_iter(export.incidents()).join(",")),
        ("tidegate-orphaned-counts", export.orphaned_counts().join(",")),
    ];
    let chunks = stream::unfold(Some(export), async |export| next_lines(export?).await);
    Ok((headers, Body::from_stream(chunks.flatten())).into_response())
}

/// Body chunks.
type Chunks = stream::BoxStream<'static, io::Result<Vec<u8>>>;

/// Returns the next lines, along with the export unless it failed. Returns `None` when it is complete.
async fn next_lines(mut export: Export) -> Option<(Chunks, Option<Export>)> {
    let mut lines = Vec::new();
    match export.next_rows().await.transpose()? {
        Ok(rows) => {
            rows.iter().for_each(|row| add_line(&mut lines, row));
            Some((stream::iter([Ok(lines)]).boxed(), Some(export)))
        }
        Err(error) => {
            add_line(&mut lines, &json!({ "error": error.to_string() }));
            // The status has already been sent, and a clean end of body would look like a complete export.
            let break_off = async move {
                tokio::time::sleep(LAST_LINE).await;
                Err(io::Error::other(error))
            };
            Some((stream::iter([Ok(lines)]).chain(stream::once(break_off)).boxed(), None))
        }
    }
}

fn add_line(lines: &mut Vec<u8>, value: &impl Serialize) {
    serde_json::to_writer(&mut *lines, value).expect("plain structures become JSON");
    lines.push(b'\n');
}
