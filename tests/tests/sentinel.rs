//! Redis Sentinel: when the primary dies and a replica is promoted, nodes follow.

use std::net::TcpListener;

use tidegate_tests::{
    SOON, ensure, eventually,
    redis_server::RedisServer,
    sentinel::Sentinel,
    site::{Site, store_with_long_timeout},
};

const QUOTA: u64 = 20;
const POLICIES: &str = r#"
[[policy]]
name = "all"
key = ["api_key"]
on_store_failure = "closed"
[[policy.limit]]
name = "quota"
quota = 20
window = "400d"
[[policy.limit]]
name = "bucket"
quota = 20
window = "300d"
algorithm = "token-bucket"
"#;
const KEY: [(&str, &str); 1] = [("api_key", "k")];

#[tokio::test]
async fn follows_failover_without_losing_usage() {
    let mut first = RedisServer::start().await.expect("redis-server");
    let port = first.port().to_string();
    let second =
        RedisServer::start_with(&["--replicaof", "127.0.0.1", &port]).await.expect("one more");
    let sentinel = Sentinel::of(first.port());
    eventually(SOON, "the sentinel has found primary and replica", async || {
        let primary = sentinel.primary().await?;
        ensure(primary == first.port(), || format!("{primary}"))?;
        let info =
            second.command::<String>(&["INFO", "replication"]).await.map_err(|e| e.to_string())?;
        ensure(info.contains("master_link_status:up"), || info)?;
        let replicas = sentinel.command::<redis::Value>(&["replicas", "main"]).await?;
        ensure(format!("{replicas:?}").contains(&second.port().to_string()), || {
            format!("{replicas:?}")
        })
    })
    .await;

    let site = Site::new(POLICIES);
    let unused =
        TcpListener::bind("127.0.0.1:0").expect("a port").local_addr().expect("one").port();
    // The first Sentinel in the list is down.
    let url = format!("redis-sentinel://127.0.0.1:{unused},127.0.0.1:{}/main/0", sentinel.port());
    let store = store_with_long_timeout(&url);
    let spec = site.spec("eu", "eu-0");
    let served = site.serve_ready(&spec, &site.config_alone(&spec, &store)).await;
    assert_eq!(served.node.spend(&KEY, 7).await, 7);

    first.kill().expect("killed");
    eventually(SOON, "it admits on the replica", async || {
        let check = served.node.try_check(&KEY).await?;
        ensure(check.allowed, || format!("{check:?}"))
    })
    .await;
    assert_eq!(sentinel.primary().await, Ok(second.port()));
    assert_eq!(served.node.spend(&KEY, QUOTA).await, QUOTA - 8, "earlier use still counts");

    // The old one comes back as a replica: it gets no more calls.
    first.restart().await.expect("restarted");
    eventually(SOON, "the old primary follows the new one", async || {
        let info =
            first.command::<String>(&["INFO", "replication"]).await.map_err(|e| e.to_string())?;
        ensure(info.contains("role:slave"), || info)
    })
    .await;
    let check = served.node.check(&KEY, 1).await;
    assert_eq!((check.allowed, check.reason.as_deref()), (false, Some("limit")));
    served.stop().await;
}

/// In a manual failover the old primary stays up, but must receive no more calls.
#[tokio::test]
async fn nodes_leave_a_primary_that_has_become_a_replica() {
    let first = RedisServer::start().await.expect("redis-server");
    let port = first.port().to_string();
    let second =
        RedisServer::start_with(&["--replicaof", "127.0.0.1", &port]).await.expect("one more");
    let sentinel = Sentinel::of(first.port());
    let site = Site::new(POLICIES);
    let url = format!("redis-sentinel://127.0.0.1:{}/main", sentinel.port());
    let spec = site.spec("eu", "eu-0");
    let config = site.config_alone(&spec, &store_with_long_timeout(&url));
    let served = site.serve_ready(&spec, &config).await;
    assert_eq!(served.node.spend(&KEY, 7).await, 7);
    eventually(SOON, "a failover is begun", async || {
        sentinel.command::<String>(&["failover", "main"]).await.map(drop)
    })
    .await;
    eventually(SOON, "the replica is the primary", async || {
        let primary = sentinel.primary().await?;
        ensure(primary == second.port(), || format!("{primary}"))
    })
    .await;
    eventually(SOON, "the primary is a replica", async || {
        let info =
            first.command::<String>(&["INFO", "replication"]).await.map_err(|e| e.to_string())?;
        ensure(info.contains("role:slave"), || info)
    })
    .await;
    // From now on admissions are charged on the new primary.
    let mut admitted = 7;
    eventually(SOON, "it admits on the new primary", async || {
        let check = served.node.try_check(&KEY).await?;
        admitted += u64::from(check.allowed);
        ensure(check.allowed, || format!("{check:?}"))
    })
    .await;
    admitted += served.node.spend(&KEY, QUOTA).await;
    assert_eq!(admitted, QUOTA);
    served.stop().await;
}
