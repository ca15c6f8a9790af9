//! One caller's timeline, and the cost per check.

use std::path::Path;

use tidegate_sim::{
    explain,
    explain::{CallerDecision, Explanation, MAX_DECISIONS_PER_CAUSE, check_caller},
    run,
    scenario::Scenario,
};

/// Five callers stay within the limit, and one sends three times as much.
const BASE: &str = r#"
name = "explain"
duration = "20s"
warm_up = 0
policies = """
[[policy]]
name = "api"
key = ["user"]
[[policy.limit]]
name = "rate"
quota = 100
window = "10s"
algorithm = "fixed-window"
consistency = "eventual"
"""
[topology]
regions = ["eu", "us"]
[[load]]
name = "apps"
caller = "user"
callers = 5
multiple = 0.2
[[load]]
name = "bot"
attributes = { user = "scraper", route = "/search" }
multiple = 3.0
"#;
const PARTITION: &str =
    "[[partition]]\nfrom = 'us'\nto = '*'\nboth_ways = true\nstart = '0s'\nend = '9s'\n";
const OUTAGE: &str = "[[store_fault]]\nregion = 'us'\nstart = '5s'\nend = '9s'\ngone = 1.0\n";

fn scenario(text: &str) -> Scenario {
    Scenario::parse(text, "s.toml", Path::new(".")).expect("a valid scenario")
}

fn timeline(text: &str, caller: Option<&str>) -> Explanation {
    explain(&scenario(text), 1, caller).expect("a known caller")
}

fn first<'a>(timeline: &'a Explanation, cause: &str) -> &'a CallerDecision {
    let found = timeline.decisions.iter().find(|decision| decision.cause.name == cause);
    found.unwrap_or_else(|| panic!("no `{cause}` in {timeline}"))
}

#[test]
fn shows_why_a_limit_was_exceeded() {
    let text = format!("{BASE}{PARTITION}");
    let timeline = timeline(&text, None);
    assert_eq!(timeline.caller, "user=scraper");

    let state = &first(&timeline, "over_unseen").limits[0];
    assert_eq!((state.true_total as u64, state.quota), (101, 100));
    assert!(state.known < 70 && state.staleness_ms > Some(2_000), "{state:?}");

    let totals = timeline.groups.iter().map(|group| group.example.limits[0].true_total);
    let reported = run(&scenario(&text), 1).unwrap().over.worst_pct;
    assert!((totals.fold(0.0, f64::max) - 100.0 - reported).abs() < 1e-9, "{timeline}");

    let printed = timeline.to_string();
    let parts = ["-- fault:", "admitted: over_unseen", "-- ended:"];
    assert!(parts.map(|part| printed.find(part).unwrap()).is_sorted(), "{printed}");
}

#[test]
fn shows_why_an_honest_caller_was_denied() {
    let timeline = timeline(&(BASE.replace("eventual", "strict") + OUTAGE), None);
    assert!(timeline.caller.starts_with("user=caller-"), "{timeline}");

    let denial = first(&timeline, "store_unavailable");
    assert!(!denial.allowed && denial.region == "us" && denial.at_s >= 5.0, "{denial:?}");
    assert_eq!(serde_json::to_value(denial).unwrap()["cause"], "store_unavailable");
}

#[test]
fn distinguishes_an_exhausted_quota_from_an_unreachable_allocation() {
    let timeline = timeline(&(BASE.replace("eventual", "strict") + PARTITION), Some("scraper"));
    assert!(first(&timeline, "quota_elsewhere").limits[0].true_total < 100.0);
    assert!(first(&timeline, "limit").limits[0].true_total >= 100.0);
}

#[test]
fn a_denial_names_the_limit_that_denied_it() {
    // A regional limit keeps each region below the global quota, which they exceed together.
    let regional =
        "[[policy.limit]]\nname = 'regional'\nquota = 10\nwindow = '1s'\nscope = 'region'\n";
    let text = BASE.replace("\"eventual\"\n", &format!("'eventual'\n{regional}"));
    let text = text.replace("multiple = 3.0", "per_second = 60.0") + PARTITION;
    let timeline = timeline(&text, Some("scraper"));

    let exceeded = first(&timeline, "over_unseen").at_s;
    let denial = timeline.decisions.iter().find(|it| !it.allowed && it.at_s > exceeded);
    assert_eq!(denial.unwrap().limits[0].limit, "api/regional", "{timeline}");
}

#[test]
fn a_single_region_knows_the_true_total() {
    for algorithm in ["fixed-window", "sliding-window", "token-bucket"] {
        let text = BASE.replace("fixed-window", algorithm).replace(", \"us\"", "");
        let text = format!("refunds = {{ share = 0.2, after = '100ms' }}{text}");
        for decision in timeline(&text, Some("scraper")).decisions {
            let state = &decision.limits[0];
            assert!((state.known as f64 - state.true_total).abs() < 1.01, "{decision:?}");
            assert!(["admitted", "limit"].contains(&decision.cause.name), "{decision:?}");
        }
    }
}

#[test]
fn output_is_bounded_and_accounts_for_every_request() {
    let crash = "[[restart]]\nnode = 'us-0'\nat = '15s'\ndown = '1s'\nstore = 'kept'\n";
    let text = BASE.replace("key = [\"user\"]", "key = []").replace("3.0", "30.0") + crash;
    let timeline = timeline(&text, Some("everyone"));
    let offered = run(&scenario(&text), 1).unwrap().offered;

    assert_eq!(timeline.groups.iter().map(|group| group.count).sum::<u64>(), offered);
    assert_eq!(timeline.decisions.len() as u64 + timeline.omitted, offered);
    assert_eq!(first(&timeline, "no_response").region, "us");

    let denials = timeline.decisions.iter().filter(|decision| decision.cause.name == "limit");
    assert_eq!(denials.count() as u64, MAX_DECISIONS_PER_CAUSE);
    assert!(timeline.to_string().lines().count() < 50, "{timeline}");
}

#[test]
fn an_unknown_caller_is_an_error_that_lists_valid_ones() {
    let scenario = scenario(BASE);
    for caller in ["scraper", "user=scraper", "user=scraper route=/search", "bot", "caller-4"] {
        assert_eq!(check_caller(&scenario, caller), Ok(()));
    }
    for caller in ["nobody", "apps", ""] {
        let message = explain(&scenario, 1, Some(caller)).unwrap_err().to_string();
        for part in ["user=caller-1\n", "2 more in load `apps`", "route=/search,user=scraper"] {
            assert!(message.contains(part), "{message}");
        }
    }
}

#[test]
fn replication_adds_to_the_cost_of_a_check() {
    let cost = |text: &str| run(&scenario(text), 1).unwrap().cost;
    let single = cost(&BASE.replace(", \"us\"", ""));
    assert!((1.0..1.2).contains(&single.store_calls), "{single:?}");
    assert!(single.merges == 0.0 && single.bytes == 0.0, "{single:?}");

    let replicated = cost(BASE);
    assert!(replicated.store_calls > single.store_calls, "{replicated:?}");
    assert!((0.2..1.5).contains(&replicated.merges) && replicated.bytes > 0.0, "{replicated:?}");
}
