//! A region whose store is a Redis Cluster: exact under load, while slots move, and while servers die.

use std::time::Duration;

use hyper::Method;
use tidegate_tests::{
    SOON,
    callers::Callers,
    cluster::{Cluster, ClusterBuilder},
    ensure, eventually,
    load::{CheckLoad, IdempotentLoad, LoadResults},
    node::NodeClient,
    redis_cluster::RedisCluster,
    redis_server::RedisServer,
    site::{Site, redis_store, store_with_long_timeout},
};
use tokio::task::JoinSet;

const QUOTA: u64 = 200;
const CALLERS: usize = 12;

const POLICIES: &str = r#"
[[policy]]
name = "all"
key = ["api_key"]
on_store_failure = "closed"
[[policy.limit]]
name = "quota"
quota = 200
window = "400d"
scope = "region"
[[policy.limit]]
name = "bucket"
quota = 200
window = "300d"
scope = "region"
algorithm = "token-bucket"
"#;

/// Starts four nodes of a region whose store is this Redis Cluster.
async fn region_on(redis: &RedisCluster, policies: &str) -> Cluster {
    let store = store_with_long_timeout(&redis.url());
    let region = ClusterBuilder::new(&["eu"], policies).store("eu", 4, &store).start().await;
    region.wait_for_stores().await;
    region
}

fn keys() -> impl Iterator<Item = String> {
    (0..CALLERS).map(|number| format!("key-{number}"))
}

/// Starts a client for each node and caller.
fn load(region: &Cluster) -> CheckLoad {
    let keys: Vec<_> = keys().collect();
    CheckLoad::closed(region.nodes(), &keys.iter().map(|key| ("/", &**key)).collect::<Vec<_>>())
}

/// Whether the store has denied every client. These policies fail closed, so any response that is neither admitted nor
/// degraded is such a denial.
fn is_spent(results: &LoadResults) -> bool {
    results.clients.iter().all(|one| one.responses > one.admitted + one.degraded)
}

async fn stop_when_spent(load: CheckLoad) -> LoadResults {
    load.wait_until("the store refuses every client", is_spent).await;
    let results = load.stop().await;
    assert_eq!(results.errors + results.interrupted, 0, "{:?}", results.first_error);
    results
}

/// Slots are migrated continuously under load. Every limit must admit exactly its quota, with no degraded decisions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn four_nodes_admit_exactly_the_limit_while_slots_move() {
    let redis = RedisCluster::start(3, 0).await;
    let region = region_on(&redis, POLICIES).await;
    let load = load(&region);
    let mut moves = 0;
    let is_spent = || load.read(is_spent);
    load.wait_until("there are records", |results| results.admitted() >= CALLERS as u64).await;
    eventually(SOON, "all is spent", async || {
        for from in 0..3 {
            for slot in redis.slots_of(from).await {
                moves += usize::from(!is_spent());
                redis.move_slot(slot, from, (from + 1) % 3).await;
            }
        }
        ensure(is_spent(), || format!("{moves} moves"))
    })
    .await;
    assert!(moves > 0, "all was spent before a slot began to move");
    let results = stop_when_spent(load).await;
    assert_eq!(results.degraded.0, 0);
    // Each migration started a new epoch and a restore, neither of which may change the counts.
    redis.agree().await;
    for key in keys() {
        for node in region.nodes() {
            let used = node.usages(&[("api_key", &key)]).await.expect("answered");
            let counts = (results.admitted_of("/", &key), used[0]["used"].as_u64());
            assert_eq!(counts, (QUOTA, Some(QUOTA)), "{key}: {used:?}");
        }
    }
    region.stop().await;
}

/// A primary is killed under load while its replica lags. No limit may be exceeded. In-flight commands may have been
/// charged and still fall back to `on_store_failure`, so each client can end up one unit short.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn never_exceeds_limit_during_primary_failover() {
    let mut redis = RedisCluster::start(3, 1).await;
    let region = region_on(&redis, POLICIES).await;
    let load = load(&region);
    load.wait_until("a tenth is spent", |results| {
        results.admitted() >= QUOTA * CALLERS as u64 / 10
    })
    .await;
    redis.server_mut(0).kill().expect("killed");
    let by_then = load.read(LoadResults::admitted);
    let results = stop_when_spent(load).await;
    assert!(by_then < results.admitted(), "all {by_then} were admitted before the kill");
    for key in keys() {
        let admitted = results.admitted_of("/", &key);
        assert!((QUOTA - 4..=QUOTA).contains(&admitted), "{key}: {admitted}");
    }
    region.stop().await;
}

