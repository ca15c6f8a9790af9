//! Counters whose series do not depend on the policies.
//!
//! Every series starts at zero, so that an alert on an increase catches the first event.

use prometheus_client::metrics::counter::Counter;
use tidegate_core::store_guard::StoreFailure;

use super::Metrics;
use crate::telemetry::TrafficFault;
use crate::telemetry::{LabelPair, MetricsSample};

/// The result of a policy or certificate reload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReloadResult {
    /// The new version is active.
    Loaded,
    /// The new version is invalid, and the old one remains active.
    Rejected,
}

/// The request property that an ambiguous gateway header describes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeaderMeaning {
    /// The request path.
    Route,
    /// The request method.
    Method,
    /// The caller's identity.
    Identity,
}

/// The result of verifying a client's token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenResult {
    /// The token is valid.
    Valid,
    /// No token was sent.
    Missing,
    /// The token failed verification.
    Invalid,
    /// The token has expired.
    Expired,
}

/// The export result of a finished span.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpanResult {
    /// The collector accepted the span.
    Exported,
    /// The queue was full, or the export failed.
    Dropped,
}

/// Arrays hold one counter per label value, indexed by enum discriminant or `bool`.
#[derive(Default)]
pub(crate) struct EventCounters {
    /// Checks that no policy applied to.
    pub(crate) unmatched: Counter,
    /// Checks whose idempotency key did not fit in the store.
    pub(crate) shortened_keys: Counter,
    /// Checks that shared one call to the store (request coalescing).
    pub(crate) coalesced: Counter,
    /// Checks under a `wait` that needed units from another region, by whether they were allowed.
    pub(crate) waited: [Counter; 2],
    /// Snapshots of the memory store, by whether they failed, were written, or were not needed.
    pub(crate) snapshots: [Counter; 3],
    /// Failures to sync run-time overrides with the store.
    pub(crate) override_sync_failures: Counter,
    /// Denials that were not written to the history.
    pub(crate) unrecorded_denials: Counter,
    ambiguous: [Counter; 3],
    traffic_faults: [Counter; TrafficFault::ALL.len()],
    unsupported_by_gateway: Counter,
    tokens: [Counter; 4],
    spans: [Counter; 2],
    store_errors: [Counter; StoreFailure::ALL.len()],
    policy_reloads: [Counter; 2],
    certificate_reloads: [Counter; 2],
}

impl Metrics {
    /// Counts a request rejected because of an ambiguous header.
    pub fn ambiguous_request(&self, header: HeaderMeaning) {
        self.events.ambiguous[header as usize].inc();
    }

    /// Counts a request that shows a fault.
    pub fn count_traffic_fault(&self, fault: TrafficFault) {
        self.events.traffic_faults[fault as usize].inc();
    }

    /// How many requests have shown a fault.
    pub(crate) fn traffic_faults(&self, fault: TrafficFault) -> u64 {
        self.events.traffic_faults[fault as usize].get()
    }

    /// Counts a gateway's check against a limit that gateways cannot honor.
    pub fn unsupported_by_gateway(&self) {
        self.events.unsupported_by_gateway.inc();
    }

    /// Counts a token verification.
    pub fn count_token(&self, result: TokenResult) {
        self.events.tokens[result as usize].inc();
    }

    /// How many token verifications have had this result.
    pub(crate) fn tokens(&self, result: TokenResult) -> u64 {
        self.events.tokens[result as usize].get()
    }

    /// The counter of spans with this result.
    pub fn spans(&self, result: SpanResult) -> Counter {
        self.events.spans[result as usize].clone()
    }

    /// Counts a failed store call.
    pub(crate) fn store_failed(&self, failure: StoreFailure) {
        if let Some(index) = StoreFailure::ALL.iter().position(|kind| *kind == failure) {
            self.events.store_errors[index].inc();
        }
    }

    /// How many store calls have failed in this way.
    pub(crate) fn store_errors(&self, failure: StoreFailure) -> u64 {
        let index = StoreFailure::ALL.iter().position(|kind| *kind == failure);
        index.map_or(0, |index| self.events.store_errors[index].get())
    }

