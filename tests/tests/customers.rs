//! Burst, login and spray traffic across three distant regions, each with two nodes and a Redis.
//!
//! The simulator tests assert exact numbers. These tests retry with a new caller, since a link can look partitioned on
//! a busy machine.

use std::time::Duration;

use tidegate_core::time::Micros;
use tidegate_tests::{
    SOON,
    cluster::{Cluster, ClusterBuilder},
    customers::{Customer, CustomerTrial, REGIONS, play},
    ensure, eventually,
};

const WAITING: &str = "consistency = 'strict', wait = '5s'";

async fn start(trials: &[CustomerTrial]) -> Cluster {
    let file: String = trials.iter().map(|trial| &*trial.policy).collect();
    ClusterBuilder::new(&REGIONS, &file).redis(2).far_apart().start().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_redis_a_burst_waits_and_units_follow_a_login() {
    let customers = [
        (Customer::Bursts, 2, format!("quota = 60, {WAITING}")),
        (Customer::Bursts, 1, format!("quota = 30, {WAITING}")),
        (Customer::Bursts, 0, format!("quota = 30, {WAITING}")),
        (Customer::LogsIn, 2, "quota = 5, consistency = 'strict'".into()),
        (Customer::LogsIn, 0, format!("quota = 1, {WAITING}")),
        (Customer::LogsIn, 1, format!("quota = 1, {WAITING}")),
    ];
    let trial = |(number, (customer, home, limit)): (usize, &(_, _, String))| {
        let limit = format!("window = '100d', {limit}");
        let delay = Micros::from_millis(300);
        CustomerTrial::new(number, *customer, *home, &limit, delay.times(number as u64))
    };
    let trials: Vec<_> = customers.iter().enumerate().map(trial).collect();
    let cluster = start(&trials).await;
    for node in cluster.nodes() {
        node.admits(&[("route", "/0"), ("api_key", &node.name)], SOON).await;
    }
    let mut attempt = 0;
    eventually(SOON, "every request passes at the first try", async || {
        attempt += 1;
        let outcomes = play(&cluster, &trials, &format!("k{attempt}")).await;
        let has_passed = outcomes.iter().all(|got| got.admitted == [got.due] && got.retried == 0);
        ensure(has_passed, || format!("{outcomes:?}"))
    })
    .await;
    cluster
        .node("ap-0")
        .metric_reaches("tidegate_waited_checks_total{result=\"allowed\"}", 1.0)
        .await;

    // The quota is exhausted, so every region says to retry at the end of the window.
    let api_key = format!("k{attempt}");
    for node in cluster.nodes() {
        eventually(SOON, &format!("{} refuses for good", node.name), async || {
            let check = node.check(&[("route", "/0"), ("api_key", &api_key)], 1).await;
            assert!(!check.allowed);
            let is_final = check.reason.as_deref() == Some("limit");
            ensure(is_final && check.retry_after_ms == check.reset_after_ms, || {
                format!("{check:?}")
            })
        })
        .await;
    }

    // A batched check doesn't wait, and reports why it was denied.
    let large =
        serde_json::json!({ "attributes": { "route": "/0", "api_key": "batch" }, "cost": 50 });
    let response = cluster.node("eu-0").batch(&serde_json::json!([large])).await.text();
    assert!(
        response.contains(r#""remaining":60"#) && response.contains("quota_elsewhere"),
        "{response}"
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_redis_a_spray_is_limited_to_regional_shares() {
    let trials =
        [CustomerTrial::new(0, Customer::Sprays, 0, "quota = 3, window = '2s'", Micros::ZERO)];
    let cluster = start(&trials).await;
    let mut attempt = 0;
    eventually(SOON + Duration::from_secs(30), "most windows keep the limit", async || {
        attempt += 1;
        let outcome = play(&cluster, &trials, &format!("k{attempt}")).await.remove(0);
        // Without shares, it is 300 %.
        ensure(outcome.percent() <= 160.0, || format!("{outcome:?}"))
    })
    .await;
    cluster.stop().await;
}
