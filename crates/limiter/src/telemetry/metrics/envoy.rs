//! Envoy rate limit service metrics, named as in envoyproxy/ratelimit.
//!
//! For compatibility, those counter names have no `_total` suffix.

use std::{
    collections::HashMap,
    fmt::Write as _,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use parking_lot::RwLock;
use prometheus_client::{
    encoding::text::encode_registry,
    metrics::{counter::Counter, family::Family, histogram::Histogram},
    registry::Registry,
};
use tidegate_core::{
    check::{DescriptorCall, DescriptorDecision, DescriptorStatus, DescriptorUsage},
    policy::DescriptorEntry,
};

use super::{ReloadResult, histogram};
use crate::telemetry::MetricsSample;

/// Cardinality limit, since clients may control label values. Any further series are aggregated into one.
const MAX_SERIES: usize = 10_000;
/// The longest domain, key or value in a label, in bytes.
const MAX_TEXT_BYTES: usize = 256;
/// Separates the labels of a series.
const SEPARATOR: u8 = 0;
/// The labels of all series beyond [`MAX_SERIES`].
const OTHER: &[u8] = b"other\0\0";
const METHOD: (&str, &str) = ("grpc_method", "ShouldRateLimit");
/// The counters of each series, in the order of [`hits_of`].
const KINDS: [(&str, &str); 5] = [
    ("total_hits", "Costs of descriptors"),
    ("within_limit", "Costs within the limit"),
    ("near_limit", "Costs between the near-limit threshold and the limit"),
    ("over_limit", "Costs beyond the limit"),
    ("shadow_mode", "Costs beyond a limit in shadow mode"),
];

type HitCounts = [AtomicU64; KINDS.len()];

/// Metrics for the Envoy rate limit service. Only exported when that service is enabled.
#[derive(Default)]
pub struct EnvoyMetrics {
    is_on: AtomicBool,
    near_limit_per_million: AtomicU64,
    /// By domain, first key and second key, with [`SEPARATOR`] between them.
    series: RwLock<HashMap<Box<[u8]>, HitCounts>>,
    calls: Counter,
    errors: Counter,
    /// Calls that passed only because of `envoy.shadow`.
    pub(crate) shadowed_calls: Counter,
    /// Reports of denied costs that were dropped for lack of capacity.
    pub(crate) lost_reports: Counter,
    /// Calls with negative hits that got no response from the store.
    pub(crate) lost_refunds: Counter,
    loads: Counter,
    rejected_loads: Counter,
    response_time: ResponseTime,
}

/// The histogram of calls, and the registry that exports it.
struct ResponseTime(Histogram, Registry);

impl Default for ResponseTime {
    fn default() -> Self {
        let family = Family::new_with_constructor(histogram as fn() -> Histogram);
        let seconds = family.get_or_create_owned(&[METHOD]);
        let mut registry = Registry::default();
        let name = "ratelimit_service_response_time_seconds";
        registry.register(name, "Call latency", family);
        Self(seconds, registry)
    }
}

impl EnvoyMetrics {
    /// Enables these metrics, with the near-limit threshold given in millionths of a limit.
    pub fn turn_on(&self, near_limit_per_million: u32) {
        self.near_limit_per_million.store(near_limit_per_million.into(), Relaxed);
        self.is_on.store(true, Relaxed);
    }

    /// Records a call and its latency.
    pub fn count_call(&self, elapsed: Duration, has_failed: bool) {
        self.calls.inc();
        if has_failed {
            self.errors.inc();
        }
        self.response_time.0.observe(elapsed.as_secs_f64());
    }

    /// Counts an attempt to load descriptors.
    pub fn count_load(&self, result: ReloadResult) {
        match result {
            ReloadResult::Loaded => self.loads.inc(),
            ReloadResult::Rejected => self.rejected_loads.inc(),
        };
    }

    /// Counts the costs of a call's descriptors.
    pub fn observe(&self, domain: &str, call: &DescriptorCall<'_>, response: &DescriptorDecision) {
        let mut name = Vec::with_capacity(MAX_TEXT_BYTES);
        for (index, status) in response.statuses.iter().enumerate() {
            let (DescriptorStatus::Limited(state), Some(labels)) =
                (status, call.metric_labels(index))
            else {
                continue;
            };
            write_name(&mut name, domain, labels);
            self.add(&name, hits_of(state, self.near_limit_per_million.load(Relaxed)));
        }
    }

    fn add(&self, name: &[u8], hits: [u64; KINDS.len()]) {
        let add_to = |counts: &HitCounts| {
            for (count, more) in counts.iter().zip(hits).filter(|(_, more)| *more > 0) {
                count.fetch_add(more, Relaxed);
            }
        };
        let series = self.series.read();
        // `OTHER` exists only when the table is full.
        if let Some(counts) = series.get(name).or_else(|| series.get(OTHER)) {
            return add_to(counts);
        }
        drop(series);
        let mut series = self.series.write();
        let has_capacity = series.len() < MAX_SERIES || series.contains_key(name);
        add_to(series.entry(if has_capacity { name } else { OTHER }.into()).or_default());
    }

    /// The labels and counts of all series, sorted.
    fn rows(&self) -> Vec<(Vec<String>, [u64; KINDS.len()])> {
        let row = |name: &[u8], counts: &HitCounts| {
            let labels = name
                .split(|byte| *byte == SEPARATOR)
                .map(|label| String::from_utf8_lossy(label).into_owned());
            (labels.collect(), counts.each_ref().map(|count| count.load(Relaxed)))
        };
        let mut rows: Vec<_> =
            self.series.read().iter().map(|(name, counts)| row(name, counts)).collect();
        rows.sort();
        rows
    }

    /// Adds all metrics to a scrape.
    pub(super) fn add_to(&self, out: &mut MetricsSample) {
        if !self.is_on.load(Relaxed) {
            return;
        }
        let rows = self.rows();
        for (at, (kind, help)) in KINDS.iter().enumerate() {
            let series = rows.iter().filter_map(|(labels, counts)| {
                let [domain, key1, key2] = &labels[..] else { return None };
                Some(([("domain", &**domain), ("key1", key1), ("key2", key2)], counts[at]))
            });
            out.bare_counters(&format!("ratelimit_service_rate_limit_{kind}"), help, series);
        }
        let mut add = |name, help, labels: &[_], counter: &Counter| {
            out.bare_counters(name, help, [(labels, counter.get())]);
        };
        add("ratelimit_service_total_requests", "Calls", &[METHOD], &self.calls);
        let help = "Calls that failed";
        let labels = [("err_type", "service_error")];
        add("ratelimit_service_should_rate_limit_error", help, &labels, &self.errors);
        let help = "Successful descriptor loads";
        add("ratelimit_service_config_load_success", help, &[], &self.loads);
        let help = "Descriptors that were rejected";
        add("ratelimit_service_config_load_error", help, &[], &self.rejected_loads);
        let help = "Calls that passed only because of envoy.shadow";
        add("ratelimit_service_global_shadow_mode", help, &[], &self.shadowed_calls);
        out.counter(
            "tidegate_envoy_lost_reports",
            "Costs of denied calls that could not be counted",
            self.lost_reports.get(),
        );
        out.counter(
            "tidegate_envoy_lost_refunds",
            "Calls with negative hits that got no response from the store",
            self.lost_refunds.get(),
        );
        encode_registry(&mut out.0, &self.response_time.1).expect("a string takes every text");
    }

    /// Renders the counters under their StatsD names, in the format of envoyproxy/ratelimit's `/stats`.
    pub fn stats(&self) -> String {
        let mut text = String::new();
        for (name, counter) in [
            ("ratelimit.service.call.should_rate_limit.service_error", &self.errors),
            ("ratelimit.service.config_load_error", &self.rejected_loads),
            ("ratelimit.service.config_load_success", &self.loads),
            ("ratelimit.service.global_shadow_mode", &self.shadowed_calls),
            ("ratelimit_server.ShouldRateLimit.total_requests", &self.calls),
        ] {
            let _ = writeln!(text, "{name}: {}", counter.get());
        }
        for (labels, counts) in self.rows() {
            let path = labels.join(".");
            let path = path.trim_end_matches('.');
            for ((kind, _), count) in KINDS.iter().zip(counts) {
                let _ = writeln!(text, "ratelimit.service.rate_limit.{path}.{kind}: {count}");
            }
        }
        text
    }
}

/// Writes a series name, replacing any byte that is not printable ASCII or needs escaping with `_`.
fn write_name(name: &mut Vec<u8>, domain: &str, labels: [DescriptorEntry<'_>; 2]) {
    let append = |name: &mut Vec<u8>, text: &[u8]| {
        let is_plain = |byte: u8| matches!(byte, b' '..=b'~') && !matches!(byte, b'"' | b'\\');
        name.extend(
            text.iter().take(MAX_TEXT_BYTES).map(|byte| if is_plain(*byte) { *byte } else { b'_' }),
        );
    };
    name.clear();
    append(name, domain.as_bytes());
    for (key, value) in labels {
        name.push(SEPARATOR);
        let start = name.len();
        append(name, key.as_bytes());
        if !value.is_empty() {
            name.push(b'_');
            append(name, value);
        }
        // statsd treats these characters as name separators, so envoyproxy/ratelimit dashboards expect `_`.
        name[start..].iter_mut().filter(|byte| b".:|".contains(byte)).for_each(|byte| *byte = b'_');
    }
}

/// Returns a descriptor's contribution to each of [`KINDS`].
fn hits_of(state: &DescriptorUsage, near_limit_per_million: u64) -> [u64; KINDS.len()] {
    let DescriptorUsage { cost, used_before, is_over, .. } = *state;
    let limit = u64::from(state.rate.quota);
    let used_after = used_before.saturating_add(cost);
    // A forecast or store failure can deny a request that is within the limit.
    let is_denied_early = is_over && used_after <= limit;
    let over = if is_denied_early { cost } else { used_after.saturating_sub(limit).min(cost) };
    let near_from = limit * near_limit_per_million / 1_000_000;
    let near = (used_after - over).saturating_sub(near_from.max(used_before));
    let (within, shadow) =
        if is_over { (0, if state.is_shadow { over } else { 0 }) } else { (cost, 0) };
    [cost, within, near, over, shadow]
}

#[cfg(test)]
mod tests {
    use tidegate_core::{
        policy::{Rate, TimeUnit},
        time::Micros,
    };

    use super::*;

    #[test]
    fn a_cost_is_split_at_the_ratio_and_at_the_limit() {
        for (used_before, cost, is_over, expected) in [
            (0, 8, false, [8, 8, 0, 0, 0]),
            (7, 3, false, [3, 3, 2, 0, 0]),
            (7, 5, true, [5, 0, 2, 2, 2]),
            (10, 1, true, [1, 0, 0, 1, 1]),
            (3, 1, true, [1, 0, 0, 1, 1]),
        ] {
            let rate = Rate { unit: TimeUnit::Hour, multiplier: 1, quota: 10 };
            let state = DescriptorUsage {
                name: "".into(),
                rate,
                is_over,
                is_shadow: true,
                is_quota: false,
                cost,
                used_before,
                remaining: 0,
                reset_after: Micros::ZERO,
            };
            assert_eq!(hits_of(&state, 800_000), expected, "{used_before} + {cost}");
        }
    }

    #[test]
    fn labels_match_envoyproxy_ratelimit() {
        let metrics = EnvoyMetrics::default();
        let mut name = Vec::new();
        metrics.turn_on(0);
        write_name(&mut name, "a.b", [("ip", b"10.1.2.3"), ("via", b"x|y:1")]);
        metrics.add(&name, [1, 0, 0, 0, 0]);
        let mut sample = MetricsSample::default();
        metrics.add_to(&mut sample);
        let text = sample.0;
        assert!(text.contains(r#"{domain="a.b",key1="ip_10_1_2_3",key2="via_x_y_1"} 1"#), "{text}");
    }

    #[test]
    fn client_labels_are_sanitized_and_bounded() {
        let metrics = EnvoyMetrics::default();
        let mut name = Vec::new();
        metrics.turn_on(0);
        for client in 0..MAX_SERIES + 5 {
            let value = format!("{client}\"}} 1\n\0");
            write_name(&mut name, "shop", [("user", value.as_bytes()), ("", b"")]);
            metrics.add(&name, [1, 0, 0, 0, 0]);
        }
        let mut sample = MetricsSample::default();
        metrics.add_to(&mut sample);
        let text = sample.0;
        assert!(text.contains("total_hits{domain=\"shop\",key1=\"user_7_} 1__\",key2=\"\"} 1\n"));
        assert!(text.contains("total_hits{domain=\"other\",key1=\"\",key2=\"\"} 5\n"));
        assert!(metrics.stats().contains("ratelimit.service.rate_limit.other.total_hits: 5\n"));
    }
}
