//! Nodes that have a cluster's secret, but belong to another region or use a copy of a store, change nothing in it.

use std::{fs, time::Duration};

use serde_json::{Value, json};
use tidegate_system::files;
use tidegate_tests::{
    SOON,
    cluster::{Cluster, ClusterBuilder, wait_connected, wait_for_usage},
    ensure, eventually,
    node::NodeClient,
    redis_server::RedisServer,
    sentinel::Sentinel,
    site::{Site, TestNode, TestNodeSpec, store_with_long_timeout},
};

use crate::callers::command;

const POLICIES: &str = "
[[policy]]
name = 'api'
key = ['customer']
labels = ['customer']
limit = [{ name = 'period', quota = 100_000, window = '400d' }]
";
const ACME: [(&str, &str); 1] = [("customer", "acme")];
const GLOBEX: [(&str, &str); 1] = [("customer", "globex")];
const BOTH: &str = "regions = { eu = 1, us = 1 }\n";
const NO_LIST: &str = "# The regions are not listed.\n";
const KEPT_OUT: &str = "this node does not replicate, because it uses a second store";
const REJECTIONS: &str = r#"tidegate_peer_rejected_total{reason="second_store"}"#;
/// Longer than a store takes to replace another.
const LATER: Duration = Duration::from_secs(40);

/// Waits until a node has, or does not have, a problem with these words. Returns the status of `/readyz`.
async fn wait_for_problem(node: &NodeClient, words: &str, is_expected: bool) -> u16 {
    eventually(LATER, &format!("{} reports {words:?}: {is_expected}", node.name), async || {
        let (status, body) = node.readyz().await?;
        ensure(body["problems"].to_string().contains(words) == is_expected, || body.to_string())?;
        Ok(status)
    })
    .await
}

/// Waits until a node uses its store. If that is a second one, the node may never become ready.
async fn wait_for_store(node: &NodeClient) {
    eventually(SOON, &format!("{} uses its store", node.name), async || {
        let (status, body) = node.readyz().await?;
        let is_kept_out = body["store"] == "ok" && body["problems"].to_string().contains(KEPT_OUT);
        ensure(status == 200 || is_kept_out, || body.to_string())
    })
    .await;
    node.accepts(SOON).await;
}

async fn succeeds(node: &NodeClient, line: &str) -> String {
    eventually(SOON, line, async || {
        let output = command(node, line).await;
        ensure(output.status.success(), || format!("{output:?}"))?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    })
    .await
}

/// Waits until a node on a copy has been refused `times` more. Attempts are about two seconds apart.
async fn wait_for_refusals(node: &NodeClient, times: f64) {
    let before = node.metric(REJECTIONS).await.expect("the node runs");
    node.metric_reaches(REJECTIONS, before + times).await;
}

/// Waits until a node of `eu` has lost `us`. That region notices a second store up to a second after a sibling does.
async fn wait_until_cut_off(node: &NodeClient) {
    eventually(SOON, &format!("{} is cut off from us", node.name), async || {
        let state = node.state_of("us").await?;
        ensure(state != "connected", || state.to_string())
    })
    .await;
}

/// A cluster with 100 billed units, and a Redis with a backup of `eu`.
async fn production_and_backup() -> (Cluster, RedisServer) {
    let cluster = ClusterBuilder::new(&["eu", "us"], POLICIES).redis(1).start().await;
    assert!(cluster.node("eu-0").check(&ACME, 100).await.allowed);
    cluster.wait_for_usage(&ACME, &[("eu", 100)]).await;

    let mut scratch = RedisServer::start().await.expect("redis-server starts");
    cluster.redis("eu").command::<()>(&["SAVE"]).await.expect("a dump");
    let [from, to] =
        [cluster.redis("eu"), &scratch].map(|redis| redis.directory().join("dump.rdb"));
    fs::copy(from, to).expect("a copy");
    scratch.kill_and_restart().await;
    (cluster, scratch)
}

fn start_drill(cluster: &Cluster, store: &RedisServer, seed: &str) -> TestNode {
    let (site, seed) = (cluster.site(), format!("seeds = [{:?}]", cluster.node(seed).cluster));
    let spec = site.spec("eu", "drill");
    let config = site.config_with(&spec, &[], &store_with_long_timeout(&store.url()));
    site.serve(&spec, &(config.replace("seeds = []", &seed) + BOTH))
}

/// Charges and blocks, as a test of a backup might.
async fn rehearse(drill: &NodeClient) {
    wait_for_store(drill).await;
    assert!(drill.check(&ACME, 900).await.allowed);
    command(drill, "override set customer=globex --block").await;
    eventually(SOON, "the drill has blocked a customer", async || {
        ensure(drill.check_raw(&GLOBEX, 1).await.status != 200, String::new)
    })
    .await;
}

