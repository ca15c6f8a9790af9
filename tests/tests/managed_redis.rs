//! Managed Redis setups: a server with restricted commands, and several servers behind a proxy.

use tidegate_tests::{
    SOON,
    callers::Callers,
    cluster::{Cluster, ClusterBuilder},
    ensure, eventually,
    forwarder::Forwarder,
    load::{CheckLoad, LoadResults},
    redis_proxy::{ProxyProgram, RedisProxy},
    redis_server::RedisServer,
    site::store_with_long_timeout,
};
use tokio::time::Instant;

const POLICIES: &str = r#"
[[policy]]
name = "narrow"
match = { route = "/narrow" }
key = ["api_key"]
limit = [{ name = "quota", quota = 10, window = "400d", scope = "region" }]

[[policy]]
name = "wide"
match = { route = "/wide" }
key = ["api_key"]
limit = [{ name = "quota", quota = 100_000_000, window = "400d", scope = "global" }]
"#;
const NODES: [&str; 2] = ["eu-0", "eu-1"];
/// Enough callers that each of three servers has some.
const CALLERS: usize = 24;
const NEW_EPOCHS: &str = "tidegate_store_epochs_total";

/// Starts two nodes of a region on the store at this URL.
async fn region_on(url: &str) -> Cluster {
    let store = store_with_long_timeout(url);
    let region = ClusterBuilder::new(&["eu"], POLICIES).store("eu", 2, &store).start().await;
    region.wait_for_stores().await;
    region
}

/// Checks that the nodes together admit exactly the quota of each caller, and that the store decides every check.
async fn share_one_limit(region: &Cluster) {
    for number in 0..CALLERS {
        let key = format!("c{number}");
        for turn in 0..4 {
            let node = region.node(NODES[turn % 2]);
            let check = node.check(&[("api_key", &key), ("route", "/narrow")], 5).await;
            assert!(!check.degraded && check.allowed == (turn < 2), "{key}, {turn}: {check:?}");
        }
    }
}

#[tokio::test]
async fn two_nodes_share_one_limit_on_a_restricted_server() {
    let redis = RedisServer::start_restricted().await.unwrap();
    let region = region_on(&redis.url()).await;
    share_one_limit(&region).await;
    region.stop().await;
}

#[tokio::test]
async fn shares_limit_through_proxy_with_plain_redis_url() {
    for program in [ProxyProgram::Twemproxy, ProxyProgram::Envoy] {
        let proxy = RedisProxy::start(program).await;
        let region = region_on(&proxy.url().replace("redis-proxy:", "redis:")).await;
        share_one_limit(&region).await;
        region.stop().await;
    }
}

/// Two nodes share one limit. Then one server dies, which degrades only its own callers until it is back.
async fn share_one_limit_and_lose_a_server(program: ProxyProgram) {
    let mut proxy = RedisProxy::start(program).await;
    let region = region_on(&proxy.url()).await;
    let node = region.node("eu-0");
    let callers = Callers::new("/wide", 0..CALLERS);
    assert_eq!(callers.charge(node, 1).await, CALLERS);
    let on_dead_server = proxy.servers[1].records().await.len();
    assert!((1..CALLERS).contains(&on_dead_server), "{on_dead_server}");
    share_one_limit(&region).await;

    proxy.servers[1].kill().expect("it works");
    // Enough failures to open the breaker if it were shared between servers.
    for _ in 0..10 {
        assert_eq!(callers.charge(node, 1).await, CALLERS - on_dead_server);
    }
    eventually(SOON, "the node reports a part of its store as missing", async || {
        let (status, body) = node.readyz().await?;
        ensure(status == 200 && body["store"] == "partial", || format!("{status} {body}"))
    })
    .await;
    assert_eq!(callers.charge(node, 1).await, CALLERS - on_dead_server);

    proxy.servers[1].restart().await.expect("it works");
    region.wait_for_stores().await;
    Callers::new("/narrow", 0..CALLERS).wait_for_usage(node, 10, SOON).await;
    region.stop().await;
}

#[tokio::test]
async fn twemproxy_server_loss_affects_only_its_callers() {
    share_one_limit_and_lose_a_server(ProxyProgram::Twemproxy).await;
}

#[tokio::test]
async fn envoy_server_loss_affects_only_its_callers() {
    share_one_limit_and_lose_a_server(ProxyProgram::Envoy).await;
}

