//! Split brain: one node in a region keeps using a Redis that was replaced, while its sibling uses the new one.
//! Both servers can spend the region's `strict` allocation. The limit is exact again once the nodes share a server.

use tidegate_tests::{
    SOON,
    cluster::ClusterBuilder,
    ensure, eventually,
    forwarder::Forwarder,
    load::{CheckLoad, Flow, Sum},
    redis_server::RedisServer,
    site::redis_store,
};

const QUOTA: u64 = 60;
const POLICIES: &str = r#"
[[policy]]
name = "strict"
key = ["api_key"]
[[policy.limit]]
name = "per-second"
quota = 60
window = "1s"
scope = "global"
consistency = "strict"
"#;
/// The number of times Redis is replaced.
const TIMES: usize = 2;
const SETTINGS: &str = "timeout = \"1s\"\nbreaker.p95 = \"off\"";

/// Waits until a window that begins from now on has admitted its whole quota.
async fn wait_for_a_whole_window(load: &CheckLoad) {
    let before = load.read(|results| results.windows.len());
    let is_whole = |sum: &Sum| sum.admitted >= QUOTA;
    load.wait_until("a window admits all", |results| {
        results.windows.values().skip(before).any(is_whole)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strict_is_exact_again_after_a_split_brain() {
    let mut current = RedisServer::start().await.unwrap();
    let slow = Forwarder::start(current.port()).await.unwrap();
    let prompt = Forwarder::start(current.port()).await.unwrap();
    let builder = ClusterBuilder::new(&["eu", "us"], POLICIES);
    let mut cluster = builder.store("eu", 2, &redis_store(&slow.url(), SETTINGS)).prepare().await;
    cluster.configure(|node, config| match &*node.node {
        "eu-1" => config.replace(&slow.url(), &prompt.url()),
        _ => config.into(),
    });
    cluster.start_all().await;

    let flow = Flow { route: "/".into(), api_key: "k".into(), per_second: 3.0 * QUOTA as f64 };
    let load = CheckLoad::open(cluster.nodes(), &[flow], 1);
    wait_for_a_whole_window(&load).await;
    for _ in 0..TIMES {
        let next = RedisServer::start().await.unwrap();
        prompt.forward_to(next.port());
        eventually(SOON, "the new server has begun an epoch", async || {
            let keys: u64 = next.command(&["DBSIZE"]).await.map_err(|e| e.to_string())?;
            ensure(keys > 0, || format!("{keys} keys"))
        })
        .await;
        // A whole window goes by in which both servers are in use.
        load.wait_for_windows(2).await;
        slow.forward_to(next.port());
        wait_for_a_whole_window(&load).await;
        current = next;
    }
    let healed = load.read(|results| results.windows.len());
    wait_for_a_whole_window(&load).await;
    load.wait_for_windows(1).await;

    let results = load.stop().await;
    for (index, sum) in results.windows.values().enumerate() {
        let bound = if index < healed { 2 * QUOTA } else { QUOTA };
        assert!(sum.admitted <= bound, "window {index}, healed from {healed}: {sum:?}");
    }
    drop(current);
    assert_eq!((results.errors, results.interrupted), (0, 0), "{:?}", results.first_error);
    cluster.stop().await;
}