    /// Counts a reload of the policies.
    pub fn policies_reloaded(&self, result: ReloadResult) {
        self.events.policy_reloads[result as usize].inc();
    }

    /// Counts a reload of the certificates, unless it has changed nothing.
    pub fn certificates_reloaded<E>(&self, reload: &Result<bool, E>) {
        let result = match reload {
            Ok(false) => return,
            Ok(true) => ReloadResult::Loaded,
            Err(_) => ReloadResult::Rejected,
        };
        self.events.certificate_reloads[result as usize].inc();
    }
}

impl EventCounters {
    pub(super) fn add_to(&self, out: &mut MetricsSample) {
        out.counter(
            "tidegate_unmatched",
            "Checks to which no policy applied",
            self.unmatched.get(),
        );
        out.counter(
            "tidegate_ignored_idempotency_keys",
            "Checks whose idempotency key is ignored before store.idempotency_ttl has passed, because the store is short of memory",
            self.shortened_keys.get(),
        );
        out.counter(
            "tidegate_coalesced_checks",
            "Checks that shared one store call with other checks of the same records",
            self.coalesced.get(),
        );
        out.counters(
            "tidegate_waited_checks",
            "Checks under a `wait` that needed units from another region, by result",
            series("result", ["denied", "allowed"], &self.waited),
        );
        out.counters(
            "tidegate_store_snapshots",
            "Snapshots of the memory store",
            series("result", ["failed", "written", "unchanged"], &self.snapshots),
        );
        out.counter(
            "tidegate_override_sync_failures",
            "Failures to sync run-time overrides with the store",
            self.override_sync_failures.get(),
        );
        out.counter(
            "tidegate_unrecorded_denials",
            "Denials left out of the history because of a flood or a store failure",
            self.unrecorded_denials.get(),
        );
        out.counters(
            "tidegate_ambiguous_requests",
            "Gateway requests rejected because of duplicate or conflicting headers",
            series("header", ["route", "method", "identity"], &self.ambiguous),
        );
        out.counter(
            "tidegate_untrusted_forwarded",
            "Requests whose X-Forwarded-For or Forwarded was ignored because the peer is not in identity.trusted_proxies",
            self.traffic_faults[TrafficFault::UntrustedGateway as usize].get(),
        );
        out.counter(
            "tidegate_invalid_checks",
            "Checks that were rejected as malformed: with a 400, or over gRPC with an error or a denial",
            self.traffic_faults[TrafficFault::InvalidCheck as usize].get(),
        );
        out.counter(
            "tidegate_unauthenticated_checks",
            "Requests that were rejected for lack of the check token",
            self.traffic_faults[TrafficFault::WrongToken as usize].get(),
        );
        out.counter(
            "tidegate_unsupported_gateway_checks",
            "Checks from gateways against a shaper or a concurrency limit, which only middleware can honor",
            self.unsupported_by_gateway.get(),
        );
        out.counters(
            "tidegate_tokens",
            "Requests from gateways by token verification result",
            series("result", ["valid", "missing", "invalid", "expired"], &self.tokens),
        );
        let spans = series("result", ["exported", "dropped"], &self.spans);
        out.counters("tidegate_spans", "Spans of sampled requests by export result", spans);
        out.counters(
            "tidegate_store_errors",
            "Failed calls to the regional store",
            series("kind", StoreFailure::ALL.map(StoreFailure::name), &self.store_errors),
        );
        let reloads = series("result", ["loaded", "rejected"], &self.policy_reloads);
        out.counters("tidegate_policy_reload", "Attempts to reload the policies", reloads);
        let reloads = series("result", ["loaded", "rejected"], &self.certificate_reloads);
        out.counters("tidegate_certificate_reload", "Attempts to reload the certificates", reloads);
    }
}

/// Pairs each label value with its counter.
fn series<const N: usize>(
    label: &'static str,
    values: [&'static str; N],
    counters: &[Counter; N],
) -> [([LabelPair<'static>; 1], u64); N] {
    std::array::from_fn(|index| ([(label, values[index])], counters[index].get()))
}
