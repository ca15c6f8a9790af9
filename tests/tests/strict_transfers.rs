//! Transfers of a `strict` quota between three regions with two nodes and a Redis each, and recovery cases that
//! `strict_operations` does not cover.

use std::time::Duration;

use hyper::Method;
use serde_json::json;
use tidegate_client::Decision;
use tidegate_tests::{
    SOON,
    cluster::{Cluster, ClusterBuilder},
    ensure, eventually,
    node::NodeClient,
};
use tokio::time;

const REGIONS: [&str; 3] = ["eu", "us", "ap"];
const QUOTA: u64 = 300;
/// The upper bound on the advised wait for a transfer. The wait follows the measured round trip, which grows on a busy
/// machine. Engine tests assert the exact value in virtual time.
const MAX_TRANSFER_MS: u64 = 2_000;

fn policies(quota: u64) -> String {
    format!(
        "[[policy]]\nname = \"api\"\nkey = [\"api_key\"]\n[[policy.limit]]\nname = \"quota\"\n\
         quota = {quota}\nwindow = \"400d\"\nscope = \"global\"\nconsistency = \"strict\"\n"
    )
}

/// A test cluster whose regions are addressed by index.
struct Fixture(Cluster);

impl Fixture {
    /// Starts all nodes and waits until every region admits checks.
    async fn open(policies: &str) -> Self {
        let fixture = Self(ClusterBuilder::new(&REGIONS, policies).redis(2).start().await);
        for at in 0..3 {
            fixture.admits(at, "warm").await;
        }
        fixture
    }

    fn nodes(&self, at: usize) -> impl Iterator<Item = &NodeClient> {
        self.0.nodes_in(REGIONS[at]).into_iter()
    }

    /// Waits until every node of a region admits a new caller. Returns the number of admissions.
    async fn admits(&self, at: usize, caller: &str) -> u64 {
        let mut admitted = 0;
        for node in self.nodes(at) {
            node.admits(&[("api_key", caller)], SOON).await;
            admitted += 1;
        }
        admitted
    }

    /// Checks that all regions together admit exactly this many more requests from caller `k`.
    async fn assert_left(&self, left: u64) {
        assert_eq!(self.0.spend_all(&[("api_key", "k")], left).await, left);
    }

    async fn check(&self, at: usize, caller: &str, cost: u64) -> Decision {
        self.nodes(at).next().expect("a node runs").check(&[("api_key", caller)], cost).await
    }
}

#[tokio::test]
async fn stores_are_restarted_and_wiped_one_after_the_other() {
    let mut fixture = Fixture::open(&policies(QUOTA)).await;
    let mut sum = 0;
    for at in 0..3 {
        sum += fixture.admits(at, "k").await;
    }
    for at in [0, 1, 2, 1, 0] {
        fixture.0.redis_mut(REGIONS[at]).kill_and_restart().await;
        // Try a caller unknown to the other regions, and one known to all.
        fixture.admits(at, &format!("new-{at}")).await;
        sum += fixture.admits(at, "k").await;
    }
    for region in REGIONS {
        fixture.0.redis(region).wipe().await;
    }
    for at in 0..3 {
        sum += fixture.admits(at, "k").await;
    }
    fixture.assert_left(QUOTA - sum).await;
}

#[tokio::test]
async fn an_old_dump_does_not_repeat_a_refund() {
    let mut fixture = Fixture::open(&policies(QUOTA)).await;
    let caller = [("api_key", "k")];
    let eu: Vec<_> = fixture.nodes(0).cloned().collect();
    let check = eu[0].check(&caller, 60).await;
    assert!(check.allowed);
    let window_id = check.limits[0].window_id;
    let back = json!({ "attributes": { "api_key": "k" }, "cost": 20, "window_id": window_id });
    let json = [("content-type", "application/json")];
    let response = eu[0].request(Method::POST, "/v1/refund", &json, back.to_string()).await;
    assert_eq!(response.status, 200, "{response:?}");
    fixture.0.redis("eu").command::<()>(&["SAVE"]).await.expect("saved");
    assert!(eu[1].check(&caller, 40).await.allowed);
    // 100 units were used, and 20 refunded. In the dump, only 60 were used.
    fixture.0.redis_mut("eu").kill_and_restart().await;
    let sum = fixture.admits(0, "k").await;
    fixture.assert_left(QUOTA - 80 - sum).await;
}

