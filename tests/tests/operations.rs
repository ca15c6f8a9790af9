//! Operators' procedures, on real processes, while a `strict` limit of a day is in use: three regions with two nodes
//! and a Redis each. No procedure closes the limit for longer than five seconds, and none makes it exceed its quantity.

use std::{path::PathBuf, time::Duration};

use hyper::Method;
use serde_json::{Value, json};
use tidegate_client::Check;
use tidegate_tests::{
    binary, ensure, eventually,
    node::NodeClient,
    redis_server::RedisServer,
    site::{Site, TestNode, TestNodeSpec, store_with_long_timeout},
};
use tokio::time::{self, Instant};

/// How soon a region must be open again.
const SOON: Duration = Duration::from_secs(5);
const START: Duration = Duration::from_secs(20);
const REGIONS: [&str; 3] = ["eu", "us", "ap"];
const QUANTITY: u64 = 300;
/// After refusals for this time no region has rights left.
const SETTLED: Duration = Duration::from_millis(400);
/// The longest advised wait for a transfer of rights. It follows the measured round trip, which a busy machine stretches.
/// The engine's tests hold the exact wait, in virtual time.
const TRANSFER_MS_MAX: u64 = 2_000;

fn policies(quantity: u64, window: &str, consistency: &str) -> String {
    format!(
        "[[policy]]\nname = \"api\"\nkey = [\"api_key\"]\n[[policy.limit]]\nname = \"quota\"\n\
         quantity = {quantity}\nwindow = \"{window}\"\nscope = \"global\"\nconsistency = \"{consistency}\"\n"
    )
}

/// A region's Redis, and its nodes as far as they run.
struct LabRegion {
    redis: RedisServer,
    places: [TestNodeSpec; 2],
    nodes: [Option<TestNode>; 2],
}

struct Lab {
    site: Site,
    regions: Vec<LabRegion>,
    /// The settings of `[cluster]` about regions.
    cluster: String,
    /// The older version that nodes are started with, if not with this one.
    older: Option<PathBuf>,
}

impl Lab {
    /// Starts the Redis servers, and no node.
    async fn new(policies: &str) -> Self {
        let site = Site::new(policies);
        let mut regions = Vec::new();
        for name in REGIONS {
            let redis = RedisServer::start().await.expect("redis-server");
            let places = [0, 1].map(|n| site.place(name, &format!("{name}-{n}")));
            regions.push(LabRegion { redis, places, nodes: [None, None] });
        }
        Self { site, regions, cluster: "regions = { eu = 1, us = 1, ap = 1 }".into(), older: None }
    }

    /// Starts all nodes, and waits until every region spends.
    async fn open(policies: &str) -> Self {
        let mut lab = Self::new(policies).await;
        (0..6).for_each(|n| lab.start(n / 2, n % 2));
        lab.ready().await;
        for at in 0..3 {
            lab.admits(at, "warm").await;
        }
        lab
    }

    fn start(&mut self, at: usize, node: usize) {
        let region = &self.regions[at];
        let seeds = self.regions.iter().flat_map(|region| &region.places);
        let seeds: Vec<_> = seeds.filter(|place| **place != region.places[node]).collect();
        let store = store_with_long_timeout(&region.redis.url());
        let config = self.site.config_with(&region.places[node], &seeds, &store);
        let config = config.replace("[cluster]\n", &format!("[cluster]\n{}\n", self.cluster));
        let served = match &self.older {
            None => self.site.serve(&region.places[node], &config),
            Some(older) => {
                // That version does not know the setting.
                let config = config.replace("drain = \"0s\"\n", "");
                self.site.serve_by(older, &region.places[node], &config)
            }
        };
        self.regions[at].nodes[node] = Some(served);
    }

    /// Waits until all nodes that were started are ready.
    async fn ready(&self) {
        for node in (0..3).flat_map(|at| self.nodes(at)) {
            node.ready(START).await;
        }
    }

    async fn start_region(&mut self, at: usize) {
        (0..2).for_each(|node| self.start(at, node));
        self.ready().await;
    }

    async fn restart(&mut self, at: usize, node: usize) {
        if let Some(served) = self.regions[at].nodes[node].take() {
            served.stop().await;
        }
        self.start(at, node);
        self.ready().await;
    }

    fn nodes(&self, at: usize) -> impl Iterator<Item = &NodeClient> {
        self.regions[at].nodes.iter().flatten().map(|served| &served.node)
    }

