//! Counters whose series do not depend on the policies.
//!
//! All series exist from the start: an alert on an increase misses the first event of a series that begins with it.

use prometheus_client::metrics::counter::Counter;
use tidegate_core::store_guard::StoreFailure;

use super::Metrics;
use crate::telemetry::{LabelPair, MetricsSample};

/// The result of a reload of the policies or the certificates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReloadResult {
    /// The new ones are in force.
    Loaded,
    /// They are wrong; the old ones stay in force.
    Rejected,
}

/// What an ambiguous header says about a request that a gateway passes on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeaderMeaning {
    /// Its path.
    Route,
    /// Its method.
    Method,
    /// Its caller's identity.
    Identity,
}

/// The result of verifying the token of a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenResult {
    /// It proves who the client is.
    Valid,
    /// There is none.
    Missing,
    /// It proves nothing.
    Invalid,
    /// It was valid once.
    Expired,
}

/// What became of a finished span.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpanResult {
    /// The collector has taken it.
    Exported,
    /// The queue was full, or the collector has not taken it.
    Dropped,
}

/// An array has one counter for each value of a label, in the order of its enum, or for `false` and `true`.
#[derive(Default)]
pub(crate) struct EventCounters {
    /// Checks that no policy applied to.
    pub(crate) unmatched: Counter,
    /// Checks that shared one call to the store (request coalescing).
    pub(crate) coalesced: Counter,
    /// Checks under a `wait` that needed units from another region, by whether they were allowed.
    pub(crate) waited: [Counter; 2],
    /// Snapshots of the memory store, by whether they were written.
    pub(crate) snapshots: [Counter; 2],
    ambiguous: [Counter; 3],
    untrusted_forwarded: Counter,
    unsupported_by_gateway: Counter,
    tokens: [Counter; 4],
    spans: [Counter; 2],
    store_errors: [Counter; StoreFailure::ALL.len()],
    policy_reloads: [Counter; 2],
    certificate_reloads: [Counter; 2],
}

impl Metrics {
    /// Counts a request that was refused because of an ambiguous header.
    pub fn ambiguous_request(&self, header: HeaderMeaning) {
        self.events.ambiguous[header as usize].inc();
    }

    /// Counts a request whose `X-Forwarded-For` was ignored, since it came from no trusted proxy.
    pub fn untrusted_forwarded(&self) {
        self.events.untrusted_forwarded.inc();
    }

    /// Counts a gateway's check against a limit that gateways cannot honor.
    pub fn unsupported_by_gateway(&self) {
        self.events.unsupported_by_gateway.inc();
    }

    /// Counts a request by the token of its client.
    pub fn count_token(&self, result: TokenResult) {
        self.events.tokens[result as usize].inc();
    }

    /// The counter of spans with this result.
    pub fn spans(&self, result: SpanResult) -> Counter {
        self.events.spans[result as usize].clone()
    }

    /// Counts a call to the store without a usable answer.
    pub(crate) fn store_failed(&self, failure: StoreFailure) {
        if let Some(index) = StoreFailure::ALL.iter().position(|kind| *kind == failure) {
            self.events.store_errors[index].inc();
        }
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
            "tidegate_coalesced_checks",
            "Checks that shared one store call with other checks of the same records",
            self.coalesced.get(),
        );
        out.counters(
            "tidegate_waited_checks",
            "Checks under a `wait` that needed units from another region, by their answer",
            series("result", ["denied", "allowed"], &self.waited),
        );
        out.counters(
            "tidegate_store_snapshots",
            "Snapshots of the memory store",
            series("result", ["failed", "written"], &self.snapshots),
        );
        out.counters(
            "tidegate_ambiguous_requests",
            "Requests from gateways refused because a header was given twice, or two headers differed",
            series("header", ["route", "method", "identity"], &self.ambiguous),
        );
        out.counter(
            "tidegate_untrusted_forwarded",
            "Requests whose X-Forwarded-For was ignored because the peer is not in identity.trusted_proxies",
            self.untrusted_forwarded.get(),
        );
        out.counter(
            "tidegate_unsupported_gateway_checks",
            "Checks from gateways against a shaper or a concurrency limit, which only middleware can honor",
            self.unsupported_by_gateway.get(),
        );
        out.counters(
            "tidegate_tokens",
            "Requests from gateways by the token of their client",
            series("result", ["valid", "missing", "invalid", "expired"], &self.tokens),
        );
        let spans = series("result", ["exported", "dropped"], &self.spans);
        out.counters("tidegate_spans", "Spans of sampled requests by what became of them", spans);
        out.counters(
            "tidegate_store_errors",
            "Calls to the regional store without a usable answer",
            series("kind", StoreFailure::ALL.map(StoreFailure::name), &self.store_errors),
        );
        let reloads = series("result", ["loaded", "rejected"], &self.policy_reloads);
        out.counters("tidegate_policy_reload", "Attempts to reload the policies", reloads);
        let reloads = series("result", ["loaded", "rejected"], &self.certificate_reloads);
        out.counters("tidegate_certificate_reload", "Attempts to reload the certificates", reloads);
    }
}

/// Pairs each value of a label with its counter.
fn series<const N: usize>(
    label: &'static str,
    values: [&'static str; N],
    counters: &[Counter; N],
) -> [([LabelPair<'static>; 1], u64); N] {
    std::array::from_fn(|index| ([(label, values[index])], counters[index].get()))
}