#[tokio::test]
async fn raised_quota_applies_immediately() {
    let fixture = Fixture::open(&policies(QUOTA)).await;
    fixture.assert_left(QUOTA).await;
    fixture.0.write_policies(&policies(2 * QUOTA));
    let mut more = 0;
    for at in 0..3 {
        more += fixture.admits(at, "k").await;
    }
    fixture.assert_left(QUOTA - more).await;
}

/// Units move to where they are needed, and back.
#[tokio::test]
async fn requests_larger_than_a_share_pass() {
    const LARGE: u64 = 50_000;
    let fixture = Fixture::open(&policies(LARGE)).await;
    for round in 0..20 {
        // Two regions together spend 32% of the quota.
        let caller = format!("two-{round}");
        assert!(fixture.check(0, &caller, 8_000).await.allowed);
        fixture.0.wait_for_usage(&[("api_key", &caller)], &[("eu", 8_000)]).await;
        assert!(fixture.check(1, &caller, 8_000).await.allowed);
    }
    for at in 0..3 {
        // More than a region's share passes at the second attempt.
        let caller = format!("one-{at}");
        let denied = fixture.check(at, &caller, 20_000).await;
        let wait = denied.retry_after_ms.expect("it will pass");
        assert!(!denied.allowed && wait <= MAX_TRANSFER_MS, "{denied:?}");
        eventually(SOON, "the next try passes", async || {
            time::sleep(Duration::from_millis(wait)).await;
            let next = fixture.check(at, &caller, 20_000).await;
            ensure(next.allowed, || format!("{next:?}"))
        })
        .await;
    }
}

/// A client makes one large request and never retries. The units transferred for it must remain available elsewhere.
#[tokio::test]
async fn unused_transfers_remain_spendable() {
    let fixture = Fixture::open(&policies(100)).await;
    for round in 0..12 {
        let caller = format!("c-{round}");
        for at in 0..3 {
            assert!(fixture.check(at, &caller, 15).await.allowed);
        }
        // 55 units are left, about 18 in each region.
        let (first, second) = (round % 3, (round + 1 + round / 6) % 3);
        fixture
            .0
            .wait_for_usage(&[("api_key", &caller)], &REGIONS.map(|region| (region, 15)))
            .await;
        let denied = fixture.check(first, &caller, 55).await;
        let wait = denied.retry_after_ms.expect("it will pass");
        assert!(!denied.allowed && wait <= MAX_TRANSFER_MS, "{denied:?}");
        time::sleep(Duration::from_millis(40 * round as u64)).await;
        eventually(SOON, "what is left passes", async || {
            let next = fixture.check(second, &caller, 30).await;
            let wait = next.retry_after_ms.unwrap_or(0);
            assert!(wait <= MAX_TRANSFER_MS, "it would wait until the window ends: {next:?}");
            time::sleep(Duration::from_millis(wait)).await;
            ensure(next.allowed, || format!("{next:?}"))
        })
        .await;
    }
}

#[tokio::test]
async fn idle_cluster_sends_only_heartbeats() {
    let fixture = Fixture::open(&policies(1_000_000)).await;
    for caller in 0..30 {
        for at in 0..3 {
            assert!(fixture.check(at, &format!("c-{caller}"), 1).await.allowed);
        }
    }
    let node = fixture.nodes(0).next().expect("runs");
    let sent = async || -> Result<f64, String> {
        let all = node.metrics().await?;
        let sent = all.lines().filter(|line| {
            line.starts_with("tidegate_peer_bytes_total") && line.contains("direction=\"sent\"")
        });
        Ok(sent.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum())
    };
    eventually(SOON, "only heartbeats are left", async || {
        let before = sent().await?;
        time::sleep(Duration::from_secs(2)).await;
        let more = sent().await? - before;
        // A frame a second to each of five peers.
        ensure(more < 2_000.0, || format!("{more} bytes in two seconds"))
    })
    .await;
}
