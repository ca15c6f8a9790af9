//! Usage matches what clients were told when Redis replies late, and is reported as uncertain when it never replies.

use std::time::Duration;

use futures_util::future::join_all;
use serde_json::json;
use tidegate_tests::{
    SOON,
    cluster::{Cluster, ClusterBuilder},
    ensure, eventually,
    forwarder::Forwarder,
    redis_server::RedisServer,
    site::{LONG_TIMEOUT, redis_store},
};

const UNCERTAIN: &str = "tidegate_uncertain_units_total";
const SHORT_TIMEOUT: &str = "timeout = '1s'\nbreaker.p95 = 'off'";
const COST: u64 = 600;
const POLICIES: &str = r#"
[[policy]]
name = "open"
key = ["api_key"]
match = { route = "/open" }
on_store_failure = "open"
limit = [{ name = "quota", quota = 1000, window = "400d" }]

[[policy]]
name = "closed"
key = ["api_key"]
match = { route = "/closed" }
on_store_failure = "closed"
limit = [{ name = "quota", quota = 1000, window = "400d" }]

[[policy]]
name = "strict"
key = ["api_key"]
match = { route = "/strict" }
limit = [{ name = "quota", quota = 1000, window = "400d", consistency = "strict" }]
"#;

const fn caller<'a>(route: &'a str, api_key: &'a str) -> [(&'a str, &'a str); 2] {
    [("route", route), ("api_key", api_key)]
}

async fn start(settings: &str) -> (RedisServer, Forwarder, Cluster) {
    let redis = RedisServer::start().await.expect("redis-server starts");
    let forwarder = Forwarder::start(redis.port()).await.expect("a free port");
    let store = redis_store(&forwarder.url(), settings);
    let cluster = ClusterBuilder::new(&["eu"], POLICIES).store("eu", 1, &store).start().await;
    cluster.wait_for_stores().await;
    cluster.wait_until_recovered().await;
    (redis, forwarder, cluster)
}

async fn wait_for_usage(cluster: &Cluster, expected: &[(&str, &str, u64)]) {
    for &(route, api_key, units) in expected {
        eventually(SOON, "usage matches the admissions", async || {
            let used = cluster.node("eu-0").used(&caller(route, api_key)).await?;
            ensure(used == units, || format!("{route} {api_key}: {used}, expected {units}"))
        })
        .await;
    }
}

/// Also checks usage after a restart, which flushes any duplicate write that the node still holds.
async fn assert_final_usage(mut cluster: Cluster, expected: &[(&str, &str, u64)], uncertain: u64) {
    wait_for_usage(&cluster, expected).await;
    assert_eq!(cluster.node("eu-0").metric(UNCERTAIN).await, Ok(uncertain as f64));

    cluster.restart("eu-0").await;
    wait_for_usage(&cluster, expected).await;
}

/// The stall outlasts a probe, so the replies arrive on a connection that has been replaced.
#[tokio::test]
async fn late_replies_are_reconciled() {
    let (_redis, forwarder, cluster) = start(SHORT_TIMEOUT).await;
    let node = cluster.node("eu-0");
    let spend = async |route: &'static str, api_key: &'static str, checks: usize| {
        let attributes = caller(route, api_key);
        let decisions = join_all((0..checks).map(|_| node.check(&attributes, COST))).await;
        let admitted = decisions.iter().filter(|decision| decision.allowed).count();
        (route, api_key, admitted as u64 * COST)
    };
    let batch = json!(["a", "b"].map(
        |api_key| json!({ "attributes": { "route": "/open", "api_key": api_key }, "cost": COST })
    ));

    forwarder.delay(Duration::from_secs(3));
    let checks = join_all([
        spend("/strict", "denied", 1),
        spend("/closed", "denied", 1),
        spend("/open", "single", 1),
        // These checks are coalesced, and the remaining quota covers only one of them.
        spend("/open", "hot", 10),
        spend("/closed", "hot", 10),
    ]);
    let (mut expected, response) = tokio::join!(checks, node.batch(&batch));
    forwarder.delay(Duration::ZERO);

    assert_eq!(response.status, 200, "{}", response.text());
    expected.extend([("/open", "a", COST), ("/open", "b", COST)]);
    assert_final_usage(cluster, &expected, 0).await;
}

#[tokio::test]
async fn a_lost_reply_is_uncertain_and_is_neither_repeated_nor_refunded() {
    let (redis, forwarder, cluster) = start(LONG_TIMEOUT).await;
    let node = cluster.node("eu-0");
    let callers = [caller("/open", "k"), caller("/closed", "k")];

    forwarder.delay(Duration::from_secs(600));
    let checks = join_all(callers.iter().map(|caller| node.check(caller, COST)));
    tokio::join!(checks, async {
        eventually(SOON, "Redis applies both checks", async || {
            let records = redis.records().await.len();
            ensure(records == 2, || format!("{records} records"))
        })
        .await;
        forwarder.forward_to(redis.port());
        forwarder.delay(Duration::ZERO);
    });

    assert_final_usage(cluster, &[("/open", "k", COST), ("/closed", "k", COST)], 2 * COST).await;
}

#[tokio::test]
async fn a_stopping_node_logs_the_calls_that_it_gives_up() {
    let (_redis, forwarder, mut cluster) = start("timeout = '1s'\nbreaker.p95 = 'off'").await;
    forwarder.delay(Duration::from_secs(600));
    assert!(cluster.node("eu-0").check(&caller("/open", "k"), COST).await.degraded);

    cluster.stop_node("eu-0").await;
    assert!(cluster.logs().contains("usage is uncertain"), "{}", cluster.logs());
}