/// Checks that production still replicates, and has nothing from the drill.
async fn assert_untouched(cluster: &Cluster) {
    assert!(cluster.node("eu-0").check(&ACME, 1).await.allowed);
    cluster.wait_for_usage(&ACME, &[("eu", 101)]).await;
    for node in cluster.nodes() {
        assert_eq!(node.check_raw(&GLOBEX, 1).await.status, 200);
    }
}

#[tokio::test]
async fn a_drill_that_reaches_only_another_region_stays_out_while_production_restarts() {
    let (mut cluster, scratch) = production_and_backup().await;
    // The dump lists production's addresses.
    scratch.command::<()>(&["DEL", "tidegate:{0}nodes"]).await.unwrap();
    let drill = start_drill(&cluster, &scratch, "us-0");
    rehearse(&drill.node).await;
    wait_for_problem(&drill.node, KEPT_OUT, true).await;
    assert_eq!(wait_for_problem(cluster.node("us-0"), "eu/drill is refused", true).await, 200);
    wait_for_refusals(&drill.node, 3.0).await;

    // The drill's process and epoch are now the oldest, and `us` has forgotten that it is a copy.
    cluster.redis("eu").command::<()>(&["SAVE"]).await.unwrap();
    cluster.stop_node("eu-0").await;
    cluster.restart("us-0").await;
    cluster.redis_mut("eu").kill_and_restart().await;
    wait_for_refusals(&drill.node, 3.0).await;
    cluster.start_all().await;
    wait_for_refusals(&drill.node, 2.0).await;

    drill.stop().await;
    assert_untouched(&cluster).await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_drill_that_starts_before_its_redis_hands_nothing_over() {
    let (cluster, mut scratch) = production_and_backup().await;
    scratch.kill().unwrap();
    let drill = start_drill(&cluster, &scratch, "eu-0");
    drill.node.accepts(SOON).await;
    wait_connected([&drill.node, cluster.node("us-0")]).await;
    assert!(drill.node.check(&ACME, 5).await.allowed);

    scratch.restart().await.unwrap();
    rehearse(&drill.node).await;
    wait_for_problem(&drill.node, KEPT_OUT, true).await;
    cluster.node("eu-0").metric_reaches("tidegate_store_split ", 1.0).await;
    wait_for_refusals(&drill.node, 6.0).await;

    scratch.kill().unwrap();
    wait_for_problem(&drill.node, "store.url_file", true).await;
    assert!(drill.node.check(&ACME, 7).await.allowed);
    wait_for_refusals(&drill.node, 2.0).await;
    drill.stop().await;
    assert_untouched(&cluster).await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_sentinel_split_keeps_the_old_primary_live_and_heals_without_loss() {
    let first = RedisServer::start().await.unwrap();
    let port = first.port().to_string();
    let second = RedisServer::start_with(&["--replicaof", "127.0.0.1", &port]).await.unwrap();
    let [behind, ahead] = [(); 2].map(|()| Sentinel::of(first.port()));
    let builder = ClusterBuilder::new(&["eu", "us"], POLICIES);
    let mut cluster =
        builder.store("eu", 2, &store_with_long_timeout(&behind.url())).prepare().await;
    cluster.configure(|node, config| match &*node.node {
        "eu-1" => config.replace(&behind.url(), &ahead.url()),
        _ => config.into(),
    });
    cluster.start_all().await;
    second.wait_for_replication_info("master_link_status:up").await;
    assert!(cluster.node("eu-0").check(&ACME, 100).await.allowed);
    cluster.wait_for_usage(&ACME, &[("eu", 100)]).await;

    // Each Sentinel forgets the other and the replica, as on the two sides of a partition.
    let port = second.port().to_string();
    let follow = async |sentinel: &Sentinel| {
        sentinel.command::<()>(&["remove", "main"]).await.unwrap();
        sentinel.command::<()>(&["monitor", "main", "127.0.0.1", &port, "2"]).await.unwrap();
    };
    second.command::<()>(&["REPLICAOF", "NO", "ONE"]).await.unwrap();
    behind.command::<u64>(&["reset", "main"]).await.unwrap();
    follow(&ahead).await;
    assert_eq!(wait_for_problem(cluster.node("eu-1"), KEPT_OUT, true).await, 503);
    wait_until_cut_off(cluster.node("eu-1")).await;
    wait_for_refusals(cluster.node("eu-1"), 4.0).await;
    assert!(cluster.node("eu-1").check(&ACME, 20).await.allowed);
    assert!(cluster.node("eu-0").check(&ACME, 3).await.allowed);
    wait_for_usage([cluster.node("us-0")], &ACME, &[("eu", 103)]).await;

    follow(&behind).await;
    wait_for_problem(cluster.node("eu-1"), KEPT_OUT, false).await;
    cluster.wait_for_usage(&ACME, &[("eu", 123)]).await;
    cluster.stop().await;
}

/// Restarts a node of `eu`, and confirms that it may leave its store.
async fn restart_on_another_store(cluster: &mut Cluster, name: &str) {
    cluster.stop_node(name).await;
    let marker = cluster.site().home().join(format!("eu-{name}.state/store.billed"));
    files::remove_if_present(&marker).expect("it can be deleted");
    cluster.spawn(name);
    wait_for_store(cluster.node(name)).await;
}

#[tokio::test]
async fn a_rolling_change_of_namespace_loses_no_global_usage() {
    let mut cluster = ClusterBuilder::new(&["eu", "us"], POLICIES).redis(2).start().await;
    assert!(cluster.node("eu-0").check(&ACME, 100).await.allowed);
    cluster.configure(|node, config| match &*node.region {
        "eu" => config.replace("[store]\n", "[store]\nnamespace = 'next'\n"),
        _ => config.into(),
    });

    restart_on_another_store(&mut cluster, "eu-0").await;
    wait_for_problem(cluster.node("eu-0"), KEPT_OUT, true).await;
    wait_until_cut_off(cluster.node("eu-0")).await;
    wait_for_refusals(cluster.node("eu-0"), 9.0).await;
    assert!(cluster.node("eu-0").check(&ACME, 20).await.allowed);
    assert!(cluster.node("eu-1").check(&ACME, 3).await.allowed);
    wait_for_usage(cluster.nodes_in("us"), &ACME, &[("eu", 103)]).await;

    restart_on_another_store(&mut cluster, "eu-1").await;
    wait_for_problem(cluster.node("eu-0"), KEPT_OUT, false).await;
    cluster.wait_connected().await;
    cluster.wait_for_usage(&ACME, &[("eu", 123)]).await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_new_region_is_refused_and_not_ready_until_it_is_added() {
    let mut cluster = ClusterBuilder::new(&["eu", "us"], POLICIES).redis(2).prepare().await;
    cluster.set_regions("regions = { eu = 1 }");
    cluster.start_regions(&["eu"]).await;
    assert!(cluster.node("eu-0").check(&ACME, 100).await.allowed);

    cluster.set_regions(BOTH);
    cluster.spawn("us-0");
    let (old, new) = (cluster.node("eu-0"), cluster.node("us-0"));
    assert_eq!(wait_for_problem(new, "run `tidegate cluster regions --add us`", true).await, 503);
    assert_eq!(wait_for_problem(old, "nodes of region us are refused", true).await, 200);
    assert!(!command(new, "cluster regions --add us --wait 1s").await.status.success());
    assert_eq!(new.used(&ACME).await, Ok(0));

    // The admission outlasts the command and the nodes that took it.
    cluster.stop_node("us-0").await;
    let waited = command(cluster.node("eu-1"), "cluster regions --add us --wait 1ms").await;
    assert_eq!(waited.status.code(), Some(1), "{waited:?}");
    cluster.stop_all().await;
    cluster.set_regions("regions = { eu = 1 }");
    cluster.start_regions(&["eu"]).await;
    cluster.set_regions(BOTH);
    cluster.start_all().await;
    cluster.wait_for_usage(&ACME, &[("eu", 100)]).await;

    succeeds(cluster.node("eu-1"), "cluster regions --add us").await;
    cluster.kill_region("us").await;
    succeeds(cluster.node("eu-1"), "cluster regions --force-remove us").await;
    cluster.spawn("us-0");
    wait_for_problem(cluster.node("us-0"), "does not admit region us", true).await;
}

#[tokio::test]
async fn an_admission_can_be_withdrawn() {
    let mut cluster = ClusterBuilder::new(&["eu", "us"], POLICIES).prepare().await;
    cluster.set_regions("regions = { eu = 1 }");
    cluster.start_regions(&["eu"]).await;
    succeeds(cluster.node("eu-0"), "cluster regions --weight eu=1").await;
    command(cluster.node("eu-0"), "cluster regions --add us --wait 1ms").await;
    cluster.set_regions(BOTH);
    cluster.start_all().await;

    succeeds(cluster.node("eu-0"), "cluster regions --remove us").await;
    wait_for_problem(cluster.node("us-0"), "does not admit region us", true).await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_stranger_at_a_seeds_address_leaves_production_ready_and_unchanged() {
    let site = Site::new(POLICIES);
    let (eu, staging) = (site.spec("eu", "eu-0"), site.spec("staging", "staging-0"));
    let tester = site
        .serve_ready(&staging, &(site.config(&staging, &[]) + "regions = { staging = 1 }"))
        .await;
    assert!(tester.node.check(&ACME, 900).await.allowed);
    let live =
        site.serve_ready(&eu, &(site.config(&eu, &[&staging]) + "regions = { eu = 1 }")).await;

    assert_eq!(
        wait_for_problem(&live.node, "nodes of region staging are refused", true).await,
        200
    );
    assert_eq!(live.node.readyz().await.unwrap().1["reasons"], json!([]));
    assert_eq!(live.node.used(&ACME).await, Ok(0));
}

#[tokio::test]
async fn a_store_without_a_list_of_regions_keeps_those_whose_usage_it_has() {
    let redis = RedisServer::start().await.unwrap();
    let site = Site::new(POLICIES);
    let [eu, us, ap] = ["eu", "us", "ap"].map(|region| site.spec(region, "node"));
    let serve = async |spec: &TestNodeSpec, seed: &TestNodeSpec, regions: &str| {
        let store =
            format!("{}\nnamespace = '{}'", store_with_long_timeout(&redis.url()), spec.region);
        site.serve_ready(spec, &(site.config_with(spec, &[seed], &store) + regions)).await
    };
    let (first, second) = (serve(&eu, &us, BOTH).await, serve(&us, &eu, BOTH).await);
    assert!(first.node.check(&ACME, 1).await.allowed && second.node.check(&ACME, 2).await.allowed);
    wait_for_usage([&first.node, &second.node], &ACME, &[("eu", 1), ("us", 2)]).await;
    first.stop().await;
    second.stop().await;

    // As 0.5 leaves a cluster without `regions`: no configuration, and no lists, which are in group 1.
    let forget = "for _, key in ipairs(redis.call('KEYS', '*}00000001???')) do redis.call('DEL', key) end
        for _, key in ipairs(redis.call('KEYS', '*epoch')) do redis.call('HSET', key, 'regions', '') end";
    redis.command::<()>(&["EVAL", forget, "0"]).await.unwrap();
    let (first, second) = (serve(&eu, &us, NO_LIST).await, serve(&us, &eu, NO_LIST).await);
    assert!(second.node.check(&ACME, 4).await.allowed);
    wait_for_usage([&first.node], &ACME, &[("eu", 1), ("us", 6)]).await;

    let _stranger = serve(&ap, &eu, NO_LIST).await;
    wait_for_problem(&first.node, "nodes of region ap are refused", true).await;
}

#[tokio::test]
async fn a_peer_frees_only_discarded_bills_and_audits_what_it_does() {
    let regional = POLICIES.replace("'400d'", "'400d', scope = 'region'");
    let cluster = ClusterBuilder::new(&["eu", "us"], &regional).redis(1).start().await;
    let (eu, us) = (cluster.node("eu-0"), cluster.node("us-0"));
    assert!(us.check(&ACME, 100).await.allowed);

    let freed = command(eu, "store free api --force").await;
    assert!(!freed.status.success() && format!("{freed:?}").contains("stays in us"), "{freed:?}");
    let export: Value = serde_json::from_str(&succeeds(eu, "export --format json").await).unwrap();
    assert_eq!((&export["labels"]["customer"], &export["used"]), (&json!("acme"), &json!(100)));
    succeeds(eu, "reset customer=globex --limit period").await;
    succeeds(eu, "override set customer=globex --block").await;

    let unbilled = regional.replace("'period'", "'burst'").replace("400d", "1s");
    cluster.write_policies(&unbilled);
    let log = cluster.process("us-0").wait_for_log("discard = [").await;
    let line = &log[log.find("discard = [").unwrap()..];
    cluster.write_policies(&format!(
        "{}\n{unbilled}",
        line[..=line.find(']').unwrap()].replace('\\', "")
    ));
    assert!(!succeeds(eu, "store free api --force").await.contains("us: deleted 0 "));

    let log = cluster.process("us-0").log();
    for action in ["free_memory", "export", "reset", "change_overrides"] {
        let words = ["tidegate::audit", action, "peer", "eu/eu-0"];
        let lines = log.lines().filter(|line| words.iter().all(|word| line.contains(word))).count();
        assert!((1..16).contains(&lines), "{lines} lines for {action}: {log}");
    }
    cluster.stop().await;
}
