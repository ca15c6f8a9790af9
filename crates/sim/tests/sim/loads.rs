//! Tests the rates and validation of loads in scenario files.

use std::fs;

use tidegate_core::time::Micros;
use tidegate_sim::{
    queue::SimTime,
    report::RunReport,
    run,
    scenario::{Scenario, ScenarioError},
    workload::{Arrival, ArrivalSource},
};

use crate::scratch::dir;

/// A limit of 200 per second in three regions; each test replaces `LOAD`.
const TEXT: &str = r#"
name = "loads"
windows = 12
policies = """
[[policy]]
name = "api"
key = ["user"]
[[policy.limit]]
name = "second"
quota = 200
window = "1s"
algorithm = "fixed-window"
scope = "global"
consistency = "eventual"
"""
[topology]
regions = ["eu", "us", "ap"]
[[load]]
caller = "user"
LOAD
"#;

fn parse_in(dir: &str, load: &str) -> Result<Scenario, ScenarioError> {
    Scenario::parse(&TEXT.replace("LOAD", load), "s.toml", &self::dir(dir))
}

#[track_caller]
fn parse(load: &str) -> Scenario {
    parse_in("loads", load).unwrap_or_else(|error| panic!("{error}"))
}

/// Generates `seconds` of a scenario's requests, ignoring its configured length.
fn requests(scenario: &Scenario, seconds: u64) -> Vec<(SimTime, Arrival)> {
    // All tests have one load, or loads of one caller each.
    let first: Vec<usize> = (0..scenario.loads.len()).collect();
    let mut made = Vec::new();
    for source in &mut ArrivalSource::all(&scenario.loads, &first, 5, Micros::from_secs(seconds)) {
        while let Some(at) = source.next(SimTime(0)) {
            made.push((at, source.arrival()));
        }
    }
    made
}

/// Requests per second by region, and their cost per second, over 840 seconds: whole periods of all varying loads.
fn rates(load: &str) -> ([f64; 3], f64) {
    const SECONDS: u64 = 840;
    let mut regions = [0.0; 3];
    let mut units = 0.0;
    for (_, arrival) in requests(&parse(load), SECONDS) {
        regions[arrival.region] += 1.0 / SECONDS as f64;
        units += arrival.cost as f64 / SECONDS as f64;
    }
    (regions, units)
}

#[test]
fn mean_rate_matches_multiple() {
    let third = [200.0; 3];
    for (load, expected) in [
        ("split = \"uniform\"", third),
        ("split = \"80/20\"", [480.0, 60.0, 60.0]),
        ("weights = { us = 3.0, ap = 1.0 }", [0.0, 450.0, 150.0]),
        ("split = \"one\"", [600.0, 0.0, 0.0]),
        ("split = { shape = \"one\", region = \"ap\" }", [0.0, 0.0, 600.0]),
        ("split = \"moving\"", third),
        ("split = { shape = \"moving\", period = \"2s\", share = 0.5 }", third),
        ("split = \"sine\"", third),
        ("split = { shape = \"sine\", period = \"7s\" }", third),
        // 0.5 always and evenly, the other 2.5 in flashes from one region.
        ("split = \"flash\"", [500.0 + 100.0 / 3.0, 100.0 / 3.0, 100.0 / 3.0]),
        (
            "split = { shape = \"flash\", base = 1.5, region = \"us\", every = \"4s\", duration = \"1s\" }",
            [100.0, 400.0, 100.0],
        ),
        ("bursty = true", third),
        ("split = \"80/20\"\nbursty = true", [480.0, 60.0, 60.0]),
    ] {
        let (regions, units) = rates(&format!("multiple = 3.0\n{load}"));
        // Bursts last for seconds, so 840 seconds have few of them.
        let tolerance = if load.contains("bursty") { 0.12 } else { 0.02 };
        for (rate, expected) in regions.iter().zip(expected) {
            assert!((rate - expected).abs() <= tolerance * expected, "{load}: {regions:?}");
        }
        assert!((units / 600.0 - 1.0).abs() < tolerance, "{load}: {units}");
    }
}

