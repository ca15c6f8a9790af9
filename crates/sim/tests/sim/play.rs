//! The figures of the interactive simulator.

use std::path::Path;

use serde_json::{Value, json};
use tidegate_sim::{
    page::Page,
    play::{EXAMPLE, compare},
    scenario::Scenario,
};

const LOGIN: &str = "
    [[policy]]
    name = 'address'
    key = ['ip']
    limit = [{ name = 'failures', quota = 20, window = '15m' }]

    [[policy]]
    name = 'account'
    key = [['user', 'ip']]
    limit = [{ name = 'guesses', quota = 5, window = '15m' }]
";

fn fault(kind: &str, region: &str, start: u32, end: u32) -> Value {
    json!({ "kind": kind, "region": region, "start": start, "end": end })
}

fn partition(start: u32, end: u32) -> Vec<Value> {
    let cut = |peer| json!({ "kind": "partition", "region": "eu-west", "peer": peer, "start": start, "end": end });
    vec![cut("us-east"), cut("ap-south")]
}

fn played(policies: &str, policy: &str, demand: f64, actions: &[Value]) -> Value {
    let setup = json!({
        "policies": policies, "policy": policy, "demand": demand, "roams": true, "failure_mode": "open",
        "round_trip_ms": 100, "nodes": 2, "seed": 1, "actions": actions,
    });
    compare(&serde_json::from_value(setup).expect("a valid setup")).expect("it runs")
}

fn figures(result: &Value, measure: &str) -> Vec<String> {
    let outcomes = result["outcomes"].as_array().expect("a list").iter();
    outcomes.map(|outcome| outcome[measure]["text"].as_str().expect("a figure").into()).collect()
}

/// The row of a limit that `run` prints for the first scenario that the page offers.
fn row_of_run(result: &Value, limit: &str) -> Vec<String> {
    let scenario = Scenario::parse(
        result["runs"][0]["scenario"].as_str().expect("a scenario"),
        "s",
        Path::new(""),
    )
    .expect("it is valid");
    let text = Page::of_run(&tidegate_sim::run(&scenario, scenario.seed).expect("it runs"), "")
        .to_string();
    let row = text.lines().find(|line| line.starts_with(&format!("| {limit} "))).expect("a row");
    row.split('|').skip(3).take(2).map(|cell| cell.trim().into()).collect()
}

#[test]
fn the_order_of_faults_changes_nothing_and_floods_leave_honest_traffic_alone() {
    let mut faults = vec![
        fault("flood", "us-east", 10, 11),
        fault("flood", "eu-west", 10, 11),
        fault("stall", "eu-west", 20, 30),
        fault("wipe", "eu-west", 25, 35),
    ];
    let first = played(EXAMPLE, "", 0.5, &faults);
    faults.reverse();
    assert_eq!(played(EXAMPLE, "", 0.5, &faults), first);

    let honest = |result: &Value| {
        let groups = result["runs"][0]["report"]["groups"].as_array().unwrap().iter();
        groups
            .filter(|it| it["load"].as_str().unwrap().starts_with("honest"))
            .map(|it| it["offered"].clone())
            .collect::<Vec<_>>()
    };
    assert_eq!(honest(&first), honest(&played(EXAMPLE, "", 0.5, &[])));
}

#[test]
fn a_caller_that_floods_is_honest_in_none_of_its_loads() {
    // Its steady requests all come before the flood has used up the quota.
    let result = played(EXAMPLE, "", 0.1, &[fault("flood", "eu-west", 56, 59)]);
    for group in result["runs"][0]["report"]["groups"].as_array().unwrap() {
        assert_eq!(
            group["honest"],
            group["load"].as_str().unwrap().starts_with("honest"),
            "{group}"
        );
    }
}

#[test]
fn figures_are_those_of_the_chosen_policy() {
    let hidden = played(LOGIN, "address", 2.0, &[]);
    assert_eq!(hidden["scale"]["limit"], "address/failures");
    assert_eq!(hidden["outcomes"][0]["over_admission"]["limit"], "address/failures");
    assert!(!figures(&hidden, "over_admission").contains(&"0%".into()), "{}", hidden["outcomes"]);
    assert_eq!(
        played(LOGIN, "account", 2.0, &[])["outcomes"][0]["over_admission"]["is_measured"],
        true
    );
}

#[test]
fn a_partition_beside_the_end_of_the_quota_measures_nothing_on_the_page_or_in_run() {
    let strict = EXAMPLE.replace("scope", "consistency = 'strict'\nscope");
    let early = [partition(5, 15), vec![fault("crash", "us-east", 10, 25)]].concat();
    for (faults, expected) in [
        (early, "not measured in the partition"),
        (partition(45, 59), "not measured in the partition"),
        (partition(10, 40), "0%"),
    ] {
        let mut result = played(&strict, "", 2.0, &faults);
        assert_eq!(figures(&result, "over_admission")[1], expected);
        result["runs"].as_array_mut().unwrap().remove(0);
        assert_eq!(row_of_run(&result, "api/per-minute")[0], expected);
    }
}

#[test]
fn the_page_and_run_agree_on_shadow_mode() {
    let result =
        played(&EXAMPLE.replace("key =", "shadow = true\nkey ="), "", 2.0, &partition(10, 40));
    let on_page = ["over_admission", "wrongful_denials"].map(|it| figures(&result, it).remove(0));
    assert_eq!(row_of_run(&result, "api/per-minute"), on_page);
    assert_eq!(figures(&result, "wrongful_denials"), ["not enforced"; 5]);
    assert_eq!(
        figures(&result, "over_admission")[2],
        figures(&played(EXAMPLE, "", 2.0, &partition(10, 40)), "over_admission")[2]
    );
}
