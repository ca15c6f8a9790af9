//! Endpoints that find callers: `/v1/top`, `/v1/callers/search` and `/v1/callers/{policy}/{id}`.

use axum::{
    extract::{Path, Query, State, rejection::QueryRejection},
    response::Response,
};
use serde::Deserialize;
use tidegate_core::policy::{MAX_LABEL_BYTES, split_credential};
use tidegate_limiter::{
    fleet::{CallerUse, Fleet, LimitChoice, MAX_TOP, SearchResult, TopCallers},
    internal::{CallerId, RankBy},
};
use tidegate_listener::problem::HttpProblem;
use utoipa::ToSchema;

use super::{
    json_body::JsonBody,
    query_errors::{read, to_response},
};

#[derive(Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct TopQuery {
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

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = CallerSearch)]
pub(super) struct SearchRequest {
    /// All or part of the value of an attribute in `labels`.
    #[schema(min_length = 1)]
    name: String,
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
pub(super) async fn top(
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
pub(super) async fn search(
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
pub(super) async fn caller(
    State(fleet): State<Fleet>,
    Path((policy, id)): Path<(String, String)>,
) -> Result<Response, HttpProblem> {
    let id = id.parse::<CallerId>().map_err(|error| HttpProblem::field("id", error.to_string()))?;
    to_response(fleet.callers.caller(&policy, id).await)
}
