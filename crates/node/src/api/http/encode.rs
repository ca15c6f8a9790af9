//! The fast path's JSON writer. A test keeps its output identical to a serialized
//! [`CheckResponse`](super::response::CheckResponse).

use tidegate_core::{
    check::{Decision, LimitVerdict, Reason},
    policy::{Limit, Scope},
    time::Micros,
};
use tidegate_limiter::RateLimiter;

/// The approximate size of a response, excluding its limits.
const TOP_BYTES: usize = 288;
/// About how many bytes each limit adds.
const LIMIT_BYTES: usize = 288;

/// Returns the binding limit, which the top-level fields describe.
pub(crate) fn binding(decision: &Decision) -> Option<&LimitVerdict> {
    decision.limits.get(decision.binding?)
}

/// Appends the response to `buffer`, with fields in the documented order and absent values as null.
///
/// Hand-written because serialization dominates the cost of a check, and a generic serializer scans every field name
/// for escapes.
fn write(buffer: &mut Vec<u8>, decision: &Decision, cost: u64) {
    let binding = binding(decision);
    let limit = binding.map(LimitVerdict::limit);
    let mut out = JsonWriter(buffer);
    out.raw(r#"{"allowed":"#).flag(decision.allowed);
    out.raw(r#","policy":"#).text(binding.map(|verdict| &*verdict.policy.name));
    out.raw(r#","limit":"#).text(binding.map(|verdict| &*verdict.limit().name));
    out.raw(r#","quota":"#).number(binding.map(|verdict| verdict.limit().quota));
    out.raw(r#","cost":"#).number(Some(cost));
    out.raw(r#","remaining":"#).number(binding.map(|verdict| verdict.remaining));
    let reset_after = binding.map(|verdict| verdict.reset_after.as_millis_ceil());
    out.raw(r#","reset_after_ms":"#).number(reset_after);
    let retry_after = decision.retry_after().map(Micros::as_millis_ceil);
    out.raw(r#","retry_after_ms":"#).number(retry_after);
    out.raw(r#","reason":"#).word(decision.reason.map(Reason::as_str));
    out.raw(r#","shadow":"#).flag(decision.shadow);
    if let Some(verdict) = decision.shadow_denial() {
        out.raw(r#","would_deny":{"policy":"#).text(Some(&verdict.policy.name));
        out.raw(r#","limit":"#).text(Some(&verdict.limit().name));
        out.raw("}");
    }
    out.raw(r#","degraded":"#).flag(decision.degraded);
    out.raw(r#","consistency":"#).word(limit.and_then(consistency));
    let staleness = binding.and_then(|verdict| verdict.staleness).map(Micros::as_millis);
    out.raw(r#","staleness_ms":"#).number(staleness);
    let enforced = decision.limits.iter().filter(|verdict| !verdict.policy.shadow);
    let delay = enforced.filter_map(|verdict| verdict.delay).max();
    if decision.limits.iter().any(|verdict| verdict.limit().shapes()) {
        let delay = delay.filter(|_| decision.allowed).map(Micros::as_millis_ceil);
        out.raw(r#","delay_ms":"#).number(delay);
    }
    out.raw(r#","limits":["#);
    for (index, verdict) in decision.limits.iter().enumerate() {
        if index > 0 {
            out.raw(",");
        }
        write_verdict(&mut out, verdict, decision.allowed);
    }
    out.raw("]}");
}

/// Writes the verdict of one limit.
fn write_verdict(out: &mut JsonWriter<'_>, verdict: &LimitVerdict, allowed: bool) {
    let limit = verdict.limit();
    out.raw(r#"{"policy":"#).text(Some(&verdict.policy.name));
    out.raw(r#","name":"#).text(Some(&limit.name));
    out.raw(r#","quota":"#).number(Some(limit.quota));
    out.raw(r#","window_ms":"#).number(Some(verdict.window_length().as_millis()));
    out.raw(r#","window_id":"#).number(Some(verdict.public_window_id()));
    out.raw(r#","algorithm":"#).word(Some(limit.algorithm.as_str()));
    out.raw(r#","scope":"#).word(Some(limit.scope.as_str()));
    out.raw(r#","consistency":"#).word(consistency(limit));
    if let Some(unit) = limit.unit.as_deref() {
        out.raw(r#","unit":"#).text(Some(unit));
    }

    out.raw(r#","allowed":"#).flag(verdict.allowed);
    out.raw(r#","used":"#).number(Some(verdict.used));
    out.raw(r#","remaining":"#).number(Some(verdict.remaining));
    if limit.allows_overage() {
        out.raw(r#","overage":true"#);
    }
    out.raw(r#","reset_after_ms":"#).number(Some(verdict.reset_after.as_millis_ceil()));
    out.raw(r#","retry_after_ms":"#).number(verdict.retry_after.map(Micros::as_millis_ceil));
    if limit.shapes() {
        let delay = verdict.delay.filter(|_| allowed).map(Micros::as_millis_ceil);
        out.raw(r#","delay_ms":"#).number(delay);
    }
    out.raw(r#","staleness_ms":"#).number(verdict.staleness.map(Micros::as_millis));
    out.raw("}");
}

/// Appends JSON, piece by piece.
struct JsonWriter<'a>(&'a mut Vec<u8>);

impl JsonWriter<'_> {
    /// Appends JSON unchanged.
    #[inline]
    fn raw(&mut self, json: &'static str) -> &mut Self {
        self.written(json.as_bytes())
    }

    /// Appends the output of another writer.
    #[inline]
    fn written(&mut self, json: &[u8]) -> &mut Self {
        self.0.extend_from_slice(json);
        self
    }

    #[inline]
    fn flag(&mut self, value: bool) {
        // Separate calls let each copy have a constant length.
        _ = if value { self.raw("true") } else { self.raw("false") };
    }

    fn number(&mut self, value: Option<u64>) {
        match value {
            Some(number) => self.written(itoa::Buffer::new().format(number).as_bytes()),
            None => self.raw("null"),
        };
    }

    /// Appends a constant string that needs no escaping.
    #[inline]
    fn word(&mut self, value: Option<&'static str>) {
        match value {
            Some(word) => self.raw("\"").raw(word).raw("\""),
            None => self.raw("null"),
        };
    }

    fn text(&mut self, value: Option<&str>) {
        match value {
            Some(text) => serde_json::to_writer(&mut *self.0, text)
                .expect("a string always becomes JSON, and a buffer takes it"),
            None => {
                self.raw("null");
            }
        }
    }
}

/// Estimates the response size, so that the buffer rarely has to grow.
pub(crate) fn estimated_bytes(decision: &Decision) -> usize {
    TOP_BYTES + LIMIT_BYTES * decision.limits.len()
}

/// Appends the response to a check, with any token that releases its concurrency slots, and any receipt.
pub(crate) fn write_check(
    buffer: &mut Vec<u8>,
    decision: &Decision,
    cost: u64,
    limiter: &impl RateLimiter,
) {
    write(buffer, decision, cost);
    if let Some(slots) = &decision.reservation {
        // Replaces the closing brace.
        buffer.pop();
        JsonWriter(buffer).raw(r#","reservation":"#).text(Some(&limiter.reservation_token(slots)));
        buffer.push(b'}');
    }
    if let Some(receipt) = &decision.receipt {
        buffer.pop();
        // A receipt has only letters, digits and periods.
        let token = limiter.receipt_token(receipt);
        JsonWriter(buffer).raw(r#","receipt":""#).written(token.as_bytes()).raw(r#""}"#);
    }
}

/// The JSON response to a check.
pub(crate) fn check_body(decision: &Decision, cost: u64, limiter: &impl RateLimiter) -> Vec<u8> {
    let mut buffer = Vec::with_capacity(estimated_bytes(decision));
    write_check(&mut buffer, decision, cost, limiter);
    buffer
}

/// The JSON name for a consistency level. Regional limits have no consistency level.
pub(crate) fn consistency(limit: &Limit) -> Option<&'static str> {
    (limit.scope == Scope::Global).then(|| limit.consistency.as_str())
}
