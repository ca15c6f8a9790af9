//! Customer plans on real clusters: tiers and overrides on a three-region `strict` limit, plan changes and operator
//! resets.

use hyper::Method;
use tidegate_tests::{
    SOON, binary,
    cluster::{Cluster, ClusterBuilder},
    ensure, eventually,
};

const POLICIES: &str = r#"
[[policy]]
name = "api"
key = ["tenant"]

[[policy.limit]]
name = "quota"
quota = 120
window = "400d"
scope = "global"
consistency = "strict"

[policy.tier.premium]
quota.quota = 300

[[policy.override]]
match = { tenant = "acme" }
quota.quota = 600

[[policy.override]]
match = { tenant = "gone" }
quota.quota = 0

[[policy.override]]
match = { tenant = "own" }
quota.quota = "unlimited"
"#;

type Attributes = [(&'static str, &'static str)];

async fn cluster() -> Cluster {
    let cluster = ClusterBuilder::new(&["eu", "us", "ap"], POLICIES).start().await;
    for node in cluster.nodes() {
        eventually(SOON, &format!("{} spends", node.name), async || {
            let check = node.try_check(&[("tenant", "warm")]).await?;
            ensure(check.allowed && !check.degraded, || format!("{:?}", check.reason))
        })
        .await;
    }
    cluster
}

/// Asserts that the cluster admits exactly `left` more requests from the caller.
async fn assert_left(cluster: &Cluster, caller: &Attributes, left: u64) {
    assert_eq!(cluster.spend_all(caller, left).await, left, "{caller:?}");
}

#[tokio::test]
async fn a_strict_limit_admits_exactly_the_quota_of_each_plan() {
    let cluster = cluster().await;
    assert_left(&cluster, &[("tenant", "small")], 120).await;
    assert_left(&cluster, &[("tenant", "big"), ("tier", "premium")], 300).await;
    assert_left(&cluster, &[("tenant", "acme"), ("tier", "premium")], 600).await;

    assert_left(&cluster, &[("tenant", "small"), ("tier", "premium")], 180).await;

    let node = cluster.node("eu-0");
    let blocked = node.check(&[("tenant", "gone")], 1).await;
    assert_eq!((blocked.allowed, blocked.reason.as_deref()), (false, Some("blocked")));
    assert_eq!(node.spend(&[("tenant", "own")], 700).await, 700, "unlimited");
    cluster.stop().await;
}

/// Waits until `region` has refunded all of its usage for the caller.
async fn has_refunded(cluster: &Cluster, region: &str, caller: &Attributes) {
    eventually(SOON, &format!("{region} refunds what it has counted"), async || {
        let usage = cluster.node(&format!("{region}-0")).usage(caller).await?;
        let own = &usage["regions"][region];
        ensure(own["used"] == own["refunded"], || usage.to_string())
    })
    .await;
}

#[tokio::test]
async fn reset_reaches_all_regions_after_partition() {
    let cluster = cluster().await;
    let caller = [("tenant", "small")];
    assert_left(&cluster, &caller, 120).await;
    cluster.cut_off("ap").await;

    let node = cluster.node("eu-0");
    let reset = binary::run(["reset", "--url", &format!("http://{}", node.admin), "tenant=small"]);
    assert!(reset.status.success(), "{}", String::from_utf8_lossy(&reset.stderr));
    for region in ["eu", "us"] {
        has_refunded(&cluster, region, &caller).await;
    }
    let denied = cluster.node("ap-0").check(&caller, 1).await;
    assert!(!denied.allowed, "a region that is cut off has not heard of it");

    cluster.heal().await;
    has_refunded(&cluster, "ap", &caller).await;
    assert_left(&cluster, &caller, 120).await;
    cluster.stop().await;
}

#[tokio::test]
async fn usage_shows_blocked_quota() {
    let cluster = cluster().await;
    let node = cluster.node("us-0");
    let denied = node.check(&[("tenant", "gone")], 1).await;
    assert!(!denied.allowed);
    let shown = binary::run(["usage", "--url", &format!("http://{}", node.admin), "tenant=gone"]);
    let shown = String::from_utf8_lossy(&shown.stdout).into_owned();
    assert!(shown.starts_with("api, tenant=gone\n  quota: 0 of 0 used"), "{shown}");

    let reset = node.request_admin(Method::POST, "/v1/reset", r#"{"attributes":{}}"#).await;
    assert_eq!(reset.expect("an answer").status, 404, "nobody is named");
    cluster.stop().await;
}
