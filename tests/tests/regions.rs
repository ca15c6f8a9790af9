//! `tidegate cluster regions` changes regions and weights while a `strict` limit is in use, on real processes.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::join_all;
use serde_json::json;
use tidegate_tests::{
    SOON, binary, child,
    cluster::{Cluster, ClusterBuilder, wait_connected},
    ensure, eventually,
    load::CheckLoad,
    node::NodeClient,
    redis_cluster::RedisCluster,
    site::{LONG_TIMEOUT, Site, TestNodeSpec, redis_store},
};
use tokio::{net::UdpSocket, task, time};

const REGIONS: [&str; 3] = ["eu", "us", "ap"];
const QUOTA: u64 = 120;
const KEY: [(&str, &str); 1] = [("api_key", "k")];

fn policies(window: &str) -> String {
    format!(
        "[[policy]]\nname = 'api'\nkey = ['api_key']\n[[policy.limit]]\nname = 'quota'\n\
         quota = {QUOTA}\nwindow = '{window}'\nconsistency = 'strict'\n"
    )
}

/// Bootstraps a cluster of `regions` and waits until each admits checks. The rest of [`REGIONS`] is left out of
/// `cluster.regions`.
async fn bootstrap(builder: ClusterBuilder, regions: &[&str]) -> Cluster {
    let mut cluster = builder.prepare().await;
    let weights: Vec<_> = regions.iter().map(|region| format!("{region} = 1")).collect();
    cluster.set_regions(&format!("regions = {{ {} }}", weights.join(", ")));
    cluster.start_regions(regions).await;
    all_admit(&cluster, "warm").await;
    cluster
}

fn on_redis(policies: &str) -> ClusterBuilder {
    ClusterBuilder::new(&REGIONS, policies).redis(2)
}

/// Waits until every running node admits a request from a caller. Returns the number of admissions.
async fn all_admit(cluster: &Cluster, caller: &str) -> u64 {
    for node in cluster.nodes() {
        node.admits(&[("api_key", caller)], SOON).await;
    }
    cluster.nodes().count() as u64
}

/// Runs the command through a node. Returns its exit code, and all that it prints.
async fn command(node: &NodeClient, options: &str) -> (i32, String) {
    let line = format!("cluster regions --url http://{} {options}", node.admin);
    let output =
        task::spawn_blocking(move || binary::run(line.split_whitespace())).await.expect("it ends");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.code().expect("no signal"), text)
}

/// Runs the command, which must succeed. Returns its table, with single spaces.
async fn change(node: &NodeClient, options: &str) -> Vec<String> {
    let (code, text) = command(node, options).await;
    assert_eq!(code, 0, "{text}");
    let rows = text.lines().skip(1).take_while(|line| !line.is_empty());
    rows.map(|row| row.split_whitespace().collect::<Vec<_>>().join(" ")).collect()
}

async fn wait_for_reason(node: &NodeClient, reason: &str) {
    eventually(SOON, &format!("{} reports: {reason}", node.name), async || {
        let (_, body) = node.readyz().await?;
        ensure(body["reasons"].to_string().contains(reason), || body.to_string())
    })
    .await;
}

/// Waits until the node admits `cost` in a new caller's first request, which shows that no transfer is needed.
async fn wait_for_share(node: &NodeClient, cost: u64) {
    let mut number = 0;
    eventually(SOON, &format!("{} holds {cost} units", node.name), async || {
        number += 1;
        let check = node.check(&[("api_key", &format!("{cost}-{number}"))], cost).await;
        ensure(check.allowed, || format!("{check:?}"))
    })
    .await;
}