    /// Waits until every node of a region admits a new caller. Returns the number of admissions.
    async fn admits(&self, at: usize, caller: &str) -> u64 {
        let mut admitted = 0;
        for node in self.nodes(at) {
            eventually(SOON, &format!("{} admits", node.name), async || {
                let check = node.try_check(&[("api_key", caller)]).await?;
                ensure(check.allowed && !check.degraded, || format!("{:?}", check.reason))
            })
            .await;
            admitted += 1;
        }
        admitted
    }

    /// Waits until a region admits one large request.
    async fn admits_at_once(&self, at: usize, caller: &str, cost: u64) {
        eventually(START, &format!("{caller} gets {cost} units"), async || {
            let check = self.check(at, caller, cost).await;
            ensure(check.allowed, || format!("{check:?}"))
        })
        .await;
    }

    /// Sends checks to all nodes in turn until none is admitted any more. Returns the number of admissions.
    async fn spend(&self, caller: &str) -> u64 {
        let (mut admitted, mut last) = (0, Instant::now());
        while last.elapsed() < SETTLED {
            for node in (0..3).flat_map(|at| self.nodes(at)) {
                // The last units go to the region that has refused last. A client retries there.
                for _ in 0..2 {
                    while node.check(&[("api_key", caller)], 1).await.allowed {
                        (admitted, last) = (admitted + 1, Instant::now());
                    }
                    time::sleep(Duration::from_millis(10)).await;
                }
            }
        }
        admitted
    }

    /// Reserves units of the caller `k`, and returns the reservation.
    async fn reserve(&self, at: usize, node: usize, cost: u64) -> String {
        let body = json!({ "attributes": { "api_key": "k" }, "cost": cost, "ttl_ms": 60_000 });
        // Another region may hold the units. A refusal requests them, so a client retries.
        eventually(SOON, "the units are reserved", async || {
            let answer = self.post(at, node, "/v1/reserve", &body).await;
            answer["reservation"].as_str().map(String::from).ok_or_else(|| answer.to_string())
        })
        .await
    }

    async fn settle(&self, at: usize, node: usize, reservation: &str, actual: u64) {
        let body = json!({ "reservation": reservation, "actual": actual });
        let answer = self.post(at, node, "/v1/settle", &body).await;
        assert_eq!(answer["charged"], actual, "{answer}");
    }

    async fn post(&self, at: usize, node: usize, path: &str, body: &Value) -> Value {
        let served = self.regions[at].nodes[node].as_ref().expect("the node runs");
        let headers = [("content-type", "application/json")];
        let answer = served.node.request(Method::POST, path, &headers, body.to_string()).await;
        serde_json::from_slice(&answer.body).unwrap_or_else(|error| panic!("{error}: {answer:?}"))
    }

    async fn check(&self, at: usize, caller: &str, cost: u64) -> Check {
        self.nodes(at).next().expect("a node runs").check(&[("api_key", caller)], cost).await
    }
}

#[tokio::test]
async fn stores_are_restarted_and_wiped_one_after_the_other() {
    let mut lab = Lab::open(&policies(QUANTITY, "400d", "strict")).await;
    let mut sum = 0;
    for at in 0..3 {
        sum += lab.admits(at, "k").await;
    }
    for at in [0, 1, 2, 1, 0] {
        lab.regions[at].redis.kill().expect("killed");
        lab.regions[at].redis.restart().await.expect("restarted, and empty");
        // Callers that no other region has counted, and one that all have.
        lab.admits(at, &format!("new-{at}")).await;
        sum += lab.admits(at, "k").await;
    }
    for at in 0..3 {
        lab.regions[at].redis.command::<()>(&["FLUSHALL"]).await.expect("wiped");
    }
    for at in 0..3 {
        sum += lab.admits(at, "k").await;
    }
    assert_eq!(sum + lab.spend("k").await, QUANTITY);
}

#[tokio::test]
async fn counts_that_an_old_dump_lacks_are_restored() {
    let mut lab = Lab::open(&policies(QUANTITY, "400d", "strict")).await;
    let caller = [("api_key", "k")];
    let eu: Vec<_> = lab.nodes(0).cloned().collect();
    let check = eu[0].check(&caller, 60).await;
    assert!(check.allowed);
    let label = check.limits[0].label;
    let back = json!({ "attributes": { "api_key": "k" }, "cost": 20, "label": label });
    let json = [("content-type", "application/json")];
    let answer = eu[0].request(Method::POST, "/v1/refund", &json, back.to_string()).await;
    assert_eq!(answer.status, 200, "{answer:?}");
    lab.regions[0].redis.command::<()>(&["SAVE"]).await.expect("saved");
    assert!(eu[1].check(&caller, 40).await.allowed);
    // 100 units were used, and 20 refunded. In the dump, only 60 were used.
    lab.regions[0].redis.kill().expect("killed");
    lab.regions[0].redis.restart().await.expect("restarted");
    let sum = lab.admits(0, "k").await;
    assert_eq!(80 + sum + lab.spend("k").await, QUANTITY);
}

