//! In-memory responses that can be sent through axum or written directly as HTTP/1.

use std::{fmt, str, sync::Arc};

use axum::{
    body::Body,
    http::{HeaderName, HeaderValue, StatusCode},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use futures_util::{FutureExt as _, future::BoxFuture};
use serde::Serialize;

/// The initial header capacity, including those that hyper and axum add.
const TYPICAL_HEADERS: usize = 12;

/// A response that any protocol can send.
#[derive(Debug)]
pub struct RawResponse {
    /// The HTTP status.
    pub status: StatusCode,
    /// The headers.
    pub headers: HeaderLines,
    /// The complete body.
    pub body: Vec<u8>,
    /// The actions that release what this response grants, in case the client has gone.
    pub rollbacks: Vec<Rollback>,
}

/// Header fields in HTTP/1 wire format, each preceded by CRLF.
#[derive(Debug, Default)]
pub struct HeaderLines(Vec<u8>);

/// Releases something that a response grants. It runs only if the client has gone by the time the response is ready.
#[derive(Clone)]
pub struct Rollback(pub(super) Arc<dyn Fn() -> BoxFuture<'static, bool> + Send + Sync>);

impl Rollback {
    /// Wraps an action that returns whether it succeeded.
    pub fn new<F>(action: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = bool> + Send + 'static,
    {
        Self(Arc::new(move || action().boxed()))
    }
}

impl fmt::Debug for Rollback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rollback").finish_non_exhaustive()
    }
}

impl RawResponse {
    /// A response whose body is JSON already, or empty.
    pub fn json(status: StatusCode, mut headers: HeaderLines, body: Vec<u8>) -> Self {
        if !body.is_empty() {
            headers.field("content-type").raw("application/json");
        }
        Self { status, headers, body, rollbacks: Vec::new() }
    }
}

impl IntoResponse for RawResponse {
    fn into_response(self) -> Response {
        let mut response = Response::new(Body::from(self.body));
        *response.status_mut() = self.status;
        if !self.rollbacks.is_empty() {
            response.extensions_mut().insert(self.rollbacks);
        }

        let headers = response.headers_mut();
        headers.reserve(TYPICAL_HEADERS);
        // The header values borrow from this buffer without copying.
        let lines = Bytes::from(self.headers.0);
        for (name, value) in fields_in(&lines) {
            let name = HeaderName::try_from(name).expect("names are constants");
            let value = HeaderValue::from_maybe_shared(lines.slice_ref(value.as_bytes()));
            headers.insert(name, value.expect("values are visible ASCII"));
        }
        response
    }
}

impl HeaderLines {
    /// Creates an empty list with capacity for `bytes` bytes.
    pub fn with_capacity(bytes: usize) -> Self {
        Self(Vec::with_capacity(bytes))
    }

    /// Starts a field. Subsequent writes form its value.
    #[inline]
    pub fn field(&mut self, name: &'static str) -> &mut Self {
        self.raw("\r\n").raw(name).raw(": ")
    }

    /// Appends visible ASCII as it is.
    #[inline]
    pub fn raw(&mut self, text: &'static str) -> &mut Self {
        self.0.extend_from_slice(text.as_bytes());
        self
    }

    /// Appends a number.
    pub fn number(&mut self, number: u64) -> &mut Self {
        self.0.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
        self
    }

    /// Appends text, replacing characters that are invalid in a header with `?`.
    pub fn text(&mut self, text: &str) -> &mut Self {
        let visible = |c| if matches!(c, ' '..='~') { c as u8 } else { b'?' };
        self.0.extend(text.chars().map(visible));
        self
    }

    /// Appends `name` as a structured-field string, replacing invalid characters with `?`.
    pub fn quoted(&mut self, name: &str) -> &mut Self {
        self.raw("\"");
        for c in name.chars() {
            match c {
                '"' | '\\' => self.0.extend_from_slice(&[b'\\', c as u8]),
                ' '..='~' => self.0.push(c as u8),
                _ => self.0.push(b'?'),
            }
        }
        self.raw("\"")
    }

    /// The names and values.
    pub fn fields(&self) -> impl Iterator<Item = (&str, &str)> {
        fields_in(&self.0)
    }

    /// Returns the lines, without a trailing CRLF.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

fn fields_in(lines: &[u8]) -> impl Iterator<Item = (&str, &str)> {
    let text = str::from_utf8(lines).expect("header lines are ASCII");
    text.lines()
        .filter_map(|line| line.split_once(':'))
        .map(|(name, value)| (name, value.trim_ascii_start()))
}

/// Serializes `value` as a JSON response.
pub fn json(status: StatusCode, value: &impl Serialize) -> Response {
    let body =
        serde_json::to_vec(value).expect("views hold only strings, numbers and maps of them");
    RawResponse::json(status, HeaderLines::default(), body).into_response()
}
