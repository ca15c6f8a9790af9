//! Where a node's telemetry goes: logs to stderr, and traces to a collector of OpenTelemetry.

pub use logs::{BadLogFilter, LogFormat, init_logs, init_logs_with};
pub use traces::{BadTraceSettings, TraceSettings, Tracer};

mod logs;
mod traces;
