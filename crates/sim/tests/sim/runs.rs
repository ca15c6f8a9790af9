//! End-to-end runs: reproducibility, expected algorithm behavior and the bundled scenarios.

use std::{
    fs,
    path::{Path, PathBuf},
};

use tidegate_sim::{
    console::json_line,
    report::RunReport,
    run,
    scenario::{Scenario, Variants},
    source::ScenarioSource,
};

fn dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../config/scenarios")
}

/// A shipped scenario with some of its text replaced.
fn shipped(name: &str, changes: &[(&str, &str)]) -> Scenario {
    let mut text = fs::read_to_string(dir().join(name)).expect("it is shipped");
    for (from, to) in changes {
        assert!(text.contains(from), "{name} no longer says {from:?}");
        text = text.replace(from, to);
    }
    Scenario::parse(&text, name, &dir()).expect("a good scenario")
}

fn result(scenario: &Scenario, seed: u64) -> RunReport {
    run(scenario, seed).expect("a small scenario")
}

fn assert_holds(report: &RunReport) {
    assert!(report.holds(), "{report}");
    assert!(report.convergence_ms.is_some(), "{report}");
}

#[test]
fn runs_are_deterministic_per_seed() {
    let faulty = shipped("store-faults.toml", &[("windows = 30", "windows = 17")]);
    let first = result(&faulty, 7);
    let again = result(&faulty, 7);
    let other = result(&faulty, 8);
    assert_eq!(first, again);
    assert_eq!(json_line(&first), json_line(&again));
    assert_ne!(first.trace_hash, other.trace_hash);
    assert_eq!(first.trace_hash.len(), 16);
}

#[test]
fn outcomes_sum_to_offered_requests() {
    let report = result(&shipped("restart.toml", &[]), 5);
    for region in report.regions.values() {
        let completed = region.admitted + region.denied;
        assert_eq!(region.offered, completed + region.unanswered);
    }
    assert!(report.regions["eu-west"].unanswered > 0, "{report}");
    assert_eq!(report.regions["us-east"].unanswered, 0, "{report}");
}

#[test]
fn partition_over_admits_slightly_and_heals() {
    let report = result(&shipped("cut-and-heal.toml", &[]), 5);
    assert_holds(&report);
    // Each side keeps to its share. Spending the whole remainder would exceed the limit by a third.
    assert!((0.5..5.0).contains(&report.over.worst_pct), "{report}");
    let converged = report.convergence_ms.expect("it held");
    assert!((100.0..1_000.0).contains(&converged), "a handshake and a gossip period: {report}");
}

#[test]
fn resends_changes_lost_in_partition() {
    // Callers are so infrequent that most counts lost in the partition never change again.
    let changes = [
        ("quota = 6000", "quota = 6"),
        ("caller = \"api_key\"", "caller = \"api_key\"\ncallers = 300"),
    ];
    assert_holds(&result(&shipped("cut-and-heal.toml", &changes), 5));
}

#[test]
fn survives_restarts_and_store_faults() {
    for seed in [1, 2] {
        assert_holds(&result(&shipped("restart.toml", &[]), seed));
        let short = shipped("store-faults.toml", &[("windows = 30", "windows = 18")]);
        assert_holds(&result(&short, seed));
    }
}

#[test]
fn multi_node_regions_enforce_regional_limits_exactly() {
    let text = r#"
name = "two by two"
windows = 6
warm_up = 1
policies = """
[[policy]]
name = "api"
key = ["user"]
[[policy.limit]]
name = "all"
quota = 200
window = "1s"
algorithm = "fixed-window"
scope = "global"
consistency = "eventual"
[[policy.limit]]
name = "here"
quota = 120
window = "1s"
algorithm = "fixed-window"
scope = "region"
"""
[topology]
regions = ["eu", "us"]
nodes_per_region = 2
duplication = 0.1
[store]
delay = "1ms"
[[load]]
caller = "user"
callers = 5
multiple = 2.0
split = "80/20"
"#;
    let scenario = Scenario::parse(text, "test", Path::new(".")).expect("a good scenario");
    let report = result(&scenario, 1);
    assert_holds(&report);
    let accuracy = |name: &str| {
        report.limits.iter().find(|limit| limit.name == name).expect("it is measured").accuracy
    };
    assert_eq!(accuracy("api/here").windows, 5 * 5 * 2, "windows, callers and regions");
    assert_eq!(accuracy("api/here").over.worst_pct, 0.0, "regional limits are exact");
    assert_eq!(accuracy("api/all").windows, 5 * 5);
}

#[test]
fn lost_frames_are_sent_again() {
    let changes =
        [("loss = 0.0", "loss = 0.2"), ("windows = 30", "windows = 8\nconverge_within = \"1s\"")];
    let report = result(&shipped("three-regions.toml", &changes), 4);
    assert_holds(&report);
}