#[tokio::test]
async fn a_new_cluster_is_open_when_every_region_has_answered_once() {
    let mut lab = Lab::new(&policies(QUANTITY, "400d", "strict")).await;
    for at in 0..2 {
        lab.start_region(at).await;
    }
    time::sleep(Duration::from_secs(1)).await;
    let check = lab.check(0, "k", 1).await;
    assert!(!check.allowed);
    assert_eq!(check.reason.as_deref(), Some("store_closed"));
    assert!(check.retry_after_ms.is_some_and(|wait| wait <= 1_000), "{check:?}");
    let (status, ready) = lab.nodes(0).next().expect("runs").readyz().await.expect("answered");
    assert_eq!(status, 200);
    let reasons = ready["reasons"].to_string();
    assert!(reasons.contains("until each region of `cluster.regions` has answered"), "{reasons}");
    assert_eq!(ready["peers"], json!({ "ap": "missing", "us": "connected" }));
    lab.start_region(2).await;
    let mut sum = 0;
    for at in 0..3 {
        sum += lab.admits(at, "k").await;
    }
    assert_eq!(sum + lab.spend("k").await, QUANTITY);
}

#[tokio::test]
async fn nodes_are_restarted_one_after_the_other_and_then_the_stores_forget() {
    let mut lab = Lab::open(&policies(QUANTITY, "400d", "strict")).await;
    let mut sum = lab.admits(0, "k").await + lab.admits(1, "k").await;
    for at in 0..3 {
        for node in 0..2 {
            lab.restart(at, node).await;
            // A load balancer sends checks as soon as the node is ready.
            let restarted = lab.nodes(at).nth(node).expect("runs");
            let first = restarted.check(&[("api_key", "k")], 1).await;
            assert!(first.allowed, "{first:?}");
            sum += 1 + lab.admits(at, "k").await;
        }
    }
    // For a moment, no node of the region runs. The next ones restore the counts.
    for served in lab.regions[0].nodes.each_mut().map(Option::take).into_iter().flatten() {
        served.stop().await;
    }
    lab.start_region(0).await;
    sum += lab.admits(0, "k").await;
    // They read the records before the store is wiped.
    time::sleep(SETTLED).await;
    for at in 0..3 {
        lab.regions[at].redis.command::<()>(&["FLUSHALL"]).await.expect("wiped");
        sum += lab.admits(at, "k").await;
    }
    assert_eq!(sum + lab.spend("k").await, QUANTITY);
}

/// Both versions share the region's Redis, and exchange counts. A reservation of one is settled by the other.
#[tokio::test]
async fn nodes_are_upgraded_one_after_the_other_and_back() {
    let Some(previous) = binary::previous_version() else {
        eprintln!("skipped: the repository has no history to build the previous version from");
        return;
    };
    let mut lab = Lab::new(&policies(QUANTITY, "400d", "strict")).await;
    lab.older = Some(previous.clone());
    for at in 0..3 {
        lab.start_region(at).await;
    }
    let mut sum = 0;
    for at in 0..3 {
        sum += lab.admits(at, "k").await;
    }
    for older in [None, Some(previous)] {
        lab.older = older;
        for at in 0..3 {
            let reservation = lab.reserve(at, 0, 10).await;
            lab.restart(at, 0).await;
            sum += lab.admits(at, "k").await;
            lab.settle(at, 0, &reservation, 4).await;
            lab.restart(at, 1).await;
            sum += lab.admits(at, "k").await + 4;
        }
    }
    assert_eq!(sum + lab.spend("k").await, QUANTITY);
}

