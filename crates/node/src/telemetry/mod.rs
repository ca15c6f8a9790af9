//! The telemetry of a node: logs on stderr, metrics for Prometheus, traces for OpenTelemetry.

pub use logs::{BadLogFilter, LogFormat, init_logs, init_logs_with};
pub use metrics::{
    EnvoyMetrics, HeaderMeaning, LimitTraffic, Metrics, ReloadResult, RequestCounts, SpanResult,
    TokenResult,
};
pub use sample::{LabelPair, MetricsSample, SampledValue};
pub use traces::{BadTraceSettings, TraceSettings, TraceSpan, Tracer};

mod logs;
mod metrics;
mod sample;
mod traces;