/// One of three servers fails over to a lagging replica while the proxy keeps node connections open.
///
/// A node notices on its first call, so only in-flight admissions can be lost: at most one per client.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_behind_proxy_loses_only_in_flight_admissions() {
    let mut primary = RedisServer::start_with(&["--repl-diskless-sync-delay", "0"]).await.unwrap();
    let port = primary.port().to_string();
    let replica = RedisServer::start_with(&["--replicaof", "127.0.0.1", &port]).await.unwrap();
    let address = Forwarder::start(primary.port()).await.unwrap();
    let others = [RedisServer::start().await.unwrap(), RedisServer::start().await.unwrap()];
    let ports = [address.port(), others[0].port(), others[1].port()];
    let proxy = RedisProxy::in_front_of(ProxyProgram::Twemproxy, ports).await;
    let region = region_on(&proxy.url()).await;
    let keys: Vec<_> = (0..8).map(|number| format!("c{number}")).collect();
    let clients: Vec<_> = keys.iter().map(|key| ("/wide", &**key)).collect();
    let load = CheckLoad::closed(region.nodes(), &clients);
    load.wait_until_normal().await;
    replica.wait_for_replication_info("master_link_status:up").await;
    let records = primary.records().await;
    let mut epochs = primary.epochs().await;
    // Only shards with callers lose data.
    epochs.retain(|marker, _| {
        records.iter().any(|record| record.hash.starts_with(marker.trim_end_matches("epoch")))
    });
    assert!(!epochs.is_empty(), "no caller is on the server that fails");

    replica.command::<()>(&["REPLICAOF", "NO", "ONE"]).await.unwrap();
    load.wait_for_more("admissions that the replica lacks", 800, LoadResults::admitted).await;
    let failed = Instant::now();
    address.forward_to(replica.port());
    primary.kill().unwrap();
    eventually(SOON, "each bucket with a loss begins an epoch", async || {
        let now = replica.epochs().await;
        ensure(epochs.iter().all(|(marker, old)| now.get(marker) > Some(old)), || {
            format!("{now:?}")
        })
    })
    .await;
    let noticed_after = failed.elapsed();
    region.wait_for_new_epoch("eu").await;
    load.wait_until_normal().await;
    let results = load.stop().await;
    assert_eq!(results.errors + results.interrupted, 0, "{:?}", results.first_error);

    let in_flight = NODES.len() as i64;
    let mut differences = Vec::new();
    for key in &keys {
        let admitted = results.admitted_of("/wide", key) as i64;
        let difference = eventually(SOON, "the sum is restored", async || {
            let used = region.node("eu-0").used(&[("api_key", key), ("route", "/wide")]).await?;
            let difference = used as i64 - admitted;
            ensure(difference >= -in_flight, || format!("{used} of {admitted}"))?;
            Ok(difference)
        });
        differences.push(difference.await);
    }
    // A check whose reply was lost is charged again.
    assert!(differences.iter().all(|more| *more <= in_flight), "{differences:?}");
    eprintln!(
        "the nodes noticed the loss after {noticed_after:?}; {} admitted, {} without the store; sums are off by {differences:?}",
        results.admitted(),
        results.degraded.0,
    );
    region.stop().await;
}

/// Without a replication ID, a new connection or a new node must not look like a loss.
#[tokio::test]
async fn restarts_behind_proxy_add_no_epochs_or_entries() {
    let proxy = RedisProxy::start(ProxyProgram::Twemproxy).await;
    let mut region = region_on(&proxy.url()).await;
    let callers = Callers::new("/wide", 0..CALLERS);
    // Each shard's epoch and each record's length. Counts below 128 take one byte.
    let state = async || {
        let mut epochs = Vec::new();
        let mut lengths = Vec::new();
        for server in &proxy.servers {
            epochs.extend(server.epochs().await);
            lengths.extend(server.records().await.iter().map(|record| record.value.len()));
        }
        (epochs, lengths)
    };
    assert_eq!(callers.charge(region.node("eu-0"), 1).await, CALLERS);
    let before = state().await;
    assert_eq!(before.1.len(), CALLERS);
    for name in NODES.into_iter().cycle().take(30) {
        region.kill_and_restart(name).await;
        region.wait_for_stores().await;
        assert_eq!(callers.charge(region.node(name), 1).await, CALLERS);
    }
    assert_eq!(state().await, before);
    for node in region.nodes() {
        callers.wait_for_usage(node, 31, SOON).await;
        assert_eq!(node.metric(NEW_EPOCHS).await, Ok(0.0));
    }
    region.stop().await;
}
