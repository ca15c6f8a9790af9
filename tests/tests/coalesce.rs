//! Request coalescing: concurrent checks on the same records share store calls without changing any decision.

use std::collections::BTreeMap;

use hyper::Method;
use serde_json::json;
use tidegate_tests::{
    SOON,
    cluster::{Cluster, ClusterBuilder},
    ensure, eventually,
    http::HttpClient,
    load::{CheckLoad, LoadResults},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    task::JoinSet,
};

const CLIENTS: usize = 64;
const POLICIES: &str = r#"
[[policy]]
name = "all"
key = ["api_key"]
on_store_failure = "closed"
[[policy.limit]]
name = "quota"
quota = 1000
window = "400d"
scope = "region"
[[policy.limit]]
name = "bucket"
quota = 1000
window = "399d"
scope = "region"
algorithm = "token-bucket"
"#;

const WAITED: &str = "tidegate_coalesced_checks_total";

/// One region on one Redis.
async fn region(nodes: usize, policies: &str) -> Cluster {
    ClusterBuilder::new(&["eu"], policies).redis(nodes).start().await
}

/// The sum of a metric over all nodes.
async fn total(region: &Cluster, series: &str) -> f64 {
    let mut sum = 0.0;
    for node in region.nodes() {
        sum += node.metric(series).await.expect("a number");
    }
    sum
}

/// 64 clients request three times a caller's quota from two nodes: exactly the quota is admitted, in far fewer calls
/// than checks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_checks_of_one_caller_are_exact_and_share_calls() {
    let region = region(2, POLICIES).await;
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        let node = region.nodes_in("eu")[client % 2].clone();
        clients.spawn(async move {
            let mut admitted = 0;
            for turn in 0..3_000 / CLIENTS {
                // Some requests cost more than others.
                let cost = 1 + u64::from((client + turn) % 16 == 0);
                let check = node.check(&[("api_key", "k")], cost).await;
                assert!(!check.degraded, "{check:?}");
                let min = check.limits.iter().map(|limit| limit.remaining).min();
                assert!(check.allowed || min.is_some_and(|min| min < cost), "{check:?}");
                admitted += if check.allowed { cost } else { 0 };
            }
            admitted
        });
    }
    let admitted: u64 = clients.join_all().await.into_iter().sum();
    assert_eq!(admitted, 1_000);
    for usage in region.node("eu-0").usages(&[("api_key", "k")]).await.expect("usages") {
        assert_eq!(usage["used"].as_u64(), Some(1_000), "{usage}");
    }
    let coalesced = total(&region, WAITED).await;
    let calls = total(&region, r#"rate_limit_store_seconds_count{op="check"}"#).await;
    let checks = (3_000 / CLIENTS * CLIENTS) as f64;
    // Two thirds of the checks are denied, mostly from memory.
    assert!(
        coalesced > checks / 6.0 && calls < checks / 6.0,
        "{coalesced} of {checks} in {calls} calls"
    );
}

/// Uses a one-second sliding window. At each rollover, queued checks move to the new window together and are coalesced
/// again. Nothing is shed and no window exceeds the limit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn checks_that_move_to_a_new_window_are_coalesced_again() {
    let policies = "[[policy]]\nname = \"all\"\nkey = [\"api_key\"]\non_store_failure = \"closed\"\n\
                    [[policy.limit]]\nname = \"quota\"\nquota = 500\nwindow = \"1s\"\n\
                    algorithm = \"sliding-window\"\n";
    let region = region(2, policies).await;
    let load = CheckLoad::closed(region.nodes(), &[("/", "k"); CLIENTS]);
    let window = |results: &LoadResults| {
        results.responses.get("/").and_then(|all| all.last()).map_or(0, |last| last.window_id)
    };
    load.wait_for_responses(1).await;
    load.wait_for_more("windows begin", 3, window).await;
    let waited = region.node("eu-0").metric(WAITED).await.expect("a number");
    region.node("eu-0").metric_reaches(WAITED, waited + 100.0).await;
    let results = load.stop().await;
    assert_eq!((results.degraded.0, results.errors), (0, 0), "{:?}", results.first_error);
    let mut admitted = BTreeMap::<_, u64>::new();
    for response in &results.responses["/"] {
        *admitted.entry(response.window_id).or_default() += u64::from(response.allowed);
    }
    assert!(admitted.values().all(|sum| *sum <= 500), "{admitted:?}");
    assert!(admitted.values().filter(|sum| **sum > 0).count() >= 2, "{admitted:?}");
}

