use std::{fmt::Write as _, fs};

use super::*;
use crate::rng::RandomStream;

/// Replays a log, with a directory unless `customers` is empty.
fn replay_text(
    policies: &str,
    log: &str,
    customers: &str,
    mut options: ReplayOptions,
) -> Result<ReplaySummary, ReplayError> {
    let home = tempfile::tempdir().unwrap();
    let [log_file, csv] = ["access.log", "customers.csv"].map(|name| home.path().join(name));
    fs::write(&log_file, log).unwrap();
    fs::write(&csv, customers).unwrap();
    options.customers = (!customers.is_empty()).then_some(csv);
    options.top = 10;
    replay(&PolicySet::parse(policies).unwrap(), &[log_file], &options, |_| ())
}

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
    replay_text(&toml, &log, "", ReplayOptions::default()).unwrap()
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

const START: u64 = 1_806_228_000;

/// A JSON log of requests given as seconds after `START`, a key and a status.
fn json_log(requests: impl IntoIterator<Item = (f64, impl AsRef<str>, u16)>) -> String {
    let line = |(at, key, status): (f64, _, u16)| {
        let key: &str = AsRef::as_ref(&key);
        let request = serde_json::json!({ "ts": START as f64 + at, "ip": "192.0.2.1", "api_key": key, "status": status });
        format!("{request}\n")
    };
    requests.into_iter().map(line).collect()
}

fn by_key(limit: &str) -> String {
    format!("[[policy]]\nname = 'api'\nkey = ['api_key']\nlimit = [{{ name = 'l', {limit} }}]")
}

#[test]
fn a_policy_is_untested_if_any_of_its_decisions_needs_what_the_log_lacks() {
    let log = format!("192.0.2.2 - - [{} +0000] \"GET /a/7 HTTP/1.1\" 200 5\n", at(0, 0)).repeat(2);
    for (settings, missing) in [
        ("key = ['ip']", ""),
        ("key = ['ip', 'user']", ""),
        ("key = ['id']\nmatch.route = '/a/{id}'", ""),
        ("key = ['api_key']", "api_key"),
        ("key = ['api_key', 'ip']", "api_key"),
        ("key = [['ip', 'host']]", "host"),
        ("key = ['ip']\nmatch.user = '**'", "user"),
        ("key = ['ip']\nmatch.user.not = '**'", "user"),
        ("key = ['ip']\ntier.pro.quota.l = 5", "tier"),
        ("key = ['ip']\noverride = [{ match.tenant = 'a', quota.l = 5 }]", "tenant"),
        ("key = ['ip']\ncost = [{ match.model = 'a', amount = 1 }]", "model"),
    ] {
        let policy = format!(
            "[[policy]]\nname = 'p'\n{settings}\nlimit = [{{ name = 'l', quota = 1, window = '1h' }}]"
        );
        let summary = replay_text(&policy, &log, "", ReplayOptions::default()).unwrap();
        assert_eq!(
            summary.missing.values().flatten().cloned().collect::<String>(),
            missing,
            "{settings}"
        );
        assert_eq!(summary.denied, u64::from(missing.is_empty()), "{settings}");
        assert_eq!(summary.to_string().contains('%'), missing.is_empty(), "{summary}");

        let options = ReplayOptions { without: vec![missing.into()], ..ReplayOptions::default() };
        assert_eq!(
            replay_text(&policy, &log, "", options).unwrap().untested,
            [""; 0],
            "{settings}"
        );
    }
}

#[test]
fn whole_seconds_cause_no_denials_beside_another_callers_burst() {
    let steady = (0..100).map(|n| ((n / 5) as f64, "steady", 200));
    let burst = (0..500).map(|_| (3.0, "burst", 200));
    let shared = "[[policy]]\nname = 'all'\nkey = []\n\
        limit = [{ name = 'l', quota = 100_000, window = '1s', algorithm = 'token-bucket' }]\n";
    let policy = format!(
        "{shared}{}",
        by_key("quota = 10, burst = 1, window = '1s', algorithm = 'token-bucket'")
    );
    let summary =
        replay_text(&policy, &json_log(steady.chain(burst)), "", ReplayOptions::default()).unwrap();

    assert_eq!((summary.denied, summary.policies[1].denied_callers), (490, 1), "{summary}");
    assert!(summary.warnings[0].contains("spread evenly") && summary.warnings[0].contains("api/l"));
}

