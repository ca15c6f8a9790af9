//! Reads and answers gRPC calls on axum routes.
//!
//! Tonic's generated servers would read outside the listener's memory budget. They would also fail an oversized call
//! with an error, after which Envoy admits the request by default.

use std::time::Duration;

use axum::{
    body::Body,
    extract::{FromRequest, Request},
    http::{HeaderMap, HeaderValue, StatusCode, Version, header::CONTENT_TYPE},
    response::{IntoResponse as _, Response},
};
use futures_util::{Stream, StreamExt as _, stream};
use prost::Message;
use tidegate_listener::{
    Http2Client,
    body::{self, MAX_MESSAGE_BYTES, RequestBody},
    problem::HttpProblem,
};
use tonic::{
    Status,
    codec::{BufferSettings, EncodeBody},
    metadata::GRPC_CONTENT_TYPE,
};
use tonic_prost::ProstEncoder;

/// Tonic's default of 8 KiB is more than the listener budgets for each unsent response.
const INITIAL_BUFFER_BYTES: usize = 512;
/// Envoy's default timeout for its rate-limit service.
const DEFAULT_TIMEOUT: Duration = Duration::from_millis(20);
/// The maximum part of a timeout set aside for network latency.
const MAX_MARGIN: Duration = Duration::from_millis(5);

/// A gRPC call whose request body has been read.
pub struct GrpcCall {
    /// The request headers.
    pub metadata: HeaderMap,
    body: Result<RequestBody<'static>, HttpProblem>,
    client: Option<Http2Client>,
}

impl<S: Sync> FromRequest<S> for GrpcCall {
    type Rejection = HttpProblem;

    async fn from_request(request: Request, _: &S) -> Result<Self, HttpProblem> {
        require_grpc(&request)?;
        let (mut head, body) = request.into_parts();
        let client = head.extensions.remove();
        let body = body::read(body, MAX_MESSAGE_BYTES).await;
        Ok(Self { metadata: head.headers, body, client })
    }
}

impl GrpcCall {
    /// Returns the reason if the message is too large. A downstream client can trigger this, so it must not fail open.
    pub fn too_large(&self) -> Option<&str> {
        let problem = self.body.as_ref().err()?;
        (problem.status == StatusCode::PAYLOAD_TOO_LARGE).then_some(&problem.detail)
    }

    /// Decodes the request. Fails unless it is exactly one valid, uncompressed message.
    pub fn message<M: Message + Default>(&self) -> Result<M, Status> {
        let body = self.body.as_ref().map_err(|problem| Status::unavailable(&problem.detail))?;
        // A message follows its compression flag and its length.
        match body.split_first_chunk() {
            Some((&[0, a, b, c, d], message))
                if u32::from_be_bytes([a, b, c, d]) as usize == message.len() =>
            {
                M::decode(message).map_err(|error| Status::invalid_argument(error.to_string()))
            }
            Some(([1, ..], _)) => Err(Status::unimplemented(
                "compression is not supported: turn it off in the client",
            )),
            _ => Err(Status::invalid_argument("expected exactly one message")),
        }
    }

    /// Completes only if the client has not cancelled the call. Otherwise the handler is dropped here.
    pub async fn cancel_if_reset(&self) {
        if let Some(client) = &self.client {
            client.cancel_if_reset().await;
        }
    }

    /// Returns how long a check may wait for the store and still respond within the caller's timeout.
    pub fn deadline(&self) -> Duration {
        deadline_within(self.metadata.get("grpc-timeout").and_then(|value| value.to_str().ok()))
    }
}

/// Rejects non-gRPC requests with an HTTP error, because a gRPC error would look like a 200 to them.
fn require_grpc(request: &Request) -> Result<(), HttpProblem> {
    let media_type =
        request.headers().get(CONTENT_TYPE).map(HeaderValue::as_bytes).unwrap_or_default();
    if request.version() == Version::HTTP_2 && media_type.starts_with(b"application/grpc") {
        return Ok(());
    }
    let detail =
        "this is `listen.grpc`, which needs gRPC over HTTP/2: send other requests to `listen.http`";
    Err(HttpProblem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, detail))
}

fn deadline_within(timeout: Option<&str>) -> Duration {
    let timeout = timeout.and_then(parse_timeout).unwrap_or(DEFAULT_TIMEOUT);
    timeout - MAX_MARGIN.min(timeout / 4)
}

/// Parses a `grpc-timeout` value such as `20m`.
fn parse_timeout(text: &str) -> Option<Duration> {
    let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let unit = match unit {
        "H" => Duration::from_secs(3_600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(number.parse().ok()?)
}

/// Handles calls to unknown methods.
pub(crate) async fn unknown(request: Request) -> Response {
    match require_grpc(&request) {
        Ok(()) => {
            Status::unimplemented("unknown method; only v3 of Envoy's API is supported").into_http()
        }
        Err(problem) => problem.into_response(),
    }
}

/// Encodes a unary response or an error status.
pub fn respond(result: Result<impl Message + 'static, Status>) -> Response {
    match result {
        Ok(message) => respond_with_stream(stream::iter([message])),
        Err(status) => status.into_http(),
    }
}

pub(crate) fn respond_with_stream<M: Message + 'static>(
    messages: impl Stream<Item = M> + Send + 'static,
) -> Response {
    let encoder =
        ProstEncoder::new(BufferSettings::new(INITIAL_BUFFER_BYTES, INITIAL_BUFFER_BYTES));
    let body = EncodeBody::new_server(encoder, messages.map(Ok), None, Default::default(), None);
    ([(CONTENT_TYPE, GRPC_CONTENT_TYPE)], Body::new(body)).into_response()
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn the_deadline_leaves_a_margin() {
        for (timeout, millis) in [("20m", 15), ("1S", 995), ("4000u", 3), ("0n", 0), ("1M", 59_995)]
        {
            assert_eq!(deadline_within(Some(timeout)), Duration::from_millis(millis), "{timeout}");
        }
        for timeout in [None, Some(""), Some("m"), Some("5"), Some("5\u{b5}"), Some("99999999999H")]
        {
            assert_eq!(deadline_within(timeout), Duration::from_millis(15), "{timeout:?}");
        }
    }

    async fn read(bytes: &[u8]) -> Result<String, Code> {
        let body = body::read(bytes.to_vec().into(), MAX_MESSAGE_BYTES).await;
        let call = GrpcCall { metadata: HeaderMap::new(), body, client: None };
        call.message().map_err(|status| status.code())
    }

    #[tokio::test]
    async fn requires_exactly_one_uncompressed_message() {
        let response = respond(Ok("text".to_owned()));
        let body = body::read(response.into_body(), MAX_MESSAGE_BYTES).await.unwrap();
        assert_eq!(read(&body).await.as_deref(), Ok("text"));
        for length in 0..body.len() {
            assert_eq!(read(&body[..length]).await, Err(Code::InvalidArgument));
        }
        assert_eq!(read(&body.repeat(2)).await, Err(Code::InvalidArgument));
        assert_eq!(read(&[1, 0, 0, 0, 0]).await, Err(Code::Unimplemented));
    }
}
