//! Scrape-time metrics for components outside the limiter.

use tidegate_limiter::telemetry::MetricsSample;
use tidegate_listener::{ConnectionStats, abandoned_requests, bodies_rejected};

use super::{canary, customers, status::NodeStatus};
use crate::{memory::ProcessMemory, telemetry::LogOutput};

/// The commit that this program was built from, if the build knew it.
const COMMIT: &str = match option_env!("TIDEGATE_COMMIT") {
    Some(commit) => commit,
    None => "",
};

impl NodeStatus {
    /// Reads all metrics of this scrape.
    pub(super) fn sample(&self) -> MetricsSample {
        let mut out = self.control.sample();
        self.add_node(&mut out);
        self.add_listeners(&mut out);
        self.add_reloads(&mut out);
        canary::add_metrics(self.policies.as_deref(), &mut out);
        customers::add_metrics(self.customers.as_deref(), &mut out);
        #[cfg(feature = "webhooks")]
        self.notifier.iter().for_each(|notifier| notifier.add_metrics(&mut out));
        #[cfg(feature = "webhooks")]
        if let Some(webhooks) = &self.webhooks {
            webhooks.add_metrics(&mut out);
        }
        add_memory(&mut out);
        out
    }

    fn add_node(&self, out: &mut MetricsSample) {
        out.gauges(
            "tidegate_build_info",
            "Build version and commit",
            [([("version", env!("CARGO_PKG_VERSION")), ("commit", COMMIT)], true)],
        );
        out.gauge(
            "tidegate_ready",
            "Whether this node is ready (1) or not (0), as /readyz on listen.admin reports it",
            self.gate.is_ready(),
        );
        out.counter(
            "tidegate_log_lines_dropped",
            "Log lines dropped because standard error was blocked or closed, audit lines included",
            LogOutput::dropped_lines(),
        );
    }

    fn add_listeners(&self, out: &mut MetricsSample) {
        if let Some(tls) = &self.certificate.tls {
            out.gauge(
                "tidegate_listener_certificate_expiry_timestamp_seconds",
                "Expiry of the listen.cert certificate, as a Unix timestamp",
                tls.validity().not_after.as_secs(),
            );
        }
        let listeners = [
            ("http", self.listeners.http.stats()),
            ("grpc", self.listeners.grpc.stats()),
            ("admin", self.listeners.admin.stats()),
        ];
        #[cfg(feature = "webhooks")]
        let listeners: Vec<_> = listeners
            .into_iter()
            .chain(self.webhooks.is_some().then(|| ("webhook", self.listeners.webhook.stats())))
            .collect();
        let each = |count: fn(&ConnectionStats) -> u64| {
            listeners.iter().map(move |(listener, stats)| ([("listener", *listener)], count(stats)))
        };
        out.gauges("tidegate_http_connections", "Open connections", each(|s| s.open));
        out.counters(
            "tidegate_http_connections_rejected",
            "Connections rejected because the connection limit was reached",
            each(|s| s.rejected),
        );
        out.counters(
            "tidegate_http_connections_stalled",
            "Connections closed because the client sent request headers or read responses too slowly",
            each(|s| s.stalled),
        );
        out.counter(
            "tidegate_http_bodies_rejected",
            "Requests rejected because the memory budget for request bodies was exhausted",
            bodies_rejected(),
        );
        out.counters(
            "tidegate_http_requests_abandoned",
            "Checks whose client had gone: skipped before they started, their slots or reservation released, or that cleanup failed",
            abandoned_requests().map(|(result, count)| ([("result", result)], count)),
        );
    }

    fn add_reloads(&self, out: &mut MetricsSample) {
        out.gauge(
            "tidegate_policy_reload_ok",
            "Whether the last reload of policies was accepted (1) or rejected (0)",
            self.policies.iter().all(|policies| policies.reload.is_ok())
                && self.descriptors.reload.is_ok(),
        );
        out.gauge(
            "tidegate_certificate_reload_ok",
            "Whether the last reload of certificates was accepted (1) or rejected (0)",
            self.control.has_accepted_certificates() && self.certificate.state.is_ok(),
        );
        out.gauge(
            "tidegate_token_key_reload_ok",
            "Whether the last reload of token files and JWT keys was accepted (1) or rejected (0)",
            self.token_keys.reload.is_ok()
                && self.admin_token.reload.is_ok()
                && self.read_token.reload.is_ok()
                && self.check_token.reload.is_ok()
                && self.service_token.reload.is_ok(),
        );
    }
}

fn add_memory(out: &mut MetricsSample) {
    let Ok(ProcessMemory { allocated, resident }) = ProcessMemory::now() else { return };
    out.gauge("tidegate_allocated_bytes", "Memory allocated and in use", allocated);
    out.gauge(
        "tidegate_resident_bytes",
        "Resident memory held by the allocator, including free pages it retains",
        resident,
    );
}