#[test]
fn the_highest_peak_is_the_least_quota_that_denies_nobody() {
    for seed in 0..12 {
        let mut random = RandomStream::new(seed, "log", 0);
        let mut request =
            |_| (random.below(300_000) as f64 / 1e3, format!("k{}", random.below(4)), 200);
        let log = json_log((0..200).map(&mut request));

        for algorithm in ["fixed-window", "sliding-window", "sliding-log", "token-bucket"] {
            let run = |quota| {
                let policy = by_key(&format!(
                    "quota = {quota}, window = '1m', scope = 'region', algorithm = '{algorithm}'"
                ));
                replay_text(&policy, &log, "", ReplayOptions::default()).unwrap()
            };
            let max = run(1).usage[0].max;
            assert_eq!(run(max).denied, 0, "{algorithm}, seed {seed}");
            // A bucket refills during the window, so it may get by with less.
            assert!(
                run(max - 1).usage[0].denied_callers > 0 || algorithm == "token-bucket",
                "{algorithm}, seed {seed}"
            );
        }
    }
}

#[test]
fn percentiles_are_of_callers_busiest_windows() {
    // Caller n sends n requests in one minute, and one in the next.
    let requests = (1..=200).flat_map(|n| {
        (0..=n).map(move |sent| (if sent == 0 { 70.0 } else { 1.0 }, format!("k{n}"), 200))
    });
    let policy = by_key("quota = 190, window = '1m', algorithm = 'fixed-window'");
    let summary = replay_text(&policy, &json_log(requests), "", ReplayOptions::default()).unwrap();
    let LimitUsage { callers, median, p99, max, denied_callers, is_partial, .. } = summary.usage[0];
    assert_eq!(
        (callers, median, p99, max, denied_callers, is_partial),
        (200, 100, 198, 200, 10, false)
    );
}

const PLANS: &str = "
    [[policy]]
    name = 'plan'
    match.customer = '**'
    key = ['customer']
    labels = ['customer']
    limit = [{ name = 'monthly', quota = 2, window = 'month', free_statuses = ['5xx'] }]
    tier = { pro.quota.monthly = 4, staff.quota.monthly = 'unlimited' }

    [[policy]]
    name = 'keys'
    key = ['api_key']
    labels = ['api_key']
    shadow = true
    limit = [{ name = 'hourly', quota = 5, window = '1h' }]
";
const CUSTOMERS: &str = "api_key,customer,tier,quota.monthly
secret-1,acme,pro,
secret-2,acme,pro,
secret-3,globex,pro,6
secret-4,initech,,
secret-5,us,staff,
";

#[test]
fn keys_find_their_customers_plans_and_are_never_shown() {
    let sent = [
        ("secret-1", 3),
        ("Bearer secret-2", 3),
        ("secret-3", 5),
        ("secret-4", 3),
        ("secret-5", 7),
        ("secret-6", 2),
    ];
    let log = json_log(sent.into_iter().flat_map(|(key, count)| vec![(1.0, key, 200); count]));
    let summary = replay_text(PLANS, &log, CUSTOMERS, ReplayOptions::default()).unwrap();
    assert_eq!(summary.usage.iter().position(|row| row.has_own_quota), Some(2));

    let rows = summary.usage.iter().filter(|row| row.policy == "plan" && row.is_partial);
    let rows: Vec<_> = rows
        .map(|it| (it.tier.as_deref(), it.quota, it.callers, it.max, it.denied_callers))
        .collect();
    assert_eq!(
        rows,
        [
            (None, Some(2), 1, 3, 1),
            (Some("pro"), Some(4), 1, 6, 1),
            (Some("pro"), Some(4), 1, 5, 0),
            (Some("staff"), None, 1, 7, 0)
        ]
    );
    assert_eq!((summary.denied, summary.unknown_keys), (2 + 1 + 2 + 2, 2));

    let names: Vec<_> = summary.callers.iter().map(|row| row.caller.as_str()).collect();
    assert_eq!(names, ["api_key=sha256:13fcafbc (us)", "customer=acme", "customer=initech"]);
    assert!(!format!("{summary}{summary:?}").contains("secret"));
}

