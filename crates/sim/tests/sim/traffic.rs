//! Traffic derived from policies charges and exhausts every limit.

use std::{collections::BTreeMap, fs, path::Path};

use tidegate_core::time::Micros;
use tidegate_sim::{chaos::traffic, report::RunReport, run, scenario::Scenario};

fn regions() -> [String; 3] {
    ["us-east-1", "europe-west4", "onprem"].map(String::from)
}

fn scenario(policies: &str, name: &str) -> Scenario {
    traffic::scenario(policies, name, &regions()).unwrap_or_else(|error| panic!("{error}"))
}

/// Collects the policy files and the policies in Markdown code blocks, each with a path where it occurs.
fn collect_policies(path: &Path, found: &mut BTreeMap<String, String>) {
    if path.is_dir() && !path.ends_with("node_modules") && !path.ends_with("target") {
        for entry in fs::read_dir(path).expect("a readable directory") {
            collect_policies(&entry.expect("a readable entry").path(), found);
        }
    }
    if !path.extension().is_some_and(|extension| extension == "toml" || extension == "md") {
        return;
    }

    let text = fs::read_to_string(path).expect("a text file");
    for block in text.split("```") {
        let table: toml::Table = block.trim_start_matches("toml").parse().unwrap_or_default();
        if table.get("policy").is_some_and(toml::Value::is_array) {
            found.insert(table.to_string(), path.display().to_string());
        }
    }
}

fn assert_exercised(report: &RunReport, name: &str) {
    assert!(report.holds(), "{name}: {report}");
    for limit in &report.limits {
        assert!(limit.charged > 0 && limit.reached_quota, "{name}: {limit:?}");
        assert!(limit.shadow || limit.wrongful_denials_pct.is_some(), "{name}: {limit:?}");
    }
    for group in report.groups.iter().filter(|group| group.load.starts_with("honest")) {
        assert!(group.honest, "{name}: the ideal limiter denies {}", group.load);
    }
}

#[test]
fn exercises_every_shipped_policy() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut found = BTreeMap::new();
    for directory in ["config", "examples", "docs/recipes"] {
        collect_policies(&root.join(directory), &mut found);
    }
    assert!(found.len() >= 15, "{:?}", found.values());

    for (policies, name) in &found {
        // This recipe takes all its limits from requests, so there is nothing to derive traffic from.
        if name.ends_with("existing-limiter.md") {
            let error = traffic::scenario(policies, name, &regions()).unwrap_err();
            assert!(error.to_string().contains("request_limits"), "{error}");
            continue;
        }
        assert_exercised(&run(&scenario(policies, name), 1).unwrap(), name);
    }
}

#[test]
fn monthly_quota_behind_a_rate_limit_runs_out_during_the_faults() {
    let policies = r#"
        [[policy]]
        name = "api"
        match = { route = "/v?/*/orders/**", ip = "10.0.0.0/8", method = { not = "GET" } }
        key = ["ip"]
        limit = [
            { name = "second", quota = 10, window = "1s" },
            { name = "month", quota = 20_000_000, window = "month" },
        ]"#;
    let mut scenario = scenario(policies, "monthly");
    assert_exercised(&run(&scenario, 1).unwrap(), "monthly");

    for (second, reached) in [(85, false), (100, true)] {
        scenario.schedule.load_end = scenario.schedule.load_start + Micros::from_secs(second);
        let report = run(&scenario, 1).unwrap();
        assert_eq!(report.limits[1].reached_quota, reached, "{second} s: {report}");
    }
}

#[test]
fn limit_behind_a_tighter_one_is_reported_as_untested() {
    let policies = r#"
        [[policy]]
        name = "api"
        key = ["user"]
        limit = [
            { name = "tight", quota = 10, window = "1m" },
            { name = "loose", quota = 1_000, window = "1m" },
        ]"#;
    let scenario = scenario(policies, "hidden");

    let report = run(&scenario, 1).unwrap();
    assert!(report.limits[0].reached_quota && !report.limits[1].reached_quota);
    assert!(report.warnings.iter().any(|warning| warning.contains("api/loose")), "{report}");
}

#[test]
fn estimates_round_trips_from_cloud_region_names() {
    let scenario = scenario(include_str!("../../../../config/quickstart.toml"), "quickstart");
    assert_eq!(scenario.topology.round_trips[0][1..], [70, 100].map(Micros::from_millis));
}
