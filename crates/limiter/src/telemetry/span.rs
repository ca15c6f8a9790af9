//! OpenTelemetry spans for checks.

use opentelemetry::{
    Context, KeyValue,
    trace::{Span as _, SpanBuilder, SpanKind, Status, TraceContextExt as _, Tracer as _},
};
use opentelemetry_sdk::trace::SdkTracer;

/// A remote parent span, or a local span that ends when dropped.
#[derive(Debug)]
pub struct TraceSpan {
    sdk: SdkTracer,
    span: Context,
    /// The ID that the application or gateway has given to its request.
    request_id: Option<String>,
}

impl TraceSpan {
    /// Wraps the caller's span context. Child spans are recorded by `sdk`.
    pub const fn of_caller(sdk: SdkTracer, span: Context, request_id: Option<String>) -> Self {
        Self { sdk, span, request_id }
    }

    /// Starts a child span, if it is sampled.
    pub fn begin(&self, name: &'static str) -> Option<Self> {
        let is_ours = self.span.span().is_recording();
        let kind = if is_ours { SpanKind::Internal } else { SpanKind::Server };
        let builder = SpanBuilder::from_name(name)
            .with_kind(kind)
            .with_attributes(self.request_id.clone().map(|id| KeyValue::new("request.id", id)));
        let span = self.sdk.build_with_context(builder, &self.span);
        let is_sampled = span.span_context().is_sampled();
        is_sampled.then(|| Self {
            sdk: self.sdk.clone(),
            span: Context::new().with_span(span),
            request_id: None,
        })
    }

    /// Adds an attribute, which must not contain client-supplied text.
    pub fn set(&self, key: &'static str, value: impl Into<String>) {
        self.span.span().set_attribute(KeyValue::new(key, value.into()));
    }

    /// Marks the span as failed.
    pub fn fail(&self) {
        self.span.span().set_status(Status::error(""));
    }
}
