//! Expectations and access logs.

use std::{fs, process::Command};

use crate::scratch::dir;
use tidegate_sim::scenario::{RequestSource, Scenario};

/// A limit of 10 per second. Two callers stay within it, and one sends three times as much.
const SECOND: &str = r#"
name = "</script>"
duration = "20s"
warm_up = 2
policies = """
[[policy]]
name = "api"
key = ["user"]
[[policy.limit]]
name = "second"
quota = 10
window = "1s"
scope = "global"
consistency = "strict"
"""
[topology]
regions = ["eu", "us"]
[[load]]
name = "apps"
caller = "user"
callers = 2
multiple = 0.2
[[load]]
name = "=scraper"
attributes = { user = "scraper" }
multiple = 3.0
"#;

/// Runs the executable in the test's directory, with this text as `s.toml`. Returns the exit code and all output.
fn simulate(test: &str, text: &str, arguments: &str) -> (Option<i32>, String) {
    fs::write(dir(test).join("s.toml"), text).expect("a writable folder");
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidegate-sim"));
    let output = command.current_dir(dir(test)).args(arguments.split(' ')).output();
    let output = output.expect("it can be run");
    (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into())
}

#[test]
fn unreadable_log_lines_produce_a_warning() {
    let log = "1000 eu ann 1\n\n1100 us bob 0\n1200 us eve 2\n1300 e\n1600 eu ann 1\n";
    fs::write(dir("log-warning").join("access.log"), log).unwrap();
    let load = "name = 'gateway'\nlog = { format = '$time $at $who $n', file = 'access.log', \
                region = 'at', caller = 'who', cost = 'n' }";
    let text = format!("{}[[load]]\ncaller = 'user'\n{load}", SECOND.replace("20s", "11m"));
    let scenario = Scenario::parse(&text, "s.toml", &dir("log-warning")).unwrap();
    let RequestSource::Recorded(recording) = &scenario.loads[2].requests else { panic!() };
    assert_eq!(recording.requests.len(), 3);
    let begins = scenario.schedule.epoch.0 + scenario.schedule.load_start.0;
    assert_eq!(begins, 1_000_000_000, "the log keeps its times");
    let warnings = recording.warnings.concat();
    assert!(warnings.contains("1 of 5 lines") && warnings.contains("line 5: "), "{warnings}");
}

#[test]
fn explore_reports_a_missed_expectation_and_its_command() {
    let text = format!("expect = {{ over_admission = '0%', wrongful_denials = '2%' }}{SECOND}");
    assert_eq!(simulate("missed", &text, "run s.toml").0, Some(0));

    let text = text + "[[store_fault]]\nregion = 'us'\nstart = '3s'\nend = '9s'\ngone = 1.0";
    let (code, message) = simulate("missed", &text, "explore s.toml --seeds 0..4");
    assert_eq!(code, Some(1), "{message}");
    for part in ["`wrongful_denials` is", "for api/second"] {
        assert!(message.contains(part), "{message}");
    }
    let replay =
        message.lines().find_map(|line| line.strip_prefix("- run it again: tidegate-sim "));
    assert_eq!(simulate("missed", &text, replay.unwrap()).0, Some(1));
}

#[test]
fn unmeasurable_expectation_fails() {
    let text = format!("expect = {{ wrongful_denials = '50%' }}{}", SECOND.replace("0.2", "2.0"));
    let (code, message) = simulate("unmeasured", &text, "run s.toml");
    assert!(code == Some(1) && message.contains("no caller stays within its limit"), "{message}");
}

#[test]
fn merges_access_logs_across_regions() {
    let home = dir("logs");
    let line = |ip, second| {
        format!(
            "{ip} - - [28/Mar/2027:10:00:0{second} +0000] \"GET / HTTP/1.1\" 200 1 \"-\" \"curl\"\n"
        )
    };
    fs::write(home.join("eu.log"), [line("b", 3), line("a", 1), line("a", 1)].concat()).unwrap();
    fs::write(home.join("us.log"), line("b", 2)).unwrap();
    let json = "{\"ts\": 1.5, \"at\": \"us\", \"n\": 7}\n{\"ts\": 1, \"at\": \"eu\", \"n\": 0}\n";
    fs::write(home.join("all.json"), json).unwrap();
    let requests = |log: &str| {
        let text = format!("{SECOND}[[load]]\ncaller = 'user'\nlog = {{ {log} }}");
        let scenario =
            Scenario::parse(&text, "s.toml", &home).map_err(|error| error.to_string())?;
        let RequestSource::Recorded(recording) = &scenario.loads[2].requests else { panic!() };
        let each = recording.requests.iter().map(|r| (r.at / 1_000, r.region, r.caller, r.cost));
        Ok::<_, String>(each.collect::<Vec<_>>())
    };
    let nginx =
        "format = 'nginx', files = { eu = 'eu.log', us = 'us.log' }, caller = 'remote_addr'";
    let expected = vec![(0, 0, 1, 1), (500, 0, 1, 1), (1_000, 1, 0, 1), (2_000, 0, 0, 1)];
    assert_eq!(requests(nginx), Ok(expected.clone()));
    assert_eq!(requests("files = { eu = 'eu.log', us = 'us.log' }, caller = 'ip'"), Ok(expected));
    let json = "format = 'json', file = 'all.json', time = 'ts', region = 'at', cost = 'n'";
    assert_eq!(requests(json), Ok(vec![(0, 1, 0, 7)]));
    for (log, expected) in [
        (nginx.replace("remote_addr", "addr"), "eu.log: line 1: unknown column `addr`"),
        (nginx.replace("eu =", "mars ="), "unknown region `mars`"),
        (json.replace("region = 'at', ", ""), "`file` and the column `region`"),
    ] {
        let message = requests(&log).unwrap_err();
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn shrinks_failed_seed_to_causal_fault() {
    let swarm = "name = 's'\n[swarm]\nsafety = '2s'\nrecover_within = '1ms'\n\
                 faults = ['duplicate', 'region-crash']";
    let (code, message) = simulate("reduced", swarm, "explore s.toml --seeds 1..2");
    assert_eq!(code, Some(1), "{message}");
    for part in ["with duplicate, region-crash", "faults alone: region-crash"] {
        assert!(message.contains(part), "{message}");
    }
}
