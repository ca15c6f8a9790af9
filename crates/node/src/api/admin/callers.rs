//! Endpoints that query all regions: `/v1/top`, `/v1/export`, `/v1/callers`, `/v1/credit`, `/v1/traffic`,
//! `/v1/store/free` and `/v1/cluster/regions`.

use std::{io, time::Duration};

use axum::{
    Extension, Router,
    body::Body,
    extract::{Path, Query, State, rejection::QueryRejection},
    http::{StatusCode, header},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use futures_util::{StreamExt as _, stream};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tidegate_core::policy::{MAX_LABEL_BYTES, split_credential};
use tidegate_limiter::{
    fleet::{
        AcceptedChanges, CallerUse, Export, ExportOptions, ExportRow, ExportWindow, Fleet,
        FleetStatus, FreedMemory, LimitChoice, MAX_TOP, QueryError, RegionChange, RegionsReport,
        SearchResult, SplitBy, TopCallers,
    },
    internal::{CallerId, RankBy},
};
use tidegate_listener::{problem::HttpProblem, response};
use utoipa::ToSchema;

use super::{credit::credit, json_body::JsonBody};
use crate::audit::{Actor, AuditEvent};

/// Time allowed to flush a failed export's last line before aborting the connection.
const LAST_LINE: Duration = Duration::from_millis(100);

#[derive(Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct TopQuery {
    /// The policy name. Required if there is more than one.
    policy: Option<String>,
    /// The limit name. Required if there is more than one.
    limit: Option<String>,
    /// The metric to rank by. Defaults to `used`.
    #[serde(default)]
    #[param(inline, example = "share")]
    by: RankBy,
    #[param(minimum = 1, maximum = 100, default = 20)]
    count: Option<usize>,
}

#[derive(Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct ExportQuery {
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

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = FreeMemory)]
struct FreeRequest {
    /// The policy's name or `id`, or `(request)` for all limits that only requests define.
    policy: String,
    /// Required for a policy that has a `billed` or `strict` limit, or that has been removed.
    #[serde(default)]
    force: bool,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = CallerSearch)]
struct SearchRequest {
    /// All or part of the value of an attribute in `labels`.
    #[schema(min_length = 1)]
    name: String,
}

pub(super) fn routes<S>(fleet: Fleet) -> Router<S> {
    Router::new()
        .route("/v1/top", get(top))
        .route("/v1/export", get(export))
        .route("/v1/import", post(super::import::import))
        // Uses `POST` to keep names out of URLs.
        .route("/v1/callers/search", post(search))
        .route("/v1/callers/{policy}/{id}", get(caller))
        .route("/v1/callers/usage", post(super::usage::usage))
        .route("/v1/cluster/status", get(fleet_status))
        .route("/v1/traffic", get(traffic))
        .route("/v1/credit", post(credit))
        .route("/v1/customers/accept", post(accept_customers))
        .route("/v1/store/free", post(free))
        .route("/v1/cluster/regions", get(regions).post(change_regions))
        .merge(super::incidents::routes())
        .merge(super::overrides::routes())
        .with_state(fleet)
}

