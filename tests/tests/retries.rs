//! A check that is retried at another node is billed once.

use std::time::Duration;

use futures_util::future::join_all;
use hyper::Method;
use serde_json::{Value, json};
use tidegate_tests::{
    SOON, child,
    cluster::{Cluster, ClusterBuilder},
    ensure, eventually,
    node::NodeClient,
    redis_cluster::RedisCluster,
    site::{Site, store_with_long_timeout},
};
use tokio::time::sleep;

use crate::callers::command;

/// The concurrency limit takes its checks off the script's fast path.
const POLICIES: &str = r#"
[[policy]]
name = "plan"
key = ["api_key"]
labels = ["api_key"]
limit = [{ name = "quota", quota = 100, window = "400d" }]

[[policy]]
name = "slots"
match = { api_key = "general*" }
key = ["api_key"]
limit = [{ name = "slots", quota = 1_000, window = "1h", algorithm = "concurrency" }]
"#;

async fn start() -> Cluster {
    ClusterBuilder::new(&["eu"], POLICIES).redis(2).start().await
}

fn body(key: &str, cost: u64) -> String {
    json!({ "attributes": { "api_key": key }, "cost": cost }).to_string()
}

/// Returns the status. `retry` is the index of the first line in the first attempt.
async fn send(node: &NodeClient, path: &str, id: u64, retry: Option<&str>, body: String) -> u16 {
    let id = format!("{:016x}", id << 8);
    let headers: Vec<_> = [("tidegate-check-id", &*id)]
        .into_iter()
        .chain(retry.map(|it| ("tidegate-retry", it)))
        .collect();
    node.request(Method::POST, path, &headers, body).await.status
}

async fn used(node: &NodeClient, key: &str) -> u64 {
    node.usages(&[("api_key", key)]).await.expect("the node responds")[0]["used"]
        .as_u64()
        .expect("a number")
}

#[tokio::test]
async fn a_retry_charges_only_what_its_first_attempt_has_not() {
    let cluster = start().await;
    let [first, second] = ["eu-0", "eu-1"].map(|name| cluster.node(name));
    for (key, id) in [("fast", 100), ("general", 200)] {
        let check = |node, id, retry, cost| send(node, "/v1/check", id, retry, body(key, cost));

        // Concurrent checks of one caller share their store calls. Half of these never had a first attempt.
        join_all((0..20).map(|n| check(first, id + n, None, 1))).await;
        let statuses = join_all((0..40).map(|n| check(second, id + n, Some("0"), 1))).await;
        assert_eq!((statuses, used(first, key).await), (vec![200; 40], 40), "{key}");
        assert_eq!(check(first, id + 39, Some("0"), 1).await, 200, "a second retry");

        // A denial is not listed, and the check that has taken the last units is not denied for that.
        for (n, cost, status) in [(50, 61, 429), (51, 60, 200)] {
            assert_eq!(check(first, id + n, None, cost).await, status);
            assert_eq!(check(second, id + n, Some("0"), cost).await, status, "{key}");
        }
        assert_eq!(used(first, key).await, 100);
    }
    assert_eq!(second.metric("tidegate_uncertain_units_total").await, Ok(0.0));
    cluster.stop().await;
}

#[tokio::test]
async fn a_retry_across_shards_is_billed_once() {
    // With a slot, a check takes a two-phase commit. Without one, its shards are charged in turn.
    let by_address = "[[policy]]\nname = 'address'\nkey = ['ip']\nlimit = [{ name = 'rate', quota = 1, window = '400d' }]";
    let site = Site::new(&format!("{POLICIES}\n{by_address}"));
    let redis = RedisCluster::start(3, 0).await;
    let spec = site.spec("eu", "eu-0");
    let config = site.config_alone(&spec, &store_with_long_timeout(&redis.url()));
    let served = site.serve_ready(&spec, &config).await;
    let node = &served.node;
    let check = |key: &str, address: u64, id, retry| {
        let attributes =
            json!({ "api_key": key, "ip": format!("10.0.{}.{}", address / 256, address % 256) });
        send(node, "/v1/check", id, retry, json!({ "attributes": attributes }).to_string())
    };
    // An export reads the journal, from which the node learns that no older release runs.
    eventually(SOON, "the node uses every shard", async || {
        let export = command(node, "export --policy plan").await;
        ensure(export.status.success(), || format!("{export:?}"))
    })
    .await;

    for (key, id) in [("plain", 100), ("general", 200)] {
        // Half of these never had a first attempt.
        join_all((id..id + 10).map(|n| check(key, n, n, None))).await;
        let statuses = join_all((id..id + 20).map(|n| check(key, n, n, Some("0")))).await;
        assert_eq!((statuses, used(node, key).await), (vec![200; 20], 20), "{key}");

        // The address has no quota left, so these are not listed, whichever shard comes first.
        for retry in [None, Some("0")] {
            let statuses = join_all((id..id + 10).map(|n| check(key, n, n + 50, retry))).await;
            assert_eq!((statuses, used(node, key).await), (vec![429; 10], 20), "{key}");
        }
    }
    assert_eq!(node.metric("tidegate_uncertain_units_total").await, Ok(0.0));
    served.stop().await;
}

