//! Denials of gRPC calls. Their clients take a bare 429 for `UNAVAILABLE`, and retry it as an outage.

use tidegate_core::check::{Decision, Reason};
use tidegate_listener::{request::HeaderList, response::HeaderLines};

/// The longest delay that clients can parse, in milliseconds.
const MAX_PUSHBACK_MS: u64 = i32::MAX as u64;

/// Whether the original request is a call of gRPC or gRPC-Web. Gateways deny those with status 200, which could be
/// cached for a `GET`.
pub(super) fn is_grpc(method: &str, headers: &HeaderList<'_>) -> bool {
    method == "POST"
        && headers.values("content-type").any(|value| value.starts_with(b"application/grpc"))
}

/// Adds the fields of a Trailers-Only response. The HTTP status stays, since it tells the gateway to deny the call.
pub(super) fn add_status(headers: &mut HeaderLines, decision: &Decision) {
    let (code, message) = match decision.reason {
        Some(Reason::StoreUnavailable | Reason::StoreRecovering | Reason::Overload) => {
            (14, "The rate limiter failed")
        }
        Some(Reason::UnknownKey) => (16, "Unknown API key"),
        _ => (8, "Too Many Requests"),
    };
    headers.field("content-type").raw("application/grpc");
    headers.field("grpc-status").number(code);
    headers.field("grpc-message").raw(message);

    // A negative delay tells a client with a retry policy not to retry (gRFC A6).
    let pushback = headers.field("grpc-retry-pushback-ms");
    match decision.retry_after() {
        Some(delay) => pushback.number(delay.as_millis_ceil().min(MAX_PUSHBACK_MS)),
        None if code != 14 => pushback.raw("-1"),
        None => pushback.number(1_000),
    };
}