/// List the cluster's regions.
#[utoipa::path(
    get, path = "/v1/cluster/regions", tag = "operators",
    responses((status = 200, description = "The regions.", body = RegionsReport)),
)]
async fn regions(State(fleet): State<Fleet>) -> Result<Response, HttpProblem> {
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
async fn change_regions(
    State(fleet): State<Fleet>,
    Extension(actor): Extension<Actor>,
    JsonBody(change): JsonBody<RegionChange>,
) -> Result<Response, HttpProblem> {
    let detail = json!(change).to_string();
    let event = AuditEvent { detail: Some(&detail), ..AuditEvent::new("change_regions") };
    to_response(actor.track(&[event], fleet.region_changes.change(Some(&change))).await)
}

/// Accept a large change to the customer directory.
///
/// Every node applies the removals and emptied cells that it has [held back](customers.md#large-removals).
#[utoipa::path(
    post, path = "/v1/customers/accept", tag = "operators", security(("operator" = [])),
    responses((status = 200, description = "How much was held back.", body = AcceptedChanges)),
)]
async fn accept_customers(
    State(fleet): State<Fleet>,
    Extension(actor): Extension<Actor>,
) -> Response {
    actor.record(&AuditEvent::new("accept_customers"));
    response::json(StatusCode::OK, &fleet.held_customers.accept().await)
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
async fn free(
    State(fleet): State<Fleet>,
    Extension(actor): Extension<Actor>,
    JsonBody(FreeRequest { policy, force }): JsonBody<FreeRequest>,
) -> Result<Response, HttpProblem> {
    let detail = force.then_some("force");
    let event = AuditEvent { policy: Some(&policy), detail, ..AuditEvent::new("free_memory") };
    to_response(actor.track(&[event], fleet.free_memory.free_policy(&policy, force)).await)
}

fn read<T>(query: Result<Query<T>, QueryRejection>) -> Result<T, HttpProblem> {
    let Query(query) = query.map_err(|wrong| HttpProblem::field("query", wrong.body_text()))?;
    Ok(query)
}

pub(super) fn problem(error: &QueryError) -> HttpProblem {
    let status = match error {
        QueryError::NotFound(_) => StatusCode::NOT_FOUND,
        QueryError::Unsupported(_) => StatusCode::BAD_REQUEST,
        QueryError::Loss(_) => StatusCode::CONFLICT,
        QueryError::Busy => StatusCode::TOO_MANY_REQUESTS,
        QueryError::MissingRegions(_)
        | QueryError::NotReady { .. }
        | QueryError::NodesNotReady(_)
        | QueryError::StoreChanged(_)
        | QueryError::WindowExpired => StatusCode::SERVICE_UNAVAILABLE,
    };
    HttpProblem::new(status, error.to_string())
}

pub(super) fn to_response(
    result: Result<impl Serialize, QueryError>,
) -> Result<Response, HttpProblem> {
    Ok(response::json(StatusCode::OK, &result.map_err(|error| problem(&error))?))
}

/// List the top callers across all regions.
///
/// The policy must have `labels`.
#[utoipa::path(
    get, path = "/v1/top", tag = "operators", security(("operator" = [])),
    params(TopQuery),
    responses((status = 200, description = "The ranking.", body = TopCallers, example = json!({
        "policy": "plan", "limit": "monthly", "callers": [{"id": "661f7b4346453e374cbd3d4e3860fa7b",
        "labels": {"customer": "acme"}, "limit": "monthly", "scope": "global", "used": 1, "quota": 1000,
        "quota_source": "default",
        "share": 0.001, "denied": 0, "reset_after_ms": 189699581, "regions": {"eu": {"used": 1,
        "denied": 0}}}], "missing_regions": [], "estimate": false
    }))),
)]
async fn top(
    State(fleet): State<Fleet>,
    query: Result<Query<TopQuery>, QueryRejection>,
) -> Result<Response, HttpProblem> {
    let TopQuery { policy, limit, by, count } = read(query)?;
    let count = count.unwrap_or(20);
    if !(1..=MAX_TOP).contains(&count) {
        return Err(HttpProblem::field(
            "count",
            format!("expected 1 to {MAX_TOP}; use an export to list all callers"),
        ));
    }
    let choice = LimitChoice { policy: policy.as_deref(), limit: limit.as_deref() };
    to_response(fleet.rankings.top(choice, by, count).await)
}

/// Find callers by name.
#[utoipa::path(
    post, path = "/v1/callers/search", operation_id = "search_callers", tag = "operators", security(("operator" = [])),
    request_body = SearchRequest,
    responses((status = 200, description = "The matching callers.", body = SearchResult)),
)]
async fn search(
    State(fleet): State<Fleet>,
    JsonBody(SearchRequest { name }): JsonBody<SearchRequest>,
) -> Result<Response, HttpProblem> {
    if !(1..=MAX_LABEL_BYTES).contains(&name.len()) {
        return Err(HttpProblem::field("name", format!("expected 1 to {MAX_LABEL_BYTES} bytes")));
    }
    // A search matches parts of labels, so the key alone finds it with any scheme.
    let key = Some(split_credential(&name).1).filter(|key| !key.is_empty());
    to_response(fleet.search.similar(key.unwrap_or(&name)).await)
}

/// Read one caller's usage across all regions.
#[utoipa::path(
    get, path = "/v1/callers/{policy}/{id}", tag = "operators", security(("operator" = [])),
    params(("policy" = String, Path), ("id" = String, Path)),
    responses((status = 200, description = "The usage.", body = CallerUse)),
)]
async fn caller(
    State(fleet): State<Fleet>,
    Path((policy, id)): Path<(String, String)>,
) -> Result<Response, HttpProblem> {
    let id = id.parse::<CallerId>().map_err(|error| HttpProblem::field("id", error.to_string()))?;
    to_response(fleet.callers.caller(&policy, id).await)
}

/// Read the health of every region and node.
#[utoipa::path(
    get, path = "/v1/cluster/status", tag = "operators",
    responses((status = 200, description = "The status, healthy or not, within 2 s.", body = FleetStatus)),
)]
async fn fleet_status(State(fleet): State<Fleet>) -> Response {
    response::json(StatusCode::OK, &fleet.health.status().await)
}

async fn traffic(State(fleet): State<Fleet>) -> Response {
    response::json(StatusCode::OK, &fleet.traffic.sample().await)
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
async fn export(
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
