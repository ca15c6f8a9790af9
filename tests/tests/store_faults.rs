//! Store faults under load, on a single Redis, a Redis Cluster and Sentinel.
//!
//! Each test asserts that an exhausted quota admits nothing, every check gets a decision, and each admission is charged
//! once. Only checks in flight when Redis is lost may go uncharged, and nodes must count those as uncertain. Each test
//! prints its results as a line of JSON.

use std::time::Duration;

use hyper::Method;
use serde_json::json;
use tidegate_tests::{
    SOON,
    cluster::{Cluster, ClusterBuilder},
    ensure, eventually,
    forwarder::Forwarder,
    load::{CheckLoad, LoadResults},
    node::NodeClient,
    redis_cluster::RedisCluster,
    redis_server::RedisServer,
    sentinel::Sentinel,
    site::{LONG_TIMEOUT, redis_store},
};
use tokio::time::Instant;

/// Lines of `[store]` for faults in which calls time out.
const SHORT_TIMEOUT: &str = "timeout = \"100ms\"\nbreaker.p95 = \"off\"";

/// A quota that no test spends, and one that is spent before the fault.
const POLICIES: &str = r#"
[[policy]]
name = "wide"
match = { route = "/wide" }
key = ["api_key"]
on_store_failure = "degrade"
limit = [{ name = "quota", quota = 100_000_000, window = "400d", scope = "region" }]

[[policy]]
name = "spent"
match = { route = "/spent" }
key = ["api_key"]
on_store_failure = "degrade"
limit = [{ name = "quota", quota = 20, window = "400d", scope = "region" }]
"#;
/// Enough callers per policy that some land on a Redis Cluster's first server.
const CALLERS: [&str; 5] = ["k0", "k1", "k2", "k3", "k4"];

/// A two-node region with load on both quotas.
struct LoadedRegion {
    load: CheckLoad,
    cluster: Cluster,
    callers: &'static [&'static str],
}

impl LoadedRegion {
    /// Starts the nodes and the load on one Redis. `settings` are further lines of `[store]`.
    async fn on_server(url: &str, settings: &str) -> Self {
        Self::start(&redis_store(url, settings), &CALLERS[..1]).await
    }

    /// Starts the nodes and the load on a Redis Cluster.
    async fn on_cluster(redis: &RedisCluster, settings: &str) -> Self {
        Self::start(&redis_store(&redis.url(), settings), &CALLERS).await
    }

