//! Store clocks that are off, or jump, by minutes. Cluster time must not follow any single store.

use std::time::Duration;

use tidegate_tests::{
    SOON,
    cluster::{Cluster, ClusterBuilder},
    ensure, eventually,
    node::NodeClient,
    site::{Site, store_with_long_timeout},
    skewed_redis::SkewedRedis,
};
use tokio::time::{MissedTickBehavior, interval};

const QUOTA: u64 = 60;
/// Longer than a window, so a node that followed the jump would start a new one.
const STEP: i64 = 400;
const WINDOW: i64 = 300;
/// How far into a window a test begins, in seconds.
const INTO: i64 = 60;
const POLICIES: &str = r#"
[[policy]]
name = "api"
key = ["api_key"]
[[policy.limit]]
name = "some-minutes"
quota = 60
window = "300s"
scope = "global"
"#;
const KEY: [(&str, &str); 1] = [("api_key", "k")];
const REGIONS: [&str; 3] = ["eu", "us", "ap"];

/// Initial store clock offsets in seconds. Large enough that a node's reported skew changes once it has heard from the
/// others.
const APART: [i64; 3] = [9, 0, -9];

/// Three regions with a node and a Redis each, early in a window.
struct Fixture {
    cluster: Cluster,
    stores: Vec<SkewedRedis>,
    /// How many seconds the correct time is ahead of the machine's.
    right: i64,
}

impl Fixture {
    /// Starts the nodes, with stores that are this number of seconds ahead.
    async fn start(ahead: [i64; 3]) -> Self {
        let mut stores = Vec::new();
        for _ in REGIONS {
            stores.push(SkewedRedis::start().await.expect("a Redis starts"));
        }
        // Start early in a window so that no test crosses a boundary, whatever a node's clock shows before it syncs.
        let right = INTO - stores[0].true_time().await % WINDOW;
        for (store, ahead) in stores.iter().zip(ahead) {
            store.set_ahead(right + ahead).await;
        }
        let mut builder = ClusterBuilder::new(&REGIONS, POLICIES);
        for (region, store) in REGIONS.into_iter().zip(&stores) {
            builder = builder.store(region, 1, &store_with_long_timeout(&store.url()));
        }
        let fixture = Self { cluster: builder.start().await, stores, right };
        // A node follows its own store's clock until it hears from the others.
        for (region, ahead) in ahead.into_iter().enumerate() {
            fixture.wait_for_skew(region, ahead).await;
        }
        fixture
    }

    fn node(&self, region: usize) -> &NodeClient {
        self.cluster.nodes_in(REGIONS[region])[0]
    }

    async fn set(&self, region: usize, ahead: i64) {
        self.stores[region].set_ahead(self.right + ahead).await;
    }

    /// Spends `times` units in a region, asserting that all land in the given window.
    async fn spend(&self, region: usize, times: u64, window_id: u64) {
        for _ in 0..times {
            let check = self.node(region).check(&KEY, 1).await;
            assert_eq!((check.allowed, check.limits[0].window_id), (true, window_id), "{check:?}");
            assert!(!check.degraded, "{check:?}");
        }
    }

    /// Waits until every node reports the given per-region usage.
    async fn agree(&self, used: [u64; 3]) {
        let by_region: Vec<_> = REGIONS.into_iter().zip(used).collect();
        self.cluster.wait_for_usage(&KEY, &by_region).await;
    }

    /// Waits until a node reports that its store's clock is off by about this number of seconds.
    async fn wait_for_skew(&self, region: usize, seconds: i64) {
        let node = self.node(region);
        eventually(SOON, &format!("{} is off by {seconds} s", node.name), async || {
            let off = node.metric("tidegate_clock_skew_seconds").await?;
            let alarm = node.metric("tidegate_clock_alarm").await?;
            let is_so = (off - seconds as f64).abs() < 2.0 && (alarm == 1.0) == (seconds != 0);
            ensure(is_so, || format!("{off} s, alarm {alarm}"))
        })
        .await;
    }

