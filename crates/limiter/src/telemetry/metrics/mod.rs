//! Metrics under their documented names. No label holds what a caller sent, unless a file of descriptors says so.

use std::{
    collections::{BTreeMap, HashSet},
    fmt,
    sync::Arc,
    time::Duration,
};

use arc_swap::ArcSwap;
use prometheus_client::{
    encoding::{EncodeLabelSet, EncodeLabelValue, LabelValueEncoder, text::encode_registry},
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::{Metric, Registry},
};
use tidegate_core::{
    check::{Decision, LimitVerdict, Reason},
    ids::LimitId,
    policy::{OnStoreFailure, Policy, PolicySet},
    store_guard::StoreFailure,
};

use super::sample::MetricsSample;
use traffic::RequestCounters;

pub use envoy::EnvoyMetrics;
pub use traffic::{LimitTraffic, RequestCounts};

mod envoy;
#[cfg(test)]
mod tests;
mod traffic;

/// Upper bounds of the histograms' buckets, in seconds.
const BUCKETS: [f64; 15] = [
    0.000_01, 0.000_025, 0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025,
    0.05, 0.1, 0.25, 1.0,
];

/// The operations of the store, by which its response times are labelled.
const STORE_OPS: [&str; 11] = [
    "check", "report", "usage", "heal", "grant", "settle", "refund", "hold", "merge", "refresh",
    "sweep",
];

/// The results of a limit's verdict on a check.
const RESULTS: [&str; 4] = ["allowed", "refused", "shadow_refused", "error"];

/// What a node counts about its work. Every method may be called from any thread.
pub struct Metrics {
    /// The metrics of Envoy's rate-limit service.
    pub envoy: EnvoyMetrics,
    registry: Registry,
    requests: Family<VerdictLabels, Counter>,
    exceeded: Family<LimitLabels, Counter>,
    near_limit: Family<LimitLabels, Counter>,
    check_seconds: Histogram,
    /// For each operation, how long the store took.
    store_seconds: [(&'static str, Histogram); STORE_OPS.len()],
    unmatched: Counter,
    anonymous: Family<PolicyLabels, Counter>,
    ambiguous: Family<HeaderLabels, Counter>,
    untrusted_forwarded: Counter,
    tokens: Family<TokenLabels, Counter>,
    spans: Family<SpanLabels, Counter>,
    coalesced: Counter,
    waited: Family<WaitLabels, Counter>,
    store_errors: Family<KindLabels, Counter>,
    reloads: Family<ReloadLabels, Counter>,
    certificate_reloads: Family<ReloadLabels, Counter>,
    policy_info: Family<HashLabels, Gauge>,
    /// Requests in all, and by policy. They are not exported.
    all_requests: RequestCounters,
    by_policy: Family<PolicyLabels, RequestCounters>,
    /// The counters of each limit in force, so that a check looks up a number, not labels.
    limits: ArcSwap<BTreeMap<LimitId, LimitCounters>>,
}

/// The result of a reload of the policies or the certificates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ReloadResult {
    /// The new ones are in force.
    Loaded,
    /// They are wrong; the old ones stay in force.
    Rejected,
}

impl EncodeLabelValue for ReloadResult {
    fn encode(&self, encoder: &mut LabelValueEncoder<'_>) -> fmt::Result {
        let word = match self {
            Self::Loaded => "loaded",
            Self::Rejected => "rejected",
        };
        EncodeLabelValue::encode(&word, encoder)
    }
}

/// What an ambiguous header says about a request that a gateway passes on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum HeaderMeaning {
    /// Its path.
    Route,
    /// Its method.
    Method,
    /// Who sent it.
    Identity,
}

impl HeaderMeaning {
    const ALL: [Self; 3] = [Self::Route, Self::Method, Self::Identity];
}

