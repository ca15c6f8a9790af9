//! Errors for people and programs: `application/problem+json`.

use std::fmt;

use axum::{
    http::StatusCode,
    response::{IntoResponse, Response},
};
use serde::Serialize;
use utoipa::ToSchema;

use super::response::{HeaderLines, RawResponse};

/// The most mistakes that one answer lists; the rest would only repeat them.
pub const MAX_ERRORS: usize = 32;

/// One invalid part of a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct FieldError {
    /// Where: `cost`, `attributes.api_key`, `checks[3].cost`, `body`, or a header's name.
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

/// Everything found wrong in one request, up to [`MAX_ERRORS`].
#[derive(Debug, Default)]
pub struct FieldErrors(Vec<FieldError>);

impl FieldErrors {
    /// Adds one more, if there is room.
    pub fn add(&mut self, field: impl Into<String>, message: impl Into<String>) {
        if !self.is_full() {
            self.0.push(FieldError { field: field.into(), message: message.into() });
        }
    }

    /// The mistake that was found first.
    pub fn first(&self) -> Option<&FieldError> {
        self.0.first()
    }

    /// Whether more would not be listed.
    pub fn is_full(&self) -> bool {
        self.0.len() >= MAX_ERRORS
    }

    /// `value` if nothing was wrong, else a 400 that lists what was.
    pub fn or_else_ok<T>(self, value: T) -> Result<T, HttpProblem> {
        if self.0.is_empty() { Ok(value) } else { Err(self.into_problem()) }
    }

    /// A 400 that lists what was wrong; there must be something.
    pub fn into_problem(self) -> HttpProblem {
        HttpProblem::malformed(self.0)
    }
}

/// An error as the answer to a request.
#[derive(Debug)]
pub struct HttpProblem {
    /// The status of the answer.
    pub status: StatusCode,
    /// What is wrong, for people.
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
    /// 400 for an invalid request, 401 or 403 for missing access, 408 for a slow body, 413 or 431 for an oversized
    /// request. 503 means that the node is overloaded or its store is unavailable.
    status: u16,
    /// A human-readable explanation.
    detail: &'a str,
    /// Up to 32 validation errors.
    errors: &'a [FieldError],
}

impl HttpProblem {
    /// A problem without a field to point at.
    pub fn new(status: StatusCode, detail: impl Into<String>) -> Self {
        Self { status, detail: detail.into(), errors: Vec::new() }
    }

    /// 400 with everything that is wrong.
    pub fn malformed(errors: Vec<FieldError>) -> Self {
        let detail = match &errors[..] {
            [only] => only.to_string(),
            several => format!("the request has {} mistakes, listed in `errors`", several.len()),
        };
        Self { status: StatusCode::BAD_REQUEST, detail, errors }
    }

    /// 400 with one thing that is wrong.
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
        Self { status: problem.status, headers, body }
    }
}

impl IntoResponse for HttpProblem {
    fn into_response(self) -> Response {
        RawResponse::from(self).into_response()
    }
}
