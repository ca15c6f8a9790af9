//! Stubs for builds without the `traces` feature. Variables that would enable tracing are rejected.

use std::env;

use tidegate_core::ids::NodeId;
use tidegate_limiter::telemetry::{Metrics, TraceSpan};
use tidegate_system::clock::SystemClock;

use super::TraceHeaders;

/// Each of these turns traces on.
const SWITCHES: [&str; 3] =
    ["OTEL_TRACES_EXPORTER", "OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT"];

/// Uninhabited without the `traces` feature.
#[derive(Debug)]
pub enum TraceSettings {}

/// The variable that would turn traces on.
#[derive(Debug, thiserror::Error)]
#[error("{}: {}", .0, crate::needs_feature("traces"))]
pub struct BadTraceSettings(&'static str);

impl TraceSettings {
    /// Fails if the environment turns traces on.
    pub fn from_environment() -> Result<Option<Self>, BadTraceSettings> {
        let value = |name| env::var(name).unwrap_or_default().to_lowercase();
        let is_off = value("OTEL_SDK_DISABLED") == "true" || value(SWITCHES[0]) == "none";
        let set = SWITCHES.into_iter().find(|name| !is_off && !value(name).is_empty());
        set.map_or(Ok(None), |name| Err(BadTraceSettings(name)))
    }

    #[cfg(feature = "envoy")]
    #[doc(hidden)]
    pub fn turned_on(_: f64, _: Vec<(&str, String)>) -> Result<Option<Self>, BadTraceSettings> {
        Err(BadTraceSettings("TRACING_ENABLED"))
    }
}

/// Uninhabited without the `traces` feature.
#[derive(Debug, Clone)]
pub enum Tracer {}

impl Tracer {
    #[expect(clippy::needless_pass_by_value, reason = "as with the feature")]
    pub(crate) fn new(settings: TraceSettings, _: &NodeId, _: &Metrics, _: SystemClock) -> Self {
        match settings {}
    }

    pub(crate) fn caller(&self, _: &impl TraceHeaders) -> Option<TraceSpan> {
        match *self {}
    }

    pub(crate) async fn stop(self) {}
}
