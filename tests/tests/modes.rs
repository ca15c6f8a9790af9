//! The guarantees of global limits, on real clusters with concurrent clients. `strict` admits exactly its quantity,
//! `bounded` no more than its bound, `eventual` about its quantity. Settings that would break the guarantee are refused
//! at load.

use std::time::Duration;

use tidegate_tests::{
    child,
    dev::{ClusterBuilder, DevCluster},
    ensure, eventually,
    load::LoadClient,
    node::NodeClient,
    open_loop::{Flow, OpenLoopLoad},
    region::{nodes_in, redis_command},
    site::Site,
};

/// How long transfers may take to move all rights to the regions that request them.
const TRANSFER_TIME: Duration = Duration::from_secs(10);

const REGIONS: [&str; 3] = ["eu", "us", "ap"];
const QUANTITY: u64 = 300;
const CALLER: [(&str, &str); 1] = [("api_key", "k")];
/// Clients per node. Each sends checks without a pause.
const AT_ONCE: usize = 3;
/// After this many refusals in a row, a node has no units left.
const REFUSED: u64 = 100;

const STRICT: &str = r#"consistency = "strict""#;
/// A window that no test outlasts.
const LONG: &str = "400d";

fn policies(quantity: u64, window: &str, consistency: &str) -> String {
    format!(
        r#"
[[policy]]
name = "mode"
key = ["api_key"]
[[policy.limit]]
name = "quota"
quantity = {quantity}
window = "{window}"
scope = "global"
{consistency}
"#
    )
}

fn dev(consistency: &str) -> ClusterBuilder {
    ClusterBuilder::new(&REGIONS, &policies(QUANTITY, LONG, consistency))
}

/// A cluster in which every region spends rights already: all must have answered each other before.
async fn open(dev: ClusterBuilder) -> DevCluster {
    let cluster = dev.start().await;
    for node in cluster.nodes() {
        node.admits(&[("api_key", "other")], TRANSFER_TIME).await;
    }
    cluster
}

/// Many clients that send checks to these nodes without a pause.
struct Crowd(Vec<LoadClient>);

impl Crowd {
    fn start<'a>(nodes: impl IntoIterator<Item = &'a NodeClient>) -> Self {
        let nodes = nodes.into_iter().flat_map(|node| [node; AT_ONCE]);
        Self(nodes.map(|node| LoadClient::start(node, &CALLER)).collect())
    }

    fn admitted(&self) -> u64 {
        self.0.iter().map(|client| client.stats().admitted).sum()
    }

    /// Waits until they have, together with `before`, this many admissions.
    async fn reaches(&self, before: u64, sum: u64) {
        eventually(TRANSFER_TIME, &format!("{sum} are admitted"), async || {
            let admitted = before + self.admitted();
            ensure(admitted >= sum, || format!("{admitted} were"))
        })
        .await;
    }

    /// Stops all clients, and returns the number of their admissions.
    async fn stop(self) -> u64 {
        let mut admitted = 0;
        for client in self.0 {
            admitted += client.stop().await.admitted;
        }
        admitted
    }
}

/// Sends checks to these nodes concurrently, until each has refused 100 in a row. Returns the
/// number of admissions.
async fn spend_until_refused(nodes: &[&NodeClient]) -> u64 {
    let mut clients = tokio::task::JoinSet::new();
    for node in nodes {
        let node = NodeClient::clone(node);
        clients.spawn(async move {
            let (mut admitted, mut refused) = (0, 0);
            while refused < REFUSED {
                let one = node.spend(&CALLER, 1).await;
                admitted += one;
                refused = if one == 1 { 0 } else { refused + 1 };
            }
            admitted
        });
    }
    clients.join_all().await.into_iter().sum()
}

fn all(cluster: &DevCluster) -> Vec<&NodeClient> {
    cluster.nodes().collect()
}

#[tokio::test]
async fn strict_admits_the_whole_quantity_in_one_region_and_then_nothing() {
    let cluster = open(dev(STRICT)).await;
    let crowd = Crowd::start(nodes_in(&cluster, "eu"));
    crowd.reaches(0, QUANTITY).await;
    // New clients, while the first still send checks, are refused.
    assert_eq!(spend_until_refused(&all(&cluster)).await, 0);
    assert_eq!(crowd.stop().await, QUANTITY);
    let by_region = [("eu", QUANTITY), ("us", 0), ("ap", 0)];
    cluster.wait_for_usage(&CALLER, &by_region, TRANSFER_TIME).await;
    cluster.stop().await;
}

/// INV-13 and INV-14 from outside: while rights move on one side of a cut, none are spent on both.
#[tokio::test]
async fn strict_is_kept_by_both_sides_of_a_cut_and_spent_whole_after_it() {
    let cluster = open(dev(STRICT)).await;
    // A region without requests transfers nearly all of its share: all regions get requests in turn.
    let mut sum = 0;
    for node in cluster.nodes().collect::<Vec<_>>().repeat(10) {
        sum += node.spend(&CALLER, 1).await;
    }
    cluster.cut_off("ap").await;
    // Clients on both sides request the whole quantity. On one side, regions transfer rights.
    let crowd = Crowd::start(nodes_in(&cluster, "eu"));
    let (us, ap) = (nodes_in(&cluster, "us"), nodes_in(&cluster, "ap"));
    let (in_us, in_ap) = tokio::join!(spend_until_refused(&us), spend_until_refused(&ap));
    sum += in_us + in_ap + crowd.stop().await;
    assert!(sum <= QUANTITY, "{sum}");

    cluster.heal().await;
    cluster.wait_connected().await;
    let crowd = Crowd::start(cluster.nodes());
    crowd.reaches(sum, QUANTITY).await;
    sum += spend_until_refused(&all(&cluster)).await + crowd.stop().await;
    assert_eq!(sum, QUANTITY);
    cluster.stop().await;
}

