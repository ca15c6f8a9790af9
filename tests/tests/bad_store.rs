//! With an unreachable or unusable Redis, a node still starts, reports the problem, serves checks and recovers.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use tidegate_tests::{
    SOON, binary, ensure, eventually,
    node::NodeClient,
    redis_server::RedisServer,
    sentinel::Sentinel,
    site::{Site, TestNode, store_with_long_timeout},
};
use tokio::{io::AsyncWriteExt as _, net::TcpListener};

const POLICIES: &str = r#"
[[policy]]
name = "degrade"
match = { route = "/degrade" }
key = ["api_key"]
on_store_failure = "degrade"
[[policy.limit]]
name = "quota"
quota = 5
window = "400d"
scope = "region"

[[policy]]
name = "open"
match = { route = "/open" }
key = ["api_key"]
on_store_failure = "open"
[[policy.limit]]
name = "quota"
quota = 5
window = "400d"
scope = "region"

[[policy]]
name = "closed"
match = { route = "/closed" }
key = ["api_key"]
on_store_failure = "closed"
[[policy.limit]]
name = "quota"
quota = 5
window = "400d"
scope = "region"
"#;

const STRICT: &str = "[[policy]]\nname = 'api'\nkey = ['api_key']\n\
    limit = [{ name = 'quota', quota = 10, window = '400d', consistency = 'strict' }]";

/// Starts a node of a single-region cluster without seeds, and waits until it serves [`STRICT`].
async fn serve_strict(site: &Site, name: &str, redis: &RedisServer) -> TestNode {
    let spec = site.spec("eu", name);
    let config = site.config_with(&spec, &[], &store_with_long_timeout(&redis.url()));
    let served = site.serve_ready(&spec, &(config + "regions = { eu = 1 }")).await;
    served.node.admits(&[("api_key", name)], SOON).await;
    served
}

/// Sends 8 checks for one unit, and returns how many were admitted without the store.
async fn admitted_without_store(node: &NodeClient, route: &str) -> u64 {
    let mut admitted = 0;
    for _ in 0..8 {
        let check = node.check(&[("api_key", "k"), ("route", route)], 1).await;
        assert!(check.degraded, "{check:?}");
        let reason =
            if route == "/degrade" && !check.allowed { "limit" } else { "store_unavailable" };
        assert_eq!(check.reason.as_deref(), Some(reason), "{check:?}");
        admitted += u64::from(check.allowed);
    }
    admitted
}

/// Omitting seeds simulates a firewall or an expired certificate.
#[tokio::test]
async fn nodes_that_reach_only_their_redis_share_a_strict_limit() {
    let site = Site::new(STRICT);
    let redis = RedisServer::start().await.unwrap();
    let first = serve_strict(&site, "eu-0", &redis).await;
    let second = serve_strict(&site, "eu-1", &redis).await;

    let caller = [("api_key", "k")];
    assert_eq!(first.node.spend(&caller, 4).await, 4);
    assert_eq!(second.node.spend(&caller, 10).await, 6);
    assert_eq!(first.node.spend(&caller, 1).await, 0);
}

/// A full Redis still responds to `PING`, so the operator needs to be told the cause.
#[tokio::test]
async fn readyz_reports_redis_out_of_memory() {
    let site = Site::new(POLICIES);
    let spec = site.spec("eu", "eu-0");
    let redis = RedisServer::start().await.unwrap();
    let store = store_with_long_timeout(&redis.url());
    let served = site.serve_ready(&spec, &site.config_alone(&spec, &store)).await;
    redis.command::<()>(&["CONFIG", "SET", "maxmemory", "1"]).await.unwrap();
    let is_shown = async || {
        let (_, body) = served.node.readyz().await?;
        ensure(body["reasons"].to_string().contains("maxmemory"), || body.to_string())
    };
    // A full Redis can still deny a caller who is out of quota, so use a new caller for each check.
    let mut callers = 0;
    eventually(SOON, "the circuit breaker opens", async || {
        callers += 1;
        served.node.check(&[("api_key", &format!("k{callers}")), ("route", "/open")], 1).await;
        let state = served.node.metric("tidegate_breaker_state").await?;
        ensure(state == 2.0, || state.to_string())
    })
    .await;
    eventually(SOON, "the reason is shown", is_shown).await;
    eventually(SOON, "the breaker is half open, with no checks to probe it", async || {
        let state = served.node.metric("tidegate_breaker_state").await?;
        ensure(state == 1.0, || state.to_string())
    })
    .await;
    eventually(SOON, "the reason stays", is_shown).await;
}

