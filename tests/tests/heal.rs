//! Counters survive killed nodes and partitions as long as any store has them.

use tidegate_tests::{SOON, cluster::ClusterBuilder, ensure, eventually, node::NodeClient};

const QUOTA: u64 = 60;
/// A global quota with a window that outlasts any test.
const POLICIES: &str = r#"
[[policy]]
name = "global"
match = { route = "/global" }
key = ["api_key"]
[[policy.limit]]
name = "quota"
quota = 60
window = "400d"
scope = "global"
"#;

const GLOBAL: [(&str, &str); 2] = [("api_key", "k"), ("route", "/global")];

/// Sends this number of checks to these nodes in turn, and returns how many were admitted.
async fn spend(nodes: &[&NodeClient], attributes: &[(&str, &str)], times: usize) -> u64 {
    let mut admitted = 0;
    for node in nodes.iter().cycle().take(times) {
        admitted += node.spend(attributes, 1).await;
    }
    admitted
}

#[tokio::test]
async fn healed_partition_converges_to_exact_total() {
    let cluster =
        ClusterBuilder::new(&["eu", "us", "ap"], POLICIES).redis(2).far_apart().start().await;
    let [eu, us, ap] = ["eu", "us", "ap"].map(|region| cluster.nodes_in(region));
    let before = spend(&eu, &GLOBAL, 5).await;
    assert_eq!(before, 5);
    cluster.wait_for_usage(&GLOBAL, &[("eu", 5), ("us", 0), ("ap", 0)]).await;

    cluster.cut_off("ap").await;
    let (in_eu, in_us, in_ap) =
        tokio::join!(spend(&eu, &GLOBAL, 20), spend(&us, &GLOBAL, 10), spend(&ap, &GLOBAL, 100));
    assert_eq!((in_eu, in_us), (20, 10));
    // A partitioned region admits whatever quota remains in its local view.
    assert_eq!(in_ap, QUOTA - before);
    eventually(SOON, "both sides notice the cut", async || {
        for node in eu.iter().chain(&us) {
            let state = node.state_of("ap").await?;
            ensure(state != "connected", || format!("{} has ap {state}", node.name))?;
        }
        for node in &ap {
            let state = node.state_of("eu").await?;
            ensure(state != "connected", || format!("{} has eu {state}", node.name))?;
        }
        Ok(())
    })
    .await;
    for node in &eu {
        assert_eq!(node.used(&GLOBAL).await, Ok(before + in_eu + in_us), "it was no cut");
    }
    for node in &ap {
        assert_eq!(node.used(&GLOBAL).await, Ok(before + in_ap), "it was no cut");
    }

    cluster.heal().await;
    let admitted = [("eu", before + in_eu), ("us", in_us), ("ap", in_ap)];
    cluster.wait_for_usage(&GLOBAL, &admitted).await;
    for node in cluster.nodes() {
        assert_eq!(node.spend(&GLOBAL, 1).await, 0, "{}", node.name);
    }
    cluster.wait_connected().await;
    cluster.stop().await;
}

#[tokio::test]
async fn killed_memory_store_node_recovers_from_another_region() {
    let mut cluster = ClusterBuilder::new(&["eu", "us"], POLICIES).start().await;
    let eu = cluster.nodes_in("eu");
    assert_eq!(spend(&eu, &GLOBAL, 30).await, 30);
    assert_eq!(cluster.node("us-0").spend(&GLOBAL, 10).await, 10);
    cluster.wait_for_usage(&GLOBAL, &[("eu", 30), ("us", 10)]).await;

    cluster.kill_and_restart("eu-0").await;

    cluster.wait_for_usage(&GLOBAL, &[("eu", 30), ("us", 10)]).await;
    assert_eq!(cluster.node("eu-0").spend(&GLOBAL, 30).await, QUOTA - 40);
    cluster.wait_for_usage(&GLOBAL, &[("eu", 50), ("us", 10)]).await;
    cluster.wait_connected().await;
    cluster.stop().await;
}
