//! Scenario validation reports all errors at once, each with a location and a suggested fix.

use std::path::Path;

use tidegate_sim::{
    scenario::{RequestSource, Scenario, ScenarioError},
    workload::TrafficShape,
};

const GOOD: &str = r#"
name = "good"
windows = 5
policies = """
[[policy]]
name = "api"
key = ["user"]
[[policy.limit]]
name = "second"
quota = 100
window = "1s"
algorithm = "fixed-window"
scope = "global"
consistency = "eventual"
"""
[topology]
regions = ["eu", "us"]
[[load]]
caller = "user"
multiple = 2.0
"#;

fn parse(text: &str) -> Result<Scenario, ScenarioError> {
    Scenario::parse(text, "s.toml", Path::new(env!("CARGO_MANIFEST_DIR")))
}

/// Returns the errors caused by one replacement in the valid scenario.
#[track_caller]
fn errors(from: &str, to: &str) -> String {
    assert!(GOOD.contains(from), "{from:?}");
    parse(&GOOD.replace(from, to)).expect_err("it is bad").to_string()
}

#[track_caller]
fn assert_error(from: &str, to: &str, parts: &[&str]) {
    let message = errors(from, to);
    for part in parts.iter().chain(&["s.toml"]) {
        assert!(message.contains(part), "{part:?} is not in {message:?}");
    }
}

#[test]
fn parses_valid_scenario() {
    let scenario = parse(GOOD).expect("good");
    let RequestSource::Random(traffic) = &scenario.loads[0].requests else {
        panic!("nothing recorded")
    };
    assert_eq!(traffic.per_second, 200.0);
    assert_eq!(traffic.shape, TrafficShape::Constant(vec![0.5, 0.5]));
    assert_eq!(scenario.seed, 1);
    let schedule = scenario.schedule;
    assert_eq!(schedule.measured_to.since(schedule.measured_from).as_millis(), 3_000);
    let first = schedule.cluster_time(schedule.load_start);
    assert_eq!(first.0 % 1_000_000, 0, "the load begins with a window");
}

#[test]
fn parse_errors_include_line_numbers() {
    assert_error("windows = 5", "windows = 5\nwindoes = 6", &["line 4", "windoes"]);
    assert_error("windows = 5", "windows = 5\ngossip_interval = \"fast\"", &["line 4", "250ms"]);
    assert_error("windows = 5", "", &["windows"]);
}

#[test]
fn calendar_window_requires_duration_and_valid_date() {
    let day = "window = \"day\"\ntime_zone = \"Europe/Zurich\"";
    assert_error("window = \"1s\"", day, &["windows", "set `duration`"]);
    let text = GOOD.replace("window = \"1s\"", day).replace("windows = 5", "duration = \"5s\"");
    assert!(parse(&text).is_ok());
    let dated = |line: &str| parse(&text.replace("policies =", &format!("{line}\npolicies =")));
    for bad in [
        "2027-02-29",
        "2027-13-01",
        "2027-3-28",
        "1969-12-31",
        "27-03-28",
        "today",
        "2027-03-28T00",
    ] {
        let message = dated(&format!("date = \"{bad}\"")).expect_err(bad).to_string();
        assert!(message.contains("is not a date"), "{message}");
    }
    // Midnight of the 28th in Zurich is the first after midnight of the 27th in UTC; that day has 23 hours.
    let scenario = dated("date = \"2027-03-27\"\nbegin = \"82799s\"").expect("good");
    let begins = scenario.schedule.cluster_time(scenario.schedule.load_start);
    assert_eq!(begins.0, 1_806_271_199_000_000, "2027-03-28T21:59:59Z");
    let message =
        dated("date = \"2027-03-27\"\nbegin = \"82800s\"").expect_err("too far").to_string();
    assert!(message.contains("shorter than a window"), "{message}");
}

#[test]
fn policy_errors_include_line_numbers() {
    assert_error("quota = 100", "quota = 0", &["policies:6", "quota"]);
    assert_error("scope = \"global\"", "scope = \"galactic\"", &["policies:9", "galactic"]);
}