/// Checks that are waiting for the store still complete if their clients half-close the connection.
#[tokio::test]
async fn started_checks_complete_after_half_close() {
    let region = region(1, POLICIES).await;
    let node = region.node("eu-0").clone();
    let caller = [("api_key", "k")];
    assert!(node.check(&caller, 1).await.allowed);
    region.redis("eu").pause().expect("paused");
    let body = json!({ "attributes": { "api_key": "k" }, "cost": 1 }).to_string();
    let request = format!(
        "POST /v1/check HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    let mut clients = Vec::new();
    for _ in 0..20 {
        let mut client = TcpStream::connect(&node.http).await.expect("connected");
        client.write_all(request.as_bytes()).await.expect("sent");
        clients.push(client);
    }
    // This connection is accepted after the others, and its response doesn't need the store.
    let later = HttpClient::default();
    let url = format!("http://{}/nothing", node.http);
    assert_eq!(later.request(Method::GET, &url, &[], "").await.expect("answered").status, 404);
    for client in &mut clients {
        client.shutdown().await.expect("half-closed");
    }
    region.redis("eu").resume().expect("resumed");

    // A busy node may not have started all of them yet.
    let mut started = 0;
    for mut client in clients {
        let mut response = String::new();
        client.read_to_string(&mut response).await.expect("a response");
        let is_allowed = response.starts_with("HTTP/1.1 200");
        assert!(is_allowed || response.contains("not processed"), "{response}");
        started += u64::from(is_allowed);
    }
    assert!(started > 0);
    eventually(SOON, "all are counted", async || {
        let usages = node.usages(&caller).await?;
        let used: Vec<_> = usages.iter().map(|usage| usage["used"].as_u64()).collect();
        ensure(used == [Some(1 + started); 2], || format!("{used:?}"))
    })
    .await;
}

/// If the store fails, queued checks fall back to `on_store_failure`. Later checks go to the store again.
#[tokio::test]
async fn queued_checks_fall_back_when_store_fails() {
    let mut region = region(1, POLICIES).await;
    let node = region.node("eu-0").clone();
    assert!(node.check(&[("api_key", "k")], 1).await.allowed);
    region.redis("eu").pause().expect("paused");
    let mut clients = JoinSet::new();
    for _ in 0..20 {
        let node = node.clone();
        clients.spawn(async move { node.try_check(&[("api_key", "k")]).await });
    }
    node.metric_reaches("tidegate_store_calls", 2.0).await;
    region.redis_mut("eu").kill().expect("killed");
    for check in clients.join_all().await {
        let check = check.expect("answered");
        assert!(!check.allowed && check.degraded, "{check:?}");
        assert_eq!(check.reason.as_deref(), Some("store_unavailable"), "{check:?}");
    }
    region.redis_mut("eu").restart().await.expect("restarted");
    eventually(SOON, "the store decides again", async || {
        let check = node.try_check(&[("api_key", "k")]).await?;
        ensure(check.allowed && !check.degraded, || format!("{check:?}"))
    })
    .await;
}

#[tokio::test]
async fn a_batch_of_one_caller_is_decided_in_order_and_in_few_calls() {
    let region = region(1, POLICIES).await;
    let costs: Vec<u64> = (0..1_000).map(|index| [1, 1, 7][index % 3]).collect();
    let checks = costs.iter().map(|cost| json!({ "attributes": { "api_key": "k" }, "cost": cost }));
    let body = json!({ "checks": checks.collect::<Vec<_>>() }).to_string();

    let (node, redis) = (region.node("eu-0"), region.redis("eu"));
    redis.command::<()>(&["CONFIG", "RESETSTAT"]).await.unwrap();
    let response = node.request(Method::POST, "/v1/check/batch", &[], body).await.json();
    let stats: String = redis.command(&["INFO", "commandstats"]).await.unwrap();

    let mut left = 1_000;
    for (cost, result) in costs.into_iter().zip(response["results"].as_array().unwrap()) {
        assert!(result["allowed"] == (cost <= left) && result["degraded"] == false, "{result}");
        left -= if cost <= left { cost } else { 0 };
    }
    let calls = stats.split_once("cmdstat_evalsha:calls=").unwrap().1.split(',').next().unwrap();
    assert!(left == 0 && calls.parse::<u32>().unwrap() <= 150, "{calls}");
    region.stop().await;
}
