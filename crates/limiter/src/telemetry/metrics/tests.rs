//! Metrics, by the names and labels that a scrape sees.

use tidegate_core::{
    ids::Caller,
    policy::{Algorithm, Consistency, Enforcement, Limit, Policy, Scope},
    store_guard::StoreFailure,
    time::{Micros, Window, WindowId},
};

use super::*;

fn policies(names: &[(&str, bool)]) -> PolicySet {
    let policy = |(name, shadow): &(&str, bool)| {
        let limit = Limit {
            name: "hourly".into(),
            quota: 10,
            unit: None,
            window: Window::new(Micros::from_secs(3600)).unwrap(),
            anchor: None,
            algorithm: Algorithm::FixedWindow,
            scope: Scope::Global,
            consistency: Consistency::Eventual,
            wait: Micros::ZERO,
            ban: None,
            explicit_id: None,
            notify: [].into(),
            billed: false,
            headers: true,
            keeps_days: false,
            free_statuses: [].into(),
            enforcement: Enforcement::Deny,
            id: LimitId::of(&[name, "hourly"]),
        };
        let mut policy = tidegate_core::policy::PolicyDefinition::new(name, vec![limit]);
        policy.key = vec![vec!["api_key".into()]];
        policy.shadow = *shadow;
        if *shadow {
            policy.on_store_failure = OnStoreFailure::Open;
        }
        Arc::new(Policy::from(policy))
    };
    let policies: Vec<_> = names.iter().map(policy).collect();
    let mut set = PolicySet::new(policies);
    set.hash = "00112233aabbccdd".into();
    set
}

/// Returns a decision over every limit in `set`, in which the policies in `full` deny.
fn decision(set: &PolicySet, full: &[&str], reason: Option<Reason>) -> Decision {
    let verdict = |policy: &Arc<Policy>| {
        let mut verdict = LimitVerdict::new(policy.clone(), 0, Caller([1, 2]));
        verdict.cost = 1;
        verdict.window_id = WindowId(1);
        verdict.allowed = !full.contains(&&*policy.name);
        verdict.used = 1;
        verdict.remaining = 9;
        verdict.reset_after = Micros::from_secs(1);
        verdict
    };
    let limits: Vec<_> = set.policies.iter().map(verdict).collect();
    let binding = (!limits.is_empty()).then_some(0);
    let mut decision = Decision::unlimited();
    decision.reason = reason;
    decision.degraded = matches!(reason, Some(Reason::StoreUnavailable | Reason::Overload));
    decision.binding = binding;
    decision.limits = limits;
    decision
}

fn lines(metrics: &Metrics, sample: MetricsSample) -> HashSet<String> {
    metrics.render(sample).lines().map(str::to_owned).collect()
}

#[track_caller]
fn assert_has(lines: &HashSet<String>, line: &str) {
    assert!(lines.contains(line), "{line} is missing in {lines:#?}");
}

