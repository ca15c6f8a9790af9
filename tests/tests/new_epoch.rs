//! Running nodes restore the counts of a store that has lost them, without any check.

use tidegate_tests::{
    SOON, ensure, eventually,
    redis_server::RedisServer,
    site::{Site, store_with_long_timeout},
};

const KEYS: u64 = 100;
const POLICIES: &str = r#"
[[policy]]
name = "all"
key = ["api_key"]
[[policy.limit]]
name = "regional"
quantity = 60
window = "400d"
scope = "region"
[[policy.limit]]
name = "quota"
quantity = 60
window = "400d"
scope = "global"
"#;

#[tokio::test]
async fn a_new_node_finds_the_counts_that_another_one_restored() {
    let site = Site::new(POLICIES);
    let (one, other) = (site.spec("eu", "eu-0"), site.spec("eu", "eu-1"));
    let redis = RedisServer::start().await.unwrap();
    // Without seeds, the first node never sends anything to the second.
    let store = store_with_long_timeout(&redis.url());
    let served = site.serve_ready(&one, &site.config_with(&one, &[], &store)).await;
    for n in 0..KEYS {
        let caller = [("api_key", format!("key-{n}"))];
        let caller = [(caller[0].0, caller[0].1.as_str())];
        assert!(served.node.check(&caller, 1 + n % 9).await.allowed);
    }
    let before = redis.records().await.len() as u64;
    assert_eq!(before, 2 * KEYS, "two records for each");
    let epoch = served.node.metric("tidegate_store_epoch").await.unwrap();

    redis.wipe().await;
    // Without any request.
    eventually(SOON, "the records are back", async || {
        let now = redis.records().await.len() as u64;
        ensure(now == before, || format!("{now} of {before} records"))
    })
    .await;
    eventually(SOON, "the metric counts them", async || {
        let healed = served.node.metric("tidegate_healed_records_total").await?;
        ensure(healed >= 2.0 * KEYS as f64, || format!("{healed} records"))
    })
    .await;
    assert!(served.node.metric("tidegate_store_epoch").await.unwrap() > epoch);
    assert_eq!(served.node.metric("tidegate_store_epochs_total").await.unwrap(), 1.0);
    eventually(SOON, "the log has a line about the recovery", async || {
        ensure(
            served.process.log().contains("this node has restored its counts in the store"),
            || served.process.log(),
        )
    })
    .await;
    let log = served.process.log();
    assert!(log.contains("the store may have lost counts: this node restores"), "{log}");

    let new_node = site.serve_ready(&other, &site.config_with(&other, &[], &store)).await;
    for n in 0..KEYS {
        let caller = [("api_key", format!("key-{n}"))];
        let caller = [(caller[0].0, caller[0].1.as_str())];
        assert_eq!(new_node.node.used(&caller).await, Ok(1 + n % 9), "key-{n}");
    }
    new_node.stop().await;
    served.stop().await;
}

#[tokio::test]
async fn a_user_without_permissions_keeps_the_node_unready_and_they_are_named() {
    let site = Site::new(POLICIES);
    let spec = site.spec("eu", "eu-0");
    let redis = RedisServer::start().await.unwrap();
    let user = ["ACL", "SETUSER", "gate", "on", ">word", "~tidegate:*", "+@all", "-pttl", "-hset"];
    redis.command::<()>(&user).await.unwrap();
    let url = redis.url().replace("redis://", "redis://gate:word@");
    let store = store_with_long_timeout(&url);
    let served = site.serve(&spec, &site.config_alone(&spec, &store));
    let missing = "lacks the permissions +pttl, +hset";
    eventually(SOON, "the node names the missing permissions", async || {
        let (status, body) = served.node.readyz().await?;
        let reasons = body["reasons"].to_string();
        ensure(status == 503 && reasons.contains(missing), || format!("{status} {body}"))
    })
    .await;
    assert!(served.process.log().contains(missing), "{}", served.process.log());
    served.node.accepts(SOON).await;
    let check = served.node.check(&[("api_key", "k")], 1).await;
    assert!(check.degraded, "{check:?}");

    redis.command::<()>(&["ACL", "SETUSER", "gate", "+pttl", "+hset"]).await.unwrap();
    served.node.ready(SOON).await;
    eventually(SOON, "it is charged afterwards", async || {
        let used = served.node.used(&[("api_key", "k")]).await?;
        ensure(used == 1, || format!("{used}"))
    })
    .await;
    served.stop().await;
}
