//! Request coalescing: concurrent checks over the same records share store calls, and each gets the same decision as
//! alone.

use std::time::Duration;

use hyper::Method;
use serde_json::json;
use tidegate_tests::{
    ensure, eventually,
    http::HttpClient,
    node::NodeClient,
    redis_server::RedisServer,
    site::{Site, TestNode},
};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

const SOON: Duration = Duration::from_secs(20);
const CLIENTS: usize = 64;
const POLICIES: &str = r#"
[[policy]]
name = "all"
key = ["api_key"]
on_store_failure = "closed"
[[policy.limit]]
name = "quota"
quantity = 1000
window = "400d"
[[policy.limit]]
name = "bucket"
quantity = 1000
window = "399d"
algorithm = "token-bucket"
"#;

struct SharedRegion {
    redis: RedisServer,
    served: Vec<TestNode>,
    _site: Site,
}

impl SharedRegion {
    async fn start(nodes: usize) -> Self {
        Self::start_with(nodes, POLICIES).await
    }

    async fn start_with(nodes: usize, policies: &str) -> Self {
        let redis = RedisServer::start().await.expect("redis-server");
        let site = Site::new(policies);
        // Every check must reach the store, even if this machine is busy.
        let store = format!(
            "kind = \"redis\"\nurl = \"{}\"\ntimeout = \"5s\"\n[store.breaker]\np95 = \"off\"",
            redis.url()
        );
        let places: Vec<_> = (0..nodes).map(|n| site.place("eu", &format!("eu-{n}"))).collect();
        let mut served = Vec::new();
        for place in &places {
            let seeds: Vec<_> = places.iter().filter(|seed| seed.node != place.node).collect();
            served.push(site.serve(place, &site.config_with(place, &seeds, &store)));
        }
        for node in served.iter().map(|served| &served.node) {
            node.ready(SOON).await;
        }
        Self { redis, served, _site: site }
    }

    fn node(&self, at: usize) -> &NodeClient {
        &self.served[at % self.served.len()].node
    }

    /// The number of checks that waited for others, and of store calls for checks.
    async fn shared(&self) -> (f64, f64) {
        let mut sums = (0.0, 0.0);
        for TestNode { node, .. } in &self.served {
            sums.0 += node.metric("tidegate_joint_checks_total").await.expect("a number");
            let calls = "rate_limit_store_seconds_count{op=\"check\"}";
            sums.1 += node.metric(calls).await.expect("a number");
        }
        sums
    }
}

/// 64 clients request three times a caller's quota from two nodes: exactly the quota is admitted, in far fewer calls
/// than checks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_checks_of_one_caller_are_exact_and_share_calls() {
    let region = SharedRegion::start(2).await;
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        let node = region.node(client).clone();
        clients.spawn(async move {
            let mut admitted = 0;
            for turn in 0..3_000 / CLIENTS {
                // Some requests cost more than others.
                let cost = 1 + u64::from((client + turn) % 16 == 0);
                let check = node.check(&[("api_key", "k")], cost).await;
                assert!(!check.degraded, "{check:?}");
                let least = check.limits.iter().map(|limit| limit.remaining).min();
                assert!(check.allowed || least.is_some_and(|least| least < cost), "{check:?}");
                admitted += if check.allowed { cost } else { 0 };
            }
            admitted
        });
    }
    let admitted: u64 = clients.join_all().await.into_iter().sum();
    assert_eq!(admitted, 1_000);
    for usage in region.node(0).usages(&[("api_key", "k")]).await.expect("usages") {
        assert_eq!(usage["used"].as_u64(), Some(1_000), "{usage}");
    }
    let (joint, calls) = region.shared().await;
    let checks = (3_000 / CLIENTS * CLIENTS) as f64;
    assert!(joint > checks / 2.0 && calls < checks / 2.0, "{joint} of {checks} in {calls} calls");
}

