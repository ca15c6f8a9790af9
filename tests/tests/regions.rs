//! Regions and weights of a `strict` limit are changed while it is in use, on real processes.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tidegate_tests::{
    SOON,
    cluster::wait_connected,
    ensure, eventually,
    node::NodeClient,
    site::{Site, TestNode, TestNodeSpec},
};
use tokio::{net::UdpSocket, time};

const QUANTITY: u64 = 100;
const POLICIES: &str = r#"
[[policy]]
name = "api"
key = ["api_key"]
[[policy.limit]]
name = "quota"
quantity = 100
window = "2s"
scope = "global"
consistency = "strict"
"#;
const KEY: [(&str, &str); 1] = [("api_key", "k")];
const FIRST: &str = "regions = { eu = 1, us = 0 }";
const SECOND: &str =
    "config_epoch = 1\nregions_before = { eu = 1, us = 0 }\nregions = { eu = 0, us = 1 }";

const THIRD: &str =
    "config_epoch = 2\nregions_before = { eu = 0, us = 1 }\nregions = { eu = 1, us = 0 }";

fn serve(site: &Site, specs: &[TestNodeSpec; 2], at: usize, regions: &str) -> TestNode {
    let config = site.config(&specs[at], &[&specs[1 - at]]);
    let config = config.replace("[cluster]\n", &format!("[cluster]\n{regions}\n"));
    site.serve(&specs[at], &config)
}

/// Waits until a node spends all of a window by itself.
async fn spends_all(node: &NodeClient) {
    eventually(SOON, &format!("{} spends a whole window", node.name), async || {
        let mut by_label = std::collections::BTreeMap::<u64, u64>::new();
        for _ in 0..2 * QUANTITY {
            let check = node.check(&KEY, 1).await;
            *by_label.entry(check.limits[0].label).or_default() += u64::from(check.allowed);
        }
        let most = by_label.values().copied().max().unwrap_or_default();
        assert!(most <= QUANTITY, "{by_label:?}");
        ensure(most == QUANTITY, || format!("{by_label:?}"))
    })
    .await;
}

async fn wait_for_metric(node: &NodeClient, metric: &str, value: f64) {
    eventually(SOON, &format!("{} reports {metric} {value}", node.name), async || {
        let current = node.metric(metric).await?;
        ensure(current == value, || format!("{current}"))
    })
    .await;
}

#[tokio::test]
async fn all_of_a_limit_goes_to_another_region_and_nothing_is_spent_while_nodes_disagree() {
    let site = Site::new(POLICIES);
    let specs = ["eu", "us"].map(|region| site.spec(region, &format!("{region}-0")));
    let mut nodes = [0, 1].map(|at| serve(&site, &specs, at, FIRST));
    for served in &nodes {
        served.node.ready(SOON).await;
    }
    wait_connected(nodes.iter().map(|served| &served.node)).await;
    spends_all(&nodes[0].node).await;

    // Only one of the two has the new weights: it waits for the other.
    let [eu, us] = nodes;
    eu.stop().await;
    nodes = [serve(&site, &specs, 0, SECOND), us];
    nodes[0].node.ready(SOON).await;
    wait_connected(nodes.iter().map(|served| &served.node)).await;
    nodes[0].node.check(&KEY, 1).await;
    wait_for_metric(&nodes[0].node, "tidegate_config_adopted", 1.0).await;
    wait_for_metric(&nodes[0].node, "tidegate_config_agreed", 0.0).await;

    let [eu, us] = nodes;
    us.stop().await;
    nodes = [eu, serve(&site, &specs, 1, SECOND)];
    nodes[1].node.ready(SOON).await;
    for served in &nodes {
        wait_for_metric(&served.node, "tidegate_config_adopted", 1.0).await;
        wait_for_metric(&served.node, "tidegate_config_agreed", 1.0).await;
    }
    // From now on `us` spends all of it, also without the other region.
    let [eu, us] = nodes;
    eventually(SOON, "the log has a line about the agreement", async || {
        let log = eu.process.log();
        ensure(log.contains("all regions have adopted the same regions and weights"), || log)
    })
    .await;
    eu.stop().await;
    spends_all(&us.node).await;

    // Then back, at a future time. No node or store has the agreement on the first change any more: the stores are the
    // nodes' own memory.
    us.stop().await;
    #[expect(clippy::disallowed_methods, reason = "the setting is a time of day")]
    let effective = SystemTime::now() + Duration::from_secs(4);
    let effective = effective.duration_since(UNIX_EPOCH).expect("after 1970").as_millis();
    let third = format!("{THIRD}\nconfig_effective = {effective}");
    nodes = [0, 1].map(|at| serve(&site, &specs, at, &third));
    for served in &nodes {
        served.node.ready(SOON).await;
    }
    wait_connected(nodes.iter().map(|served| &served.node)).await;
    for served in &nodes {
        served.node.check(&KEY, 1).await;
        wait_for_metric(&served.node, "tidegate_config_adopted", 2.0).await;
        wait_for_metric(&served.node, "tidegate_config_agreed", 1.0).await;
    }
    spends_all(&nodes[0].node).await;
    let [eu, us] = nodes;
    let log = eu.process.log();
    assert!(!log.contains("older than its store's"), "{log}");
    eu.stop().await;

    // A peer with other weights under the same number stops both.
    let wrong = third.replace("regions = { eu = 1, us = 0 }", "regions = { eu = 2, us = 0 }");
    let eu = serve(&site, &specs, 0, &wrong);
    eu.node.ready(SOON).await;
    for node in [&eu.node, &us.node] {
        wait_for_metric(node, "tidegate_rights_suspended", 1.0).await;
        assert!(!node.check(&KEY, 1).await.allowed);
    }
    eu.stop().await;
    wait_for_metric(&us.node, "tidegate_rights_suspended", 0.0).await;
    us.stop().await;
}