/// INV-15.
#[tokio::test]
async fn strict_admits_nothing_twice_in_a_region_that_lost_its_counts() {
    let mut cluster = open(dev(STRICT).with(&["--restart"])).await;
    // More than its share: some was transferred to it.
    let crowd = Crowd::start(nodes_in(&cluster, "eu"));
    crowd.reaches(0, 150).await;
    let before = cluster.ready_line("eu-0").clone();
    child::kill(before.pid);
    let mut sum = crowd.stop().await;
    let back = cluster.next_ready().await;
    assert_eq!((&*back.node, back.restarts), ("eu-0", before.restarts + 1));
    // It has lost what it has spent, so it spends nothing until the window ends.
    let eu = cluster.node("eu-0");
    assert_eq!(eu.spend(&CALLER, 50).await, 0);
    cluster.wait_connected().await;
    let others: Vec<_> = cluster.nodes().filter(|node| node.region != "eu").collect();
    sum += spend_until_refused(&others).await;
    assert!(sum <= QUANTITY, "{sum}");
    // The same once it has received counts from all regions.
    assert_eq!(eu.spend(&CALLER, 50).await, 0);
    assert_eq!(spend_until_refused(&others).await, 0);
    cluster.stop().await;
}

/// INV-15.
#[tokio::test]
async fn strict_admits_nothing_twice_when_redis_is_wiped_under_load() {
    let cluster = open(dev(STRICT).redis(2)).await;
    let crowd = Crowd::start(cluster.nodes());
    crowd.reaches(0, 60).await;
    for region in REGIONS {
        redis_command::<()>(&cluster, region, &["FLUSHALL"]).await.unwrap();
    }
    // Clients go on until all have been refused a hundred times.
    let mut sum = spend_until_refused(&all(&cluster)).await;
    redis_command::<()>(&cluster, "eu", &["FLUSHALL"]).await.unwrap();
    sum += spend_until_refused(&all(&cluster)).await + crowd.stop().await;
    assert!((60..=QUANTITY).contains(&sum), "{sum}");
    cluster.stop().await;
}

/// INV-13 from outside: only the overdraft is admitted beyond the quantity.
#[tokio::test]
async fn bounded_goes_over_by_no_more_than_each_region_may() {
    let cluster = open(dev("consistency = \"bounded\"\noverdraft = \"10%\"")).await;
    // All regions are cut off: each spends its rights, and its overdraft.
    for region in REGIONS {
        cluster.cut_off(region).await;
    }
    let crowd = Crowd::start(cluster.nodes());
    let mut sum = spend_until_refused(&all(&cluster)).await;
    cluster.heal().await;
    cluster.wait_connected().await;
    sum += spend_until_refused(&all(&cluster)).await + crowd.stop().await;
    let most = QUANTITY + QUANTITY / 10 / 3 * 3;
    assert!((QUANTITY..=most).contains(&sum), "{sum} of at most {most}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn eventual_is_off_by_little_at_three_times_its_load() {
    const PER_SECOND: u64 = 100;
    let text = policies(PER_SECOND, "1s", r#"consistency = "eventual""#);
    let cluster = ClusterBuilder::new(&REGIONS, &text).with(&["--wan", "typical"]).start().await;
    let per_second = 3.0 * PER_SECOND as f64;
    let flow = Flow { route: "/".into(), api_key: "k".into(), per_second };
    let load = OpenLoopLoad::start(cluster.nodes(), &[flow], 1);
    eventually(Duration::from_secs(30), "thirteen windows got requests", async || {
        let windows = load.windows();
        ensure(windows >= 13, || format!("{windows} were"))
    })
    .await;
    let results = load.stop().await;
    assert_eq!((results.errors, results.unsent), (0, 0), "{:?}", results.first_error);
    let found = results.accuracy(2);
    // A busy machine delays replication.
    assert!(found.windows >= 8 && found.over.0 <= 8.0 && found.under.0 <= 8.0, "{found:?}");
    cluster.stop().await;
}

#[tokio::test]
async fn settings_that_break_the_guarantee_are_refused_at_load() {
    let open =
        policies(QUANTITY, LONG, STRICT).replace("key =", "on_store_failure = \"open\"\nkey =");
    let site = Site::new(&open);
    let place = site.place("eu", "eu-0");
    let (code, log) = site.refused(&place, &site.config_alone(&place, "")).await;
    assert_eq!(code, Some(2), "{log}");
    assert!(log.contains("on_store_failure") && log.contains("strict"), "{log}");

    let site = Site::new(&policies(QUANTITY, LONG, STRICT));
    let place = site.place("eu", "eu-0");
    let (code, log) = site.refused(&place, &site.config(&place, &[])).await;
    assert_eq!(code, Some(2), "{log}");
    assert!(log.contains("cluster.regions"), "{log}");
}