#[tokio::test]
async fn regions_change_twice_and_one_is_lost() {
    let mut lab = Lab::new(&policies(QUANTITY, "400d", "strict")).await;
    lab.cluster = "regions = { eu = 1, us = 1 }".into();
    for at in 0..2 {
        lab.start_region(at).await;
    }
    let mut sum = lab.admits(0, "k").await + lab.admits(1, "k").await;
    // A third region joins. In the running window it has what the others transfer to it.
    lab.cluster = "config_epoch = 1\nregions_before = { eu = 1, us = 1 }\n\
                   regions = { eu = 1, us = 1, ap = 1 }"
        .into();
    for (at, node) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        lab.restart(at, node).await;
    }
    lab.start_region(2).await;
    for at in 0..3 {
        lab.admits(at, "new").await;
        sum += lab.admits(at, "k").await;
    }
    let agreed = async |lab: &Lab, at: usize| {
        let node = lab.nodes(at).next().expect("runs");
        eventually(START, "the change is agreed", async || {
            let agreed = node.metric("tidegate_config_agreed").await?;
            ensure(agreed == 1.0, || "not yet".into())
        })
        .await;
    };
    agreed(&lab, 0).await;
    // Another region is lost, and configured as gone.
    lab.regions[1].nodes = [None, None];
    lab.cluster = "config_epoch = 2\nregions_before = { eu = 1, us = 1, ap = 1 }\n\
                   regions = { eu = 1, ap = 1 }\nregions_gone = [\"us\"]"
        .into();
    for (at, node) in [(0, 0), (0, 1), (2, 0), (2, 1)] {
        lab.restart(at, node).await;
    }
    for at in [0, 2] {
        lab.admits(at, "newer").await;
        sum += lab.admits(at, "k").await;
    }
    sum += lab.spend("k").await;
    assert!(sum <= QUANTITY, "{sum}");
    // Two regions shared the quantity when the window began: the share of `us` is lost.
    let newest = 4 + lab.spend("newest").await;
    assert!((QUANTITY / 2..=QUANTITY).contains(&newest), "{newest}");
}

/// The settings that remove `ap`.
const WITHOUT_AP: &str =
    "config_epoch = 1\nregions_before = { eu = 1, us = 1, ap = 1 }\nregions = { eu = 1, us = 1 }";

#[tokio::test]
async fn a_removed_region_gives_and_receives_units_until_the_window_ends() {
    let mut lab = Lab::open(&policies(QUANTITY, "400d", "strict")).await;
    lab.cluster = WITHOUT_AP.into();
    for n in 0..6 {
        lab.restart(n / 2, n % 2).await;
    }
    for at in 0..3 {
        lab.admits(at, "warm").await;
    }
    lab.admits_at_once(0, "in-eu", QUANTITY - 1).await;
    lab.admits_at_once(2, "in-ap", QUANTITY - 1).await;
}

#[tokio::test]
async fn a_removal_stays_agreed_when_the_region_has_stopped() {
    let mut lab = Lab::new(&policies(QUANTITY, "400d", "strict")).await;
    lab.cluster = WITHOUT_AP.into();
    (0..6).for_each(|n| lab.start(n / 2, n % 2));
    lab.ready().await;
    for at in 0..2 {
        lab.admits(at, "warm").await;
    }
    lab.regions[2].nodes = [None, None];
    for node in 0..2 {
        lab.restart(0, node).await;
    }
    for node in lab.nodes(0) {
        eventually(SOON, "the change is still agreed", async || {
            ensure(node.metric("tidegate_config_agreed").await? == 1.0, || "no".into())
        })
        .await;
    }
    // One node names the region as gone, and the others do not yet.
    lab.cluster = format!("{WITHOUT_AP}\nregions_gone = [\"ap\"]");
    lab.restart(1, 0).await;
    for at in 0..2 {
        lab.admits(at, "k").await;
    }
    // That node stops spending if the region returns.
    lab.cluster = WITHOUT_AP.into();
    lab.start(2, 0);
    let node = lab.nodes(1).next().expect("a node runs");
    eventually(START, "rights are suspended", async || {
        ensure(node.metric("tidegate_rights_suspended").await? == 1.0, || "no".into())
    })
    .await;
}

#[tokio::test]
async fn a_node_stops_reporting_closed_limits_when_their_window_ends() {
    let mut lab = Lab::open(&policies(QUANTITY, "2s", "strict")).await;
    lab.regions[0].nodes = [None, None];
    lab.regions[0].redis.command::<()>(&["FLUSHALL"]).await.expect("wiped");
    lab.start_region(0).await;
    let node = lab.nodes(0).next().expect("a node runs");
    // It takes `store.fence` and a window.
    node.admits(&[("api_key", "k")], 2 * START).await;
    eventually(SOON, "the node gives no reason", async || {
        let (_, body) = node.readyz().await?;
        ensure(!body.to_string().contains("closed"), || body.to_string())
    })
    .await;
}

