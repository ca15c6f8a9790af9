//! Reservations, concurrency limits and idempotency keys on real nodes. Any node can settle a reservation, and one that
//! is never settled expires. A request that is retried while nodes are killed is charged once.

use std::{
    sync::{
        Arc,
        atomic::{AtomicI64, AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use hyper::Method;
use serde_json::{Value, json};
use tidegate_tests::{
    child,
    dev::ClusterBuilder,
    ensure, eventually,
    http::HttpResponse,
    idempotency::{IdempotentRequests, send_with_keys},
    node::NodeClient,
    site::{Site, store_with_long_timeout},
    skewed_redis::SkewedRedis,
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

const POLICIES: &str = r#"
[[policy]]
name = "tokens"
match = { route = "/tokens" }
key = ["api_key"]
on_store_failure = "closed"
[[policy.limit]]
name = "hourly"
quantity = 100000
window = "1h"
scope = "global"
consistency = "plain"

[[policy]]
name = "places"
match = { route = "/places" }
key = ["api_key"]
on_store_failure = "closed"
[[policy.limit]]
name = "places"
quantity = 10
window = "2s"
algorithm = "concurrency"
"#;

const TOKENS: [(&str, &str); 2] = [("api_key", "k"), ("route", "/tokens")];
const SOON: Duration = Duration::from_secs(20);

async fn post(
    node: &NodeClient,
    path: &str,
    headers: &[(&str, &str)],
    body: &Value,
) -> HttpResponse {
    node.request(Method::POST, path, headers, body.to_string()).await
}

fn reserving(route: &str, cost: u64, ttl_ms: u64) -> Value {
    json!({ "attributes": { "api_key": "k", "route": route }, "cost": cost, "ttl_ms": ttl_ms })
}

/// Reserves units, and returns the reservation.
async fn reserve(node: &NodeClient, cost: u64, ttl_ms: u64) -> String {
    let answer = post(node, "/v1/reserve", &[], &reserving("/tokens", cost, ttl_ms)).await;
    assert_eq!(answer.status, 200, "{}", answer.text());
    answer.json()["reservation"].as_str().expect("a reservation").to_owned()
}

async fn settle(node: &NodeClient, reservation: &str, actual: u64) -> (u16, Value) {
    let body = json!({ "reservation": reservation, "actual": actual });
    let answer = post(node, "/v1/settle", &[], &body).await;
    status_and_charge(&answer)
}

fn status_and_charge(answer: &HttpResponse) -> (u16, Value) {
    let body = answer.json();
    (answer.status, json!({ "settled": body["settled"], "charged": body["charged"] }))
}

async fn until_used(node: &NodeClient, used: u64) {
    eventually(SOON, "use is counted", async || {
        let found = node.used(&TOKENS).await?;
        ensure(found == used, || format!("{}: {found} are used, not {used}", node.name))
    })
    .await;
}

#[tokio::test]
async fn any_node_of_the_region_settles_and_all_regions_get_the_result() {
    let cluster = ClusterBuilder::new(&["eu", "us"], POLICIES).redis(2).start().await;
    cluster.wait_connected().await;
    let [first, second, far] = ["eu-0", "eu-1", "us-0"].map(|name| cluster.node(name));

    let reserved = reserve(first, 100, 3_000).await;
    let sibling = reserve(second, 50, 60_000).await;
    let forgotten = reserve(first, 1_000, 1_000).await;
    until_used(far, 1_150).await;
    // The whole region has the result at once, whichever node settles.
    let settled = json!({ "settled": true, "charged": 30 });
    assert_eq!(settle(second, &reserved, 30).await, (200, settled.clone()));
    assert_eq!(settle(second, &sibling, 20).await.0, 200);
    assert_eq!(first.used(&TOKENS).await.unwrap(), 1_050);
    // Settled again, by any node: the same answer as the first time.
    assert_eq!(settle(first, &reserved, 99).await, (200, settled.clone()));
    // Other regions get a refund at once if the reserving node settles, else after its next query.
    until_used(far, 50).await;
    assert_eq!(first.used(&TOKENS).await.unwrap(), 50);
    assert_eq!(settle(second, &reserved, 1).await, (200, settled));

    let (status, problem) = settle(first, &forgotten, 1).await;
    assert_eq!(status, 404, "{problem}");
    let mut other = sibling.clone();
    other.replace_range(..2, "03");
    assert_eq!(settle(first, &other, 1).await.0, 404);
    let reserved = reserve(first, 5, 1_000).await;
    let cancel = json!({ "reservation": reserved });
    let cancelled = post(second, "/v1/refund", &[], &cancel).await;
    assert_eq!((cancelled.status, cancelled.json()["charged"].as_u64()), (200, Some(0)));
    assert_eq!(first.used(&TOKENS).await.unwrap(), 50);

    // Without a reservation: by the window in the answer to the check.
    let check = first.check(&TOKENS, 40).await;
    let label = check.limits[0].label;
    let body =
        json!({ "attributes": { "api_key": "k", "route": "/tokens" }, "cost": 15, "label": label });
    for node in [first, second] {
        let refunded = post(node, "/v1/refund", &[("Idempotency-Key", "r")], &body).await;
        let settled = json!({ "settled": true, "charged": 0 });
        assert_eq!(status_and_charge(&refunded), (200, settled));
    }
    assert_eq!(second.used(&TOKENS).await.unwrap(), 75);
    until_used(far, 75).await;
    let nowhere = json!({ "attributes": { "route": "/tokens" }, "cost": 15, "label": label + 7 });
    assert_eq!(post(first, "/v1/refund", &[], &nowhere).await.status, 404);
    cluster.stop().await;
}

#[tokio::test]
async fn refunds_late_in_a_window_can_be_spent_again() {
    let policy = |algorithm: &str| {
        format!(
            "[[policy]]\nname = \"{algorithm}\"\nmatch = {{ route = \"/{algorithm}\" }}\n\
             key = [\"api_key\"]\n[[policy.limit]]\nname = \"limit\"\nquantity = 10\n\
             window = \"1m\"\nalgorithm = \"{algorithm}\"\n"
        )
    };
    let algorithms = ["token-bucket", "leaky-bucket", "sliding-log", "sliding-window"];
    let site = Site::new(&algorithms.map(policy).concat());
    let redis = SkewedRedis::start().await.expect("a Redis starts");
    // The node begins in the second half of a minute.
    redis.set_ahead(40 - redis.true_time().await % 60).await;
    let place = site.place("eu", "eu-0");
    let store = store_with_long_timeout(&redis.url());
    let served = site.serve_ready(&place, &site.config_alone(&place, &store)).await;
    let node = &served.node;
    for algorithm in algorithms {
        let route = format!("/{algorithm}");
        let attributes = [("api_key", "k"), ("route", &*route)];
        let remaining = async || {
            let usage = node.usage(&attributes).await.expect("there is a limit");
            usage["remaining"].as_u64()
        };
        let check = node.check(&attributes, 5).await;
        assert_eq!((check.allowed, check.remaining), (true, Some(5)), "{algorithm}: {check:?}");
        // The first refund is complete. The second refunds nothing, since nothing else was used.
        for (cost, charged) in [(5, 0), (8, 8)] {
            let of = json!({ "api_key": "k", "route": route });
            let body = json!({ "attributes": of, "cost": cost, "label": check.limits[0].label });
            let refunded = post(node, "/v1/refund", &[], &body).await.json();
            let expected = json!({ "settled": true, "charged": charged });
            assert_eq!((refunded, remaining().await), (expected, Some(10)), "{algorithm}");
        }
        let reserved = post(node, "/v1/reserve", &[], &reserving(&route, 5, 60_000)).await.json();
        let reserved = reserved["reservation"].as_str().expect("a reservation");
        let settled = (200, json!({ "settled": true, "charged": 1 }));
        assert_eq!(settle(node, reserved, 1).await, settled, "{algorithm}");
        assert_eq!(remaining().await, Some(9), "{algorithm}");
    }
    served.stop().await;
}

const CLIENTS: u64 = 64;
const LOAD: Duration = Duration::from_secs(8);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idempotency_key_is_charged_once_while_nodes_are_killed() {
    let mut cluster =
        ClusterBuilder::new(&["eu"], POLICIES).redis(4).with(&["--restart"]).start().await;
    let nodes: Vec<NodeClient> = cluster.nodes().cloned().collect();
    let body = json!({ "attributes": { "api_key": "k", "route": "/tokens" } });
    let killing = async {
        for victim in ["eu-1", "eu-3"] {
            sleep(LOAD / 4).await;
            child::kill(cluster.ready_line(victim).pid);
            while cluster.next_ready().await.node != victim {}
        }
    };
    let load = send_with_keys(&nodes, &body, Instant::now() + LOAD);
    let (IdempotentRequests { keys, sent }, ()) = tokio::join!(load, killing);
    assert!(keys > 1_000 && sent > keys + keys / 3, "{sent} requests, {keys} keys");
    assert_eq!(cluster.node("eu-0").used(&TOKENS).await.unwrap(), keys, "{sent} requests");
    cluster.stop().await;
}

/// Clients take places, keep them for 30 ms and release them. Some places are never released.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_concurrency_limit_is_kept_while_nodes_are_killed() {
    let mut cluster =
        ClusterBuilder::new(&["eu"], POLICIES).redis(4).with(&["--restart"]).start().await;
    let nodes: Vec<NodeClient> = cluster.nodes().cloned().collect();
    let (held, most, taken) =
        (Arc::new(AtomicI64::new(0)), Arc::new(AtomicI64::new(0)), Arc::new(AtomicU64::new(0)));
    let until = Instant::now() + LOAD;
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        let nodes = nodes.clone();
        let (held, most, taken) = (held.clone(), most.clone(), taken.clone());
        clients.spawn(async move {
            let http = tidegate_tests::http::HttpClient::default();
            let send = async |node: &NodeClient, path: &str, body: Value| {
                let url = format!("http://{}{path}", node.http);
                http.request(Method::POST, &url, &[], body.to_string()).await.ok()
            };
            let mut turn = client;
            while Instant::now() < until {
                turn += 1;
                let node = &nodes[(turn % 4) as usize];
                let answer = send(node, "/v1/reserve", reserving("/places", 1, 2_000)).await;
                let answer = answer.filter(|answer| answer.status == 200);
                let Some(answer) = answer else {
                    sleep(Duration::from_millis(15)).await;
                    continue;
                };
                // From the answer until the release, at the latest when it expires.
                most.fetch_max(held.fetch_add(1, SeqCst) + 1, SeqCst);
                let count = taken.fetch_add(1, SeqCst);
                sleep(Duration::from_millis(30)).await;
                held.fetch_sub(1, SeqCst);
                if count % 50 == 49 {
                    // This one is never released, and expires by itself.
                    continue;
                }
                let reservation = answer.json()["reservation"].clone();
                let body = json!({ "reservation": reservation, "actual": 0 });
                for node in nodes.iter().cycle().skip(turn as usize).take(20) {
                    match send(node, "/v1/settle", body.clone()).await {
                        Some(answer) if answer.status == 200 || answer.status == 404 => break,
                        _ => sleep(Duration::from_millis(20)).await,
                    }
                }
            }
        });
    }
    for victim in ["eu-1", "eu-3"] {
        sleep(LOAD / 4).await;
        child::kill(cluster.ready_line(victim).pid);
        while cluster.next_ready().await.node != victim {}
    }
    while let Some(ended) = clients.join_next().await {
        ended.expect("no client panics");
    }
    let (most, taken) = (most.load(SeqCst), taken.load(SeqCst));
    assert_eq!(most, 10, "{taken} were taken");
    assert!(taken > 500, "{taken} were taken");
    // All expire: those that were never released, and those of requests that died with their node.
    eventually(SOON, "all places are free", async || {
        let attributes = [("api_key", "k"), ("route", "/places")];
        let usage = cluster.node("eu-0").usage(&attributes).await?;
        ensure(usage["used"] == 0 && usage["remaining"] == 10, || usage.to_string())
    })
    .await;
    cluster.stop().await;
}
