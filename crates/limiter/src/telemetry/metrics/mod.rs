//! Prometheus metrics. Labels never contain client-supplied values, unless a descriptor file opts in.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
    time::Duration,
};

use arc_swap::ArcSwap;
use prometheus_client::{
    encoding::{EncodeLabelSet, text::encode_registry},
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::{Metric, Registry},
};
use tidegate_core::{
    check::{Decision, LimitVerdict, Reason},
    ids::LimitId,
    policy::{Algorithm, OnStoreFailure, Policy, PolicySet},
};

use super::{ProblemBoard, sample::MetricsSample};
use events::EventCounters;
use shed::ShedChecks;
use traffic::RequestCounters;

pub use envoy::EnvoyMetrics;
pub use events::{HeaderMeaning, ReloadResult, SpanResult, TokenResult};
pub(crate) use shed::Bottleneck;
pub use traffic::{LimitTraffic, RequestCounts};

mod envoy;
mod events;
mod shed;
#[cfg(test)]
mod tests;
mod traffic;

/// Upper bounds of the histograms' buckets, in seconds.
const BUCKETS: [f64; 15] = [
    0.000_01, 0.000_025, 0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025,
    0.05, 0.1, 0.25, 1.0,
];

/// Values of the `op` label on the store latency histogram.
const STORE_OPS: [&str; 10] = [
    "check",
    "report",
    "usage",
    "heal",
    "transfer",
    "settle",
    "refund",
    "merge",
    "refresh",
    "anti_entropy",
];

/// The results of a limit's verdict on a check.
const RESULTS: [&str; 4] = ["allowed", "denied", "shadow_denied", "error"];

/// The `limit` label shared by a policy's ad hoc limits, since clients can make up any number of names.
const AD_HOC_LABEL: &str = "(request)";

/// The ID under which a policy's ad hoc limits are counted.
fn ad_hoc_id(policy: &Policy) -> LimitId {
    LimitId::of(&[&*policy.id, AD_HOC_LABEL])
}

/// The ID and `limit` label of each of a policy's sets of counters.
fn counted_limits(policy: &Policy) -> impl Iterator<Item = (LimitId, &str)> {
    let configured = policy.limits.iter().map(|limit| (limit.id, &*limit.name));
    configured.chain(policy.request_limits.then(|| (ad_hoc_id(policy), AD_HOC_LABEL)))
}