#[tokio::test]
async fn join_and_reweight_under_load_never_exceed_quota() {
    // `eu`'s store applies a change one shard at a time.
    let spread = RedisCluster::start(1, 0).await;
    let store = redis_store(&spread.url(), LONG_TIMEOUT);
    let mut cluster =
        bootstrap(on_redis(&policies("2s")).store("eu", 2, &store), &["eu", "us"]).await;
    cluster.set_regions("regions = { eu = 1, us = 1, ap = 1 }");
    cluster.spawn("ap-0");
    cluster.spawn("ap-1");
    for node in cluster.nodes_in("ap") {
        wait_for_reason(node, "run `tidegate cluster regions --add ap`").await;
        node.accepts(SOON).await;
    }
    assert!(!cluster.node("ap-0").check(&KEY, 1).await.allowed);
    // The joining region's different region list must not suspend the others.
    wait_for_share(cluster.node("us-0"), QUOTA / 2).await;

    let mut admitted = BTreeMap::<u64, u64>::new();
    let load = async {
        loop {
            // All nodes at once, since a slow machine would not reach the limit with one check at a time.
            for check in join_all(cluster.nodes().map(|node| node.check(&KEY, 10))).await {
                let units = 10 * u64::from(check.allowed);
                *admitted.entry(check.limits[0].window_id).or_default() += units;
            }
        }
    };
    let changes = async {
        let table = change(cluster.node("us-1"), "--add ap").await;
        assert_eq!(table, ["ap 1 33 % ready", "eu 1 33 % ready", "us 1 33 % ready"]);
        wait_for_share(cluster.node("ap-0"), QUOTA / 3).await;
        change(cluster.node("us-1"), "--weight eu=10").await;
        wait_for_share(cluster.node("eu-0"), 100).await;
        change(cluster.node("eu-1"), "--weight eu=0 --weight us=0").await;
        wait_for_share(cluster.node("ap-1"), QUOTA).await;
    };
    tokio::select! {
        () = load => {}
        () = changes => {}
    }
    assert_eq!(admitted.values().max(), Some(&QUOTA), "{admitted:?}");
    cluster.stop().await;
}

#[tokio::test]
async fn change_survives_stale_config_restarts_and_store_loss() {
    let mut cluster = bootstrap(on_redis(&policies("2s")), &REGIONS).await;
    change(cluster.node("eu-0"), "--weight us=10").await;
    cluster.stop_all().await;
    cluster.redis("us").wipe().await;
    cluster.set_regions("regions = { eu = 5, us = 1, ap = 1 }");
    cluster.start_all().await;
    wait_for_share(cluster.node("us-0"), 100).await;
    let table = change(cluster.node("us-0"), "--weight us=10").await;
    assert_eq!(table, ["ap 1 8 % ready", "eu 1 8 % ready", "us 10 83 % ready"]);
    assert_eq!(cluster.node("us-0").metric("tidegate_config_epoch").await, Ok(1.0));
    eventually(SOON, "a node warns about its outdated settings", async || {
        ensure(cluster.logs().contains("`cluster.regions` differs"), || "no warning".into())
    })
    .await;
}

#[tokio::test]
async fn concurrent_changes_both_apply() {
    let cluster = bootstrap(on_redis(&policies("400d")), &REGIONS).await;
    let load = CheckLoad::closed(cluster.nodes(), &[("/", "k")]);
    tokio::join!(
        change(cluster.node("us-0"), "--weight us=2"),
        change(cluster.node("ap-1"), "--weight ap=5")
    );
    let table = change(cluster.node("eu-0"), "--weight eu=1").await;
    assert_eq!(table, ["ap 5 62 % ready", "eu 1 12 % ready", "us 2 25 % ready"]);
    drop(load.stop().await);
    assert!(!cluster.logs().contains("other regions or weights"));
}

#[tokio::test]
async fn current_window_stays_exact_across_join_and_leave() {
    let mut cluster = bootstrap(on_redis(&policies("400d")), &["eu", "us"]).await;
    let mut sum = all_admit(&cluster, "k").await;
    cluster.set_regions("regions = { eu = 1, us = 1, ap = 1 }");
    cluster.spawn("ap-0");
    cluster.spawn("ap-1");
    let table = change(cluster.node("eu-0"), "--add ap --remove us").await;
    assert_eq!(table, ["ap 1 50 % ready", "eu 1 50 % ready", "us - - removed"]);
    wait_for_reason(cluster.node("us-0"), "was removed").await;
    // A further change must not cut off the units that `us` still holds.
    let table = change(cluster.node("eu-0"), "--weight eu=3").await;
    assert_eq!(table, ["ap 1 25 % ready", "eu 3 75 % ready", "us 0 0 % ready"]);
    sum += all_admit(&cluster, "k").await;
    assert_eq!(sum + cluster.spend_all(&KEY, QUOTA - sum).await, QUOTA);
}

