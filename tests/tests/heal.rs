//! Counts that any node still has are not lost: wiped stores, killed nodes, healed cuts.

use std::time::Duration;

use tidegate_tests::{
    child,
    dev::{ClusterBuilder, DevCluster},
    ensure, eventually,
    node::NodeClient,
    region::{nodes_in, redis_command, redis_pid, wait_for_replication},
};

/// How soon every region must have the exact sum, also after a cut has healed.
const CONVERGENCE: Duration = Duration::from_secs(2);
/// How soon distant regions must have the exact sum. Their nodes dial and catch up over round trips of 180 ms.
const CONVERGENCE_FAR: Duration = Duration::from_secs(6);
/// How long a cut may take to be noticed.
const NOTICED: Duration = Duration::from_secs(10);
/// How long a process may take to restart, and to reach its store.
const RETURN: Duration = Duration::from_secs(10);

const QUOTA: u64 = 60;
/// A quota over all regions and one in each, in windows that no test outlasts.
const POLICIES: &str = r#"
[[policy]]
name = "global"
match = { route = "/global" }
key = ["api_key"]
[[policy.limit]]
name = "quota"
quantity = 60
window = "400d"
scope = "global"
consistency = "plain"

[[policy]]
name = "regional"
match = { route = "/regional" }
key = ["api_key"]
[[policy.limit]]
name = "quota"
quantity = 20
window = "400d"
"#;

const GLOBAL: [(&str, &str); 2] = [("api_key", "k"), ("route", "/global")];
const REGIONAL: [(&str, &str); 2] = [("api_key", "k"), ("route", "/regional")];

/// Sends this number of checks to these nodes in turn, and returns how many were admitted.
async fn spend(nodes: &[&NodeClient], attributes: &[(&str, &str)], times: usize) -> u64 {
    let mut admitted = 0;
    for node in nodes.iter().cycle().take(times) {
        admitted += node.spend(attributes, 1).await;
    }
    admitted
}

#[tokio::test]
async fn a_wiped_redis_admits_nothing_twice() {
    let cluster = ClusterBuilder::new(&["eu", "us"], POLICIES).redis(2).start().await;
    let (eu, us) = (nodes_in(&cluster, "eu"), nodes_in(&cluster, "us"));
    assert_eq!((eu.len(), us.len()), (2, 2));
    assert_eq!(spend(&eu, &GLOBAL, 25).await, 25);
    assert_eq!(spend(&us, &GLOBAL, 15).await, 15);
    assert_eq!(spend(&eu, &REGIONAL, 12).await, 12);
    cluster.wait_for_usage(&GLOBAL, &[("eu", 25), ("us", 15)], CONVERGENCE).await;
    wait_for_replication(&eu).await;
    redis_command::<()>(&cluster, "eu", &["FLUSHALL"]).await.unwrap();

    // Immediately, three times as many requests as units are left.
    let (global, regional) = (spend(&eu, &GLOBAL, 60).await, spend(&eu, &REGIONAL, 24).await);
    assert_eq!((25 + 15 + global, 12 + regional), (QUOTA, 20));
    cluster.wait_for_usage(&GLOBAL, &[("eu", 25 + global), ("us", 15)], CONVERGENCE).await;
    assert_eq!(spend(&us, &GLOBAL, 10).await, 0);

    // Once more, with the quota spent, and with concurrent requests.
    redis_command::<()>(&cluster, "eu", &["FLUSHALL"]).await.unwrap();
    let (at_0, at_1) = tokio::join!(eu[0].spend(&GLOBAL, 20), eu[1].spend(&GLOBAL, 20));
    assert_eq!(at_0 + at_1, 0);
    cluster.wait_for_usage(&GLOBAL, &[("eu", 25 + global), ("us", 15)], CONVERGENCE).await;
    cluster.stop().await;
}