#[tokio::test]
async fn applies_on_store_failure_until_redis_is_reachable() {
    let site = Site::new(POLICIES);
    let spec = site.spec("eu", "eu-0");
    let mut redis = RedisServer::start().await.unwrap();
    redis.kill().unwrap();
    let store = store_with_long_timeout(&redis.url());
    let served = site.serve(&spec, &site.config_with(&spec, &[], &store));
    let node = &served.node;
    eventually(SOON, "the node reports why it is not ready", async || {
        let (status, body) = node.readyz().await?;
        let reasons = body["reasons"].to_string();
        let has_reason = status == 503 && body["ready"] == false && reasons.contains("store.url");
        ensure(has_reason, || format!("{status} {body}"))
    })
    .await;
    let health = node.request_admin(hyper::Method::GET, "/healthz", "").await.unwrap();
    assert_eq!(health.status, 200);
    node.accepts(SOON).await;

    assert_eq!(admitted_without_store(node, "/degrade").await, 5, "by the latest counts");
    assert_eq!(admitted_without_store(node, "/open").await, 8);
    assert_eq!(admitted_without_store(node, "/closed").await, 0);
    let usage = node.request(hyper::Method::GET, "/v1/usage?api_key=k&route=/open", &[], "").await;
    assert_eq!(usage.status, 503, "{}", usage.text());
    assert_eq!(
        node.metric(r#"tidegate_store_errors_total{kind="unreachable"}"#).await.unwrap(),
        25.0
    );

    redis.restart().await.unwrap();
    node.ready(SOON).await;
    // Requests admitted during the outage are charged exactly once.
    for (route, used) in [("/degrade", 5), ("/open", 8), ("/closed", 0)] {
        eventually(SOON, "the node has written its sums", async || {
            let written = node.used(&[("api_key", "k"), ("route", route)]).await?;
            ensure(written == used, || format!("{written} on {route}"))
        })
        .await;
    }
    let check = node.check(&[("api_key", "k"), ("route", "/degrade")], 1).await;
    assert!(!check.allowed && !check.degraded, "{check:?}");
    assert_eq!(node.spend(&[("api_key", "k"), ("route", "/closed")], 8).await, 5);
    served.stop().await;
}

#[tokio::test]
async fn redis_errors_about_a_record_are_logged_and_hidden_from_callers() {
    let site = Site::new(POLICIES);
    let spec = site.spec("eu", "eu-0");
    let redis = RedisServer::start().await.unwrap();
    let store = store_with_long_timeout(&redis.url());
    let served = site.serve_ready(&spec, &site.config_with(&spec, &[], &store)).await;
    let node = &served.node;
    assert_eq!(node.spend(&[("api_key", "k"), ("route", "/closed")], 1).await, 1);
    let hash = redis.records().await.remove(0).hash;
    let _: i64 = redis.command(&["DEL", &hash]).await.unwrap();
    let _: i64 = redis.command(&["LPUSH", &hash, "something else"]).await.unwrap();

    let usage =
        node.request(hyper::Method::GET, "/v1/usage?api_key=k&route=/closed", &[], "").await;
    assert_eq!(usage.status, 503, "{}", usage.text());
    let text = usage.text();
    assert!(
        text.contains("the redis store of this region has a record that Tidegate did not write"),
        "{text}"
    );
    for raw in ["WRONGTYPE", "tidegate:", "Operation"] {
        assert!(!text.contains(raw), "{text}");
    }
    served.process.wait_for_log("usage could not be reported").await;
    served.process.wait_for_log("WRONGTYPE").await;
    served.stop().await;
}

#[tokio::test]
async fn an_eviction_policy_warns_until_it_is_fixed_and_denies_nothing() {
    let site = Site::new(STRICT);
    let redis = RedisServer::start_with(&["--maxmemory", "1gb"]).await.unwrap();
    let served = serve_strict(&site, "eu-0", &redis).await;

    for (policy, expected) in [("allkeys-lru", 1.0), ("noeviction", 0.0)] {
        redis.command::<()>(&["CONFIG", "SET", "maxmemory-policy", policy]).await.unwrap();
        eventually(SOON, &format!("the warning reflects {policy}"), async || {
            let warning = served.node.metric(r#"tidegate_store_warning{kind="eviction"}"#).await?;
            ensure(warning == expected, || warning.to_string())
        })
        .await;

        assert_eq!(served.node.spend(&[("api_key", policy)], 11).await, 10);
        assert_eq!(ready(&served, 0), "ready\n");
    }
    served.stop().await;
}

/// Waits until `reason` appears in the node's log and readiness report.
async fn reports_reason(served: &TestNode, reason: &str) {
    eventually(SOON, &format!("the node reports: {reason}"), async || {
        let (status, body) = served.node.readyz().await?;
        let reasons = body["reasons"].to_string();
        ensure(status == 503 && reasons.contains(reason), || format!("{status} {body}"))?;
        let log = served.process.log();
        ensure(log.contains(reason), || log)
    })
    .await;
    let shown = ready(served, 1);
    assert!(shown.starts_with("not ready\n- ") && shown.contains(reason), "{shown}");
}

/// Runs `tidegate ready`, asserts its exit code and returns its output.
fn ready(served: &TestNode, exit: i32) -> String {
    let output = binary::run(["ready", "--url", &format!("http://{}", served.node.admin)]);
    assert_eq!(output.status.code(), Some(exit), "{output:?}");
    String::from_utf8(output.stdout).expect("it prints text")
}

/// Asserts that the usage error points clients to `/readyz`.
async fn usage_refers_to_readyz(served: &TestNode) {
    served.node.accepts(SOON).await;
    let usage = "/v1/usage?api_key=k&route=/open";
    let usage = served.node.request(hyper::Method::GET, usage, &[], "").await;
    let text = usage.text();
    assert!(usage.status == 503 && text.contains("is rejecting calls from this node"), "{text}");
    assert!(text.contains("/readyz"), "{text}");
}

#[tokio::test]
async fn reports_missing_wrong_or_unexpected_password() {
    const MISSING: &str = "the server requires a password, and `store.url` has none";
    const WRONG: &str = "does not accept the user or the password in `store.url`";
    const UNWANTED: &str = "the server has no password, and `store.url` has one";
    let site = Site::new(POLICIES);
    let open = RedisServer::start().await.unwrap();
    let locked = RedisServer::start().await.unwrap();
    let cluster_server = RedisServer::start_with(&["--cluster-enabled", "yes"]).await.unwrap();
    cluster_server.command::<()>(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]).await.unwrap();
    let sentinel = Sentinel::of(locked.port());
    eventually(SOON, "the sentinel has found the primary", async || {
        sentinel.primary().await.map(drop)
    })
    .await;
    for server in [&locked, &cluster_server] {
        server.command::<()>(&["CONFIG", "SET", "requirepass", "right"]).await.unwrap();
    }
    let [open, locked, cluster_server] =
        [&open, &locked, &cluster_server].map(|server| format!("127.0.0.1:{}", server.port()));
    let sentinel = format!("127.0.0.1:{}/main", sentinel.port());
    for (at, (url, reason)) in [
        (format!("redis://{locked}"), MISSING),
        (format!("redis://:wrong@{locked}/3"), WRONG),
        (format!("redis://other:right@{locked}"), WRONG),
        (format!("redis://:right@{open}"), UNWANTED),
        (format!("redis-sentinel://{sentinel}"), MISSING),
        (format!("redis-sentinel://:wrong@{sentinel}"), WRONG),
        (format!("redis-cluster://{cluster_server}"), MISSING),
        (format!("redis-cluster://:wrong@{cluster_server}"), WRONG),
    ]
    .into_iter()
    .enumerate()
    {
        let spec = site.spec("eu", &format!("eu-{at}"));
        let store = format!("kind = \"redis\"\nurl = \"{url}\"");
        let served = site.serve(&spec, &site.config_alone(&spec, &store));
        reports_reason(&served, reason).await;
        if at == 0 {
            usage_refers_to_readyz(&served).await;
        }
        served.stop().await;
    }
    let spec = site.spec("eu", "eu-9");
    let store = format!("kind = \"redis\"\nurl = \"redis-cluster://:right@{cluster_server}\"");
    site.serve_ready(&spec, &site.config_alone(&spec, &store)).await.stop().await;
}

/// Starts a fake Redis that repeats `response` on every connection. Returns its address and the most bytes written to
/// any one connection.
async fn fake_redis(response: Vec<u8>) -> (SocketAddr, Arc<AtomicU64>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bound");
    let max = Arc::new(AtomicU64::new(0));
    let taken = Arc::clone(&max);
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let response = response.clone();
            let taken = Arc::clone(&taken);
            tokio::spawn(async move {
                let mut bytes = 0;
                while bytes < 1 << 30 && stream.write_all(&response).await.is_ok() {
                    bytes += response.len() as u64;
                    taken.fetch_max(bytes, Ordering::Relaxed);
                }
            });
        }
    });
    (address, max)
}

