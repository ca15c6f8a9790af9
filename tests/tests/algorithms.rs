//! Limits by every algorithm, on real nodes. A client that waits for `retry_after` passes. Many nodes and clients on
//! one Redis are admitted exactly up to the limit.

use std::time::Duration;

use hyper::Method;
use serde_json::{Value, json};
use tidegate_tests::{
    child,
    dev::ClusterBuilder,
    ensure, eventually,
    node::NodeClient,
    site::{Site, TestNode},
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

const ALGORITHMS: [&str; 5] =
    ["fixed-window", "sliding-window", "sliding-log", "token-bucket", "leaky-bucket"];
/// The policies: one for each algorithm, a shaper, and a window of the calendar.
const ROUTES: [&str; 7] = [
    "fixed-window",
    "sliding-window",
    "sliding-log",
    "token-bucket",
    "leaky-bucket",
    "shaper",
    "calendar",
];
const QUANTITY: u64 = 40;
/// The quantity of a day, small enough for a test to use it up.
const OF_CALENDAR: u64 = 10 * QUANTITY;
const WINDOW: Duration = Duration::from_secs(2);

/// A policy for each route.
fn policies(more: &str) -> String {
    let policy = |route: &str| {
        let (algorithm, quantity, window, more) = match route {
            "shaper" => ("leaky-bucket", QUANTITY, "2s", "shaper = true\n"),
            "calendar" => ("fixed-window", OF_CALENDAR, "day", ""),
            bucket if bucket.ends_with("bucket") => (bucket, QUANTITY, "2s", more),
            other => (other, QUANTITY, "2s", ""),
        };
        format!(
            "[[policy]]\nname = \"{route}\"\nmatch = {{ route = \"/{route}\" }}\nkey = [\"api_key\"]\n\
             on_store_failure = \"closed\"\n[[policy.limit]]\nname = \"limit\"\nquantity = {quantity}\n\
             window = \"{window}\"\nalgorithm = \"{algorithm}\"\n{more}"
        )
    };
    ROUTES.map(policy).concat()
}

fn route(name: &str) -> [(&'static str, String); 2] {
    [("api_key", "k".into()), ("route", format!("/{name}"))]
}

async fn alone() -> (Site, TestNode) {
    let site = Site::new(&policies("burst = 5\n"));
    let place = site.place("eu", "eu-0");
    let served = site.serve_ready(&place, &site.config_alone(&place, "kind = \"memory\"")).await;
    (site, served)
}

#[tokio::test]
async fn a_client_that_waits_for_retry_after_passes() {
    let (_site, served) = alone().await;
    for algorithm in ALGORITHMS {
        let attributes = route(algorithm);
        let attributes = attributes.each_ref().map(|(name, value)| (*name, &**value));
        let most = if algorithm.ends_with("bucket") { 5 } else { QUANTITY };
        let whole = served.node.check(&attributes, most).await;
        assert!(whole.allowed, "{algorithm}: {whole:?}");
        assert_eq!(whole.remaining, Some(0), "{algorithm}");
        assert_eq!(whole.limits[0].algorithm, algorithm);
        let beyond = served.node.check(&attributes, most + 1).await;
        let reason = beyond.reason.as_deref();
        assert_eq!(
            (beyond.retry_after_ms, reason),
            (None, Some("cost_exceeds_limit")),
            "{algorithm}"
        );
        let refused = served.node.check(&attributes, 3).await;
        assert_eq!(
            (refused.allowed, refused.reason.as_deref()),
            (false, Some("limit")),
            "{algorithm}"
        );
        // A client that waits as advised passes at the first attempt.
        let wait = Duration::from_millis(refused.retry_after_ms.expect("it may pass later"));
        assert!(wait <= 2 * WINDOW, "{algorithm}: {wait:?}");
        sleep(wait).await;
        let after = served.node.check(&attributes, 3).await;
        assert!(after.allowed, "{algorithm}: {refused:?}, then {after:?}");
    }
}

#[tokio::test]
async fn a_late_refund_from_a_log_leaves_newer_use() {
    let (_site, served) = alone().await;
    let attributes = [("api_key", "k"), ("route", "/sliding-log")];
    let post = async |path, body: Value| {
        let answer = served.node.request(Method::POST, path, &[], body.to_string()).await;
        assert_eq!(answer.status, 200, "{}", answer.text());
        answer.json()
    };
    let caller = json!({ "api_key": "k", "route": "/sliding-log" });
    let request = json!({ "attributes": caller, "cost": QUANTITY, "ttl_ms": 60_000 });
    let reserved = post("/v1/reserve", request).await;
    eventually(2 * WINDOW, "the reservation has left the log", async || {
        ensure(served.node.check(&attributes, QUANTITY).await.allowed, || "it counts".into())
    })
    .await;
    post("/v1/refund", json!({ "reservation": reserved["reservation"] })).await;
    assert!(!served.node.check(&attributes, 1).await.allowed);
}

#[tokio::test]
async fn a_bucket_reports_its_level_and_refills() {
    let (_site, served) = alone().await;
    let attributes = [("api_key", "k"), ("route", "/token-bucket")];
    let answer = served.node.check_raw(&attributes, 2).await;
    let header = |name: &str| answer.header(name).unwrap_or_default().to_owned();
    assert_eq!(header("ratelimit-policy"), "\"limit\";q=40;w=2");
    assert_eq!(header("ratelimit"), "\"limit\";r=3;t=1");
    assert_eq!(
        (header("x-ratelimit-limit"), header("x-ratelimit-remaining")),
        ("40".into(), "3".into())
    );
    let usage = served.node.usage(&attributes).await.expect("there is one");
    assert_eq!(usage["algorithm"], "token-bucket");
    // Twenty a second are refilled.
    eventually(Duration::from_secs(2), "it is full again", async || {
        let usage = served.node.usage(&attributes).await?;
        ensure(usage["remaining"] == 5 && usage["used"] == 0, || format!("{usage}"))
    })
    .await;
}

#[tokio::test]
async fn a_shaper_delays_each_request_behind_the_earlier_ones() {
    let shaper = "[[policy]]\nname = \"s\"\nkey = [\"api_key\"]\n[[policy.limit]]\nname = \"l\"\n\
                  quantity = 2\nwindow = \"1s\"\nalgorithm = \"leaky-bucket\"\nburst = 4\nshaper = true\n";
    let site = Site::new(shaper);
    let place = site.place("eu", "eu-0");
    let served = site.serve_ready(&place, &site.config_alone(&place, "kind = \"memory\"")).await;
    let attributes = [("api_key", "k")];
    let begun = Instant::now();
    let mut delays = Vec::new();
    for _ in 0..4 {
        let check = served.node.check(&attributes, 1).await;
        assert!(check.allowed, "{check:?}");
        delays.push(Duration::from_millis(check.delay_ms.expect("it shapes")));
        assert_eq!(check.limits[0].delay_ms, check.delay_ms);
    }
    // Half a second apart, less the time that has passed since.
    let passed = begun.elapsed() + Duration::from_millis(1);
    for (n, delay) in (0_u32..).zip(&delays) {
        let due = Duration::from_millis(500) * n;
        assert!(*delay <= due && *delay + passed >= due, "{n}: {delays:?} after {passed:?}");
    }
    let refused = served.node.check(&attributes, 1).await;
    assert_eq!((refused.allowed, refused.delay_ms), (false, None));
    assert!(refused.retry_after_ms.is_some_and(|wait| wait <= 500), "{refused:?}");
    let raw = served.node.check_raw(&attributes, 1).await.json();
    assert!(
        raw["delay_ms"].is_null() && raw.as_object().is_some_and(|o| o.contains_key("delay_ms"))
    );
}

/// An admission, as its client observed it.
#[derive(Debug, Clone, Copy)]
struct TimedAdmission {
    sent: Instant,
    answered: Instant,
    label: u64,
    /// The delay in the answer, before the client goes on.
    delay: Duration,
}

/// The results of one route's requests.
#[derive(Debug, Default)]
struct RouteResults {
    admitted: Vec<TimedAdmission>,
    /// Requests without an answer: they may be charged or not.
    lost: u64,
    /// When the first was sent, and the last.
    period: Option<(Instant, Instant)>,
}

const CLIENTS: usize = 64;
/// The rounding of delays to milliseconds, at both ends of a period.
const ROUNDED: Duration = Duration::from_millis(2);
const LOAD: Duration = Duration::from_secs(12);

/// Sends requests of one route to all nodes in turn. All clients together send three times what the limit allows.
async fn send_requests(nodes: Vec<NodeClient>, name: &'static str, client: usize) -> RouteResults {
    let attributes = route(name);
    let attributes = attributes.each_ref().map(|(name, value)| (*name, &**value));
    let clients = CLIENTS.div_ceil(ROUTES.len()) as u32;
    let pause = WINDOW * clients / (3 * QUANTITY as u32);
    let mut results = RouteResults::default();
    let until = Instant::now() + LOAD;
    for node in nodes.iter().cycle().skip(client) {
        let sent = Instant::now();
        if sent >= until {
            break;
        }
        let first = results.period.map_or(sent, |(first, _)| first);
        results.period = Some((first, sent));
        match node.try_check(&attributes).await {
            Ok(check) if check.allowed => {
                let label = check.limits[0].label;
                let delay = Duration::from_millis(check.delay_ms.unwrap_or_default());
                results.admitted.push(TimedAdmission {
                    sent,
                    answered: Instant::now(),
                    label,
                    delay,
                });
            }
            Ok(_) => {}
            Err(_) => results.lost += 1,
        }
        sleep(pause.saturating_sub(sent.elapsed())).await;
    }
    results
}

impl RouteResults {
    fn add(&mut self, mut more: Self) {
        self.admitted.append(&mut more.admitted);
        self.lost += more.lost;
        self.period = match (self.period, more.period) {
            (Some(a), Some(b)) => Some((a.0.min(b.0), a.1.max(b.1))),
            (a, b) => a.or(b),
        };
    }

    /// The most requests that certainly went on within any period of a length: sent and answered in it, both with the
    /// delay of the answer.
    fn most_within(&self, length: Duration) -> usize {
        let starts = self.admitted.iter().map(|one| one.sent + one.delay);
        let within = |start: Instant| {
            let inside = |one: &&TimedAdmission| {
                one.sent + one.delay >= start && one.answered + one.delay <= start + length
            };
            self.admitted.iter().filter(inside).count()
        };
        starts.map(within).max().unwrap_or_default()
    }

    /// Admissions of each window, in order.
    fn by_label(&self) -> Vec<u64> {
        let mut labels = std::collections::BTreeMap::<u64, u64>::new();
        self.admitted.iter().for_each(|one| *labels.entry(one.label).or_default() += 1);
        labels.into_values().collect()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_algorithm_keeps_its_limit_while_nodes_are_killed() {
    let mut cluster =
        ClusterBuilder::new(&["eu"], &policies("")).redis(4).with(&["--restart"]).start().await;
    let nodes: Vec<NodeClient> = cluster.nodes().cloned().collect();
    assert_eq!(nodes.len(), 4);
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        let (nodes, name) = (nodes.clone(), ROUTES[client % ROUTES.len()]);
        clients.spawn(async move { (name, send_requests(nodes, name, client).await) });
    }
    for victim in ["eu-1", "eu-3"] {
        sleep(LOAD / 4).await;
        child::kill(cluster.ready_line(victim).pid);
        while cluster.next_ready().await.node != victim {}
    }
    let mut all = std::collections::BTreeMap::<&str, RouteResults>::new();
    while let Some(ended) = clients.join_next().await {
        let (name, results) = ended.expect("no client panics");
        all.entry(name).or_default().add(results);
    }
    for (name, results) in &all {
        let count = results.admitted.len() as u64;
        let (first, last) = results.period.expect("requests were sent");
        let summary = format!("{name}: {count} admitted, {} lost", results.lost);
        // A client whose node has died goes on to the next one.
        assert!(count > 4 * QUANTITY, "{summary}");
        match *name {
            // No window exceeds its quantity. None with requests from beginning to end lacks more than was lost.
            "fixed-window" | "sliding-window" => {
                let sums = results.by_label();
                let sums = &sums[1..sums.len() - 1];
                assert!(sums.iter().all(|sum| *sum <= QUANTITY), "{summary}: {sums:?}");
                let short: u64 = sums.iter().map(|sum| QUANTITY - sum).sum();
                // The last units of a sliding window become free at its very end, when there may be no request.
                let late = QUANTITY / 8 * sums.len() as u64;
                let rounded = if *name == "fixed-window" { 0 } else { late };
                assert!(short <= results.lost + rounded, "{summary}: {sums:?}");
            }
            // The day may end meanwhile.
            "calendar" => {
                let sums = results.by_label();
                assert!(sums.iter().all(|sum| *sum <= OF_CALENDAR), "{summary}: {sums:?}");
                assert!(count + results.lost >= OF_CALENDAR, "{summary}");
            }
            "sliding-log" => {
                let most = results.most_within(WINDOW) as u64;
                assert!(most <= QUANTITY, "{summary}: {most} within a window");
                let windows = (last - first).as_secs_f64() / WINDOW.as_secs_f64();
                let least = (windows.floor() * QUANTITY as f64) as u64;
                assert!(count + results.lost + 2 * windows as u64 >= least, "{summary} of {least}");
            }
            "token-bucket" | "leaky-bucket" | "shaper" => {
                let seconds = |length: Duration| length.as_secs_f64();
                let most = |length: Duration| {
                    (QUANTITY as f64 * (1.0 + seconds(length) / seconds(WINDOW))) as u64
                };
                // A shaper admits requests one after the other, except for the rounding of delays.
                let evenly = |length: Duration| {
                    1 + ((length + ROUNDED).as_nanos() / (WINDOW / QUANTITY as u32).as_nanos())
                        as u64
                };
                for length in [WINDOW / 20, WINDOW / 4, WINDOW, 3 * WINDOW] {
                    let found = results.most_within(length) as u64;
                    let most = if *name == "shaper" { evenly(length) } else { most(length) };
                    assert!(found <= most, "{summary}: {found} of {most} within {length:?}");
                }
                let least = most(last - first).saturating_sub(QUANTITY / 10);
                assert!(count + results.lost >= least, "{summary} of {least}");
            }
            other => panic!("write the bounds of {other} here"),
        }
    }
    cluster.stop().await;
}