    /// Checks that exactly the rest of the quota is left, and stops the nodes.
    async fn spend_the_rest(self, spent: u64, window_id: u64) {
        self.spend(1, QUOTA - spent, window_id).await;
        for node in self.cluster.nodes() {
            eventually(SOON, "every node counts the whole quota", async || {
                let used = node.used(&KEY).await?;
                ensure(used == QUOTA, || format!("{} reports {used}", node.name))
            })
            .await;
            assert!(!node.check(&KEY, 1).await.allowed, "{}", node.name);
        }
        self.cluster.stop().await;
    }
}

#[tokio::test]
async fn store_clock_jump_does_not_start_new_window() {
    let fixture = Fixture::start(APART).await;
    let window_id = fixture.node(0).check(&KEY, 1).await.limits[0].window_id;
    fixture.spend(0, 4, window_id).await;
    fixture.spend(1, 5, window_id).await;
    fixture.spend(2, 5, window_id).await;
    fixture.agree([5, 5, 5]).await;
    let window_retries = async |region: usize| {
        fixture.node(region).metric("tidegate_window_retries_total").await.expect("it is there")
    };
    let mut used = [5, 5, 5];
    for (region, step) in [(0, STEP), (2, -STEP)] {
        for ahead in [APART[region] + step, APART[region]] {
            fixture.set(region, ahead).await;
            fixture.spend(region, 5, window_id).await;
            used[region] += 5;
            fixture.agree(used).await;
            fixture.wait_for_skew(region, ahead).await;
        }
    }
    // A node also reads the store's clock once a second, and may do so between a step and the next check.
    assert!(
        window_retries(0).await + window_retries(2).await > 0.0,
        "no check has noticed a new time"
    );
    fixture.spend_the_rest(35, window_id).await;
}

#[tokio::test]
async fn a_store_that_is_minutes_ahead_does_not_move_cluster_time() {
    let mut fixture = Fixture::start([STEP, 0, -9]).await;
    let window_id = fixture.node(1).check(&KEY, 1).await.limits[0].window_id;
    fixture.spend(1, 4, window_id).await;
    fixture.spend(0, 5, window_id).await;
    fixture.agree([5, 5, 0]).await;

    // A node in another region restarts and has not yet received its peers' clock readings.
    fixture.cluster.restart("ap-0").await;
    fixture.cluster.wait_connected().await;
    fixture.spend(2, 5, window_id).await;
    fixture.agree([5, 5, 5]).await;
    fixture.spend_the_rest(15, window_id).await;
}

/// A replica whose clock is behind takes over, or the clock is corrected.
#[tokio::test]
async fn admits_compliant_caller_across_clock_jumps() {
    const ALGORITHMS: [&str; 3] = ["token-bucket", "leaky-bucket", "sliding-log"];
    let policy = |algorithm: &str| {
        format!(
            "[[policy]]\nname = \"{algorithm}\"\nmatch = {{ route = \"/{algorithm}\" }}\n\
             key = [\"api_key\"]\non_store_failure = \"closed\"\n[[policy.limit]]\n\
             name = \"limit\"\nquota = 10\nwindow = \"1s\"\nalgorithm = \"{algorithm}\"\n"
        )
    };
    let site = Site::new(&ALGORITHMS.map(policy).concat());
    let redis = SkewedRedis::start().await.expect("a Redis starts");
    let spec = site.spec("eu", "eu-0");
    let store = store_with_long_timeout(&redis.url());
    let served = site.serve_ready(&spec, &site.config_alone(&spec, &store)).await;

    // Half of what the limits allow.
    let mut pause = interval(Duration::from_millis(200));
    pause.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for ahead in [0, -20, 0, 20, 0, -36_000] {
        redis.set_ahead(ahead).await;
        for _ in 0..6 {
            pause.tick().await;
            for algorithm in ALGORITHMS {
                let route = format!("/{algorithm}");
                let check = served.node.check(&[("api_key", "k"), ("route", &route)], 1).await;
                assert!(check.allowed && !check.degraded, "{ahead} s ahead: {check:?}");
            }
        }
        // After a step back the alarm stays on until the clock reaches its former time.
        if ahead != 0 {
            eventually(SOON, "there is an alarm", async || {
                let alarm = served.node.metric("tidegate_clock_alarm").await?;
                ensure(alarm == 1.0, || format!("{ahead} s ahead, alarm {alarm}"))
            })
            .await;
        }
    }
    served.stop().await;
}
