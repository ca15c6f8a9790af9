//! `store.trust`: `strict` limits on a server that may evict, and how far they can go over there.

use tidegate_tests::{
    SOON,
    cluster::{Cluster, ClusterBuilder},
    ensure, eventually,
    redis_server::RedisServer,
    site::{LONG_TIMEOUT, redis_store},
};

const QUANTITY: u64 = 20;
const POLICIES: &str = r#"
[[policy]]
name = "all"
key = ["api_key"]
limit = [{ name = "quota", quantity = 20, window = "400d", scope = "global", consistency = "strict" }]
"#;
const ASSUMED: &str = "trust = 'assumed'";
const CALLER: [(&str, &str); 1] = [("api_key", "k")];

async fn evicting_redis() -> RedisServer {
    RedisServer::start_with(&["--maxmemory-policy", "volatile-lru"]).await.expect("redis-server")
}

/// One region on this server, not started yet.
async fn region(redis: &RedisServer, nodes: usize, policies: &str, trust: &str) -> Cluster {
    let store = redis_store(&redis.url(), &format!("{LONG_TIMEOUT}\n{trust}"));
    ClusterBuilder::new(&["eu"], policies).store("eu", nodes, &store).prepare().await
}

/// Deletes the records, as `volatile-lru` may. The marker stays, so no new epoch begins.
async fn evict_records(redis: &RedisServer) {
    const EVICT: &str = "local evicted = 0 for _, key in ipairs(redis.call('KEYS', '*')) do \
        if redis.call('PTTL', key) > 0 and not key:find('epoch$') and not key:find('clock$') then \
        evicted = evicted + redis.call('DEL', key) end end return evicted";
    assert!(redis.command::<u64>(&["EVAL", EVICT, "0"]).await.expect("it answers") > 0);
}

#[tokio::test]
async fn only_a_node_with_strict_limits_names_the_setting_at_its_start() {
    let (one, other) = (evicting_redis().await, evicting_redis().await);
    let mut plain = region(&one, 1, &POLICIES.replace("strict", "plain"), "").await;
    let mut strict = region(&other, 1, POLICIES, "").await;
    plain.start_all().await;
    strict.start_all().await;
    eventually(SOON, "the log has the cause and the setting", async || {
        let log = strict.logs();
        let names_both = |line: &str| {
            line.contains("maxmemory-policy") && line.contains("store.trust = \"assumed\"")
        };
        ensure(log.lines().any(names_both), || log.clone())
    })
    .await;
    assert!(!strict.node("eu-0").check(&CALLER, 1).await.allowed);
    assert!(plain.node("eu-0").check(&CALLER, 1).await.allowed);
    assert!(!plain.logs().contains("`strict`"), "{}", plain.logs());
}

#[tokio::test]
async fn an_eviction_frees_only_what_the_deciding_node_has_not_seen() {
    let redis = evicting_redis().await;
    let mut cluster = region(&redis, 2, POLICIES, ASSUMED).await;
    cluster.start_all().await;
    let (first, second) = (cluster.node("eu-0"), cluster.node("eu-1"));
    for node in [first, second] {
        node.admits(&[("api_key", "early")], SOON).await;
    }
    let (seen, unseen) = (5, 7);
    assert_eq!(first.spend(&CALLER, seen).await, seen);
    assert_eq!(second.spend(&CALLER, unseen).await, unseen);

    evict_records(&redis).await;
    let admitted = seen + unseen + first.spend(&CALLER, QUANTITY).await;
    assert!((QUANTITY..=QUANTITY + unseen).contains(&admitted), "{admitted}");

    // Both nodes have now seen that the quantity is used up, so another eviction frees nothing.
    assert_eq!(second.spend(&CALLER, 1).await, 0);
    evict_records(&redis).await;
    assert_eq!(second.spend(&CALLER, 1).await + first.spend(&CALLER, 1).await, 0);
    assert_eq!(first.metric("tidegate_store_epochs_total").await, Ok(0.0));
    cluster.stop().await;
}

#[tokio::test]
async fn a_region_opens_by_itself_after_a_node_has_died_with_its_store() {
    let mut redis = evicting_redis().await;
    let mut cluster = region(&redis, 2, POLICIES, ASSUMED).await;
    cluster.set_regions("regions = { eu = 1 }\nreclaim_after = '2s'");
    cluster.start_all().await;
    for node in cluster.nodes() {
        node.admits(&[("api_key", "early")], SOON).await;
    }
    let (seen, unseen) = (5, 7);
    assert_eq!(cluster.node("eu-0").spend(&CALLER, seen).await, seen);
    assert_eq!(cluster.node("eu-1").spend(&CALLER, unseen).await, unseen);

    redis.kill().unwrap();
    cluster.kill("eu-1").await;
    redis.restart().await.unwrap();
    let survivor = cluster.node("eu-0");
    survivor.admits(&CALLER, SOON).await;
    let admitted = seen + unseen + 1 + survivor.spend(&CALLER, QUANTITY).await;
    assert!((QUANTITY..=QUANTITY + unseen).contains(&admitted), "{admitted}");
    cluster.stop().await;
}