    async fn start(store: &str, callers: &'static [&'static str]) -> Self {
        let cluster = ClusterBuilder::new(&["eu"], POLICIES).store("eu", 2, store).start().await;
        cluster.wait_for_stores().await;
        for caller in callers {
            // A denial alone proves nothing: it may be due to a late charge that is about to be reversed.
            eventually(SOON, "the whole quota is admitted", async || {
                let attributes = [("api_key", *caller), ("route", "/spent")];
                let check = cluster.node("eu-0").check(&attributes, 20).await;
                ensure(check.allowed, || format!("{check:?}"))
            })
            .await;

            for node in cluster.nodes() {
                eventually(SOON, "the store refuses the spent quota", async || {
                    let check = node.check(&[("api_key", caller), ("route", "/spent")], 10).await;
                    ensure(!check.allowed && !check.degraded, || format!("{check:?}"))
                })
                .await;
            }
        }
        cluster.wait_for_siblings("eu").await;
        // Most checks write, so that a Redis that rejects writes opens the breaker.
        let clients = callers
            .iter()
            .flat_map(|caller| ["/wide", "/wide", "/spent"].map(|route| (route, *caller)));
        let load = CheckLoad::closed(cluster.nodes(), &clients.collect::<Vec<_>>());
        load.wait_until_normal().await;
        Self { load, cluster, callers }
    }

    fn node(&self) -> &NodeClient {
        self.cluster.node("eu-0")
    }

    /// Waits until the nodes have decided this many more checks without the store.
    async fn wait_for_degraded(&self, more: u64) {
        self.load
            .wait_for_more("answers without the store", more, |results| results.degraded.0)
            .await;
    }

    /// Waits until both nodes' breakers are open.
    async fn wait_until_open(&self) {
        for node in self.cluster.nodes() {
            eventually(SOON, "the breaker opens", async || {
                let state = node.metric("tidegate_breaker_state").await?;
                ensure(state == 2.0, || format!("{state}"))
            })
            .await;
        }
    }

    /// Waits until `/readyz` reports this status and store state.
    async fn wait_for_report(&self, status: u16, store: &str) {
        eventually(SOON, &format!("the node reports its store as {store}"), async || {
            let (found, body) = self.node().readyz().await?;
            ensure(found == status && body["store"] == store, || format!("{found} {body}"))
        })
        .await;
    }

    /// Waits for the store to recover, stops the load and compares the counters with the responses.
    ///
    /// The printed recovery time is measured from `since`.
    async fn settle(self, fault: &str, since: Instant) {
        self.settle_after_stops(0, fault, since).await;
    }

    /// Like [`settle`](Self::settle), after Redis was killed or replaced this number of times.
    ///
    /// Each time, one check of each client may never get a reply.
    async fn settle_after_stops(self, stops: u64, fault: &str, since: Instant) {
        let normal_after = self.load.wait_until_normal().await.saturating_duration_since(since);
        let results = self.load.stop().await;
        let LoadResults { unreachable, interrupted, errors, ref first_error, .. } = results;
        assert_eq!(
            unreachable + interrupted + errors,
            0,
            "every check is decided: {first_error:?}"
        );
        let mut missing = 0;
        for caller in self.callers {
            assert_eq!(
                results.admitted_of("/spent", caller),
                0,
                "a spent quota has admitted checks"
            );
            let admitted = results.admitted_of("/wide", caller);
            let clients = results.clients.iter();
            let clients = clients.filter(|one| one.route == "/wide" && one.api_key == *caller);
            let max_missing = stops * clients.count() as u64;
            let mut used = 0;
            for node in self.cluster.nodes() {
                used = eventually(SOON, "every admission is counted or uncertain", async || {
                    let used = node.used(&[("api_key", caller), ("route", "/wide")]).await?;
                    let uncertain = max_missing.min(uncertain_units(&self.cluster).await?);
                    ensure(used + uncertain >= admitted, || format!("{used} of {admitted}"))?;
                    Ok(used)
                })
                .await;
                assert!(used <= admitted, "{used} are charged for {admitted} admissions");
            }
            missing += admitted - used;
        }
        let responses: u64 = results.clients.iter().map(|client| client.responses).sum();
        let figures = json!({
            "fault": fault, "answers": responses, "without_store": results.degraded.0,
            "missing": missing, "normal_after_ms": normal_after.as_millis() as u64,
        });
        eprintln!("{figures}");
        self.cluster.stop().await;
    }
}

async fn uncertain_units(cluster: &Cluster) -> Result<u64, String> {
    let mut units = 0;
    for node in cluster.nodes() {
        units += node.metric("tidegate_uncertain_units_total").await? as u64;
    }
    Ok(units)
}

#[tokio::test]
async fn killed_and_restarted_empty() {
    let mut redis = RedisServer::start().await.unwrap();
    let region = LoadedRegion::on_server(&redis.url(), LONG_TIMEOUT).await;
    redis.kill().unwrap();
    region.wait_for_degraded(20).await;
    region.wait_until_open().await;
    region.wait_for_report(503, "unreachable").await;
    let healed = Instant::now();
    redis.restart().await.unwrap();
    region.settle_after_stops(1, "killed, restarted empty", healed).await;
}

#[tokio::test]
async fn killed_and_restarted_with_its_data() {
    let mut redis =
        RedisServer::start_with(&["--appendonly", "yes", "--appendfsync", "always"]).await.unwrap();
    let region = LoadedRegion::on_server(&redis.url(), LONG_TIMEOUT).await;
    redis.kill().unwrap();
    region.wait_for_degraded(20).await;
    let healed = Instant::now();
    redis.restart().await.unwrap();
    region.settle_after_stops(1, "killed, restarted with its data", healed).await;
}