#[tokio::test]
async fn a_new_region_receives_units_of_a_running_sliding_window() {
    let sliding = policies(QUANTITY, "400d", "strict") + "algorithm = \"sliding-window\"\n";
    let mut lab = Lab::new(&sliding).await;
    lab.cluster = "regions = { eu = 1, us = 1 }".into();
    for at in 0..2 {
        lab.start_region(at).await;
    }
    for at in 0..2 {
        lab.admits(at, "warm").await;
    }
    lab.cluster = "config_epoch = 1\nregions_before = { eu = 1, us = 1 }\n\
                   regions = { eu = 1, us = 1, ap = 1 }"
        .into();
    // The new region starts first, as the documents say.
    lab.start_region(2).await;
    for n in 0..4 {
        lab.restart(n / 2, n % 2).await;
    }
    lab.admits(2, "k").await;
}

#[tokio::test]
async fn a_new_region_says_that_it_waits_for_the_restart_of_the_others() {
    let mut lab = Lab::new(&policies(QUANTITY, "400d", "strict")).await;
    lab.cluster = "regions = { eu = 1, us = 1 }".into();
    (0..2).for_each(|at| lab.start(at, 0));
    // In the year 2100.
    lab.cluster = "config_epoch = 1\nregions_before = { eu = 1, us = 1 }\n\
                   regions = { eu = 1, us = 1, ap = 1 }\nconfig_effective = 4102444800000"
        .into();
    lab.start(2, 0);
    lab.ready().await;
    eventually(SOON, "the new region says what it waits for", async || {
        let (_, ready) = lab.nodes(2).next().expect("runs").readyz().await?;
        let reasons = ready["reasons"].to_string();
        ensure(reasons.contains("restart the other regions' nodes"), || reasons.clone())
    })
    .await;
}

#[tokio::test]
async fn stores_that_all_start_empty_do_not_wait_for_a_pending_change() {
    let mut lab = Lab::new(&policies(QUANTITY, "400d", "strict")).await;
    // In the year 2100.
    lab.cluster = format!("{WITHOUT_AP}\nconfig_effective = 4102444800000");
    (0..6).for_each(|n| lab.start(n / 2, n % 2));
    lab.ready().await;
    let sum = lab.admits(0, "k").await + lab.admits(1, "k").await;
    assert_eq!(sum + lab.spend("k").await, QUANTITY);
    lab.admits_at_once(0, "in-eu", QUANTITY - 1).await;
}

#[tokio::test]
async fn a_raised_quantity_holds_at_once() {
    let lab = Lab::open(&policies(QUANTITY, "400d", "strict")).await;
    assert_eq!(lab.spend("k").await, QUANTITY);
    lab.site.write("policies.toml", &policies(2 * QUANTITY, "400d", "strict"));
    let mut more = 0;
    for at in 0..3 {
        more += lab.admits(at, "k").await;
    }
    assert_eq!(more + lab.spend("k").await, QUANTITY);
}

#[tokio::test]
async fn a_region_that_lost_all_counts_is_opened_by_hand() {
    let mut lab = Lab::open(&policies(QUANTITY, "400d", "strict")).await;
    lab.regions[0].nodes = [None, None];
    lab.regions[0].redis.kill().expect("killed");
    lab.regions[0].redis.restart().await.expect("restarted, and empty");
    lab.start_region(0).await;
    let node = lab.nodes(0).next().expect("runs");
    eventually(START, "the node reports why it refuses", async || {
        let check = node.try_check(&[("api_key", "k")]).await?;
        let reasons = node.readyz().await?.1["reasons"].to_string();
        let closed = node.metric("tidegate_rights_closed").await?;
        let is_reported = check.reason.as_deref() == Some("store_closed")
            && closed == 1.0
            && reasons.contains("tidegate cluster open --region eu");
        ensure(is_reported, || format!("{check:?}, {closed}, {reasons}"))
    })
    .await;
    let url = format!("http://{}", node.admin);
    let other = binary::run(["cluster", "open", "--region", "us", "--url", &url]);
    let error = String::from_utf8_lossy(&other.stderr);
    assert!(other.status.code() == Some(1) && error.contains("this node is in `eu`"), "{error}");
    let opened = binary::run(["cluster", "open", "--region", "eu", "--url", &url]);
    assert!(opened.status.success(), "{}", String::from_utf8_lossy(&opened.stderr));
    lab.admits(0, "k").await;
}

