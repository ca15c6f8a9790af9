//! Nodes that pause or share a name, and links that flap. No count is lost.

use std::time::Duration;

use hyper::Method;
use serde_json::json;
use tidegate_tests::{
    SOON, child,
    cluster::{ClusterBuilder, wait_connected, wait_for_usage},
    ensure, eventually,
    node::NodeClient,
    site::{Site, TestNodeSpec},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::interval,
};

/// The number and interval of link flaps, chosen so that only some connections survive.
const FLAPS: usize = 12;
const FLAP: Duration = Duration::from_millis(400);

/// Windows that no test outlasts.
const POLICIES: &str = r#"
[[policy]]
name = "api"
key = ["api_key"]
[[policy.limit]]
name = "quota"
quota = 1000
window = "400d"
scope = "global"
"#;
const KEY: [(&str, &str); 1] = [("api_key", "k")];

/// Waits until a node has lost the connection to a region.
async fn wait_disconnected(node: &NodeClient, region: &str) {
    eventually(SOON, "the silence is noticed", async || {
        let state = node.state_of(region).await?;
        ensure(state != "connected", || format!("{} has {region} {state}", node.name))
    })
    .await;
}

#[tokio::test]
async fn a_paused_node_receives_the_counts_that_it_missed() {
    let cluster = ClusterBuilder::new(&["eu", "us", "ap"], POLICIES).start().await;
    let [eu, us, ap] = ["eu-0", "us-0", "ap-0"].map(|name| cluster.node(name));
    assert_eq!((eu.spend(&KEY, 5).await, us.spend(&KEY, 3).await), (5, 3));
    cluster.wait_for_usage(&KEY, &[("eu", 5), ("us", 3), ("ap", 0)]).await;

    let stopped = cluster.process("us-0").pid();
    child::pause(stopped);
    wait_disconnected(eu, "us").await;
    wait_disconnected(ap, "us").await;
    // A missing peer doesn't affect readiness.
    assert_eq!(eu.readyz().await.map(|(status, _)| status), Ok(200));
    assert_eq!((eu.spend(&KEY, 7).await, ap.spend(&KEY, 6).await), (7, 6));
    child::resume(stopped);
    assert_eq!(us.spend(&KEY, 4).await, 4);
    cluster.wait_for_usage(&KEY, &[("eu", 12), ("us", 7), ("ap", 6)]).await;
    cluster.stop().await;
}

async fn send_post(stream: &mut TcpStream, path: &str, body: &str) {
    let length = body.len();
    let request = format!(
        "POST {path} HTTP/1.1\r\nhost: x\r\nx-api-key: k\r\ncontent-length: {length}\r\n\r\n{body}"
    );
    stream.write_all(request.as_bytes()).await.expect("the request is sent");
}