/// A sliding window of a second. When a window begins, the checks that wait with the old one are moved to it together,
/// and share calls again. Nothing is shed, and no second and a half exceeds the limit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn checks_that_move_to_a_new_window_are_coalesced_again() {
    let policies = "[[policy]]\nname = \"all\"\nkey = [\"api_key\"]\non_store_failure = \"closed\"\n\
                    [[policy.limit]]\nname = \"quota\"\nquantity = 1000\nwindow = \"1s\"\n\
                    algorithm = \"sliding-window\"\n";
    let region = SharedRegion::start_with(2, policies).await;
    let until = tokio::time::Instant::now() + Duration::from_secs(4);
    let mut clients = JoinSet::new();
    for client in 0..200 {
        let node = region.node(client).clone();
        clients.spawn(async move {
            let mut admitted = 0;
            while tokio::time::Instant::now() < until {
                // Some requests cost more than others.
                let cost = 1 + client as u64 % 3;
                let check = node.check(&[("api_key", "k")], cost).await;
                assert!(!check.degraded, "{check:?}");
                admitted += if check.allowed { cost } else { 0 };
            }
            admitted
        });
    }
    let admitted: u64 = clients.join_all().await.into_iter().sum();
    // A window that begins without previous use may admit twice as much in its first second.
    assert!((2_000..=6_000).contains(&admitted), "{admitted}");
    let (joint, _) = region.shared().await;
    assert!(joint > 500.0, "{joint} waited");
}

/// Clients that disconnect while their checks wait: their admissions are counted all the same.
#[tokio::test]
async fn checks_of_clients_that_disconnect_are_counted() {
    let region = SharedRegion::start(1).await;
    let node = region.node(0).clone();
    let caller = [("api_key", "k")];
    assert!(node.check(&caller, 1).await.allowed);
    region.redis.pause().expect("paused");
    let body = json!({ "attributes": { "api_key": "k" }, "cost": 1 }).to_string();
    let mut clients = JoinSet::new();
    for _ in 0..20 {
        let (url, body) = (format!("http://{}/v1/check", node.http), body.clone());
        clients.spawn(async move {
            let http = HttpClient::default();
            let answer = http.request(Method::POST, &url, &[], body);
            timeout(Duration::from_millis(300), answer).await.is_err()
        });
    }
    assert_eq!(clients.join_all().await, [true; 20], "no client got an answer");
    region.redis.resume().expect("resumed");
    eventually(SOON, "all are counted", async || {
        let usages = node.usages(&caller).await?;
        let used: Vec<_> = usages.iter().map(|usage| usage["used"].as_u64()).collect();
        ensure(used == [Some(21); 2], || format!("{used:?}"))
    })
    .await;
    let (joint, _) = region.shared().await;
    assert!(joint >= 10.0, "{joint} waited");
}

/// A store that fails while checks wait: each is answered by `on_store_failure`, and sent to the store again later.
#[tokio::test]
async fn checks_that_wait_for_a_failed_store_are_answered_without_it() {
    let mut region = SharedRegion::start(1).await;
    let node = region.node(0).clone();
    assert!(node.check(&[("api_key", "k")], 1).await.allowed);
    region.redis.pause().expect("paused");
    let mut clients = JoinSet::new();
    for _ in 0..20 {
        let node = node.clone();
        clients.spawn(async move { node.try_check(&[("api_key", "k")]).await });
    }
    sleep(Duration::from_millis(300)).await;
    region.redis.kill().expect("killed");
    for check in clients.join_all().await {
        let check = check.expect("answered");
        assert!(!check.allowed && check.degraded, "{check:?}");
        assert_eq!(check.reason.as_deref(), Some("store_unavailable"), "{check:?}");
    }
    let (joint, _) = region.shared().await;
    assert!(joint >= 10.0, "{joint} waited");
    region.redis.restart().await.expect("restarted");
    eventually(SOON, "the store decides again", async || {
        let check = node.try_check(&[("api_key", "k")]).await?;
        ensure(check.allowed && !check.degraded, || format!("{check:?}"))
    })
    .await;
}