#[tokio::test]
async fn a_region_that_lost_all_counts_opens_by_itself_if_its_settings_say_so() {
    const RECLAIM_AFTER: Duration = Duration::from_secs(3);
    let mut lab = Lab::open(&policies(QUANTITY, "400d", "strict")).await;
    lab.regions[0].nodes = [None, None];
    lab.regions[0].redis.kill().expect("killed");
    lab.regions[0].redis.restart().await.expect("restarted, and empty");
    lab.cluster += &format!("\nunproven = \"open\"\nreclaim_after = \"{RECLAIM_AFTER:?}\"");
    let started = Instant::now();
    lab.start_region(0).await;
    let node = lab.nodes(0).next().expect("runs");
    eventually(START, "the region opens", async || {
        let check = node.try_check(&[("api_key", "k")]).await?;
        ensure(check.allowed, || format!("{check:?}"))
    })
    .await;
    assert!(started.elapsed() >= RECLAIM_AFTER, "it has not waited for the lost nodes");
}

/// Rights move to where they are needed, and back.
#[tokio::test]
async fn large_requests_pass_like_under_plain() {
    const LARGE: u64 = 50_000;
    let lab = Lab::open(&policies(LARGE, "400d", "strict")).await;
    for round in 0..20 {
        // 32 % of the limit, by two regions.
        let caller = format!("two-{round}");
        assert!(lab.check(0, &caller, 8_000).await.allowed);
        time::sleep(Duration::from_millis(50)).await;
        assert!(lab.check(1, &caller, 8_000).await.allowed);
    }
    for at in 0..3 {
        // More than a region's share passes at the second attempt.
        let caller = format!("one-{at}");
        let refused = lab.check(at, &caller, 20_000).await;
        let wait = refused.retry_after_ms.expect("it will pass");
        assert!(!refused.allowed && wait <= TRANSFER_MS_MAX, "{refused:?}");
        eventually(SOON, "the next try passes", async || {
            time::sleep(Duration::from_millis(wait)).await;
            let next = lab.check(at, &caller, 20_000).await;
            ensure(next.allowed, || format!("{next:?}"))
        })
        .await;
    }
}

/// A client requests much once and does not come again. The units that moved for it are there for others.
#[tokio::test]
async fn units_that_moved_in_vain_are_found_again() {
    let lab = Lab::open(&policies(100, "400d", "strict")).await;
    for round in 0..12 {
        let caller = format!("c-{round}");
        for at in 0..3 {
            assert!(lab.check(at, &caller, 15).await.allowed);
        }
        // 55 are left, in each region some 18 of them.
        let (first, second) = (round % 3, (round + 1 + round / 6) % 3);
        time::sleep(Duration::from_millis(50)).await;
        let refused = lab.check(first, &caller, 55).await;
        let wait = refused.retry_after_ms.expect("it will pass");
        assert!(!refused.allowed && wait <= TRANSFER_MS_MAX, "{refused:?}");
        time::sleep(Duration::from_millis(40 * round as u64)).await;
        eventually(Duration::from_secs(5), "what is left passes", async || {
            let next = lab.check(second, &caller, 30).await;
            let wait = next.retry_after_ms.unwrap_or(0);
            assert!(wait <= TRANSFER_MS_MAX, "it would wait until the window ends: {next:?}");
            time::sleep(Duration::from_millis(wait)).await;
            ensure(next.allowed, || format!("{next:?}"))
        })
        .await;
    }
}

/// Without requests there is no traffic but heartbeats.
#[tokio::test]
async fn a_quiet_cluster_is_quiet() {
    let lab = Lab::open(&policies(1_000_000, "400d", "strict")).await;
    for caller in 0..30 {
        for at in 0..3 {
            assert!(lab.check(at, &format!("c-{caller}"), 1).await.allowed);
        }
    }
    let node = lab.nodes(0).next().expect("runs");
    let sent = async || -> Result<f64, String> {
        let all = node.metrics().await?;
        let sent = all.lines().filter(|line| {
            line.starts_with("tidegate_peer_bytes_total") && line.contains("direction=\"sent\"")
        });
        Ok(sent.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum())
    };
    eventually(Duration::from_secs(10), "only heartbeats are left", async || {
        let before = sent().await?;
        time::sleep(Duration::from_secs(2)).await;
        let more = sent().await? - before;
        // A frame a second to each of five peers.
        ensure(more < 2_000.0, || format!("{more} bytes in two seconds"))
    })
    .await;
}