#[test]
fn killed_lease_clients_exceed_only_eventual_limits() {
    let partition = "[[partition]]\nfrom = \"eu\"\nto = \"*\"\nboth_ways = true\nstart = \"15s\"\nend = \"27s\"\n[[load]]";
    let run = |changes: &[_]| {
        let report = result(&shipped("leases.toml", changes), 1);
        assert_holds(&report);
        assert!(report.leased > report.admitted / 3, "{report}");
        report
    };
    let killed_often = ("\"20s\"", "\"3s\"");
    let strict = run(&[killed_often, ("[[load]]", partition)]);
    assert!(strict.over.worst_pct == 0.0 && strict.under.mean_pct > 1.0, "{strict}");
    let eventual = run(&[killed_often, ("\"strict\"", "\"eventual\"")]);
    assert!(eventual.over.worst_pct > 0.5, "{eventual}");
    let alive = run(&[(", lifetime = \"20s\"", "")]);
    assert!(alive.over.worst_pct == 0.0 && alive.under.mean_pct < 0.5, "{alive}");
}

#[test]
fn bundled_scenarios_are_valid() {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir()).expect("scenarios are shipped") {
        let path = entry.expect("a readable folder").path();
        let name = path.file_name().expect("a file").to_string_lossy().into_owned();
        if ["compare.toml", "customers.toml"].contains(&&*name) {
            let variants = Variants::load(&path).unwrap_or_else(|error| panic!("{error}"));
            assert!(variants.all.len() >= 2);
            names.push(name);
        } else if path.extension().is_some_and(|extension| extension == "toml") {
            let source = ScenarioSource::load(&path).unwrap_or_else(|error| panic!("{error}"));
            let scenario = source.scenario(1).unwrap_or_else(|error| panic!("{error}"));
            assert!(!scenario.name.is_empty());
            names.push(name);
        }
    }
    names.sort();
    let expected = [
        "billing-months.toml",
        "budgets.toml",
        "compare.toml",
        "credits-and-bans.toml",
        "customers.toml",
        "cut-and-heal.toml",
        "daylight-saving.toml",
        "leases.toml",
        "restart.toml",
        "store-faults.toml",
        "strict-many.toml",
        "strict.toml",
        "swarm-large.toml",
        "swarm-meters.toml",
        "swarm-streams.toml",
        "swarm.toml",
        "three-regions.toml",
    ];
    assert_eq!(names, expected);
}

/// All admissions in a report.
fn admitted(report: &RunReport) -> u64 {
    report.regions.values().map(|region| region.admitted).sum()
}

#[test]
fn daily_windows_follow_time_zone_transitions() {
    let at = |zone, date, begin| {
        [("Asia/Beirut", zone), ("date = \"2027-03-26\"", date), ("begin = \"86392s\"", begin)]
    };
    let left_out = "date = \"2011-12-29\"";
    let apia = "begin = \"86392s\"";
    for changes in [
        // A day on which midnight is skipped.
        &[][..],
        // Days of 23 and of 25 hours, which end at other times than usual.
        &at("Europe/Zurich", "date = \"2027-03-27\"", "begin = \"82792s\""),
        &at("Europe/Zurich", "date = \"2027-10-30\"", "begin = \"89992s\""),
        // The day after the 29th is the 31st.
        &at("Pacific/Apia", left_out, apia),
    ] {
        let scenario = shipped("daylight-saving.toml", changes);
        let report = result(&scenario, 1);
        assert_holds(&report);
        assert_eq!(report, result(&scenario, 1), "one seed is one run");
        // Each limit receives 120 requests per second for 8 s on either side of midnight, and admits its quota of 300
        // twice: exactly under `strict`, approximately under `eventual`.
        let all = admitted(&report);
        assert!((1_160..=1_230).contains(&all), "{all} {report}");
    }
    // Away from midnight, each limit has just one window.
    let whole = [("begin = \"86392s\"", "begin = \"3600s\"")];
    let report = result(&shipped("daylight-saving.toml", &whole), 1);
    assert_holds(&report);
    assert!((580..=615).contains(&admitted(&report)), "{report}");
}

#[test]
fn credit_raises_strict_limit_and_ban_outlasts_window() {
    for seed in 1..=3 {
        let report = result(&shipped("credits-and-bans.toml", &[]), seed);
        assert_holds(&report);
        // The quota and its credit, and one window of the five that the guesser would have had.
        assert!((920..=925).contains(&admitted(&report)), "{report}");
    }
}

