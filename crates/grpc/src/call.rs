//! A call in [gRPC over HTTP/2](https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md): its message, its
//! deadline, and its response.

use std::{convert::Infallible, time::Duration};

use axum::{
    body::Body,
    extract::{FromRequest, Request},
    http::{HeaderMap, HeaderValue, StatusCode, Version, header::CONTENT_TYPE},
    response::{IntoResponse as _, Response},
};
use bytes::{BufMut as _, Bytes};
use futures_util::{Stream, StreamExt as _, stream};
use http_body_util::StreamBody;
use hyper::body::Frame;
use prost::Message;
use tidegate_listener::{
    body::{self, MESSAGE_BYTES_MAX, RequestBody},
    problem::HttpProblem,
};
use tonic::Status;

pub(crate) const MEDIA_TYPE: &str = "application/grpc";
/// A message follows one byte that says whether it is compressed, and four with its length.
pub(crate) const PREFIX_BYTES: usize = 5;
/// Envoy's default timeout for its rate-limit service.
const USUAL_TIMEOUT: Duration = Duration::from_millis(20);
/// The most of a timeout that is left for the network.
const MARGIN_MAX: Duration = Duration::from_millis(5);

/// A call whose request has arrived.
pub struct GrpcCall {
    /// Its headers.
    pub metadata: HeaderMap,
    body: Result<RequestBody<'static>, HttpProblem>,
}

impl<S: Sync> FromRequest<S> for GrpcCall {
    type Rejection = HttpProblem;

    async fn from_request(request: Request, _: &S) -> Result<Self, HttpProblem> {
        require_grpc(&request)?;
        let (head, body) = request.into_parts();
        Ok(Self { metadata: head.headers, body: body::read(body, MESSAGE_BYTES_MAX).await })
    }
}

impl GrpcCall {
    /// The reason, if the message is too large. A client of Envoy can cause that, so it must not let a request pass.
    pub fn too_large(&self) -> Option<&str> {
        let problem = self.body.as_ref().err()?;
        (problem.status == StatusCode::PAYLOAD_TOO_LARGE).then_some(&problem.detail)
    }

    /// The request.
    pub fn message<M: Message + Default>(&self) -> Result<M, Status> {
        decode(self.body.as_deref().map_err(|problem| Status::unavailable(&problem.detail))?)
    }

    /// How long a check may wait for the store, so that its answer arrives within the caller's timeout.
    pub fn deadline(&self) -> Duration {
        deadline_within(self.metadata.get("grpc-timeout").and_then(|value| value.to_str().ok()))
    }
}

/// Refuses other protocols with a status that they understand. To them, an error of gRPC is a 200.
fn require_grpc(request: &Request) -> Result<(), HttpProblem> {
    let media_type =
        request.headers().get(CONTENT_TYPE).map(HeaderValue::as_bytes).unwrap_or_default();
    if request.version() == Version::HTTP_2 && media_type.starts_with(MEDIA_TYPE.as_bytes()) {
        return Ok(());
    }
    let detail =
        "this is `listen.grpc`, which needs gRPC over HTTP/2: send other requests to `listen.http`";
    Err(HttpProblem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, detail))
}

/// Reads one message with its prefix.
pub fn decode<M: Message + Default>(body: &[u8]) -> Result<M, Status> {
    match body.split_first_chunk::<PREFIX_BYTES>() {
        Some(([0, length @ ..], message))
            if u32::from_be_bytes(*length) as usize == message.len() =>
        {
            M::decode(message).map_err(|error| Status::invalid_argument(error.to_string()))
        }
        Some(([1, ..], _)) => {
            Err(Status::unimplemented("compression is not supported: turn it off in the client"))
        }
        _ => Err(Status::invalid_argument("expected exactly one message")),
    }
}

fn deadline_within(timeout: Option<&str>) -> Duration {
    let timeout = timeout.and_then(parse_timeout).unwrap_or(USUAL_TIMEOUT);
    timeout - MARGIN_MAX.min(timeout / 4)
}

/// Reads a number and a unit, such as `20m`.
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

/// Answers a call of a method that does not exist.
pub async fn unknown(request: Request) -> Response {
    match require_grpc(&request) {
        Ok(()) => Status::unimplemented(
            "there is no such method; Envoy's services are served in version 3",
        )
        .into_http(),
        Err(problem) => problem.into_response(),
    }
}

/// The response with one message, or with an error.
pub fn respond(result: Result<impl Message, Status>) -> Response {
    match result {
        Ok(message) => succeed(stream::iter([encode(&message)])),
        Err(status) => status.into_http(),
    }
}

/// A message with its prefix.
pub fn encode(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
    bytes.put_u8(0);
    bytes.put_u32(length as u32);
    message.encode(&mut bytes).expect("a vector grows");
    bytes.into()
}

/// The response with any number of [encoded](encode) messages.
pub fn succeed(messages: impl Stream<Item = Bytes> + Send + 'static) -> Response {
    let trailers = HeaderMap::from_iter([(Status::GRPC_STATUS, HeaderValue::from_static("0"))]);
    let frames = messages.map(Frame::data).chain(stream::iter([Frame::trailers(trailers)]));
    let mut response = Response::new(Body::new(StreamBody::new(frames.map(Ok::<_, Infallible>))));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(MEDIA_TYPE));
    response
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

    #[test]
    fn a_request_is_one_whole_message_without_compression() {
        let read = |body: &[u8]| decode::<String>(body).map_err(|status| status.code());
        let body = encode(&"text".to_owned());
        assert_eq!(read(&body).as_deref(), Ok("text"));
        for length in 0..body.len() {
            assert_eq!(read(&body[..length]), Err(Code::InvalidArgument));
        }
        assert_eq!(read(&body.repeat(2)), Err(Code::InvalidArgument));
        assert_eq!(read(&[1, 0, 0, 0, 0]), Err(Code::Unimplemented));
    }
}