/// Redis replies to the calls in flight when it resumes, long after their clients got fallback decisions.
#[tokio::test]
async fn paused() {
    let redis = RedisServer::start().await.unwrap();
    let region = LoadedRegion::on_server(&redis.url(), SHORT_TIMEOUT).await;
    redis.pause().unwrap();
    region.wait_until_open().await;
    region.node().metric_reaches(r#"tidegate_store_errors_total{kind="timeout"}"#, 1.0).await;
    // From here on, checks are decided without calling the store.
    region.wait_for_degraded(200).await;
    let healed = Instant::now();
    redis.resume().unwrap();
    region.settle("paused (SIGSTOP)", healed).await;
}

/// Pauses Redis with the breaker disabled. On resuming, Redis sees one node's late calls alongside the other's, which
/// already account for the fallback decisions made instead.
#[tokio::test]
async fn paused_repeatedly_without_breaker() {
    let redis = RedisServer::start().await.unwrap();
    let patient = format!("{SHORT_TIMEOUT}\nbreaker.consecutive_failures = 1000");
    let region = LoadedRegion::on_server(&redis.url(), &patient).await;
    let clients = region.load.read(|results| results.clients.len()) as u64;
    let mut healed = Instant::now();
    for _ in 0..5 {
        // The breaker would open if half of the calls failed.
        region.load.wait_for_more("further admissions", 200, LoadResults::admitted).await;
        redis.pause().unwrap();
        region.wait_for_degraded(3 * clients).await;
        healed = Instant::now();
        redis.resume().unwrap();
        region.load.wait_until_normal().await;
    }
    region.settle("paused five times for three deadlines, no breaker", healed).await;
}

#[tokio::test]
async fn wiped() {
    let redis = RedisServer::start().await.unwrap();
    let region = LoadedRegion::on_server(&redis.url(), LONG_TIMEOUT).await;
    let healed = Instant::now();
    redis.wipe().await;
    region.settle("wiped (FLUSHALL)", healed).await;
}

#[tokio::test]
async fn scripts_flushed() {
    let redis = RedisServer::start().await.unwrap();
    let region = LoadedRegion::on_server(&redis.url(), LONG_TIMEOUT).await;
    let healed = Instant::now();
    redis.command::<()>(&["SCRIPT", "FLUSH"]).await.unwrap();
    region.settle("SCRIPT FLUSH", healed).await;
}

#[tokio::test]
async fn failed_over_to_a_replica_that_is_behind() {
    let mut primary = RedisServer::start_with(&["--repl-diskless-sync-delay", "0"]).await.unwrap();
    let replica = RedisServer::start().await.unwrap();
    let forwarder = Forwarder::start(primary.port()).await.unwrap();
    let region = LoadedRegion::on_server(&forwarder.url(), LONG_TIMEOUT).await;
    replica.command::<()>(&["REPLICAOF", "127.0.0.1", &primary.port().to_string()]).await.unwrap();
    replica.wait_for_replication_info("master_link_status:up").await;
    // Detach the replica so that it misses all further admissions.
    replica.command::<()>(&["REPLICAOF", "NO", "ONE"]).await.unwrap();
    region.load.wait_for_more("further admissions", 400, LoadResults::admitted).await;
    primary.kill().unwrap();
    region.wait_for_degraded(20).await;
    let healed = Instant::now();
    forwarder.forward_to(replica.port());
    region.settle_after_stops(1, "failed over to a lagging replica", healed).await;
}

/// Runs `breaks` to make Redis reject calls, then `heals` to fix it.
async fn rejecting(fault: &str, redis: &RedisServer, url: &str, breaks: &[&str], heals: &[&str]) {
    let region = LoadedRegion::on_server(url, LONG_TIMEOUT).await;
    redis.command::<()>(breaks).await.expect("Redis accepts the command");
    region.wait_until_open().await;
    for kind in ["rejected", "open"] {
        let series = format!(r#"tidegate_store_errors_total{{kind="{kind}"}}"#);
        region.node().metric_reaches(&series, 1.0).await;
    }
    region.wait_for_report(200, "open").await;
    let healed = Instant::now();
    redis.command::<()>(heals).await.expect("Redis accepts the command");
    region.settle(fault, healed).await;
}

#[tokio::test]
async fn out_of_memory() {
    let redis = RedisServer::start().await.unwrap();
    let [full, roomy] = ["1", "0"].map(|bytes| ["CONFIG", "SET", "maxmemory", bytes]);
    rejecting("out of memory (noeviction)", &redis, &redis.url(), &full, &roomy).await;
}

#[tokio::test]
async fn read_only() {
    let redis = RedisServer::start().await.unwrap();
    let region = LoadedRegion::on_server(&redis.url(), LONG_TIMEOUT).await;
    // Make it a replica of a nonexistent primary. A replica may be stale, so it isn't even trusted for denials.
    redis.command::<()>(&["REPLICAOF", "127.0.0.1", "1"]).await.unwrap();
    region.wait_until_open().await;
    region.wait_for_report(503, "unreachable").await;
    let (_, report) = region.node().readyz().await.unwrap();
    assert!(report["reasons"].to_string().contains("read-only replica"), "{report}");
    let healed = Instant::now();
    redis.command::<()>(&["REPLICAOF", "NO", "ONE"]).await.unwrap();
    region.settle("read-only", healed).await;
}

#[tokio::test]
async fn permission_revoked() {
    let redis = RedisServer::start().await.unwrap();
    redis.command::<()>(&["ACL", "SETUSER", "tide", "on", ">gate", "~*", "+@all"]).await.unwrap();
    let url = redis.url().replace("redis://", "redis://tide:gate@");
    let [removed, given] = ["-hset", "+hset"].map(|rule| ["ACL", "SETUSER", "tide", rule]);
    rejecting("a permission removed (ACL)", &redis, &url, &removed, &given).await;
}

/// Other keys are still served by the store, and the breaker stays closed.
#[tokio::test]
async fn one_key_of_a_wrong_type() {
    const OTHER: [(&str, &str); 2] = [("api_key", "other"), ("route", "/wide")];
    let redis = RedisServer::start().await.unwrap();
    let region = LoadedRegion::on_server(&redis.url(), LONG_TIMEOUT).await;
    let node = region.node();
    let before = redis.records().await;
    assert_eq!(node.spend(&OTHER, 5).await, 5);
    let mut hashes = redis.records().await.into_iter().map(|record| record.hash);
    let of_other = hashes.find(|hash| before.iter().all(|record| record.hash != *hash));
    let of_other = of_other.expect("the other caller is in a hash of its own");
    redis.command::<()>(&["DEL", &of_other]).await.unwrap();
    redis.command::<()>(&["LPUSH", &of_other, "x"]).await.unwrap();
    for _ in 0..50 {
        let check = node.check(&OTHER, 1).await;
        assert!(check.degraded, "{check:?}");
    }
    assert!(node.metric(r#"tidegate_store_errors_total{kind="record"}"#).await.unwrap() > 5.0);
    assert_eq!(region.load.read(|results| results.degraded.0), 0, "no breaker has opened");
    region.cluster.process("eu-0").wait_for_log("remove it").await;
    redis.command::<()>(&["DEL", &of_other]).await.unwrap();
    let healed = Instant::now();
    eventually(
        SOON,
        "the store decides again, with the use that the node has cached",
        async || {
            let check = node.check(&OTHER, 1).await;
            let lifted = check.remaining.is_some_and(|left| left < 100_000_000 - 6);
            ensure(!check.degraded && lifted, || format!("{check:?}"))
        },
    )
    .await;
    region.settle("one key of a wrong type", healed).await;
}

/// Redis replies within the timeout, but exceeds the configured p95 latency.
#[tokio::test]
async fn slow() {
    let redis = RedisServer::start().await.unwrap();
    let forwarder = Forwarder::start(redis.port()).await.unwrap();
    let settings = "timeout = \"5s\"\nbreaker.p95 = \"80ms\"";
    let region = LoadedRegion::on_server(&forwarder.url(), settings).await;
    forwarder.delay(Duration::from_millis(85));
    eventually(SOON, "slow calls open the breaker", async || {
        let mut opened = 0.0;
        for reason in ["slow", "consecutive_failures"] {
            let series = format!(r#"tidegate_breaker_opened_total{{reason="{reason}"}}"#);
            opened += region.node().metric(&series).await?;
        }
        ensure(opened > 0.0, || "it is closed".into())
    })
    .await;
    let healed = Instant::now();
    forwarder.delay(Duration::ZERO);
    region.settle("slow (85 ms)", healed).await;
}

#[tokio::test]
async fn cluster_primary_fails_over() {
    let mut redis = RedisCluster::start(3, 1).await;
    let region = LoadedRegion::on_cluster(&redis, LONG_TIMEOUT).await;
    let began = Instant::now();
    redis.server_mut(0).kill().unwrap();
    region.wait_for_degraded(1).await;
    redis.server(3).wait_for_replication_info("role:master").await;
    region
        .settle_after_stops(1, "a cluster's primary is killed, its replica promoted", began)
        .await;
}

/// The resumed primary reads the commands that were sent to it meanwhile, and then learns that it is a replica.
#[tokio::test]
async fn cluster_primary_resumes_after_failover() {
    let redis = RedisCluster::start(3, 1).await;
    let region = LoadedRegion::on_cluster(&redis, SHORT_TIMEOUT).await;
    let began = Instant::now();
    redis.server(0).pause().unwrap();
    region.wait_for_degraded(1).await;
    redis.server(3).wait_for_replication_info("role:master").await;
    region.load.wait_until_normal().await;
    redis.server(0).resume().unwrap();
    redis.server(0).wait_for_replication_info("role:slave").await;
    region
        .settle_after_stops(1, "a cluster's primary stands still, is replaced, and goes on", began)
        .await;
}

#[tokio::test]
async fn cluster_primary_restarts_empty() {
    let mut redis = RedisCluster::start(3, 0).await;
    let region = LoadedRegion::on_cluster(&redis, LONG_TIMEOUT).await;
    let began = Instant::now();
    redis.server_mut(0).kill().unwrap();
    region.wait_for_degraded(1).await;
    redis.server_mut(0).restart().await.unwrap();
    region
        .settle_after_stops(
            1,
            "a cluster's primary without replica is killed, restarted empty",
            began,
        )
        .await;
}

#[tokio::test]
async fn slots_of_a_lost_primary_get_a_new_owner() {
    let mut redis = RedisCluster::start(3, 0).await;
    let region = LoadedRegion::on_cluster(&redis, LONG_TIMEOUT).await;
    let began = Instant::now();
    redis.server_mut(0).kill().unwrap();
    region.wait_for_degraded(1).await;
    redis.reassign_slots(0, 1).await;
    let fault = "a cluster's primary without replica is killed, its slots given to another";
    region.settle_after_stops(1, fault, began).await;
}

#[tokio::test]
async fn sentinels_replace_a_lost_primary() {
    let mut first = RedisServer::start_with(&["--repl-diskless-sync-delay", "0"]).await.unwrap();
    let port = first.port().to_string();
    let second = RedisServer::start_with(&["--replicaof", "127.0.0.1", &port]).await.unwrap();
    second.wait_for_replication_info("master_link_status:up").await;
    let sentinel = Sentinel::of(first.port());
    eventually(SOON, "the sentinel has found the replica", async || {
        let replicas =
            format!("{:?}", sentinel.command::<redis::Value>(&["replicas", "main"]).await?);
        ensure(replicas.contains(&format!("127.0.0.1:{}", second.port())), || replicas)
    })
    .await;
    let region = LoadedRegion::on_server(&sentinel.url(), LONG_TIMEOUT).await;
    let began = Instant::now();
    first.kill().unwrap();
    region.wait_for_degraded(1).await;
    region.settle_after_stops(1, "sentinels' primary is killed, its replica promoted", began).await;
}

#[tokio::test]
async fn retries_at_other_nodes_during_an_outage_count_once() {
    let policies = r#"
        [[policy]]
        name = "plan"
        key = ["api_key"]
        limit = [
            { name = "rate", quota = 100, window = "1m", algorithm = "token-bucket" },
            { name = "tokens", quota = 100, window = "1m", algorithm = "sliding-log", unit = "tokens" },
            { name = "billed", quota = 100, window = "400d", ban = "1h" },
        ]
    "#;
    let mut redis = RedisServer::start().await.unwrap();
    let store = redis_store(&redis.url(), "");
    let cluster = ClusterBuilder::new(&["eu"], policies).store("eu", 3, &store).start().await;
    cluster.wait_for_stores().await;
    let body = json!({ "attributes": { "api_key": "k" }, "cost": 7 }).to_string();
    let check = async |node| {
        let key = [("Idempotency-Key", "order-1")];
        let response =
            cluster.node(node).request(Method::POST, "/v1/check", &key, body.clone()).await;
        assert_eq!(response.status, 200, "{}", response.text());
        response.json()
    };

    redis.shut_down().await;
    for node in ["eu-0", "eu-1"] {
        // After this, the node knows that its next check never reached Redis.
        cluster.node(node).check(&[("api_key", "other")], 1).await;
        assert_eq!(check(node).await["degraded"], true);
    }
    redis.restart().await.unwrap();

    let counts_once = async || {
        for node in cluster.nodes() {
            let pending = node.metric("tidegate_pending_write_backs").await?;
            ensure(pending == 0.0, || format!("{pending} writes are pending"))?;
        }
        let limits = cluster.node("eu-2").usages(&[("api_key", "k")]).await?;
        ensure(limits[2]["used"] == 7, || format!("{limits:?}"))
    };
    eventually(SOON, "both attempts are written back as one", &counts_once).await;
    check("eu-2").await;
    eventually(SOON, "a later retry adds nothing", &counts_once).await;
    cluster.stop().await;
}