/// A node's metrics. Safe to update from any thread.
pub struct Metrics {
    /// The metrics of Envoy's rate-limit service.
    pub envoy: EnvoyMetrics,
    /// The problems that tasks and requests have reported.
    pub problems: ProblemBoard,
    pub(crate) events: EventCounters,
    pub(crate) shed: ShedChecks,
    registry: Registry,
    degraded: Counter,
    requests: Family<VerdictLabels, Counter>,
    exceeded: Family<LimitLabels, Counter>,
    near_limit: Family<LimitLabels, Counter>,
    check_seconds: Histogram,
    /// For each operation, how long the store took.
    store_seconds: [(&'static str, Histogram); STORE_OPS.len()],
    anonymous: Family<PolicyLabels, Counter>,
    unknown_tiers: Family<PolicyLabels, Counter>,
    missing_anchors: Family<PolicyLabels, Counter>,
    policy_info: Family<[(&'static str, String); 1], Gauge>,
    /// Request counts, in total and by policy. Not exported to Prometheus.
    all_requests: RequestCounters,
    by_policy: Family<PolicyLabels, RequestCounters>,
    /// Counters for each active limit, keyed by ID to avoid label lookups on the hot path.
    limits: ArcSwap<BTreeMap<LimitId, LimitCounters>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct VerdictLabels {
    policy: Arc<str>,
    limit: Arc<str>,
    /// The tier whose quota applied, or empty for the default quota.
    tier: Arc<str>,
    result: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct LimitLabels {
    policy: Arc<str>,
    limit: Arc<str>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PolicyLabels {
    policy: Arc<str>,
}

/// The counters of one limit.
struct LimitCounters {
    labels: LimitLabels,
    /// The counters of each tier. The first are for requests without a tier.
    by_tier: Vec<(Arc<str>, VerdictCounters)>,
    exceeded: Counter,
    near_limit: Counter,
    /// Anonymous requests. Shared by all limits in the policy.
    anonymous: Counter,
    /// Requests with an unknown tier. Shared by all limits in the policy, as is `missing_anchors`.
    unknown_tiers: Counter,
    missing_anchors: Counter,
    /// Request counts for this limit's policy.
    of_policy: RequestCounters,
}

/// A limit's verdicts on requests of one tier, in the order of [`RESULTS`].
type VerdictCounters = [Counter; RESULTS.len()];

impl Default for Metrics {
    fn default() -> Self {
        Self::new()
    }
}

impl Metrics {
    /// Creates the metrics with all counters at zero.
    pub fn new() -> Self {
        let mut registry = Registry::default();
        let all = &mut registry;
        let check_seconds = histogram();
        let help = "Check latency, including store calls";
        all.register("rate_limit_check_seconds", help, check_seconds.clone());
        let by_op = Family::new_with_constructor(histogram as fn() -> Histogram);
        let store_seconds = STORE_OPS.map(|op| (op, by_op.get_or_create_owned(&[("op", op)])));
        let help = "Latency of calls to the regional store";
        all.register("rate_limit_store_seconds", help, by_op);
        // The library appends `_total` to the names of counters.
        Self {
            envoy: EnvoyMetrics::default(),
            problems: ProblemBoard::default(),
            events: EventCounters::default(),
            shed: ShedChecks::default(),
            degraded: declare(
                all,
                "tidegate_degraded_checks",
                "Checks decided without the store, because of an outage or overload",
            ),
            requests: declare(all, "rate_limit_requests", "Checks by limit and result"),
            exceeded: declare(
                all,
                "rate_limit_exceeded",
                "Checks that exceeded a limit, shadow limits included",
            ),
            near_limit: declare(
                all,
                "rate_limit_near_limit",
                "Admitted checks after which at least 80 % of the limit was used",
            ),
            anonymous: declare(
                all,
                "tidegate_anonymous_requests",
                "Checks that have none of a policy's key attributes",
            ),
            unknown_tiers: declare(
                all,
                "tidegate_unknown_tiers",
                "Checks and reports with a tier that is unknown to a policy with tiers",
            ),
            missing_anchors: declare(
                all,
                "tidegate_missing_anchors",
                "Checks and reports that were rejected, and checks that a shadow limit skipped, for lack of a valid billing date",
            ),
            policy_info: declare(all, "tidegate_policy_info", "The active policies"),
            check_seconds,
            store_seconds,
            all_requests: RequestCounters::default(),
            by_policy: Family::default(),
            limits: ArcSwap::default(),
            registry,
        }
    }

    /// Records a check's verdicts and latency. Call it once per check.
    pub fn observe(&self, decision: &Decision, elapsed: Duration) {
        self.check_seconds.observe(elapsed.as_secs_f64());
        let failed = decision.degraded;
        if failed {
            self.degraded.inc();
        }
        if decision.reason == Some(Reason::Overload) {
            self.shed.record(decision);
        }

        let limits = self.limits.load();
        let all = &self.all_requests;
        let result = if decision.allowed { &all.allowed } else { &all.denied };
        result.inc();
        let mut policy = None;
        let mut has_denied = false;
        for verdict in &decision.limits {
            let id = verdict.limit().id;
            let id = if id.is_ad_hoc() { ad_hoc_id(&verdict.policy) } else { id };
            // Skip limits that a reload has removed, or their series would be recreated and never cleaned up.
            let Some(counters) = limits.get(&id) else { continue };
            counters.count(verdict, failed);
            if decision.allowed && verdict.allowed && !failed && is_near_limit(verdict) {
                counters.near_limit.inc();
            }
            // Count once per policy, not once per limit.
            let name = &counters.labels.policy;
            let is_first = policy.replace(name) != Some(name);
            if is_first && verdict.is_anonymous {
                counters.anonymous.inc();
            }
            has_denied &= !is_first;
            if decision.allowed && is_first {
                counters.of_policy.allowed.inc();
            } else if !(decision.allowed || verdict.allowed || verdict.policy.shadow || has_denied)
            {
                has_denied = true;
                counters.of_policy.denied.inc();
            }
        }
    }

    /// Counts a call that matches no descriptor, and so gets no decision to [observe](Self::observe).
    pub(crate) fn observe_unmatched(&self) {
        self.events.unmatched.inc();
        self.all_requests.allowed.inc();
    }

    /// Counts a report to ad hoc limits as an allowed request. Adapters send these instead of checks when only their
    /// library knows the quota, so the verdicts mean nothing. Other reports follow a check that was already counted.
    pub(crate) fn observe_report(&self, decision: &Decision) {
        let limits = self.limits.load();
        let mut policy = None;
        for verdict in decision.limits.iter().filter(|verdict| verdict.limit().id.is_ad_hoc()) {
            let id = ad_hoc_id(&verdict.policy);
            let Some(counters) = limits.get(&id) else { continue };
            let (_, [allowed, _, _, error]) = &counters.by_tier[0];
            let result = if decision.degraded { error } else { allowed };
            result.inc();
            if policy.replace(id) != Some(id) {
                counters.of_policy.allowed.inc();
            }
        }
        if policy.is_some() {
            self.all_requests.allowed.inc();
        }
    }

    /// Counts a request whose tier is not defined in the limit's policy.
    pub(crate) fn unknown_tier(&self, limit: LimitId) {
        self.count_traffic_fault(super::TrafficFault::UnknownTier);
        if let Some(counters) = self.limits.load().get(&limit) {
            counters.unknown_tiers.inc();
        }
    }

    /// Counts a request that has no valid anchor date for a limit.
    pub(crate) fn missing_anchor(&self, limit: LimitId) {
        if let Some(counters) = self.limits.load().get(&limit) {
            counters.missing_anchors.inc();
        }
    }

    /// Counts a request that was rejected because it lacks the key of a billed limit's policy.
    pub(crate) fn missing_key(&self, limit: LimitId) {
        if let Some(counters) = self.limits.load().get(&limit) {
            counters.anonymous.inc();
        }
    }

    /// Records how long the store took for `op`.
    pub(crate) fn record_store_latency(&self, op: &'static str, elapsed: Duration) {
        let known = self.store_seconds.iter().find(|(known, _)| *known == op);
        debug_assert!(known.is_some(), "{op} is not among STORE_OPS");
        if let Some((_, seconds)) = known {
            seconds.observe(elapsed.as_secs_f64());
        }
    }

    /// Registers the active policies at startup and after each reload. Series for removed limits are deleted so that
    /// they don't accumulate.
    pub(crate) fn set_active_policies(&self, policies: &PolicySet) {
        self.policy_info.clear();
        self.policy_info.get_or_create(&[("hash", policies.hash.to_string())]).set(1);
        self.shed.set_active_policies(policies);

        let mut counters = BTreeMap::new();
        for policy in policies.with_domains() {
            for (id, name) in counted_limits(policy) {
                counters.insert(id, self.counters(policy, name));
            }
        }
        let live: HashSet<LimitLabels> = counters.values().map(|c| c.labels.clone()).collect();
        let before = self.limits.swap(Arc::new(counters));
        let live_policies: HashSet<&Arc<str>> = live.iter().map(|labels| &labels.policy).collect();
        for gone in before.values().filter(|counters| !live.contains(&counters.labels)) {
            self.exceeded.remove(&gone.labels);
            self.near_limit.remove(&gone.labels);
            for (tier, _) in &gone.by_tier {
                for result in RESULTS {
                    self.requests.remove(&gone.labels.with(tier, result));
                }
            }
            if !live_policies.contains(&gone.labels.policy) {
                let labels = PolicyLabels { policy: gone.labels.policy.clone() };
                self.anonymous.remove(&labels);
                self.unknown_tiers.remove(&labels);
                self.missing_anchors.remove(&labels);
                self.by_policy.remove(&labels);
            }
        }
    }

    /// Renders all metrics, and those in `sample`, in Prometheus' text format (version 0.0.4).
    pub fn render(&self, mut sample: MetricsSample) -> String {
        let mut text = String::new();
        encode_registry(&mut text, &self.registry).expect("a string takes every text");
        self.events.add_to(&mut sample);
        self.shed.add_to(&mut sample);
        self.envoy.add_to(&mut sample);
        plain_text(&text) + &sample.0
    }

    /// Returns a limit's counters, creating them if necessary.
    fn counters(&self, policy: &Policy, limit: &str) -> LimitCounters {
        let labels = LimitLabels { policy: (*policy.name).into(), limit: limit.into() };
        let of_tier = |tier: &str| {
            let tier: Arc<str> = tier.into();
            let counter = |result| self.requests.get_or_create_owned(&labels.with(&tier, result));
            let counters = RESULTS.map(counter);
            (tier, counters)
        };
        let tiers = policy.tiers.iter().map(|tier| &*tier.name);
        let by_tier = std::iter::once("").chain(tiers).map(of_tier).collect();
        let exceeded = self.exceeded.get_or_create_owned(&labels);
        let near_limit = self.near_limit.get_or_create_owned(&labels);
        let policy = PolicyLabels { policy: labels.policy.clone() };
        let anonymous = self.anonymous.get_or_create_owned(&policy);
        let unknown_tiers = self.unknown_tiers.get_or_create_owned(&policy);
        let missing_anchors = self.missing_anchors.get_or_create_owned(&policy);
        let of_policy = self.by_policy.get_or_create_owned(&policy);
        LimitCounters {
            labels,
            by_tier,
            exceeded,
            near_limit,
            anonymous,
            unknown_tiers,
            missing_anchors,
            of_policy,
        }
    }
}

impl LimitLabels {
    fn with(&self, tier: &Arc<str>, result: &'static str) -> VerdictLabels {
        let policy = self.policy.clone();
        let limit = self.limit.clone();
        VerdictLabels { policy, limit, tier: Arc::clone(tier), result }
    }
}

impl LimitCounters {
    /// Counts one verdict. `failed` is true if the store did not respond.
    fn count(&self, verdict: &LimitVerdict, failed: bool) {
        // Only `degrade` decides from cached usage. The other modes count as errors.
        let has_counts = verdict.limit().algorithm != Algorithm::Concurrency;
        let is_error =
            failed && !(has_counts && verdict.on_store_failure == OnStoreFailure::Degrade);
        let (policy, index) = verdict.policy.without_credit(verdict.index);
        let tier = policy.tier_of(index);
        let of_tier = self.by_tier[1..].iter().find(|(name, _)| **name == *tier);
        // A tier removed by a reload is counted under the default.
        let (_, [allowed, denied, shadow_denied, error]) = of_tier.unwrap_or(&self.by_tier[0]);
        let result = match (is_error, verdict.allowed, verdict.policy.shadow) {
            (true, ..) => error,
            (false, true, _) => allowed,
            (false, false, true) => shadow_denied,
            (false, false, false) => denied,
        };
        result.inc();
        if !is_error && !verdict.allowed {
            self.exceeded.inc();
        }
    }
}

/// Whether at least 80 % of the limit is used: four times as much as remains.
fn is_near_limit(verdict: &LimitVerdict) -> bool {
    verdict.used >= verdict.remaining.saturating_mul(4)
}

/// Converts OpenMetrics text to the more widely supported Prometheus format, in which counter declarations include the
/// `_total` suffix. The library's own encoder for that format would rename buckets, as from `le="1.0"` to `le="1"`.
fn plain_text(open_metrics: &str) -> String {
    let mut text = String::with_capacity(open_metrics.len() + 512);
    let mut lines = open_metrics.lines().peekable();
    while let Some(line) = lines.next() {
        let declared = match line.strip_prefix("# HELP ") {
            // The metric type is on the next line.
            Some(help) => {
                lines.peek().is_some_and(|next| next.ends_with(" counter")).then_some(help)
            }
            None => line.strip_prefix("# TYPE ").filter(|kind| kind.ends_with(" counter")),
        };
        match declared.and_then(|rest| rest.split_once(' ')) {
            Some((name, rest)) => text.extend([&line[..7], name, "_total ", rest, "\n"]),
            None => text.extend([line, "\n"]),
        }
    }
    text
}

/// Registers a new metric under its name and help text, and returns it.
fn declare<M: Metric + Clone + Default>(registry: &mut Registry, name: &str, help: &str) -> M {
    let metric = M::default();
    registry.register(name, help, metric.clone());
    metric
}

fn histogram() -> Histogram {
    Histogram::new(BUCKETS)
}