/// Exercises merges, refreshes and anti-entropy with callers on every server.
#[tokio::test]
async fn replicates_exactly_and_repairs_in_both_directions() {
    /// Shorter than the slow anti-entropy interval, so that a slow pass can't mask a failure.
    const WITHIN: Duration = Duration::from_secs(40);
    let policies = "[[policy]]\nname = 'all'\nkey = ['api_key']\n\
        limit = [{ name = 'quota', quota = 90, window = '400d', scope = 'global' }]";
    let redis = RedisCluster::start(3, 0).await;
    let store = store_with_long_timeout(&redis.url());
    let builder = ClusterBuilder::new(&["eu", "us"], policies).redis(1).store("eu", 1, &store);
    let mut cluster = builder.start().await;
    cluster.wait_for_stores().await;
    let callers = Callers::new("/", 0..300);
    // A new node sheds load beyond 64 calls at a time.
    let charge = async |node: &NodeClient, cost| {
        for first in (0..300).step_by(30) {
            assert_eq!(Callers::new("/", first..first + 30).charge(node, cost).await, 30);
        }
    };
    charge(cluster.node("eu-0"), 1).await;
    charge(cluster.node("us-0"), 2).await;
    for node in cluster.nodes() {
        callers.wait_for_usage(node, 3, WITHIN).await;
        node.replicated(WITHIN).await;
    }

    // No request follows this reservation in `eu`, so only a refresh ends it.
    let body = r#"{"attributes":{"api_key":"quiet"},"cost":7,"ttl_ms":1000}"#;
    let reserved = cluster.node("eu-0").request(Method::POST, "/v1/reserve", &[], body.to_owned());
    assert_eq!(reserved.await.status, 200);
    eventually(WITHIN, "the other region has the refund", async || {
        let usage = cluster.node("us-0").usage(&[("api_key", "quiet")]).await?;
        let is_refunded = usage["used"] == 0 && usage["regions"]["eu"]["refunded"] == 7;
        ensure(is_refunded, || usage.to_string())
    })
    .await;

    // First the cluster loses a server's records, and then the other region loses all of its own.
    for (name, used) in [("eu-0", 4), ("us-0", 5)] {
        // With empty caches, only anti-entropy from the other store can restore the counters.
        cluster.kill_and_restart(name).await;
        cluster.wait_connected().await;
        cluster.wait_for_stores().await;
        for node in cluster.nodes() {
            node.replicated(WITHIN).await;
        }
        match name {
            "eu-0" => redis.server(1).wipe().await,
            _ => cluster.redis("us").wipe().await,
        }
        callers.wait_for_usage(cluster.node(name), used - 1, WITHIN).await;
        charge(cluster.node(name), 1).await;
        for node in cluster.nodes() {
            callers.wait_for_usage(node, used, WITHIN).await;
        }
    }
    cluster.wait_for_usage(&[("api_key", "c0")], &[("eu", 2), ("us", 3)]).await;
    cluster.stop().await;
}

