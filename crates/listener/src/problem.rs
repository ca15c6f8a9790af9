//! Error responses in `application/problem+json` format.

use std::fmt;

use axum::{
    http::StatusCode,
    response::{IntoResponse, Response},
};
use serde::Serialize;
use utoipa::ToSchema;

use super::response::{HeaderLines, RawResponse};

/// The maximum number of field errors listed in a response.
pub const MAX_ERRORS: usize = 32;

/// One invalid part of a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct FieldError {
    /// The invalid field, such as `cost`, `attributes.api_key`, `checks[3].cost`, `body` or a header name.
    pub field: String,
    /// What is wrong and what was expected.
    pub message: String,
}

/// `cost: expected a whole number…`
impl fmt::Display for FieldError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.field, self.message)
    }
}

/// A request's validation errors, up to [`MAX_ERRORS`].
#[derive(Debug, Default)]
pub struct FieldErrors(Vec<FieldError>);

impl FieldErrors {
    /// Adds an error, unless the list is full.
    pub fn add(&mut self, field: impl Into<String>, message: impl Into<String>) {
        if !self.is_full() {
            self.0.push(FieldError { field: field.into(), message: message.into() });
        }
    }

    /// Returns the first error.
    pub fn first(&self) -> Option<&FieldError> {
        self.0.first()
    }

    /// Whether further errors would be dropped.
    pub fn is_full(&self) -> bool {
        self.0.len() >= MAX_ERRORS
    }

    /// Returns `value` if there are no errors, or else a 400 that lists them.
    pub fn or_else_ok<T>(self, value: T) -> Result<T, HttpProblem> {
        if self.0.is_empty() { Ok(value) } else { Err(self.into_problem()) }
    }

    /// Converts the errors into a 400. There must be at least one.
    pub fn into_problem(self) -> HttpProblem {
        HttpProblem::malformed(self.0)
    }
}

/// An HTTP error response.
#[derive(Debug)]
pub struct HttpProblem {
    /// The HTTP status.
    pub status: StatusCode,
    /// A human-readable explanation.
    pub detail: String,
    errors: Vec<FieldError>,
}

/// Errors have the media type `application/problem+json` (RFC 9457). A denied check is not an error: it is a 429 with
/// the usual body.
#[derive(Serialize, ToSchema)]
#[schema(as = Problem)]
pub struct ProblemJson<'a> {
    /// Always `about:blank`.
    r#type: &'static str,
    /// The name of the status.
    title: &'a str,
    /// 400 for an invalid request, 401 or 403 if unauthorized, 408 for a slow body, 413 or 431 for an oversized
    /// request. 503 means that the node is overloaded or its store is unavailable.
    status: u16,
    /// A human-readable explanation.
    detail: &'a str,
    /// Up to 32 validation errors.
    errors: &'a [FieldError],
}

impl HttpProblem {
    /// Creates a problem without field errors.
    pub fn new(status: StatusCode, detail: impl Into<String>) -> Self {
        Self { status, detail: detail.into(), errors: Vec::new() }
    }

    /// Creates a 400 that lists `errors`.
    pub fn malformed(errors: Vec<FieldError>) -> Self {
        let detail = match &errors[..] {
            [only] => only.to_string(),
            several => format!("the request has {} errors, listed in `errors`", several.len()),
        };
        Self { status: StatusCode::BAD_REQUEST, detail, errors }
    }

    /// Describes it in one line, with each of its errors.
    pub fn in_full(&self) -> String {
        let errors: Vec<_> = self.errors.iter().map(ToString::to_string).collect();
        if errors.is_empty() { self.detail.clone() } else { errors.join("; ") }
    }

    /// Creates a 400 for one invalid field.
    pub fn field(field: impl Into<String>, message: impl Into<String>) -> Self {
        Self::malformed(vec![FieldError { field: field.into(), message: message.into() }])
    }
}

impl From<HttpProblem> for RawResponse {
    fn from(problem: HttpProblem) -> Self {
        let written = ProblemJson {
            r#type: "about:blank",
            title: problem.status.canonical_reason().unwrap_or("Error"),
            status: problem.status.as_u16(),
            detail: &problem.detail,
            errors: &problem.errors,
        };
        let body = serde_json::to_vec(&written).expect("strings and numbers always become JSON");
        let mut headers = HeaderLines::default();
        headers.field("content-type").raw("application/problem+json");
        if problem.status == StatusCode::UNAUTHORIZED {
            headers.field("www-authenticate").raw("Bearer");
        }
        Self { status: problem.status, headers, body, rollbacks: Vec::new() }
    }
}

impl IntoResponse for HttpProblem {
    fn into_response(self) -> Response {
        RawResponse::from(self).into_response()
    }
}