#[tokio::test]
async fn each_listed_id_is_sent_to_a_node_only_once() {
    const LIST_BYTES: usize = 80_000;
    let cluster = start().await;
    let (node, redis) = (cluster.node("eu-0"), cluster.redis("eu"));
    let bytes_sent = async || {
        let info: String = redis.command(&["INFO", "stats"]).await.unwrap();
        let line = info.lines().find_map(|line| line.strip_prefix("total_net_output_bytes:"));
        line.unwrap().parse::<usize>().unwrap()
    };
    assert_eq!(send(node, "/v1/check", 1, None, body("k", 1)).await, 200);

    // Other callers' checks fill the lists of three earlier seconds.
    let lists: Vec<String> = redis.command(&["KEYS", "*checks*"]).await.unwrap();
    let (letter, stem) = lists[0].as_bytes().split_last().unwrap();
    for age in 2..5 {
        let name = [stem, &[b'a' + (letter - b'a' + 16 - age) % 16]].concat();
        let append = ["APPEND", str::from_utf8(&name).unwrap(), &"x".repeat(LIST_BYTES)];
        redis.command::<usize>(&append).await.unwrap();
    }

    let mut sent = Vec::new();
    for id in [1, 2, 2, 1] {
        assert_eq!(send(node, "/v1/check", id, Some("0"), body("k", 1)).await, 200);
        sent.push(bytes_sent().await);
    }
    assert!(sent[0] > 3 * LIST_BYTES && sent[3] - sent[0] < LIST_BYTES, "{sent:?}");
    assert_eq!(used(node, "k").await, 2);

    // After a failover or a step of the clock, a list that was read before can have other IDs.
    let replaced = [stem, &[b'a' + (letter - b'a' + 14) % 16]].concat();
    let ids = [(3_u64 << 8).to_le_bytes().to_vec(), vec![b'y'; LIST_BYTES]].concat();
    redis.command::<()>(&[b"SET".to_vec(), replaced, ids]).await.unwrap();
    assert_eq!(send(node, "/v1/check", 3, Some("0"), body("k", 1)).await, 200);
    assert_eq!(used(node, "k").await, 2);
    cluster.stop().await;
}

#[tokio::test]
async fn each_line_has_its_own_id() {
    let cluster = start().await;
    let [first, second] = ["eu-0", "eu-1"].map(|name| cluster.node(name));
    let lines = [body("a", 1), "invalid".into(), body("b", 101), body("general", 1)].join("\n");

    send(first, "/v1/check/lines", 1, None, lines.clone()).await;
    send(second, "/v1/check/lines", 1, Some("0"), lines).await;
    assert_eq!(send(second, "/v1/check", 1, Some("2"), body("b", 101)).await, 429);
    assert_eq!(send(second, "/v1/check", 1, Some("3"), body("general", 1)).await, 200);
    assert_eq!([used(first, "a").await, used(first, "general").await], [1, 1]);
    cluster.stop().await;
}

#[tokio::test]
async fn only_the_path_marks_a_gateways_retry() {
    let cluster = start().await;
    let node = cluster.node("eu-0");
    let headers =
        [("x-api-key", "k"), ("tidegate-check-id", "0123456789abcdef"), ("tidegate-retry", "0")];
    let paths =
        ["/v1/authorize", "/v1/authorize?retry", "/v1/authorize/../reauthorize", "/v1/reauthorize"];
    for (path, expected) in paths.into_iter().zip([1, 2, 3, 3]) {
        assert_eq!(node.request(Method::GET, path, &headers, "").await.status, 200);
        assert_eq!(used(node, "k").await, expected, "{path}");
    }
    assert_eq!(node.request(Method::GET, "/v1/reauthorize", &headers[..1], "").await.status, 400);
    cluster.stop().await;
}

#[tokio::test]
async fn a_retry_in_doubt_is_free_and_counts_as_uncertain() {
    let cluster = start().await;
    let [first, second] = ["eu-0", "eu-1"].map(|name| cluster.node(name));
    cluster.redis("eu").command::<()>(&["ACL", "SETUSER", "default", "-append"]).await.unwrap();

    assert_eq!(send(first, "/v1/check", 1, None, body("k", 7)).await, 200);
    assert_eq!(send(second, "/v1/check", 1, Some("0"), body("k", 7)).await, 200);
    assert_eq!(used(first, "k").await, 7);
    assert_eq!(second.metric("tidegate_uncertain_units_total").await, Ok(7.0));
    for (id, cost, status) in [(2, 94, 429), (3, 93, 200)] {
        assert_eq!(send(second, "/v1/check", id, Some("0"), body("k", cost)).await, status);
    }
    cluster.stop().await;
}

#[tokio::test]
async fn a_frozen_node_writes_nothing_back_for_a_check_that_was_retried() {
    const DEADLINE: Duration = Duration::from_secs(2);
    let mut cluster = ClusterBuilder::new(&["eu"], POLICIES).redis(2).prepare().await;
    cluster.configure(|_, config| config.replace("\"10s\"", "\"2s\"").replace("\"5s\"", "\"1s\""));
    cluster.start_all().await;
    let [first, second] = ["eu-0", "eu-1"].map(|name| cluster.node(name));
    let (redis, frozen) = (cluster.redis("eu"), cluster.process("eu-0").pid());

    // Redis sees the first attempt only after its deadline, and refuses it.
    redis.pause().unwrap();
    let retry = async {
        sleep(DEADLINE / 4).await;
        child::pause_and_wait(frozen);
        sleep(2 * DEADLINE).await;
        redis.resume().unwrap();
        eventually(SOON, "the other node uses Redis", async || {
            second.used(&[("api_key", "k")]).await
        })
        .await;
        let status = send(second, "/v1/check", 1, Some("0"), body("k", 7)).await;
        child::resume(frozen);
        status
    };
    assert_eq!(tokio::join!(send(first, "/v1/check", 1, None, body("k", 7)), retry), (200, 200));

    assert_eq!(first.metric("tidegate_uncertain_units_total").await, Ok(7.0));
    // An export waits for unwritten usage.
    let row = eventually(SOON, "the export succeeds", async || {
        serde_json::from_slice::<Value>(&command(first, "export").await.stdout)
            .map_err(|error| error.to_string())
    });
    assert_eq!(row.await["used"], 7);
    cluster.stop().await;
}