#[test]
fn billing_month_resets_on_callers_anchor_day() {
    let [on_the_day, before] = ["\"1382396s\"", "\"1382000s\""]
        .map(|begin| result(&shipped("billing-months.toml", &[("\"1382396s\"", begin)]), 1));
    assert_holds(&on_the_day);
    assert_holds(&before);
    // Only the caller anchored to the 17th gets a second quota.
    let more = admitted(&on_the_day) - admitted(&before);
    assert!((260..=350).contains(&more), "{more} {on_the_day}");
}

#[test]
fn slow_store_trips_breaker_and_policies_fall_back() {
    let slow =
        |changes: &[(&str, &str)]| result(&shipped("faults/store-too-slow.toml", changes), 1);
    let with = slow(&[]);
    let without = slow(&[("p95 = \"50ms\"", "p95 = \"off\"")]);
    assert_eq!(without.breaker_opened.values().sum::<u64>(), 0, "{without}");
    assert_eq!(without.regions["us-east"].without_store, 0, "its answers are in time: {without}");
    for (region, counts) in &with.regions {
        assert_eq!(counts.without_store > 50, region == "us-east", "{with}");
    }
    // Each policy applies its failure mode, and its admissions eventually reach all stores.
    for only in ["open", "closed"] {
        let changes: Vec<_> =
            [("open", "\"open\"\n"), ("closed", "\"closed\"\n"), ("degrade", "\"degrade\"\n")]
                .map(|(name, message)| {
                    (
                        format!("on_store_failure = {message}"),
                        format!("on_store_failure = \"{only}\" # not {name}\n"),
                    )
                })
                .to_vec();
        let changes: Vec<_> = changes.iter().map(|(a, b)| (a.as_str(), b.as_str())).collect();
        // With ample quota, only the failure mode can deny requests.
        let stores_fit_all_keys =
            [("quota = 110", "quota = 100000"), ("quota = 40", "quota = 40000")];
        let report = slow(&[changes.as_slice(), &stores_fit_all_keys].concat());
        assert_holds(&report);
        let us_east = &report.regions["us-east"];
        let denied = if only == "closed" { us_east.without_store } else { 0 };
        assert_eq!(us_east.denied, denied, "{report}");
    }
}

#[test]
fn sheds_load_before_store_queue_grows() {
    let surge = |max_calls: &str| {
        let changes = [("max_calls = 8192", max_calls)];
        result(&shipped("faults/store-overloaded.toml", &changes), 2)
    };
    let found = surge("max_calls = 8192");
    let few = surge("max_calls = 64");
    for report in [&found, &few] {
        assert_holds(report);
        let us_east = &report.regions["us-east"];
        // No call times out and no breaker opens, however many checks may queue.
        assert_eq!(report.breaker_opened.values().sum::<u64>(), 0, "{report}");
        assert_eq!(us_east.without_store, us_east.shed, "{report}");
        assert!(us_east.shed > 5_000, "{report}");
        assert!(us_east.offered - us_east.without_store > 8_000, "the store works: {report}");
    }
}

/// One full call from each node takes the store longer than the breaker allows. So the nodes must hold back, both when
/// the flood starts and when they drain its backlog.
#[test]
fn many_nodes_share_a_flooded_store() {
    let changes = [
        ("nodes_per_region = 2", "nodes_per_region = 16"),
        ("per_second = 15000.0", "per_second = 45000.0"),
        ("per_second = 5000", "per_second = 15000"),
        // Every node must have seen the regular callers before the flood.
        ("per_second = 80.0", "per_second = 200.0"),
        ("start = \"2s\"", "start = \"5s\""),
        ("end = \"7s\"", "end = \"6700ms\""),
        ("duration = \"30s\"", "duration = \"16s\""),
    ];
    assert_holds(&result(&shipped("faults/flood.toml", &changes), 1));
}

/// Two partitioned regions each admit a full monthly quota in a 10 s run.
#[test]
fn measures_partial_monthly_window() {
    let text = r#"
        name = "a month"
        seed = 1
        date = "2027-03-26"
        duration = "10s"
        policies = """
            [[policy]]
            name = "p"
            key = ["user"]
            [[policy.limit]]
            name = "monthly"
            quota = 1000
            window = "month"
            scope = "global"
            consistency = "eventual"
        """
        [topology]
        regions = ["us-east", "eu-west"]
        [[load]]
        attributes = { route = "/" }
        caller = "user"
        per_second = 400.0
        [[partition]]
        from = "us-east"
        to = "*"
        both_ways = true
        start = "0s"
        end = "10s"
    "#;
    let scenario = Scenario::parse(text, "month.toml", &dir()).expect("a good scenario");
    let report = result(&scenario, 1);
    assert_eq!((report.admitted, report.over.worst_pct), (2_000, 100.0), "{report}");
    assert!(report.to_string().contains("1 cut off"), "{report}");
}
