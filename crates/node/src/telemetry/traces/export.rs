//! Adds dropped-span metrics and a collector connection to the OpenTelemetry SDK.

use std::{mem, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use hyper::{Request, Response};
use opentelemetry::Context;
use opentelemetry_http::{HttpClient, HttpError, hyper::HyperClient};
use opentelemetry_otlp::{WithExportConfig as _, WithHttpConfig as _};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTracePartialSuccess, ExportTraceServiceResponse,
};
use opentelemetry_sdk::{
    Resource,
    error::OTelSdkResult,
    trace::{BatchConfigBuilder, BatchSpanProcessor, Span, SpanData, SpanExporter, SpanProcessor},
};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prost::Message as _;
use tidegate_client::internal::{Connector, root_cause};
use tidegate_limiter::telemetry::{Metrics, SpanResult};
use tidegate_system::{clock::SystemClock, log_throttle::LogThrottle, sanitize::sanitize};
use tokio::{runtime::Handle, sync::Semaphore};
use tracing::warn;

use super::TraceSettings;

/// Builds the span queue, which is drained by the SDK's export thread.
pub(super) fn queue(
    settings: TraceSettings,
    metrics: &Metrics,
    clock: SystemClock,
) -> CountingQueue {
    let TraceSettings { url, connector, timeout, max_queue_length, .. } = settings;
    let collector = Arc::new(Collector {
        client: HyperClient::new(connector, timeout, None),
        runtime: Handle::current(),
        problem: Mutex::default(),
    });
    let exporter = opentelemetry_otlp::SpanExporter::builder()
        .with_http()
        .with_shared_http_client(collector.clone())
        .with_endpoint(url.to_string())
        .with_timeout(timeout)
        .build();
    let room = Arc::new(Semaphore::new(max_queue_length));
    let dropped = metrics.spans(SpanResult::Dropped);
    let exporter = CountingExporter {
        sdk: exporter.expect("it has a valid URL and a client"),
        collector,
        room: Arc::clone(&room),
        exported: metrics.spans(SpanResult::Exported),
        dropped: dropped.clone(),
        clock,
        failures: LogThrottle::default(),
    };
    // The SDK reads the other variables for batches itself.
    let batches = BatchConfigBuilder::default().with_max_queue_size(max_queue_length).build();
    let sdk = BatchSpanProcessor::builder(exporter).with_batch_config(batches).build();
    CountingQueue { sdk, room, dropped }
}

/// Wraps the SDK's queue to count the spans dropped while it is full.
#[derive(Debug)]
pub(super) struct CountingQueue {
    sdk: BatchSpanProcessor,
    /// The remaining queue capacity.
    room: Arc<Semaphore>,
    dropped: Counter,
}

impl SpanProcessor for CountingQueue {
    fn on_start(&self, _: &mut Span, _: &Context) {}

    fn on_end(&self, span: SpanData) {
        if let Ok(permit) = self.room.try_acquire() {
            permit.forget();
            self.sdk.on_end(span);
        } else {
            self.dropped.inc();
        }
    }

    fn force_flush(&self) -> OTelSdkResult {
        self.sdk.force_flush()
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.sdk.shutdown_with_timeout(timeout)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.sdk.set_resource(resource);
    }
}

/// Wraps the SDK's exporter to count exported and dropped spans.
#[derive(Debug)]
struct CountingExporter {
    sdk: opentelemetry_otlp::SpanExporter,
    collector: Arc<Collector>,
    room: Arc<Semaphore>,
    exported: Counter,
    dropped: Counter,
    clock: SystemClock,
    failures: LogThrottle,
}

impl SpanExporter for CountingExporter {
    async fn export(&self, spans: Vec<SpanData>) -> OTelSdkResult {
        self.room.add_permits(spans.len());
        let count = spans.len() as u64;
        let sent = self.sdk.export(spans).await;
        let problem = mem::take(&mut *self.collector.problem.lock());
        let rejected = u64::try_from(problem.rejected_spans).unwrap_or_default();
        let lost = if sent.is_ok() { rejected.min(count) } else { count };
        self.exported.inc_by(count - lost);
        self.dropped.inc_by(lost);
        if lost > 0
            && let Some(times) = self.failures.take_count(self.clock.now())
        {
            let reason = match &sent {
                Err(error) if problem.error_message.is_empty() => error.to_string(),
                _ => problem.error_message,
            };
            warn!(
                spans = lost, times, reason = %sanitize(&reason),
                "the trace collector did not accept spans. It must speak OTLP over HTTP, usually on port 4318"
            );
        }
        sent
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.sdk.set_resource(resource);
    }
}

/// An HTTP client for the collector that uses Tidegate's TLS connector.
#[derive(Debug)]
struct Collector {
    client: HyperClient<Connector>,
    runtime: Handle,
    /// Why the last request has failed, or how many spans the collector has rejected. The SDK would only log it.
    problem: Mutex<ExportTracePartialSuccess>,
}

#[async_trait]
impl HttpClient for Collector {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let client = self.client.clone();
        // The SDK's thread is outside of Tokio, which hyper needs.
        let response = self.runtime.spawn(async move { client.send_bytes(request).await }).await?;
        *self.problem.lock() = match &response {
            Ok(response) => {
                // Some collectors respond with plain text. In that case, rely on the status code.
                let response = ExportTraceServiceResponse::decode(response.body().clone());
                response.unwrap_or_default().partial_success.unwrap_or_default()
            }
            Err(error) => {
                let error_message = root_cause(&**error);
                ExportTracePartialSuccess { rejected_spans: 0, error_message }
            }
        };
        response
    }
}