/// Opens a connection on which the node has served a request to `path` without charging anything.
async fn warm_connection(node: &NodeClient, path: &str) -> TcpStream {
    let mut stream = TcpStream::connect(&node.http).await.expect("the node listens");
    send_post(&mut stream, path, r#"{"attributes":{"other":"x"}}"#).await;
    stream.read_u8().await.expect("the node responds");
    stream
}

#[tokio::test]
async fn resumed_node_skips_abandoned_checks_but_not_settlements() {
    const CHECK: &str = r#"{"attributes":{"api_key":"k"}}"#;
    const RESERVE: &str = r#"{"attributes":{"api_key":"k"},"cost":50,"ttl_ms":600000}"#;
    const CHECKS: [(&str, &str); 5] = [
        ("/v1/check", CHECK),
        ("/v1/check/lines", CHECK),
        ("/v1/check/batch", r#"{"checks":[{"attributes":{"api_key":"k"}}]}"#),
        ("/v1/authorize", ""),
        ("/v1/reserve", RESERVE),
    ];
    let cluster = ClusterBuilder::new(&["eu"], POLICIES).start().await;
    let node = cluster.node("eu-0");
    let pid = cluster.process("eu-0").pid();
    let connect = async || TcpStream::connect(&node.http).await.unwrap();

    // Each check waits on the fast path, in hyper, and in the accept queue.
    let mut clients = Vec::new();
    for check in CHECKS {
        clients.push((warm_connection(node, "/v1/check").await, check));
        clients.push((warm_connection(node, "/v1/usage").await, check));
    }
    let reserved = node.request(Method::POST, "/v1/reserve", &[], RESERVE).await.json();
    child::pause_and_wait(pid);
    for check in CHECKS {
        clients.push((connect().await, check));
    }
    for (stream, (path, body)) in &mut clients {
        send_post(stream, path, body).await;
        stream.shutdown().await.unwrap();
    }

    // These two connections are closed completely.
    let settlement = json!({ "reservation": reserved["reservation"], "actual": 7 });
    send_post(&mut connect().await, "/v1/check", CHECK).await;
    send_post(&mut connect().await, "/v1/settle", &settlement.to_string()).await;
    child::resume(pid);

    for (mut stream, (path, _)) in clients {
        let mut responses = String::new();
        stream.read_to_string(&mut responses).await.unwrap();
        assert!(responses.contains("the request was not processed"), "{path}: {responses}");
    }
    node.metric_reaches(r#"tidegate_http_requests_abandoned_total{result="skipped"}"#, 16.0).await;
    eventually(SOON, "only the settled amount is charged", async || {
        let used = node.used(&KEY).await?;
        ensure(used == 7, || used.to_string())
    })
    .await;
    cluster.stop().await;
}

#[tokio::test]
async fn links_that_flap_lose_nothing() {
    let cluster = ClusterBuilder::new(&["eu", "us", "ap"], POLICIES).start().await;
    let [eu, us, ap] = ["eu-0", "us-0", "ap-0"].map(|name| cluster.node(name));
    let mut ticks = interval(FLAP);
    let mut spent = 0;
    for flap in 0..FLAPS {
        ticks.tick().await;
        let partitioned = flap % 2 == 0;
        eu.put_fault(&json!({ "to": "us", "partition": partitioned })).await;
        us.put_fault(&json!({ "to": "eu", "partition": partitioned })).await;
        // Flap one direction of another link on a different cycle.
        ap.put_fault(&json!({ "to": "eu", "partition": flap % 3 == 0 })).await;
        for node in [eu, us, ap] {
            assert_eq!(node.spend(&KEY, 3).await, 3);
        }
        spent += 3;
    }
    cluster.heal().await;
    cluster.wait_for_usage(&KEY, &[("eu", spent), ("us", spent), ("ap", spent)]).await;
    cluster.stop().await;
}

#[tokio::test]
async fn rejects_duplicate_node_name_until_original_exits() {
    let site = Site::new(POLICIES);
    let eu_spec = site.spec("eu", "eu-0");
    let us_spec = site.spec("us", "us-0");
    let eu = site.serve(&eu_spec, &site.config(&eu_spec, &[&us_spec]));
    let first = site.serve(&us_spec, &site.config(&us_spec, &[&eu_spec]));
    wait_connected([&eu.node, &first.node]).await;
    assert_eq!(first.node.spend(&KEY, 3).await, 3);
    wait_for_usage([&eu.node, &first.node], &KEY, &[("eu", 0), ("us", 3)]).await;

    // The same name and certificate, at another address.
    let http = site.port();
    let admin = site.port();
    let cluster = site.port();
    let again = TestNodeSpec { http, admin, cluster, ..us_spec };
    let second = site.serve(&again, &site.config(&again, &[&eu_spec]));
    eventually(SOON, "the second is refused, and reports that", async || {
        let series = r#"tidegate_peer_rejected_total{reason="duplicate_name"}"#;
        let denied = eu.node.metric(series).await?;
        let (_, ready) = second.node.readyz().await?;
        let reasons = ready["reasons"].to_string();
        ensure(denied >= 1.0 && reasons.contains("us/us-0"), || format!("{denied} {reasons}"))
    })
    .await;
    second.node.accepts(SOON).await;
    // Other nodes receive the counts of the first process, and none of the second.
    let alone = second.node.spend(&KEY, 2).await;
    assert_eq!((alone, first.node.spend(&KEY, 4).await), (2, 4));
    wait_for_usage([&eu.node, &first.node], &KEY, &[("eu", 0), ("us", 7)]).await;

    first.stop().await;
    eventually(SOON, "the second is accepted, and its admissions are counted", async || {
        let usage = eu.node.usage(&KEY).await?;
        ensure(usage["regions"]["us"]["used"] == 9, || usage.to_string())
    })
    .await;
    for served in [eu, second] {
        assert!(!served.process.log().contains("panicked"));
        served.stop().await;
    }
}
