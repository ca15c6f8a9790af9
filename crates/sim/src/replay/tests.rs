use std::fmt::Write as _;

use super::*;

/// Replays requests given as address, time and request line, under policies given as name, conditions and limit.
fn replayed(policies: &[(&str, &str, &str)], requests: &[(&str, String, &str)]) -> ReplaySummary {
    let (mut toml, mut log) = (String::new(), String::new());
    for (name, matches, limit) in policies {
        let _ = writeln!(
            toml,
            "[[policy]]\nname = '{name}'\n{matches}\nlimit = [{{ name = 'l', {limit} }}]"
        );
    }
    for (ip, time, request) in requests {
        let _ = writeln!(log, "{ip} - - [{time} +0000] \"{request}\" 200 5");
    }
    replay_text(&PolicySet::parse(&toml).expect("valid"), log.as_bytes(), 10).expect("replays")
}

fn at(minute: u32, second: u32) -> String {
    format!("29/Jan/2025:12:{minute:02}:{second:02}")
}

#[test]
fn windows_follow_the_clock_whatever_the_order_of_lines() {
    let mut requests: Vec<_> =
        (0..60).rev().map(|second| ("192.0.2.2", at(1, second), "GET / HTTP/1.1")).collect();
    requests.push(("192.0.2.1", at(0, 30), "GET / HTTP/1.1"));
    // Years of idle time later, the quota is free again.
    requests.push(("192.0.2.2", "29/Jan/2035:12:01:59".into(), "GET / HTTP/1.1"));
    let summary = replayed(&[("site", "key = ['ip']", "quota = 30, window = '1m'")], &requests);

    assert_eq!((summary.requests, summary.denied), (62, 30));
    let [CallerDenials { caller, requests: 61, denied: 30, first_denied, .. }] =
        &summary.callers[..]
    else {
        panic!("{summary}");
    };
    assert_eq!([caller, first_denied], ["ip=192.0.2.2", "2025-01-29T12:01:30Z"]);
}

#[test]
fn routes_and_methods_match_as_behind_a_gateway() {
    let lines = [
        "POST /login?next=/ HTTP/1.1",
        "POST //x/../%6Cogin HTTP/2.0",
        "GET /login HTTP/1.1",
        "POST /news HTTP/1.1",
        "-",
    ];
    let requests: Vec<_> =
        (0..50).map(|n| ("2001:db8::1", at(0, n), lines[n as usize % 5])).collect();
    let limit = "quota = 5, window = '1h'";
    let summary = replayed(
        &[
            ("login", "key = ['ip']\nmatch = { route = '/login', method = 'POST' }", limit),
            ("admin", "key = ['ip']\nmatch = { route = '/admin/**' }", limit),
        ],
        &requests,
    );

    assert_eq!((summary.requests, summary.denied, summary.policies[0].requests), (40, 15, 20));
    assert_eq!(summary.callers[0].caller, "ip=2001:db8::/64");
    assert_eq!(summary.never_matched, ["admin"]);
    assert!(summary.warnings[0].contains("10 of 50"), "{:?}", summary.warnings);
}

#[test]
fn cost_rules_apply() {
    let requests = ["GET /export HTTP/1.1", "GET / HTTP/1.1", "GET / HTTP/1.1"]
        .map(|line| ("192.0.2.1", at(0, 0), line));
    let rule = "key = ['ip']\ncost = [{ match = { route = '/export' }, amount = 4 }]";
    assert_eq!(replayed(&[("site", rule, "quota = 5, window = '1m'")], &requests).denied, 1);
}

#[test]
fn a_ban_outlasts_its_window() {
    let requests = [at(0, 0), at(0, 1), at(0, 2), at(5, 0), at(40, 0)]
        .map(|time| ("192.0.2.1", time, "GET / HTTP/1.1"));
    let summary =
        replayed(&[("site", "key = ['ip']", "quota = 1, window = '1m', ban = '10m'")], &requests);
    assert_eq!((summary.denied, summary.callers[0].denied), (3, 3), "{summary}");
}

#[test]
fn leaves_out_a_policy_whose_key_the_log_lacks() {
    let requests =
        ["192.0.2.1", "192.0.2.2", "192.0.2.2"].map(|ip| (ip, at(0, 0), "GET / HTTP/1.1"));
    let limit = "quota = 1, window = '1d'";
    let policies = [
        ("plan", "key = ['api_key']\nlabels = ['api_key']", limit),
        ("keys", "key = ['api_key']", limit),
        ("site", "key = ['api_key', 'ip']", limit),
    ];
    let summary = replayed(&policies, &requests);
    assert_eq!((summary.denied, &*summary.callers[0].caller), (1, "ip=192.0.2.2"));
    assert_eq!(summary.untested, ["plan", "keys"]);
}
