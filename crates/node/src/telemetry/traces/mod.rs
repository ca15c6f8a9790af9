//! Request tracing over OTLP.
//!
//! The OpenTelemetry SDK samples spans and exports them in batches from its own thread, so requests never wait for the
//! collector.

use std::time::Duration;

use opentelemetry::{
    Context, KeyValue,
    propagation::{Extractor, TextMapPropagator as _},
    trace::TracerProvider as _,
};
use opentelemetry_sdk::{
    Resource,
    propagation::TraceContextPropagator,
    resource::EnvResourceDetector,
    trace::{Sampler, SdkTracer, SdkTracerProvider},
};
use tidegate_core::ids::NodeId;
use tidegate_limiter::telemetry::{Metrics, TraceSpan};
use tidegate_system::clock::SystemClock;
use tokio::task;
use tracing::{info, warn};

use super::TraceHeaders;

pub use settings::{BadTraceSettings, TraceSettings};

mod export;
mod settings;
#[cfg(test)]
mod tests;

/// How long shutdown waits to flush the remaining spans.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest `tracestate` that is passed on. W3C asks for at least 512 bytes.
const MAX_STATE_BYTES: usize = 512;

/// Continues the traces of callers.
#[derive(Debug, Clone)]
pub struct Tracer {
    provider: SdkTracerProvider,
    sdk: SdkTracer,
    follows_caller: bool,
}

impl Tracer {
    /// A tracer for this node. Must be called in Tokio's runtime, which then sends the spans.
    pub fn new(
        settings: TraceSettings,
        node: &NodeId,
        metrics: &Metrics,
        clock: SystemClock,
    ) -> Self {
        info!(collector = settings.url.host(), "traces are on");
        if !settings.unused.is_empty() {
            warn!("these variables have no effect on a node: {}", settings.unused.join(", "));
        }
        let mut resource = Resource::builder_empty()
            .with_service_name("tidegate")
            .with_detector(Box::new(EnvResourceDetector::new()))
            .with_attributes([
                KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
                KeyValue::new("tidegate.region", node.region.as_str().to_owned()),
                KeyValue::new("tidegate.node", node.node.as_str().to_owned()),
            ]);
        for (name, value) in &settings.attributes {
            resource = resource.with_attribute(KeyValue::new(*name, value.clone()));
        }
        if let Some(name) = &settings.service_name {
            resource = resource.with_service_name(name.clone());
        }
        let follows_caller = settings.follows_caller;
        // The SDK reads the variables for the sampler itself.
        let mut provider = SdkTracerProvider::builder();
        if let Some(ratio) = settings.ratio {
            let sampler = Sampler::ParentBased(Box::new(Sampler::TraceIdRatioBased(ratio)));
            provider = provider.with_sampler(sampler);
        }
        let provider = provider
            .with_resource(resource.build())
            .with_span_processor(export::queue(settings, metrics, clock))
            .build();
        Self { sdk: provider.tracer("tidegate"), provider, follows_caller }
    }

    /// Extracts the parent span from W3C Trace Context headers, or returns `None` if the caller is not sampling.
    ///
    /// A request without trace context starts a new trace.
    pub fn caller(&self, headers: &impl TraceHeaders) -> Option<TraceSpan> {
        // Most requests are not sampled. The SDK would take 4,000 instructions to find out.
        let caller = headers.text("traceparent").filter(|_| self.follows_caller);
        if caller.is_some_and(|span| span.ends_with("-00")) {
            return None;
        }
        let propagator = TraceContextPropagator::new();
        let span = propagator.extract_with_context(&Context::new(), &TraceContext(headers));
        Some(TraceSpan::of_caller(self.sdk.clone(), span, headers.request_id().map(Into::into)))
    }

    /// Flushes the remaining spans, with a short timeout.
    pub async fn stop(self) {
        let stop = move || self.provider.shutdown_with_timeout(FLUSH_TIMEOUT);
        if !matches!(task::spawn_blocking(stop).await, Ok(Ok(()))) {
            warn!("the last spans were dropped because the trace collector is not responding");
        }
    }
}

/// `traceparent` and `tracestate` of a request.
struct TraceContext<'a>(&'a dyn TraceHeaders);

impl Extractor for TraceContext<'_> {
    fn get(&self, name: &str) -> Option<&str> {
        self.0.text(name).filter(|value| value.len() <= MAX_STATE_BYTES)
    }

    fn keys(&self) -> Vec<&str> {
        vec!["traceparent", "tracestate"]
    }
}