#[tokio::test]
async fn a_fake_redis_can_neither_fill_memory_nor_forge_the_log() {
    const FORGED: &str = "2026-01-01T00:00:00.000000Z ERROR tidegate_node: forged\n";
    /// Includes the kernel's socket buffers.
    const MAX_TAKEN: u64 = 32 << 20;
    let site = Site::new(POLICIES);
    let endless = [b"$3000000000\r\n", &[b'x'; 1 << 20][..]].concat();
    let many = format!("*1000000000\r\n{}", ":1\r\n".repeat(1 << 18)).into_bytes();
    let long = format!("-ERR {}\r\n", FORGED.repeat(100_000)).into_bytes();
    let short = format!("-ERR no\n{}\r\n", FORGED.repeat(100)).into_bytes();
    for (at, (response, reason)) in [
        (endless, "its response exceeds"),
        (many, "its response exceeds"),
        (long, "its response exceeds"),
        (short, "no\\\\n2026-01-01"),
    ]
    .into_iter()
    .enumerate()
    {
        let (address, max) = fake_redis(response).await;
        for (kind, scheme) in ["redis", "redis-cluster", "redis-sentinel"].into_iter().enumerate() {
            let spec = site.spec("eu", &format!("eu-{at}-{kind}"));
            let name = if scheme == "redis-sentinel" { "/main" } else { "" };
            let store = format!("kind = \"redis\"\nurl = \"{scheme}://{address}{name}\"");
            let served = site.serve(&spec, &site.config_alone(&spec, &store));
            eventually(SOON, &format!("the node reports: {reason}"), async || {
                let (status, body) = served.node.readyz().await?;
                let reasons = body["reasons"].to_string();
                ensure(status == 503 && reasons.contains(reason), || format!("{status} {body}"))
            })
            .await;
            let log = served.process.log();
            assert!(!log.lines().any(|line| FORGED.starts_with(line)), "{log}");
            assert!(log.lines().all(|line| line.len() < 1_000), "{log}");
            if cfg!(feature = "jemalloc") {
                let resident = served.node.metric("tidegate_resident_bytes").await.unwrap();
                assert!(resident < 200e6, "{resident}");
            }
            served.stop().await;
        }
        let max = max.load(Ordering::Relaxed);
        assert!(max < MAX_TAKEN, "{max}");
    }
}
