//! Telemetry output: logs to stderr and traces to an OpenTelemetry collector.

use axum::http::HeaderMap;
use tidegate_listener::request::HeaderList;

pub use log_queue::LogOutput;
pub use logs::{BadLogFilter, LogFormat, init_logs, init_logs_with};
pub use traces::{BadTraceSettings, TraceSettings, Tracer};

mod log_queue;
mod logs;
#[cfg_attr(not(feature = "traces"), path = "no_traces.rs")]
mod traces;

/// Request headers that may carry trace context.
pub trait TraceHeaders {
    /// The first value of a header, if it is text.
    fn text(&self, name: &str) -> Option<&str>;

    /// The request's `X-Request-ID`, if it looks like one. A visitor may have chosen it.
    fn request_id(&self) -> Option<&str> {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:=+/#@".contains(&byte);
        self.text("x-request-id")
            .filter(|id| (1..=128).contains(&id.len()) && id.bytes().all(is_plain))
    }
}

impl TraceHeaders for HeaderMap {
    fn text(&self, name: &str) -> Option<&str> {
        self.get(name)?.to_str().ok()
    }
}

impl TraceHeaders for HeaderList<'_> {
    fn text(&self, name: &str) -> Option<&str> {
        str::from_utf8(self.values(name).next()?).ok()
    }
}
