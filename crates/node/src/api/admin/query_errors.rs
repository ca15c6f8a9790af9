//! Turns the results of queries to all regions into responses.

use axum::{
    extract::{Query, rejection::QueryRejection},
    http::StatusCode,
    response::Response,
};
use serde::Serialize;
use tidegate_limiter::fleet::QueryError;
use tidegate_listener::{problem::HttpProblem, response};

pub(super) fn read<T>(query: Result<Query<T>, QueryRejection>) -> Result<T, HttpProblem> {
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
