//! Span attributes for checks. They never include client-supplied text.

use tidegate_core::{
    check::Decision,
    ids::{CallerHasher, Secret},
    policy::{Attributes, OnStoreFailure, attribute},
};
use tidegate_store::Store;

use super::check::Outcome;
use crate::{service::CheckError, telemetry::TraceSpan};

/// Starts the span for a check's store call, which includes any coalescing delay.
pub(super) fn of_store(check: &TraceSpan, store: &Store) -> Option<TraceSpan> {
    let span = check.begin("rate_limit.store")?;
    span.set("store.kind", store.kind());
    Some(span)
}

/// Adds the result of a check to its span.
pub(super) fn describe(
    span: &TraceSpan,
    secret: &Secret,
    attributes: &Attributes<'_>,
    result: &Result<Outcome, CheckError>,
) {
    if let Some(tenant) = attribute(attributes, "tenant") {
        let fingerprint = CallerHasher::new(secret).part("tenant.id").part(tenant).finish();
        span.set("tenant.id", format!("{:016x}", fingerprint.0[0]));
    }
    let status = match result {
        Ok(outcome) => status(&outcome.decision),
        Err(_) => "error",
    };
    span.set("rate_limit.status", status);
    if status == "error" {
        span.fail();
    }
    let Ok(Outcome { decision, store_error }) = result else { return };
    if let Some(failure) = store_error {
        span.set("error.type", failure.kind.name());
    }
    if let Some(verdict) = decision.binding.and_then(|binding| decision.limits.get(binding)) {
        span.set("rate_limit.policy", &*verdict.policy.name);
        span.set("rate_limit.limit", &*verdict.limit().name);
        span.set("algorithm.type", verdict.limit().algorithm.as_str());
    }
}

/// Returns the check's result, using the label values of `rate_limit_requests_total`.
fn status(decision: &Decision) -> &'static str {
    let has_failed = decision.degraded;
    // Only `degrade` decides from cached usage. The other modes count as errors.
    let uses_cached_usage =
        |binding: usize| decision.limits[binding].on_store_failure == OnStoreFailure::Degrade;
    if has_failed && !decision.binding.is_some_and(uses_cached_usage) {
        return "error";
    }
    match (decision.allowed, decision.shadow) {
        (true, false) => "allowed",
        (true, true) => "shadow_denied",
        (false, _) => "denied",
    }
}
