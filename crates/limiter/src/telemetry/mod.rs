//! Prometheus metrics, OpenTelemetry spans, and problems.

pub(crate) use metrics::Bottleneck;
pub use metrics::{
    EnvoyMetrics, HeaderMeaning, LimitTraffic, Metrics, ReloadResult, RequestCounts, SpanResult,
    TokenResult,
};
pub use problems::{NodeProblem, ProblemBoard, ProblemKind, Severity};
pub use sample::{LabelPair, MetricsSample, SampledValue};
pub use span::TraceSpan;
pub use traffic_fault::TrafficFault;

mod metrics;
mod problems;
mod sample;
#[cfg_attr(not(feature = "traces"), path = "no_span.rs")]
mod span;
mod traffic_fault;
