//! With a high-latency Redis, the default timeouts adapt to the round trip, or the node logs a recommended value.

use std::time::Duration;

use futures_util::future::join_all;
use tidegate_tests::{
    SOON, ensure, eventually,
    forwarder::Forwarder,
    redis_server::RedisServer,
    site::{Site, TestNode, redis_store},
};

const POLICIES: &str = r#"
[[policy]]
name = "all"
key = ["api_key"]
limit = [{ name = "quota", quota = 10, window = "400d", scope = "region" }]
"#;
/// Twice the default `store.timeout`.
const ROUND_TRIP_MS: u64 = 60;

async fn far_away(redis: &RedisServer) -> Forwarder {
    let forwarder = Forwarder::start(redis.port()).await.expect("a free port");
    forwarder.delay(Duration::from_millis(ROUND_TRIP_MS));
    forwarder
}

/// Starts a node with the default deadline, adding `settings` to its `[store]` table.
fn serve(site: &Site, name: &str, forwarder: &Forwarder, settings: &str) -> TestNode {
    let spec = site.spec("eu", name);
    let config = site.config_alone(&spec, &redis_store(&forwarder.url(), settings));
    site.serve(&spec, &config.replace("deadline = \"10s\"\n", ""))
}

/// Waits for `text` in the log and asserts that the `store.timeout` after it suits the round trip.
async fn logs_timeout_after(served: &TestNode, text: &str) {
    let timeout: u64 = eventually(SOON, text, async || {
        let log = served.process.log();
        let rest = log.split_once(&format!("{text} store.timeout = \"")).map(|(_, rest)| rest);
        rest.and_then(|rest| rest.split_once("ms")?.0.parse().ok()).ok_or_else(|| log.clone())
    })
    .await;
    assert!((3 * ROUND_TRIP_MS..6 * ROUND_TRIP_MS).contains(&timeout), "{timeout} ms");
}

#[tokio::test]
async fn default_timeouts_adapt_to_round_trip() {
    let redis = RedisServer::start().await.unwrap();
    let site = Site::new(POLICIES);
    let forwarder = far_away(&redis).await;
    let served = serve(&site, "eu-0", &forwarder, "");
    served.node.ready(SOON).await;
    logs_timeout_after(&served, "the default timeouts were raised:").await;
    // Make enough calls for the circuit breaker to evaluate latency. Checks for one caller queue behind each other.
    let mut admitted = 0;
    for _ in 0..6 {
        let node = &served.node;
        let check = async |n: u32| node.check(&[("api_key", &(n / 2).to_string())], 1).await;
        for check in join_all((0..20).map(check)).await {
            assert!(!check.degraded, "{check:?}: {}", served.process.log());
            admitted += u64::from(check.allowed);
        }
    }
    assert_eq!(admitted, 100);
    served.stop().await;
}

#[tokio::test]
async fn recommends_timeouts_when_they_cannot_adapt() {
    let redis = RedisServer::start().await.unwrap();
    let site = Site::new(POLICIES);
    let forwarder = far_away(&redis).await;
    let explicit = serve(&site, "eu-0", &forwarder, "timeout = '30ms'");
    logs_timeout_after(&explicit, "on_store_failure: set").await;
    explicit.stop().await;

    forwarder.forward_to(site.port());
    let late = serve(&site, "eu-1", &forwarder, "");
    eventually(SOON, "the node runs without its store", async || {
        let (status, body) = late.node.readyz().await?;
        ensure(status == 503, || body.to_string())
    })
    .await;
    forwarder.forward_to(redis.port());
    logs_timeout_after(&late, "on_store_failure: set").await;
    late.stop().await;
}