#[tokio::test]
async fn a_removed_region_that_still_runs_gives_the_reason_it_refuses() {
    let site = Site::new(POLICIES);
    let specs = ["eu", "us"].map(|region| site.spec(region, &format!("{region}-0")));
    let removed = "config_epoch = 1\nregions_before = { eu = 1, us = 1 }\nregions = { eu = 1 }";
    let [eu, us] = [0, 1].map(|at| serve(&site, &specs, at, removed));
    let is_reported = async |served: &TestNode| {
        let (_, body) = served.node.readyz().await?;
        ensure(body["reasons"].to_string().contains("was removed"), || body.to_string())
    };
    eventually(SOON, "the removed region says so", async || is_reported(&us).await).await;
    eu.node.ready(SOON).await;
    assert!(is_reported(&eu).await.is_err());
}

/// Whether any node dials this port within 3 s. Nodes dial a missing peer several times a second.
async fn is_dialled(port: u16) -> bool {
    let socket = UdpSocket::bind(("127.0.0.1", port)).await.expect("its node has stopped");
    time::timeout(Duration::from_secs(3), socket.recv(&mut [0; 1])).await.is_ok()
}

#[tokio::test]
async fn a_removed_region_is_forgotten_within_a_minute_and_one_that_is_down_is_not() {
    let site = Site::new(POLICIES);
    let [eu, us, ap] = ["eu", "us", "ap"].map(|region| site.spec(region, &format!("{region}-0")));
    let config = |spec: &TestNodeSpec, seeds: &[&TestNodeSpec], regions: &str| {
        site.config(spec, seeds).replace("[cluster]\n", &format!("[cluster]\n{regions}\n"))
    };
    let before = "regions = { eu = 1, us = 1, ap = 1 }";
    let after = "config_epoch = 1\nregions_before = { eu = 1, us = 1, ap = 1 }\n\
                 regions = { eu = 1, us = 1 }\nregions_gone = [\"ap\"]";
    // Nodes of `eu` find the others only by gossip.
    let eu_node = site.serve(&eu, &config(&eu, &[], after));
    let others = [
        site.serve(&us, &config(&us, &[&eu], after)),
        site.serve(&ap, &config(&ap, &[&eu], before)),
    ];
    wait_connected([&eu_node.node, &others[0].node, &others[1].node]).await;
    for other in others {
        other.stop().await;
    }
    assert!(is_dialled(ap.cluster).await, "it may return");

    let node = &eu_node.node;
    let (_, body) = node.readyz().await.unwrap();
    let reasons = body["reasons"].to_string();
    assert!(reasons.contains("region us") && !reasons.contains("region ap"), "{body}");
    eventually(Duration::from_secs(60), "only the removed region is forgotten", async || {
        let (_, body) = node.readyz().await?;
        ensure(body["peers"] == serde_json::json!({ "us": "missing" }), || body.to_string())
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