#[tokio::test]
async fn survivors_inherit_exactly_the_unspent_units() {
    let mut cluster =
        bootstrap(ClusterBuilder::new(&REGIONS, &policies("400d")).redis(1), &REGIONS).await;
    eventually(SOON, "`ap` spends more than its share", async || {
        let check = cluster.node("ap-0").check(&KEY, 50).await;
        ensure(check.allowed, || format!("{check:?}"))
    })
    .await;
    let spent = 50 + all_admit(&cluster, "k").await;
    cluster.wait_for_usage(&KEY, &[("ap", 51), ("eu", 1), ("us", 1)]).await;

    cluster.kill_region("ap").await;
    change(cluster.node("eu-0"), "--force-remove ap").await;
    assert_eq!(spent + cluster.spend_all(&KEY, QUOTA - spent).await, QUOTA);
    assert_eq!(cluster.spend_all(&[("api_key", "new")], QUOTA).await, QUOTA);

    let (code, text) = command(cluster.node("us-0"), "--add ap --wait 1s").await;
    assert!(code == 1 && text.contains("ap cannot return"), "{text}");
}

#[tokio::test]
async fn eventual_region_is_listed_from_its_first_request_until_it_is_removed() {
    let policies = policies("400d").replace("strict", "eventual");
    let mut cluster = bootstrap(ClusterBuilder::new(&REGIONS, &policies), &["eu", "us"]).await;
    let wait_for_state = async |node: &NodeClient, region: &str| {
        eventually(SOON, "the region is listed", async || {
            let (_, text) = command(node, "").await;
            let is_ready =
                text.lines().any(|row| row.starts_with(region) && row.ends_with("ready"));
            ensure(is_ready, || text.clone())
        })
        .await;
    };
    wait_for_state(cluster.node("eu-0"), "us").await;
    cluster.set_regions("regions = { eu = 1, us = 1, ap = 1 }");
    // The settings admit the region, which the stores do not list yet.
    cluster.restart("eu-0").await;
    cluster.restart("us-0").await;
    cluster.start_regions(&["ap"]).await;
    all_admit(&cluster, "k").await;
    wait_for_state(cluster.node("eu-0"), "ap").await;

    cluster.stop_node("ap-0").await;
    let (code, text) = command(cluster.node("eu-0"), "--remove ap --wait 1s").await;
    assert!(code == 1 && text.contains("ap does not respond"), "{text}");
    let table = change(cluster.node("eu-0"), "--force-remove ap").await;
    assert_eq!(table, ["ap - - gone", "eu 1 50 % ready", "us 1 50 % ready"]);
}

#[tokio::test]
async fn change_waits_for_unreachable_region_until_force_removed() {
    let mut cluster = bootstrap(on_redis(&policies("2s")), &REGIONS).await;
    for (options, error) in
        [("--force-remove ap", "ap still runs"), ("--remove pa", "there is no region pa")]
    {
        let (code, text) = command(cluster.node("us-0"), options).await;
        assert!(code == 2 && text.contains(error), "{text}");
    }
    cluster.kill_region("eu").await;
    let (code, text) = command(cluster.node("us-0"), "--weight us=2 --wait 1s").await;
    assert!(code == 1 && text.contains("eu does not respond. The weights are unchanged"), "{text}");
    let table = change(cluster.node("us-0"), "--force-remove eu").await;
    assert_eq!(table, ["ap 1 50 % ready", "eu - - gone", "us 1 50 % ready"]);
    wait_for_share(cluster.node("ap-1"), QUOTA / 2).await;

    // If the removed region comes back, it denies checks and the others are unaffected.
    cluster.start_regions(&["eu"]).await;
    wait_for_reason(cluster.node("eu-0"), "--add eu").await;
    assert!(!cluster.node("eu-0").check(&KEY, 1).await.allowed);
    wait_for_share(cluster.node("us-0"), QUOTA / 2).await;
    change(cluster.node("us-0"), "--add eu").await;
    wait_for_share(cluster.node("eu-1"), QUOTA / 3).await;
}

