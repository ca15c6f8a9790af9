//! `strict` limits in regions whose stores are Redis Clusters, with callers on several servers. No window exceeds its
//! quantity while slots move and a server comes back empty. Afterwards the whole quantity is admitted again.

use std::{collections::BTreeMap, time::Duration};

use tidegate_tests::{
    dev::wait_connected,
    ensure, eventually,
    open_loop::{Flow, LoadResults, OpenLoopLoad},
    redis_cluster::RedisCluster,
    site::{Site, TestNode, TestNodeSpec},
};

/// How long the test waits for each event, on a busy machine.
const SOON: Duration = Duration::from_secs(60);
const QUANTITY: u64 = 20;
const CALLERS: u64 = 3;
/// The second limit is closed for a minute and a half where a store has lost it, unless other nodes restore it. The
/// second policy counts all callers together.
const POLICIES: &str = r#"
[[policy]]
name = "each"
key = ["api_key"]
[[policy.limit]]
name = "per-second"
quantity = 20
window = "1s"
scope = "global"
consistency = "strict"
[[policy.limit]]
name = "long"
quantity = 1000000
window = "400s"
scope = "global"
consistency = "strict"

[[policy]]
name = "all"
key = ["route"]
[[policy.limit]]
name = "two-seconds"
quantity = 1000
window = "2s"
scope = "global"
consistency = "strict"
"#;

pub(crate) fn serve(
    site: &Site,
    places: &[TestNodeSpec; 3],
    at: usize,
    cluster: &RedisCluster,
) -> TestNode {
    let seeds: Vec<_> = places.iter().filter(|other| other.node != places[at].node).collect();
    // Every check must reach the store, even if this machine is busy.
    let store = format!(
        "kind = \"redis\"\nurl = \"{}\"\ntimeout = \"2s\"\n[store.breaker]\np95 = \"off\"",
        cluster.url()
    );
    let config = site.config_with(&places[at], &seeds, &store);
    let regions = "regions = { eu = 1, us = 1 }";
    site.serve(&places[at], &format!("{config}{regions}\n"))
}

/// The admissions of all callers together, by window of a second.
fn seconds(results: &LoadResults) -> BTreeMap<u64, u64> {
    let mut seconds = BTreeMap::new();
    for (window, sum) in results.windows.iter().filter(|(_, sum)| sum.quantity == QUANTITY) {
        *seconds.entry(window.label).or_default() += sum.admitted;
    }
    seconds
}

/// Waits until three windows that begin from now on have admitted nearly their whole quantity.
async fn until_normal(load: &OpenLoopLoad, after: &str) {
    let before = seconds(&load.results()).last_key_value().map_or(0, |(label, _)| *label);
    eventually(SOON, &format!("all is admitted after {after}"), async || {
        let seconds = seconds(&load.results());
        let since: Vec<_> = seconds.range(before + 1..).map(|(_, admitted)| *admitted).collect();
        let full =
            since.iter().filter(|admitted| **admitted >= CALLERS * QUANTITY * 9 / 10).count();
        ensure(full >= 3, || format!("{since:?}"))
    })
    .await;
}

#[tokio::test]
async fn a_node_that_joins_its_region_admits_as_soon_as_it_is_ready() {
    let (eu, us) = (RedisCluster::start(3, 0).await, RedisCluster::start(3, 0).await);
    let site = Site::new(POLICIES);
    let places = [("eu", "eu-0"), ("eu", "eu-1"), ("us", "us-0")].map(|(r, n)| site.place(r, n));
    let running = [serve(&site, &places, 0, &eu), serve(&site, &places, 2, &us)];
    let caller = [("api_key", "k"), ("route", "/")];
    eventually(SOON, "the region is open", async || {
        let check = running[0].node.try_check(&caller).await?;
        ensure(check.allowed, || format!("{check:?}"))
    })
    .await;

    let joining = serve(&site, &places, 1, &eu);
    joining.node.ready(SOON).await;
    let first = joining.node.check(&caller, 1).await;
    assert!(first.allowed, "{first:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_window_is_over_while_slots_move_and_a_server_comes_back_empty() {
    let mut eu = RedisCluster::start(3, 0).await;
    let us = RedisCluster::start(3, 0).await;
    let site = Site::new(POLICIES);
    let places = [("eu", "eu-0"), ("eu", "eu-1"), ("us", "us-0")].map(|(r, n)| site.place(r, n));
    let nodes = [&eu, &eu, &us];
    let nodes = [0, 1, 2].map(|at| serve(&site, &places, at, nodes[at]));
    for served in &nodes {
        served.node.ready(SOON).await;
    }
    wait_connected(nodes.iter().map(|served| &served.node), SOON).await;
    let flows: Vec<_> = (0..CALLERS)
        .map(|caller| Flow {
            route: "/".into(),
            api_key: format!("k{caller}"),
            per_second: 3.0 * QUANTITY as f64,
        })
        .collect();
    let load = OpenLoopLoad::start(nodes.iter().map(|served| &served.node), &flows, 1);
    until_normal(&load, "the start").await;

    let mut moved = 0;
    for from in [0, 1, 2] {
        for slot in eu.slots_of("tidegate", from).await {
            // Most slots have only a marker.
            if moved < 40 || slot % 16 == 0 {
                eu.move_slot(slot, from, (from + 1) % 3).await;
                moved += 1;
            }
        }
    }
    eu.agree().await;
    until_normal(&load, "slots have moved").await;

    for at in 0..3 {
        eu.server_mut(at).kill().expect("killed");
        eu.server_mut(at).restart().await.expect("restarted");
        eu.agree().await;
    }
    until_normal(&load, "servers came back empty").await;
    // New callers pass as well, in slots that were never used.
    for caller in 0..10 {
        let key = format!("new-{caller}");
        let attributes = [("api_key", &*key), ("route", &*key)];
        for served in &nodes {
            eventually(SOON, "a new caller is admitted", async || {
                let check = served.node.try_check(&attributes).await?;
                ensure(check.allowed && !check.degraded, || format!("{key}: {check:?}"))
            })
            .await;
        }
    }

    let results = load.stop().await;
    let over = results.over(0);
    assert!(over.is_empty(), "of {} windows {over:?}", results.windows.len());
    assert_eq!(results.degraded.1, 0, "nothing is admitted without the store");
    assert_eq!(results.errors, 0, "{:?}", results.first_error);
    for served in nodes {
        served.stop().await;
    }
}