#[test]
fn verdicts_are_counted_by_policy_and_limit() {
    let metrics = Metrics::new();
    let set = policies(&[("api", false), ("trial", true)]);
    metrics.set_active_policies(&set);
    let took = Duration::from_micros(60);
    metrics.observe(&decision(&set, &[], None), took);
    metrics.observe(&decision(&set, &["api", "trial"], Some(Reason::Limit)), took);
    metrics.observe(&decision(&set, &["trial"], None), took);
    // Without the store, `trial` admits, and `api` decides by the known counts.
    metrics.observe(&decision(&set, &[], Some(Reason::StoreUnavailable)), took);
    metrics.observe(&decision(&set, &["api"], Some(Reason::Overload)), took);
    metrics.observe(&decision(&policies(&[]), &[], None), took);
    metrics.events.unmatched.inc();

    let lines = lines(&metrics, MetricsSample::default());
    for (policy, result, count) in [
        ("api", "allowed", 3),
        ("api", "denied", 2),
        ("api", "shadow_denied", 0),
        ("api", "error", 0),
        ("trial", "allowed", 1),
        ("trial", "denied", 0),
        ("trial", "shadow_denied", 2),
        ("trial", "error", 2),
    ] {
        let labels = format!(r#"policy="{policy}",limit="hourly",tier="",result="{result}""#);
        assert_has(&lines, &format!("rate_limit_requests_total{{{labels}}} {count}"));
    }
    assert_has(&lines, r#"rate_limit_exceeded_total{policy="api",limit="hourly"} 2"#);
    assert_has(&lines, r#"rate_limit_exceeded_total{policy="trial",limit="hourly"} 2"#);
    assert_has(&lines, "tidegate_unmatched_total 1");
    assert_has(&lines, "rate_limit_check_seconds_count 6");
    assert_has(&lines, r#"rate_limit_check_seconds_bucket{le="0.00005"} 0"#);
    assert_has(&lines, r#"rate_limit_check_seconds_bucket{le="0.0001"} 6"#);
    assert_has(&lines, r#"tidegate_policy_info{hash="00112233aabbccdd"} 1"#);
}

#[test]
fn shed_checks_are_counted_once_per_policy() {
    let metrics = Metrics::new();
    metrics.set_active_policies(&policies(&[("api", false), ("paid", false)]));
    // Like Envoy's descriptors, these are two limits under one policy name.
    let matched = policies(&[("api", false), ("api", false)]);
    for reason in [None, Some(Reason::StoreUnavailable), Some(Reason::Overload)] {
        metrics.observe(&decision(&matched, &[], reason), Duration::ZERO);
    }
    assert_eq!(metrics.shed.attribute(Bottleneck::Redis), [("api".to_owned(), 1)]);
    assert!(metrics.shed.attribute(Bottleneck::Node).is_empty());

    let lines = lines(&metrics, MetricsSample::default());
    assert_has(&lines, "tidegate_degraded_checks_total 2");
    assert_has(&lines, r#"tidegate_shed_checks_total{policy="api",bottleneck="redis"} 1"#);
    assert_has(&lines, r#"tidegate_shed_checks_total{policy="api",bottleneck="node"} 0"#);
    assert_has(&lines, r#"tidegate_shed_checks_total{policy="paid",bottleneck="redis"} 0"#);
}

#[test]
fn near_limit_starts_at_80_percent() {
    let metrics = Metrics::new();
    let set = policies(&[("api", false)]);
    metrics.set_active_policies(&set);
    for used in 0..=10 {
        let mut decision = decision(&set, &[], None);
        decision.limits[0].used = used;
        decision.limits[0].remaining = 10 - used;
        metrics.observe(&decision, Duration::ZERO);
    }
    // This request was denied by another limit.
    let mut denied = decision(&set, &[], Some(Reason::Limit));
    (denied.allowed, denied.limits[0].remaining) = (false, 0);
    metrics.observe(&denied, Duration::ZERO);
    let lines = lines(&metrics, MetricsSample::default());
    assert_has(&lines, r#"rate_limit_near_limit_total{policy="api",limit="hourly"} 3"#);
}

#[test]
fn reload_drops_only_series_of_removed_limits() {
    let metrics = Metrics::new();
    let before = policies(&[("old", false), ("kept", false)]);
    metrics.set_active_policies(&before);
    metrics.observe(&decision(&before, &["old", "kept"], None), Duration::ZERO);
    metrics.set_active_policies(&policies(&[("kept", false), ("new", false)]));
    let text = metrics.render(MetricsSample::default());
    assert!(!text.contains(r#"policy="old""#), "{text}");
    assert!(text.contains(r#"rate_limit_exceeded_total{policy="kept",limit="hourly"} 1"#));
    assert!(text.contains(r#"rate_limit_exceeded_total{policy="new",limit="hourly"} 0"#));
    // A check that was in flight during the reload is still counted.
    metrics.observe(&decision(&before, &["kept"], None), Duration::ZERO);
    let lines = lines(&metrics, MetricsSample::default());
    assert_has(&lines, r#"rate_limit_exceeded_total{policy="kept",limit="hourly"} 2"#);
}

#[test]
fn the_store_and_reloads_are_counted() {
    let metrics = Metrics::new();
    metrics.record_store_latency("check", Duration::from_millis(2));
    metrics.store_failed(StoreFailure::Timeout);
    metrics.policies_reloaded(ReloadResult::Loaded);
    metrics.policies_reloaded(ReloadResult::Rejected);
    let lines = lines(&metrics, MetricsSample::default());
    assert_has(&lines, r#"rate_limit_store_seconds_count{op="check"} 1"#);
    assert_has(&lines, r#"rate_limit_store_seconds_bucket{le="0.0025",op="check"} 1"#);
    assert_has(&lines, r#"tidegate_store_errors_total{kind="timeout"} 1"#);
    assert_has(&lines, r#"tidegate_policy_reload_total{result="loaded"} 1"#);
    assert_has(&lines, r#"tidegate_policy_reload_total{result="rejected"} 1"#);
}

#[test]
fn counts_gateway_request_errors() {
    let metrics = Metrics::new();
    metrics.ambiguous_request(HeaderMeaning::Route);
    metrics.count_traffic_fault(crate::telemetry::TrafficFault::UntrustedGateway);
    metrics.count_token(TokenResult::Expired);
    let lines = lines(&metrics, MetricsSample::default());
    assert_has(&lines, r#"tidegate_ambiguous_requests_total{header="route"} 1"#);
    assert_has(&lines, r#"tidegate_ambiguous_requests_total{header="method"} 0"#);
    assert_has(&lines, r#"tidegate_ambiguous_requests_total{header="identity"} 0"#);
    assert_has(&lines, "tidegate_untrusted_forwarded_total 1");
    for (result, count) in [("valid", 0), ("missing", 0), ("invalid", 0), ("expired", 1)] {
        assert_has(&lines, &format!("tidegate_tokens_total{{result=\"{result}\"}} {count}"));
    }
}

#[test]
fn renders_sampled_metrics() {
    let mut sample = MetricsSample::default();
    sample.gauge("tidegate_cached_records", "Records in the cache", 9_usize);
    sample.gauge("tidegate_clock_skew_seconds", "How far the clock is ahead", -0.75);
    sample.counter("tidegate_lost_units", "Units that were lost", 16);
    sample.gauges("tidegate_table_bytes", "Memory", [([("table", "peers")], 24_u64)]);
    let labels = [("region", "us"), ("node", "us-0")];
    sample.counters("tidegate_peer_frames", "Frames", [(labels, 4)]);
    sample.gauges("tidegate_policy_source_up", "Up", [([("source", "a\\b\"\n")], true)]);
    let lines = lines(&Metrics::new(), sample);
    assert_has(&lines, r#"tidegate_policy_source_up{source="a\\b\"\n"} 1"#);
    assert_has(&lines, "# HELP tidegate_cached_records Records in the cache.");
    assert_has(&lines, "tidegate_cached_records 9");
    assert_has(&lines, "tidegate_clock_skew_seconds -0.75");
    assert_has(&lines, "tidegate_lost_units_total 16");
    assert_has(&lines, r#"tidegate_table_bytes{table="peers"} 24"#);
    assert_has(&lines, r#"tidegate_peer_frames_total{region="us",node="us-0"} 4"#);
}

#[test]
fn renders_valid_prometheus_text() {
    let metrics = Metrics::new();
    metrics.set_active_policies(&policies(&[("api", false)]));
    let mut sample = MetricsSample::default();
    sample.counters("tidegate_frames_dropped", "Frames", [([("reason", "late")], 1)]);
    sample.gauge("tidegate_cached_records", "Records in the cache", 1_u64);
    let mut families = HashSet::new();
    let mut helped = None;
    let mut declared = "";
    let text = metrics.render(sample);
    for line in text.lines() {
        if let Some(help) = line.strip_prefix("# HELP ") {
            helped = help.split(' ').next();
        } else if let Some(family) = line.strip_prefix("# TYPE ") {
            let (name, _) = family.split_once(' ').expect("name and type");
            assert_eq!(helped, Some(name));
            assert!(families.insert(family.to_owned()), "{family} is declared twice");
            declared = name;
        } else {
            let (series, value) = line.rsplit_once(' ').expect("name and value");
            assert!(value.parse::<f64>().is_ok(), "{line}");
            assert!(!series.contains("{}"), "{line}");
            let name = series.split('{').next().unwrap();
            let suffix = name.strip_prefix(declared).expect("samples follow their declaration");
            assert!(["", "_sum", "_count", "_bucket"].contains(&suffix), "{line}");
        }
    }
    assert!(families.contains("rate_limit_requests_total counter"));
    assert!(families.contains("tidegate_frames_dropped_total counter"));
    assert!(families.contains("rate_limit_check_seconds histogram"));
    assert!(families.contains("tidegate_cached_records gauge"));
}

#[test]
fn denials_are_per_policy_and_survive_reload() {
    let metrics = Metrics::new();
    let set = policies(&[("a", false), ("b", false)]);
    metrics.set_active_policies(&set);
    metrics.observe(&decision(&set, &[], None), Duration::ZERO);
    let mut denial = decision(&set, &["b"], Some(Reason::Limit));
    denial.allowed = false;
    // Two limits in the same policy deny.
    denial.limits.push(denial.limits[1].clone());
    metrics.observe(&denial, Duration::ZERO);
    metrics.set_active_policies(&set);

    let counts = |allowed, denied| RequestCounts { allowed, denied };
    assert_eq!(metrics.all_requests(), counts(1, 1));
    assert_eq!(metrics.requests_of(&set.policies[0]), counts(1, 0));
    assert_eq!(metrics.requests_of(&set.policies[1]), counts(1, 1));
    let hourly = LimitTraffic { name: "hourly".into(), checks: 2, near: 0, exceeded: 0 };
    assert_eq!(metrics.limits_of(&set.policies[0]), [hourly]);
}

#[test]
fn ad_hoc_limits_share_one_series_per_policy() {
    let set = PolicySet::parse("[[policy]]\nname = 'p'\nkey = []\nrequest_limits = true").unwrap();
    let limits = ["a", "b"].map(|name| {
        let mut limit = crate::RequestLimit::new(name, 10);
        limit.window = Some("1m".into());
        limit
    });
    let resolved = PolicySet::new(set.resolve_limits(&[], &limits).unwrap());
    let metrics = Metrics::new();
    metrics.set_active_policies(&set);
    metrics.observe(&decision(&resolved, &[], None), Duration::ZERO);

    let shared = LimitTraffic { name: "(request)".into(), checks: 2, near: 0, exceeded: 0 };
    assert_eq!(metrics.limits_of(&set.policies[0]), [shared]);
    assert_eq!(metrics.requests_of(&set.policies[0]).allowed, 1);

    metrics.observe_report(&decision(&resolved, &[], None));
    assert_eq!(metrics.requests_of(&set.policies[0]).allowed, 2);
}