#[test]
fn flash_accepts_multiple_of_limit() {
    let load = "split = { shape = \"flash\", add = 10.0 }";
    let (regions, units) = rates(load);
    let mean = 0.5 + 10.0 * 2.0 / 7.0;
    assert!((units / (200.0 * mean) - 1.0).abs() < 0.02, "{regions:?}");
    // In the sixth and seventh second the load is 10.5 times the limit.
    let during = requests(&parse(load), 7);
    let during = during.iter().filter(|(at, _)| at.0 >= 5_000_000).count();
    assert!((during as f64 / 4_200.0 - 1.0).abs() < 0.05, "{during}");
}

#[test]
fn multiple_accounts_for_cost() {
    for cost in [
        "cost = 4",
        "cost = { uniform = [1, 9] }",
        "cost = { pareto = { shape = 1.5, max = 100 } }",
        "cost = { list = [[1, 9], [31, 1]] }",
    ] {
        let (regions, units) = rates(&format!("multiple = 3.0\n{cost}"));
        assert!((units / 600.0 - 1.0).abs() < 0.03, "{cost}: {units}");
        let requests: f64 = regions.iter().sum();
        assert!((100.0..310.0).contains(&requests), "{cost}: {requests}");
        // The multiple applies per caller.
        let (_, for_two) = rates(&format!("callers = 2\nmultiple = 3.0\n{cost}"));
        assert!((for_two / 1_200.0 - 1.0).abs() < 0.03, "{cost}: {for_two}");
    }
}

fn result(load: &str) -> RunReport {
    let report = run(&parse(load), 3).expect("a small scenario");
    assert!(report.holds(), "{load}: {report}");
    report
}

#[test]
fn all_load_shapes_pass_deterministically() {
    for load in [
        "multiple = 3.0\nsplit = \"moving\"",
        "multiple = 1.5\nsplit = \"sine\"\ncost = { uniform = [1, 5] }",
        "split = { shape = \"flash\", add = 10.0 }",
        "multiple = 2.0\nbursty = true",
        "callers = 5\nmultiple = 2.0\ncost = { pareto = { shape = 1.2, max = 50 } }",
    ] {
        let report = result(load);
        assert_eq!(report, run(&parse(load), 3).expect("little"), "{load}: it repeats");
    }
}

#[test]
fn eventual_shares_an_overloaded_limit_fairly_between_uneven_regions() {
    let report = result("multiple = 3.0\nsplit = \"80/20\"");
    assert_eq!(report.under.worst_pct, 0.0, "{report}");
    assert!(report.fairness_points < 3.0, "{report}");
    assert!((100.0..250.0).contains(&report.bytes_per_admitted), "{report}");
}

#[test]
fn store_outage_causes_wrongful_denials() {
    let text = TEXT
        .replace("key = [\"user\"]", "key = [\"user\"]\non_store_failure = \"closed\"")
        .replace("LOAD", "multiple = 0.5\n[[store_fault]]\nregion = \"us\"\nstart = \"3s\"\nend = \"9s\"\ngone = 1.0");
    let scenario = Scenario::parse(&text, "s.toml", &dir("loads")).expect("good");
    let report = run(&scenario, 3).expect("little");
    // One region, with a third of the traffic, denies everything in six of the ten measured windows.
    assert!((17.0..23.0).contains(&report.wrongful_denials_pct.unwrap()), "{report}");
    assert!((55.0..65.0).contains(&report.fairness_points), "{report}");
}

#[test]
fn replays_trace() {
    let mut text = String::from("time,region,key,cost\n");
    for n in 0..2_400 {
        let region = ["eu", "us", "us", "ap"][n % 4];
        text += &format!("{:.4},{region},who-{},{}\n", n as f64 / 200.0, n % 3, 1 + n % 2);
    }
    fs::write(dir("trace").join("t.csv"), &text).expect("a writable folder");
    let scenario = parse_in("trace", "trace = \"t.csv\"").unwrap_or_else(|error| panic!("{error}"));
    let report = run(&scenario, 1).expect("little");
    assert!(report.holds(), "{report}");
    let offered = ["eu", "us", "ap"].map(|region| report.regions[region].offered);
    assert_eq!(offered, [600, 1_200, 600]);
    assert_eq!(report.admitted, 2_400, "100 units a second of each caller, of 200");
    // Ten measured windows for each of three callers.
    assert_eq!(report.limits[0].accuracy.windows, 30);
    assert_eq!(report.seed, 1);
}