/// With one of three servers down, the node stays ready, reports the failed server and serves callers on the other two.
#[tokio::test]
async fn reports_dead_server_and_serves_other_callers() {
    let mut cluster = RedisCluster::start(3, 0).await;
    let site = Site::new(POLICIES);
    let spec = site.spec("eu", "eu-0");
    let store = store_with_long_timeout(&cluster.url());
    let served = site.serve_ready(&spec, &site.config_alone(&spec, &store)).await;
    eventually(SOON, "the store is whole", async || {
        let (_, body) = served.node.readyz().await?;
        ensure(body["store"] == "ok", || body.to_string())
    })
    .await;
    cluster.server_mut(1).kill().expect("killed");
    let port = cluster.server(1).port().to_string();
    eventually(SOON, "the node names the dead server", async || {
        let (status, body) = served.node.readyz().await?;
        let named = body["reasons"].to_string().contains(&port);
        ensure(status == 200 && body["store"] == "partial" && named, || format!("{status} {body}"))
    })
    .await;
    let mut by_store = 0;
    let mut without = 0;
    for number in 0..40 {
        let key = format!("key-{number}");
        let check = served.node.check(&[("api_key", &key)], 1).await;
        by_store += u64::from(check.allowed && !check.degraded);
        without += u64::from(check.degraded);
    }
    assert!(by_store > 10 && without > 3 && by_store + without == 40, "{by_store}, {without}");
    let mut errors = 0.0;
    // The first check may still use the old connection, which then breaks and opens the breaker. A dying server may
    // also accept a connection and reset it, which counts as a rejection until the next probe.
    for kind in ["unreachable", "broken", "open", "rejected"] {
        let series = format!("tidegate_store_errors_total{{kind=\"{kind}\"}}");
        errors += served.node.metric(&series).await.unwrap_or_default();
    }
    assert!(errors >= without as f64, "{errors} errors, {without} checks");
    served.stop().await;
}

/// Only calls to a server that hangs wait for a timeout, until its breaker opens. Those to other servers never do.
#[tokio::test]
async fn hung_server_does_not_block_others() {
    let redis = RedisCluster::start(3, 0).await;
    let store = redis_store(&redis.url(), "timeout = \"1s\"\nbreaker.p95 = \"off\"");
    let region = ClusterBuilder::new(&["eu"], POLICIES).store("eu", 1, &store).start().await;
    region.wait_for_stores().await;
    let node = region.node("eu-0");
    let keys: Vec<_> = (0..60).map(|number| format!("key-{number}")).collect();
    redis.server(1).pause().expect("paused");
    let mut checks = JoinSet::new();
    for key in keys.clone() {
        let node = node.clone();
        checks.spawn(async move { (node.check(&[("api_key", &key)], 1).await.degraded, key) });
    }
    // Results are in completion order: all healthy servers respond before the first call times out.
    let responses = checks.join_all().await;
    assert!(responses.is_sorted_by_key(|(degraded, _)| *degraded), "{responses:?}");
    let hung = responses.iter().filter(|(degraded, _)| *degraded).count();
    assert!((5..55).contains(&hung), "{responses:?}");

    // The hung server's breaker is now open, so its callers get degraded decisions without a call. Others are
    // unaffected.
    for (degraded, key) in &responses {
        assert_eq!(node.check(&[("api_key", key)], 1).await.degraded, *degraded, "{key}");
    }
    let timeouts = node.metric(r#"tidegate_store_errors_total{kind="timeout"}"#).await.unwrap();
    assert!(timeouts < 2.0 * hung as f64, "{timeouts} timeouts, {hung} callers");
    redis.server(1).resume().expect("resumed");
    for key in &keys {
        node.admits(&[("api_key", key)], SOON).await;
    }
    region.stop().await;
}

/// A check that matches several policies involves several callers, which may live on different servers.
#[tokio::test]
async fn multi_caller_checks_span_servers() {
    let cluster = RedisCluster::start(3, 0).await;
    let second = "\n[[policy]]\nname = \"users\"\nmatch = { route = \"/both\" }\nkey = [\"user\"]\non_store_failure = \"open\"\n[[policy.limit]]\nname = \"quota\"\nquota = 3\nwindow = \"400d\"\n";
    let site = Site::new(&format!("{POLICIES}{second}"));
    let spec = site.spec("eu", "eu-0");
    let store = store_with_long_timeout(&cluster.url());
    let served = site.serve_ready(&spec, &site.config_alone(&spec, &store)).await;
    let node = &served.node;
    for number in 0..20 {
        let key = format!("key-{number}");
        let user = format!("user-{number}");
        let both = [("api_key", &*key), ("user", &*user), ("route", "/both")];
        for n in 0..5 {
            let check = node.check(&both, 1).await;
            assert!(!check.degraded && check.allowed == (n < 3), "{n}: {check:?}");
        }
        // The limit with capacity was not charged for checks that the other denied.
        let used = node.check(&[("api_key", &*key)], 1).await.limits[0].used;
        assert_eq!(used, 4, "three and this one");
    }
    assert_eq!(node.metric("tidegate_breaker_state").await, Ok(0.0));
    served.stop().await;
}

/// Sends idempotent multi-caller checks across servers while two of four nodes are killed. Each key is charged once per
/// caller, and a dead node's unconfirmed holds expire.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn multi_caller_idempotency_survives_node_kills() {
    let cluster = RedisCluster::start(3, 0).await;
    let policies = ["api_key", "user", "tenant"].map(|key| {
        format!(
            "[[policy]]\nname = \"{key}\"\nkey = [\"{key}\"]\non_store_failure = \"closed\"\n\
             [[policy.limit]]\nname = \"quota\"\nquota = 1000000\nwindow = \"400d\"\n"
        )
    });
    let mut region = region_on(&cluster, &policies.concat()).await;
    let attributes = [("api_key", "a"), ("user", "b"), ("tenant", "c")];
    let body = serde_json::json!({ "attributes": std::collections::BTreeMap::from(attributes) });
    let load = IdempotentLoad::start(region.nodes(), &body);
    for victim in ["eu-1", "eu-3"] {
        load.wait_for_keys(100).await;
        region.kill_and_restart(victim).await;
    }
    load.wait_for_keys(100).await;
    let keys = load.stop().await;
    eventually(SOON, "unconfirmed holds have expired", async || {
        let usages = region.node("eu-0").usages_by_policy(&attributes).await?.concat();
        let used: Vec<_> = usages.iter().map(|usage| usage["used"].as_u64()).collect();
        ensure(used == [Some(keys); 3], || format!("{used:?} of {keys} keys"))
    })
    .await;
    region.stop().await;
}

