//! Every algorithm in the simulator, and what users expect of global buckets and sliding windows.

use std::path::Path;

use tidegate_sim::{report::RunReport, run, scenario::Scenario};

/// A limit of 300 units a second in three regions. `rest` has the other keys of the scenario.
#[track_caller]
fn simulate(algorithm: &str, consistency: &str, rest: &str) -> RunReport {
    let scope = match consistency {
        "region" => "scope = 'region'".into(),
        _ => format!("scope = 'global'\nconsistency = '{consistency}'"),
    };
    let text = format!(
        r#"
name = "{consistency} {algorithm}"
policies = """
[[policy]]
name = "api"
key = ["user"]
[[policy.limit]]
name = "second"
quota = 300
window = "1s"
algorithm = "{algorithm}"
{scope}
"""
topology.regions = ["eu", "us", "ap"]
{rest}
"#
    );
    let scenario =
        Scenario::parse(&text, "s.toml", Path::new(".")).unwrap_or_else(|error| panic!("{error}"));
    let report = run(&scenario, 1).expect("few windows");
    assert!(report.holds(), "{report}");
    report
}

#[test]
fn regional_limits_match_reference_algorithms() {
    for algorithm in
        ["token-bucket", "leaky-bucket", "sliding-window", "sliding-log", "concurrency"]
    {
        let report = simulate(
            algorithm,
            "region",
            "duration = '5s'\nload = [{ caller = 'user', per_second = 6000.0 }]",
        );
        assert!(report.admitted < report.offered * 9 / 10, "{report}");
        assert!(report.over.worst_pct < 0.5 && report.under.mean_pct < 1.0, "{report}");
    }
}

#[test]
fn global_bucket_repays_over_admission() {
    let load = "duration = '30s'\nload = [{ caller = 'user', multiple = 5.0 }]";
    let report = simulate("token-bucket", "eventual", load);
    assert!(report.admitted.abs_diff(31 * 300) < 150, "{report}");
}

#[test]
fn eventual_bucket_splits_rate_during_partition() {
    let partition = "duration = '30s'\nload = [{ caller = 'user', multiple = 3.0 }]\n\
               partition = [{ from = 'ap', to = '*', both_ways = true, start = '5s', end = '20s' }]";
    let eventual = simulate("token-bucket", "eventual", partition);
    // Each side keeps to its rate, so the bucket is empty when the partition heals, which allows one extra burst.
    // Another passes while the backlog is forgiven, and a third of one before the partition is detected.
    assert!(eventual.admitted.abs_diff(31 * 300) < 700, "{eventual}");
}

#[test]
fn light_usage_causes_no_transfers_or_denials() {
    // If `ap` had transferred its share away, it would deny requests during the partition.
    let loads = "duration = '25s'\nload = [\
                 { caller = 'user', per_second = 30.0, weights = { eu = 1.0 } },\
                 { caller = 'user', per_second = 60.0, weights = { ap = 1.0 }, start = '10s', end = '15s' }]\n\
                 partition = [{ from = 'ap', to = '*', both_ways = true, start = '9s', end = '15s' }]";
    let report = simulate("fixed-window", "strict", loads);
    assert_eq!(report.admitted, report.offered, "{report}");
}

#[test]
fn strict_limit_recovers_from_store_loss() {
    let loss = "duration = '20s'\nload = [{ caller = 'user', multiple = 3.0 }]\nstore_loss = [{ region = 'eu', at = '5s' }]";
    let report = simulate("fixed-window", "strict", loss);
    assert!(report.under.mean_pct < 4.0 && report.over.worst_pct == 0.0, "{report}");
}

#[test]
fn cost_above_regional_share_passes_on_advised_retry() {
    let part_admitted = |retry: &str| {
        let load = "duration = '300s'\nload = [{ caller = 'user', per_second = 0.1, cost = 250 }]";
        let report =
            simulate("fixed-window", "strict", &format!("retries = 3\nretry = '{retry}'\n{load}"));
        100.0 * report.admitted as f64 / report.offered as f64
    };
    // `Retry-After` has whole seconds, so that client returns in the next window, where the transfer no longer counts.
    let [soon, header, at_once] = ["if-soon", "retry-after", "at-once"].map(part_admitted);
    assert!(soon > 80.0 && header < 60.0 && at_once < 60.0, "{soon}, {header}, {at_once}");
}

#[test]
fn batches_preserve_rate_and_take_one_round_trip() {
    let load = "duration = '20s'\nstore.delay = '4ms'\nload = [{ caller = 'user', callers = 50, per_second = 500.0, batch = 10 }]";
    let report = simulate("token-bucket", "eventual", load);
    assert!(
        report.offered.is_multiple_of(10) && report.offered.abs_diff(10_000) < 1_000,
        "{report}"
    );
    assert!((3.9..4.1).contains(&report.latency.p50_ms), "{report}");
}

#[test]
fn zipf_pushes_top_callers_over_limit() {
    let denied = |zipf: f64| {
        let load = format!(
            "duration = '10s'\nload = [{{ caller = 'user', callers = 100, per_second = 1000.0, zipf = {zipf:?} }}]"
        );
        let report = simulate("fixed-window", "strict", &load);
        report.offered - report.admitted
    };
    assert_eq!(denied(0.0), 0);
    // The first caller has 61 % of the requests.
    assert!(denied(2.0).abs_diff(3_100) < 400, "{}", denied(2.0));
}