#[tokio::test]
async fn a_wiped_region_with_outdated_settings_relearns_weights_and_usage() {
    let mut cluster =
        bootstrap(ClusterBuilder::new(&["eu", "us"], &policies("400d")), &["eu"]).await;
    cluster.set_regions("regions = { eu = 1, us = 1 }");
    cluster.spawn("us-0");
    change(cluster.node("eu-0"), "--add us").await;
    let spent = all_admit(&cluster, "k").await;
    cluster.wait_for_usage(&KEY, &[("eu", 1), ("us", 1)]).await;
    // `eu` has a memory store, so it knows nothing about `us` when it restarts.
    cluster.kill("eu-0").await;
    child::pause(cluster.process("us-0").pid());
    cluster.set_regions("regions = { eu = 1 }");
    cluster.spawn("eu-0");
    cluster.node("eu-0").ready(SOON).await;
    wait_for_share(cluster.node("eu-0"), QUOTA).await;
    child::resume(cluster.process("us-0").pid());
    wait_for_reason(cluster.node("us-0"), "does not admit region us").await;
    change(cluster.node("eu-0"), "--add us").await;

    let table = change(cluster.node("us-0"), "--weight us=1").await;
    assert_eq!(table, ["eu 1 50 % ready", "us 1 50 % ready"]);
    cluster.wait_for_usage(&KEY, &[("eu", 1), ("us", 1)]).await;
    assert_eq!(spent + cluster.spend_all(&KEY, QUOTA - spent).await, QUOTA);
}

#[tokio::test]
async fn bootstrap_waits_for_matching_region_settings() {
    let mut cluster =
        ClusterBuilder::new(&["eu", "us"], &policies("400d")).redis(1).prepare().await;
    cluster.start_regions(&["eu"]).await;
    cluster.set_regions("regions = { eu = 1, us = 9 }");
    cluster.start_all().await;
    for node in cluster.nodes() {
        wait_for_reason(node, "give both the same `cluster.regions`").await;
        assert!(!node.check(&KEY, 1).await.allowed);
    }
    cluster.set_regions("regions = { eu = 1, us = 1 }");
    cluster.restart("us-0").await;
    assert_eq!(cluster.spend_all(&KEY, QUOTA).await, QUOTA);
}

/// Whether any node dials this port within 3 s. Nodes dial a missing peer several times a second.
async fn is_dialled(port: u16) -> bool {
    let socket = UdpSocket::bind(("127.0.0.1", port)).await.expect("its node has stopped");
    time::timeout(Duration::from_secs(3), socket.recv(&mut [0; 1])).await.is_ok()
}

#[tokio::test]
async fn forgets_removed_region_but_not_unreachable_one() {
    let site = Site::new(&policies("2s"));
    let [eu, us, ap] = REGIONS.map(|region| site.spec(region, &format!("{region}-0")));
    let serve = |spec: &TestNodeSpec, seeds: &[&TestNodeSpec]| {
        site.serve(spec, &(site.config(spec, seeds) + "regions = { eu = 1, us = 1, ap = 1 }"))
    };
    // Nodes of `eu` find the others only by gossip.
    let eu_node = serve(&eu, &[]);
    let others = [serve(&us, &[&eu]), serve(&ap, &[&eu])];
    let node = &eu_node.node;
    wait_connected([node, &others[0].node, &others[1].node]).await;
    node.admits(&KEY, SOON).await;
    change(node, "--remove ap").await;
    for other in others {
        other.stop().await;
    }
    assert!(is_dialled(ap.cluster).await, "it may return");

    let (_, body) = node.readyz().await.unwrap();
    let reasons = body["reasons"].to_string();
    assert!(reasons.contains("region us") && !reasons.contains("region ap"), "{body}");
    eventually(Duration::from_secs(60), "only the removed region is forgotten", async || {
        let (_, body) = node.readyz().await?;
        ensure(body["peers"] == json!({ "us": "missing" }), || body.to_string())
    })
    .await;
    eventually(Duration::from_secs(10), "its outbox is dropped", async || {
        let metrics = node.metrics().await?;
        ensure(!metrics.contains("region=\"ap\""), || metrics.clone())
    })
    .await;
    assert!(is_dialled(us.cluster).await, "it is only down");
    assert!(!is_dialled(ap.cluster).await, "it was removed");
    eu_node.stop().await;
}
