//! Global limit guarantees on real clusters with concurrent clients. `strict` admits exactly its quota, and settings
//! that would break that are rejected at load time.

use tidegate_tests::{
    SOON,
    cluster::{Cluster, ClusterBuilder},
    load::CheckLoad,
    node::NodeClient,
    site::Site,
};

const REGIONS: [&str; 3] = ["eu", "us", "ap"];
const QUOTA: u64 = 300;
const CALLER: [(&str, &str); 1] = [("api_key", "k")];
/// A node is considered out of units after this many consecutive denials.
const DENIED: u64 = 100;

const STRICT: &str = r#"consistency = "strict""#;
/// A window that no test outlasts.
const LONG: &str = "400d";

fn policies(quota: u64, window: &str, consistency: &str) -> String {
    format!(
        r#"
[[policy]]
name = "mode"
key = ["api_key"]
[[policy.limit]]
name = "quota"
quota = {quota}
window = "{window}"
scope = "global"
{consistency}
"#
    )
}

fn builder(consistency: &str) -> ClusterBuilder {
    ClusterBuilder::new(&REGIONS, &policies(QUOTA, LONG, consistency))
}

/// A cluster that has finished its initial recovery.
async fn open(builder: ClusterBuilder) -> Cluster {
    let cluster = builder.start().await;
    for node in cluster.nodes() {
        node.admits(&[("api_key", "other")], SOON).await;
    }
    cluster
}

/// Starts three clients of [`CALLER`] at each of these nodes.
fn crowd<'a>(nodes: impl IntoIterator<Item = &'a NodeClient>) -> CheckLoad {
    CheckLoad::closed(nodes, &[("/", "k"); 3])
}

/// Waits until a load has admitted this many requests.
async fn wait_for_admitted(load: &CheckLoad, sum: u64) {
    load.wait_until(&format!("{sum} are admitted"), |results| results.admitted() >= sum).await;
}

/// Sends checks to `nodes` concurrently until each has denied 100 in a row. Returns the number admitted.
async fn spend_until_denied(nodes: &[&NodeClient]) -> u64 {
    let mut clients = tokio::task::JoinSet::new();
    for node in nodes {
        let node = NodeClient::clone(node);
        clients.spawn(async move {
            let mut admitted = 0;
            let mut denied = 0;
            while denied < DENIED {
                let one = node.spend(&CALLER, 1).await;
                admitted += one;
                denied = if one == 1 { 0 } else { denied + 1 };
            }
            admitted
        });
    }
    clients.join_all().await.into_iter().sum()
}

fn all(cluster: &Cluster) -> Vec<&NodeClient> {
    cluster.nodes().collect()
}

#[tokio::test]
async fn strict_admits_the_whole_quota_in_one_region_and_then_nothing() {
    let cluster = open(builder(STRICT)).await;
    let load = crowd(cluster.nodes_in("eu"));
    wait_for_admitted(&load, QUOTA).await;
    // New clients are denied while the original ones keep sending.
    assert_eq!(spend_until_denied(&all(&cluster)).await, 0);
    assert_eq!(load.stop().await.admitted(), QUOTA);
    let by_region = [("eu", QUOTA), ("us", 0), ("ap", 0)];
    cluster.wait_for_usage(&CALLER, &by_region).await;
    cluster.stop().await;
}

/// A black-box test of INV-13 and INV-14: with transfers on one side of a partition, no unit is spent on both sides.
#[tokio::test]
async fn strict_holds_during_partition_and_is_fully_spent_after() {
    let cluster = open(builder(STRICT)).await;
    // Send requests to every region, since an idle one gives away nearly all of its share.
    let mut sum = 0;
    for node in cluster.nodes().collect::<Vec<_>>().repeat(10) {
        sum += node.spend(&CALLER, 1).await;
    }
    cluster.cut_off("ap").await;
    // Clients on both sides request the whole quota. On one side, regions transfer units.
    let load = crowd(cluster.nodes_in("eu"));
    let (us, ap) = (cluster.nodes_in("us"), cluster.nodes_in("ap"));
    let (in_us, in_ap) = tokio::join!(spend_until_denied(&us), spend_until_denied(&ap));
    sum += in_us + in_ap + load.stop().await.admitted();
    assert!(sum <= QUOTA, "{sum}");

    cluster.heal().await;
    cluster.wait_connected().await;
    let load = crowd(cluster.nodes());
    wait_for_admitted(&load, QUOTA - sum).await;
    sum += spend_until_denied(&all(&cluster)).await + load.stop().await.admitted();
    assert_eq!(sum, QUOTA);
    cluster.stop().await;
}

#[tokio::test]
async fn strict_recovers_a_lost_memory_store_from_other_regions() {
    let mut cluster = open(builder(STRICT)).await;
    // More than its share, so the recovery must include transfers.
    let load = crowd(cluster.nodes_in("eu"));
    wait_for_admitted(&load, 150).await;
    let spent = load.stop().await.admitted();
    cluster.wait_for_usage(&CALLER, &[("eu", spent)]).await;

    cluster.kill_and_restart("eu-0").await;
    cluster.node("eu-0").admits(&[("api_key", "other")], SOON).await;
    assert_eq!(spent + cluster.spend_all(&CALLER, QUOTA - spent).await, QUOTA);
    cluster.stop().await;
}

#[tokio::test]
async fn rejects_settings_that_break_strict() {
    let open = policies(QUOTA, LONG, STRICT).replace("key =", "on_store_failure = \"open\"\nkey =");
    let site = Site::new(&open);
    let spec = site.spec("eu", "eu-0");
    let (code, log) = site.rejected(&spec, &site.config_alone(&spec, "")).await;
    assert_eq!(code, Some(2), "{log}");
    assert!(log.contains("on_store_failure") && log.contains("strict"), "{log}");

    let site = Site::new(&policies(QUOTA, LONG, STRICT));
    let spec = site.spec("eu", "eu-0");
    let (code, log) = site.rejected(&spec, &site.config(&spec, &[])).await;
    assert_eq!(code, Some(2), "{log}");
    assert!(log.contains("cluster.regions"), "{log}");
}