#[tokio::test]
async fn non_cluster_server_keeps_node_unready() {
    let redis = RedisServer::start().await.expect("redis-server");
    let site = Site::new(POLICIES);
    let spec = site.spec("eu", "eu-0");
    let store = format!("kind = \"redis\"\nurl = \"redis-cluster://127.0.0.1:{}\"", redis.port());
    let served = site.serve(&spec, &site.config_alone(&spec, &store));
    eventually(SOON, "the node reports why", async || {
        let (status, body) = served.node.readyz().await?;
        let reasons = body["reasons"].to_string();
        ensure(status == 503 && reasons.contains("cluster support disabled"), || {
            format!("{status} {body}")
        })
    })
    .await;
    served.stop().await;
}

/// In each case, the server can be reached in only one of the two ways that it announces.
#[tokio::test]
async fn dials_the_preferred_endpoint() {
    for (preferred, address, name, permission) in [
        ("hostname", "127.0.0.9", "localhost", "+cluster|slots"),
        ("ip", "127.0.0.1", "127.0.0.9", "+cluster|slots"),
        ("hostname", "127.0.0.1", "127.0.0.9", "-cluster|slots"),
    ] {
        // Such a host name is a loopback address on which the server does not listen, and needs no DNS.
        let options = format!(
            "--cluster-preferred-endpoint-type {preferred} --cluster-announce-ip {address} \
             --cluster-announce-hostname {name}"
        );
        let redis = RedisCluster::start_with(1, 0, &options.split(' ').collect::<Vec<_>>()).await;
        redis.command::<()>(0, &["ACL", "SETUSER", "default", permission]).await;
        let site = Site::new(POLICIES);
        let spec = site.spec("eu", "eu-0");
        let store = store_with_long_timeout(&redis.url());
        let served = site.serve(&spec, &site.config_alone(&spec, &store));
        served.node.ready(SOON).await;

        // The policy fails closed, so only Redis can allow a check.
        eventually(SOON, &options, async || {
            let headers = [("X-API-Key", "k")];
            let response = served.node.request(Method::GET, "/v1/authorize", &headers, "").await;
            ensure(response.status == 200, || served.process.log())
        })
        .await;
        served.stop().await;
    }
}