/// Spends on both sides of a cut, and checks that all regions have the exact sum within this time after it heals.
async fn cut_and_healed(cluster: DevCluster, within: Duration) {
    let [eu, us, ap] = ["eu", "us", "ap"].map(|region| nodes_in(&cluster, region));
    let before = spend(&eu, &GLOBAL, 5).await;
    assert_eq!(before, 5);
    cluster.wait_for_usage(&GLOBAL, &[("eu", 5), ("us", 0), ("ap", 0)], within).await;

    cluster.cut_off("ap").await;
    let (in_eu, in_us, in_ap) =
        tokio::join!(spend(&eu, &GLOBAL, 20), spend(&us, &GLOBAL, 10), spend(&ap, &GLOBAL, 100));
    assert_eq!((in_eu, in_us), (20, 10));
    // A region that is cut off admits the remaining quota by its own view: that is `plain`.
    assert_eq!(in_ap, QUOTA - before);
    eventually(NOTICED, "both sides notice the cut", async || {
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
    cluster.wait_for_usage(&GLOBAL, &admitted, within).await;
    for node in cluster.nodes() {
        assert_eq!(node.spend(&GLOBAL, 1).await, 0, "{}", node.name);
    }
    cluster.wait_connected().await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_healed_cut_converges_to_the_exact_sum() {
    cut_and_healed(ClusterBuilder::new(&["eu", "us", "ap"], POLICIES).start().await, CONVERGENCE)
        .await;
}

#[tokio::test]
async fn a_healed_cut_converges_with_two_nodes_on_a_redis_and_far_away_too() {
    let dev =
        ClusterBuilder::new(&["eu", "us", "ap"], POLICIES).redis(2).with(&["--wan", "typical"]);
    cut_and_healed(dev.start().await, CONVERGENCE_FAR).await;
}

/// Kills a node of `eu` once the others have its counts, and checks that its region's count is restored.
async fn killed_and_restarted(mut cluster: DevCluster) {
    let eu = nodes_in(&cluster, "eu");
    assert_eq!(spend(&eu, &GLOBAL, 30).await, 30);
    assert_eq!(cluster.node("us-0").spend(&GLOBAL, 10).await, 10);
    cluster.wait_for_usage(&GLOBAL, &[("eu", 30), ("us", 10)], CONVERGENCE).await;

    let before = cluster.ready_line("eu-0").clone();
    child::kill(before.pid);
    let after = cluster.next_ready().await;
    assert_eq!((after.node.as_str(), after.restarts), ("eu-0", before.restarts + 1));
    assert_ne!(after.pid, before.pid);
    assert_eq!((after.http, after.store), (before.http, before.store));

    // From its first answer on, the count is what it was.
    assert_eq!(cluster.node("eu-0").used(&GLOBAL).await, Ok(40));
    assert_eq!(cluster.node("eu-0").spend(&GLOBAL, 30).await, QUOTA - 40);
    cluster.wait_for_usage(&GLOBAL, &[("eu", 50), ("us", 10)], CONVERGENCE).await;
    cluster.wait_connected().await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_killed_node_finds_its_count_with_its_peers() {
    killed_and_restarted(
        ClusterBuilder::new(&["eu", "us"], POLICIES).with(&["--restart"]).start().await,
    )
    .await;
}

#[tokio::test]
async fn a_killed_node_finds_its_count_in_its_redis() {
    let dev = ClusterBuilder::new(&["eu", "us"], POLICIES).redis(2).with(&["--restart"]);
    killed_and_restarted(dev.start().await).await;
}

#[tokio::test]
async fn a_killed_redis_gets_its_counts_back_from_its_nodes() {
    let dev = ClusterBuilder::new(&["eu", "us"], POLICIES).redis(2).with(&["--restart"]);
    let cluster = dev.start().await;
    let (eu, us) = (nodes_in(&cluster, "eu"), nodes_in(&cluster, "us"));
    assert_eq!(spend(&eu, &GLOBAL, 30).await, 30);
    assert_eq!(spend(&us, &GLOBAL, 10).await, 10);
    assert_eq!(spend(&eu, &REGIONAL, 12).await, 12);
    cluster.wait_for_usage(&GLOBAL, &[("eu", 30), ("us", 10)], CONVERGENCE).await;
    wait_for_replication(&eu).await;

    let before = redis_pid(&cluster, "eu").await.unwrap();
    child::kill(before);
    eventually(RETURN, "the Redis of eu is back", async || {
        let now = redis_pid(&cluster, "eu").await?;
        ensure(now != before, || "it is the same".into())
    })
    .await;
    for node in &eu {
        node.ready(RETURN).await;
    }
    cluster.wait_for_usage(&GLOBAL, &[("eu", 30), ("us", 10)], CONVERGENCE).await;
    assert_eq!(spend(&eu, &GLOBAL, 60).await, QUOTA - 40);
    assert_eq!(spend(&eu, &REGIONAL, 24).await, 8);
    cluster.wait_for_usage(&GLOBAL, &[("eu", 50), ("us", 10)], CONVERGENCE).await;
    cluster.stop().await;
}