impl EncodeLabelValue for HeaderMeaning {
    fn encode(&self, encoder: &mut LabelValueEncoder<'_>) -> fmt::Result {
        let word = match self {
            Self::Route => "route",
            Self::Method => "method",
            Self::Identity => "identity",
        };
        EncodeLabelValue::encode(&word, encoder)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct WaitLabels {
    result: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct HeaderLabels {
    header: HeaderMeaning,
}

/// What the token of a client is worth.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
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

impl TokenResult {
    const ALL: [Self; 4] = [Self::Valid, Self::Missing, Self::Invalid, Self::Expired];
}

impl EncodeLabelValue for TokenResult {
    fn encode(&self, encoder: &mut LabelValueEncoder<'_>) -> fmt::Result {
        let word = match self {
            Self::Valid => "valid",
            Self::Missing => "missing",
            Self::Invalid => "invalid",
            Self::Expired => "expired",
        };
        EncodeLabelValue::encode(&word, encoder)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct TokenLabels {
    result: TokenResult,
}

/// What became of a finished span.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum SpanResult {
    /// The collector has taken it.
    Exported,
    /// The queue was full, or the collector has not taken it.
    Dropped,
}

impl EncodeLabelValue for SpanResult {
    fn encode(&self, encoder: &mut LabelValueEncoder<'_>) -> fmt::Result {
        let word = match self {
            Self::Exported => "exported",
            Self::Dropped => "dropped",
        };
        EncodeLabelValue::encode(&word, encoder)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct SpanLabels {
    result: SpanResult,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct VerdictLabels {
    policy: Arc<str>,
    limit: Arc<str>,
    /// The tier whose quantity applied; empty if it was that of no tier.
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

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct OpLabels {
    op: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct KindLabels {
    kind: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReloadLabels {
    result: ReloadResult,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct HashLabels {
    hash: String,
}

/// The counters of one limit.
struct LimitCounters {
    labels: LimitLabels,
    /// Of requests with the quantity of no tier, and then of each tier.
    by_tier: Vec<(Arc<str>, VerdictCounters)>,
    exceeded: Counter,
    near_limit: Counter,
    /// Requests without an identity, by the policy of this limit.
    anonymous: Counter,
    /// All requests of the policy of this limit.
    of_policy: RequestCounters,
}

/// A limit's verdicts on requests of one tier.
struct VerdictCounters {
    allowed: Counter,
    refused: Counter,
    shadow_refused: Counter,
    error: Counter,
}

impl Default for Metrics {
    fn default() -> Self {
        Self::new()
    }
}

impl Metrics {
    /// Everything at zero.
    pub fn new() -> Self {
        let mut registry = Registry::default();
        let all = &mut registry;
        // The library appends `_total` to the names of counters.
        let metrics = Self {
            envoy: EnvoyMetrics::new(),
            requests: declare(
                all,
                "rate_limit_requests",
                "Checks by limit and result",
                Family::default(),
            ),
            exceeded: declare(
                all,
                "rate_limit_exceeded",
                "Checks that exceeded a limit, shadow limits included",
                Family::default(),
            ),
            near_limit: declare(
                all,
                "rate_limit_near_limit",
                "Admitted checks after which at least 80 % of the limit was used",
                Family::default(),
            ),
            check_seconds: declare(
                all,
                "rate_limit_check_seconds",
                "Time to decide a check, including the store's time",
                histogram(),
            ),
            store_seconds: {
                let family = Family::new_with_constructor(histogram as fn() -> Histogram);
                let family = declare(
                    all,
                    "rate_limit_store_seconds",
                    "Time that the regional store took to answer a call",
                    family,
                );
                STORE_OPS.map(|op| (op, family.get_or_create_owned(&OpLabels { op })))
            },
            unmatched: declare(
                all,
                "tidegate_unmatched",
                "Checks to which no policy applied",
                Counter::default(),
            ),
            anonymous: declare(
                all,
                "tidegate_anonymous_requests",
                "Checks without any of the attributes that a policy counts callers by",
                Family::default(),
            ),
            ambiguous: declare(
                all,
                "tidegate_ambiguous_requests",
                "Requests from gateways refused because a header was given twice, or two headers differed",
                Family::default(),
            ),
            untrusted_forwarded: declare(
                all,
                "tidegate_untrusted_forwarded",
                "Requests whose X-Forwarded-For was ignored because the peer is not in identity.trusted_proxies",
                Counter::default(),
            ),
            tokens: declare(
                all,
                "tidegate_tokens",
                "Requests from gateways by what the token of their client is worth",
                Family::default(),
            ),
            spans: declare(
                all,
                "tidegate_spans",
                "Spans of sampled requests by what became of them",
                Family::default(),
            ),
            coalesced: declare(
                all,
                "tidegate_joint_checks",
                "Checks that shared one store call with other checks of the same records",
                Counter::default(),
            ),
            waited: declare(
                all,
                "tidegate_waited_checks",
                "Checks that waited for units from another region, by their answer",
                Family::default(),
            ),
            store_errors: declare(
                all,
                "tidegate_store_errors",
                "Calls to the regional store without a usable answer",
                Family::default(),
            ),
            reloads: declare(
                all,
                "tidegate_policy_reload",
                "Attempts to reload the policies",
                Family::default(),
            ),
            certificate_reloads: declare(
                all,
                "tidegate_certificate_reload",
                "Attempts to reload the certificates",
                Family::default(),
            ),
            policy_info: declare(
                all,
                "tidegate_policy_info",
                "The policies in force",
                Family::default(),
            ),
            all_requests: RequestCounters::default(),
            by_policy: Family::default(),
            limits: ArcSwap::default(),
            registry,
        };
        metrics.begin_at_zero();
        metrics
    }

    /// Creates every series whose labels are known: an alert on an increase misses the first event of a series that
    /// begins with it.
    fn begin_at_zero(&self) {
        for failure in StoreFailure::ALL {
            drop(self.store_errors.get_or_create(&KindLabels { kind: failure.name() }));
        }
        for header in HeaderMeaning::ALL {
            drop(self.ambiguous.get_or_create(&HeaderLabels { header }));
        }
        for result in TokenResult::ALL {
            drop(self.tokens.get_or_create(&TokenLabels { result }));
        }
        for result in [SpanResult::Exported, SpanResult::Dropped] {
            drop(self.spans.get_or_create(&SpanLabels { result }));
        }
        for result in [ReloadResult::Loaded, ReloadResult::Rejected] {
            drop(self.reloads.get_or_create(&ReloadLabels { result }));
            drop(self.certificate_reloads.get_or_create(&ReloadLabels { result }));
        }
    }

    /// Counts one check, once: the verdicts of its limits, and the time from its arrival to its decision.
    pub fn observe(&self, decision: &Decision, elapsed: Duration) {
        self.check_seconds.observe(elapsed.as_secs_f64());
        let failed = matches!(decision.reason, Some(Reason::StoreUnavailable | Reason::Overload));
        let limits = self.limits.load();
        let all = &self.all_requests;
        let result = if decision.allowed { &all.allowed } else { &all.refused };
        result.inc();
        let (mut policy, mut has_refused) = (None, false);
        for verdict in &decision.limits {
            // A check that was decided by replaced policies counts if its limit still exists. Otherwise it would reopen
            // an ended series for good.
            let Some(counters) = limits.get(&verdict.limit().id) else { continue };
            counters.count(verdict, failed);
            if decision.allowed && verdict.allowed && !failed && is_near_limit(verdict) {
                counters.near_limit.inc();
            }
            // Once for all limits of a policy.
            let is_first =
                policy.replace(&verdict.policy).is_none_or(|p| !Arc::ptr_eq(p, &verdict.policy));
            if is_first && verdict.is_anonymous {
                counters.anonymous.inc();
            }
            has_refused &= !is_first;
            if decision.allowed && is_first {
                counters.of_policy.allowed.inc();
            } else if !(decision.allowed || verdict.allowed || verdict.policy.shadow || has_refused)
            {
                has_refused = true;
                counters.of_policy.refused.inc();
            }
        }
    }

    /// Counts a check that no policy applied to.
    pub fn count_unmatched(&self) {
        self.unmatched.inc();
    }

    /// Counts a request that was refused because of an ambiguous header.
    pub fn ambiguous_request(&self, header: HeaderMeaning) {
        self.ambiguous.get_or_create(&HeaderLabels { header }).inc();
    }

    /// Counts a request whose `X-Forwarded-For` was ignored, since it came from no trusted proxy.
    pub fn untrusted_forwarded(&self) {
        self.untrusted_forwarded.inc();
    }

    /// Counts a request by what the token of its client is worth.
    pub fn count_token(&self, result: TokenResult) {
        self.tokens.get_or_create(&TokenLabels { result }).inc();
    }

    /// Counts the spans of which this became.
    pub fn spans(&self, result: SpanResult) -> Counter {
        self.spans.get_or_create(&SpanLabels { result }).clone()
    }

    /// Counts checks that shared one call to the store (request coalescing).
    pub fn count_coalesced(&self, checks: usize) {
        self.coalesced.inc_by(checks as u64);
    }

    /// Counts a check that has waited for units from another region.
    pub fn count_waited(&self, is_allowed: bool) {
        let result = if is_allowed { "allowed" } else { "refused" };
        self.waited.get_or_create(&WaitLabels { result }).inc();
    }

    /// Records how long the store took for `op`.
    pub fn store_answered(&self, op: &'static str, elapsed: Duration) {
        let known = self.store_seconds.iter().find(|(known, _)| *known == op);
        debug_assert!(known.is_some(), "{op} is not among STORE_OPS");
        if let Some((_, seconds)) = known {
            seconds.observe(elapsed.as_secs_f64());
        }
    }

    /// Counts a call to the store without a usable answer.
    pub fn store_failed(&self, failure: StoreFailure) {
        self.store_errors.get_or_create(&KindLabels { kind: failure.name() }).inc();
    }

    /// Counts a reload of the policies.
    pub fn policies_reloaded(&self, result: ReloadResult) {
        self.reloads.get_or_create(&ReloadLabels { result }).inc();
    }

    /// Counts a reload of the certificates.
    pub fn certificates_reloaded(&self, reload: &Result<bool, String>) {
        let result = match reload {
            Ok(false) => return,
            Ok(true) => ReloadResult::Loaded,
            Err(_) => ReloadResult::Rejected,
        };
        self.certificate_reloads.get_or_create(&ReloadLabels { result }).inc();
    }

    /// Exports which policies are in force, from the start and after each reload. Series of removed limits end, so that
    /// reloads do not pile them up.
    pub fn policies_in_force(&self, policies: &PolicySet) {
        self.policy_info.clear();
        self.policy_info.get_or_create(&HashLabels { hash: policies.hash.to_string() }).set(1);

        let mut counters = BTreeMap::new();
        for policy in policies.with_domains() {
            for limit in &policy.limits {
                counters.insert(limit.id, self.counters(policy, &limit.name));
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
                self.by_policy.remove(&labels);
            }
        }
    }

    /// Renders all metrics, and those in `sample`, in Prometheus' text format (version 0.0.4).
    pub fn render(&self, sample: MetricsSample) -> String {
        let mut others = Registry::default();
        others.register_collector(Box::new(sample));
        let mut text = String::new();
        encode_registry(&mut text, &self.registry)
            .and_then(|()| encode_registry(&mut text, &others))
            .expect("a string takes every text");
        let mut text = plain_text(&text);
        self.envoy.render(&mut text);
        text
    }

    /// The counters of a limit, created if need be.
    fn counters(&self, policy: &Policy, limit: &str) -> LimitCounters {
        let labels = LimitLabels { policy: (*policy.name).into(), limit: limit.into() };
        let of_tier = |tier: &str| {
            let tier: Arc<str> = tier.into();
            let [allowed, refused, shadow_refused, error] = RESULTS
                .map(|result| self.requests.get_or_create_owned(&labels.with(&tier, result)));
            (tier, VerdictCounters { allowed, refused, shadow_refused, error })
        };
        let tiers = policy.tiers.iter().map(|tier| &*tier.name);
        let by_tier = std::iter::once("").chain(tiers).map(of_tier).collect();
        let exceeded = self.exceeded.get_or_create_owned(&labels);
        let near_limit = self.near_limit.get_or_create_owned(&labels);
        let policy = PolicyLabels { policy: labels.policy.clone() };
        let anonymous = self.anonymous.get_or_create_owned(&policy);
        let of_policy = self.by_policy.get_or_create_owned(&policy);
        LimitCounters { labels, by_tier, exceeded, near_limit, anonymous, of_policy }
    }
}

impl LimitLabels {
    fn with(&self, tier: &Arc<str>, result: &'static str) -> VerdictLabels {
        let (policy, limit) = (self.policy.clone(), self.limit.clone());
        VerdictLabels { policy, limit, tier: Arc::clone(tier), result }
    }
}

impl LimitCounters {
    /// Counts one verdict; `failed`: the store did not answer.
    fn count(&self, verdict: &LimitVerdict, failed: bool) {
        // Only `degrade` compares with the known counts; the other modes answer without them.
        let unweighed = failed && verdict.policy.on_store_failure != OnStoreFailure::Degrade;
        let tier = verdict.policy.tier_of(verdict.index);
        let of_tier = self.by_tier[1..].iter().find(|(name, _)| **name == *tier);
        // A tier that new policies have removed counts with the rest.
        let counters = of_tier.map_or(&self.by_tier[0].1, |(_, counters)| counters);
        let result = match (unweighed, verdict.allowed, verdict.policy.shadow) {
            (true, ..) => &counters.error,
            (false, true, _) => &counters.allowed,
            (false, false, true) => &counters.shadow_refused,
            (false, false, false) => &counters.refused,
        };
        result.inc();
        if !unweighed && !verdict.allowed {
            self.exceeded.inc();
        }
    }
}

/// Whether at least 80 % of the limit is used: four times as much as remains.
fn is_near_limit(verdict: &LimitVerdict) -> bool {
    verdict.used >= verdict.remaining.saturating_mul(4)
}

/// Turns the library's OpenMetrics text into the older format, which every tool reads: there, a
/// counter is declared by the name that its samples bear, with `_total`.
fn plain_text(open_metrics: &str) -> String {
    let mut text = String::with_capacity(open_metrics.len() + 512);
    let mut lines = open_metrics.lines().peekable();
    while let Some(line) = lines.next() {
        let declared = match line.strip_prefix("# HELP ") {
            // The next line says of what type it is.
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

/// Registers a metric under its name and help text, and returns it.
fn declare<M: Metric + Clone>(registry: &mut Registry, name: &str, help: &str, metric: M) -> M {
    registry.register(name, help, metric.clone());
    metric
}

fn histogram() -> Histogram {
    Histogram::new(BUCKETS)
}