#[test]
fn error_names_missing_policy_file() {
    let text = GOOD.split("policies").next().expect("a beginning").to_owned()
        + "policies = \"no-such.toml\"\n[topology]\nregions = [\"eu\"]\n";
    let message = parse(&text).expect_err("no file").to_string();
    assert!(message.contains("no-such.toml"), "{message}");
}

#[test]
fn reports_all_errors_at_once() {
    let text = GOOD.replace("multiple = 2.0", "multiple = 2.0\nper_second = 5.0\nsplit = \"odd\"")
        + "[[partition]]\nfrom = \"eu\"\nto = \"mars\"\nstart = \"3s\"\nend = \"2s\"\n"
        + "[[restart]]\nnode = \"eu-7\"\nat = \"1s\"\ndown = \"90s\"\nstore = \"kept\"\n"
        + "[[store_fault]]\nregion = \"eu\"\nstart = \"1s\"\nend = \"2s\"\nlate = 0.7\nnever = 0.7\n";
    let message = parse(&text).expect_err("bad").to_string();
    for part in [
        "either `multiple`",
        "\"odd\"",
        "unknown region `mars`; available: eu, us",
        "`end` must be after `start`",
        "unknown node `eu-7`; available: eu-0, us-0",
        "after the load's end",
        "add up to more than 1",
        "`late` without `late_by`",
    ] {
        assert!(message.contains(part), "{part:?} is not in {message}");
    }
    assert!(message.lines().all(|line| line.starts_with("s.toml: ")), "{message}");
}

#[test]
fn validates_store_and_breaker_settings() {
    let store = |lines: &str| GOOD.replace("[[load]]", &format!("[store]\n{lines}\n[[load]]"));
    let good = "max_calls = 5\nper_second = 9000\n[store.breaker]\np95 = \"off\"\nwindow = \"2s\"";
    let scenario = parse(&store(good)).expect("good");
    assert_eq!((scenario.store.max_calls, scenario.store.per_second), (5, Some(9_000)));
    assert_eq!(scenario.store.breaker.p95, None);
    let bad = "max_calls = 0\nper_second = 0\n[store.breaker]\nfailures = 101\nwindow = \"1ms\"\nbackoff = \"6s\"";
    let message = parse(&store(bad)).expect_err("bad").to_string();
    for part in ["store.max_calls", "store.per_second", "failures", "window", "max_backoff"] {
        assert!(message.contains(part), "{part:?} is not in {message}");
    }
}

#[test]
fn rejects_unsupported_settings() {
    assert_error("windows = 5", "windows = 2", &["warm_up", "none to measure"]);
    assert_error(
        "window = \"1s\"",
        "window = \"100ms\"",
        &["converge_within", "lengthen the window"],
    );
    assert_error("windows = 5", "windows = 5\ntail = \"1s\"", &["tail", "shorter than a window"]);
    assert_error("[\"eu\", \"us\"]", "[]", &["topology.regions"]);
    assert_error("[\"eu\", \"us\"]", "[\"eu\", \"eu\"]", &["is listed twice"]);
    assert_error(
        "[\"eu\", \"us\"]",
        "[\"eu\", \"us\"]\njitter = 1.5",
        &["topology.jitter", "0 to 1"],
    );
    assert_error("multiple = 2.0", "multiple = -2.0", &["load 1", "above 0"]);
    assert_error("caller = \"user\"", "callers = 3", &["load 1", "`caller`"]);
    assert_error("multiple = 2.0", "multiple = 2.0\nweights = { mars = 1.0 }", &["mars", "eu, us"]);
    assert_error(
        "multiple = 2.0",
        "multiple = 2.0\nstart = \"2s\"\nend = \"1s\"",
        &["load 1", "`end`"],
    );
    assert_error(
        "multiple = 2.0",
        "multiple = 2.0\nstart = \"90s\"",
        &["load 1", "after the load phase"],
    );
    let unmatched =
        GOOD.replace("key = [\"user\"]", "match = { route = \"/x\" }\nkey = [\"user\"]");
    let message = parse(&unmatched).expect_err("nothing matches").to_string();
    assert!(message.contains("no policy applies"), "{message}");
}