#[test]
fn free_statuses_are_refunded() {
    let log = json_log([500, 502, 503, 200, 404, 200].map(|status| (1.0, "secret-4", status)));
    let summary = replay_text(PLANS, &log, CUSTOMERS, ReplayOptions::default()).unwrap();
    assert_eq!((summary.policies[0].denied, summary.usage[0].max), (1, 3), "{summary}");

    let log = json_log([200, 200, 500].map(|status| (1.0, "secret-4", status)));
    let summary = replay_text(PLANS, &log, CUSTOMERS, ReplayOptions::default()).unwrap();
    assert_eq!((summary.denied, summary.usage[0].max), (1, 3), "a free request needs room too");
}

#[test]
fn fields_map_columns_to_attributes_and_must_exist() {
    let log =
        "{\"when\": 1806228000, \"auth\": {\"token\": \"secret\"}, \"path\": \"/\"}\n".repeat(3);
    let policy = by_key("quota = 1, window = '1h'").replace("api_key", "session");
    let run = |column: &str| {
        let fields = [("time", "when"), ("session", column)].map(|(a, b)| (a.into(), b.into()));
        replay_text(
            &policy,
            &log,
            "",
            ReplayOptions { fields: fields.into(), ..ReplayOptions::default() },
        )
    };
    let summary = run("auth.token").unwrap();
    assert_eq!((summary.denied, &*summary.callers[0].caller), (2, "session=sha256:2bb80d53"));
    let error = run("auth.key").unwrap_err().to_string();
    assert!(error.contains("`session`") && error.contains("auth"), "{error}");
}

#[test]
fn each_log_has_its_own_clock_and_its_own_attributes() {
    let home = tempfile::tempdir().unwrap();
    let logs = [
        ("seconds.log", json_log((0..20).map(|n| (f64::from(n / 5), "steady", 200)))),
        ("millis.log", json_log([(9.5, "other", 200)])),
        ("keyless.log", json_log([(9.7, "-", 200)])),
    ];
    let paths = logs.map(|(name, text)| {
        fs::write(home.path().join(name), text).unwrap();
        home.path().join(name)
    });
    let policies = PolicySet::parse(&by_key(
        "quota = 10, burst = 1, window = '1s', algorithm = 'token-bucket'",
    ))
    .unwrap();
    let summary = replay(&policies, &paths, &ReplayOptions::default(), |_| ()).unwrap();

    assert_eq!((summary.requests, summary.denied), (22, 0));
    assert!(summary.warnings[0].contains("keyless.log has `api_key`"), "{:?}", summary.warnings);
}

#[test]
fn with_a_directory_a_log_without_keys_lacks_only_those() {
    let summary =
        replay_text(PLANS, &json_log([(1.0, "-", 200)]), CUSTOMERS, ReplayOptions::default())
            .unwrap();
    assert_eq!(summary.missing["plan"], ["api_key"]);
}

#[test]
fn no_credential_is_shown_from_a_path_or_a_mapped_column() {
    let log =
        "{\"ts\": 1806228000, \"path\": \"/hooks/secret\", \"h\": \"Bearer secret\"}\n".repeat(2);
    for (settings, field) in [
        ("match.route = '/hooks/{token}'\nkey = ['token']", "other"),
        ("key = ['authorization']\nlabels = ['authorization']", "authorization"),
        ("key = ['ip']", "ip"),
    ] {
        let policy = format!(
            "[[policy]]\nname = 'p'\n{settings}\nlimit = [{{ name = 'l', quota = 1, window = '1h' }}]"
        );
        let options =
            ReplayOptions { fields: vec![(field.into(), "h".into())], ..ReplayOptions::default() };
        let summary = replay_text(&policy, &log, "", options).unwrap();
        assert!(summary.callers[0].caller.ends_with("=sha256:2bb80d53"), "{summary}");
    }
}