#[test]
fn trace_errors_include_file_and_line() {
    let file = |name: &str, text: &str| {
        fs::write(dir("bad-trace").join(name), text).expect("a writable folder");
    };
    file("mars.csv", "time,region\n1,eu\n2,mars\n0.5,eu\n");
    file("long.csv", "time,region\n1,eu\n900,eu\n");
    file("named.csv", "time,region,caller\n1,eu,a\n");
    let long = "trace = \"long.csv\"\nend = \"9s\"";
    parse_in("bad-trace", long).unwrap_or_else(|error| panic!("{error}"));
    for (load, parts) in [
        (
            "trace = \"mars.csv\"",
            &[
                "load 1",
                "mars.csv: line 3: unknown region `mars`; available: eu, us, ap",
                "line 4: time 0.5 is before 1",
            ] as &[_],
        ),
        ("trace = \"none.csv\"", &["none.csv"]),
        ("trace = \"long.csv\"", &["900000 ms", "`end`"]),
        ("trace = \"named.csv\"\ncallers = 3", &["`callers` conflicts with a trace"]),
        (
            "trace = \"named.csv\"\nmultiple = 3.0\nbursty = true\ncost = 2",
            &["`multiple` conflicts with `trace`", "`bursty`", "`cost`"],
        ),
    ] {
        let message = parse_in("bad-trace", load).expect_err(load).to_string();
        for part in parts {
            assert!(message.contains(part), "{part:?} is not in {message:?}");
        }
    }
    let text = TEXT
        .replace("caller = \"user\"\nLOAD", "trace = \"named.csv\"\nattributes = { user = \"x\" }");
    let message = Scenario::parse(&text, "s.toml", &dir("bad-trace")).expect_err("whose?");
    assert!(message.to_string().contains("its trace names callers"), "{message}");
}

#[test]
fn reports_all_load_errors() {
    for (load, parts) in [
        ("multiple = 3.0\nsplit = \"odd\"", &["\"odd\"", "\"moving\"", "`weights`"] as &[_]),
        (
            "multiple = 3.0\nsplit = { shape = \"moving\", share = 1.5, base = 0.1, period = \"0ms\" }",
            &[
                "split.share: 1.5",
                "split.base is for \"flash\", not for \"moving\"",
                "split.period must be 1ms",
            ],
        ),
        (
            "multiple = 3.0\nsplit = { shape = \"one\", region = \"mars\" }",
            &["unknown region `mars`"],
        ),
        ("multiple = 3.0\nsplit = { shape = \"moving\", speed = 2 }", &["speed"]),
        ("multiple = 3.0\nsplit = 7", &["a name such as"]),
        ("multiple = 0.3\nsplit = \"flash\"", &["split.base is 0.5 times", "0.3"]),
        ("multiple = 3.0\nsplit = { shape = \"flash\", add = 1.0 }", &["`add` of a flash"]),
        (
            "split = { shape = \"flash\", add = 1.0, every = \"1s\" }",
            &["split.every must be longer"],
        ),
        ("split = \"uniform\"", &["set either `multiple`"]),
        ("multiple = 3.0\nsplit = \"one\"\nweights = { eu = 1.0 }", &["mutually exclusive"]),
        ("multiple = 3.0\ncost = 0", &["`cost` must be 1 to 1000000"]),
        ("multiple = 3.0\ncost = -3", &["`cost` must be 1"]),
        ("multiple = 3.0\ncost = \"dear\"", &["{ uniform = [1, 10] }"]),
        ("multiple = 3.0\ncost = { uniform = [9, 1] }", &["minimum first"]),
        (
            "multiple = 3.0\ncost = { pareto = { shape = 0.0, max = 2000000 } }",
            &["pareto.shape", "1000000"],
        ),
        ("multiple = 3.0\ncost = { list = [[1, 0.0]] }", &["weights must be above 0"]),
        ("multiple = 3.0\ncost = { list = [] }", &["1 to 1000"]),
        ("multiple = 3.0\ncost = { normal = 3 }", &["normal", "pareto"]),
    ] {
        let message = parse_in("loads", load).expect_err(load).to_string();
        for part in parts.iter().chain(&["s.toml"]) {
            assert!(message.contains(part), "{part:?} is not in {message:?}");
        }
    }
}
