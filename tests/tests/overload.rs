//! Store overload: load is shed from the flow that causes it, with a clear reason, and counted. Floods from denied callers never reach
//! the store.

use std::ops::Range;

use hyper::Method;
use serde_json::{Value, json};
use tidegate_tests::{
    SOON, cluster::ClusterBuilder, ensure, eventually, node::NodeClient, redis_server::RedisServer,
    site::Site,
};
use tokio::{task::JoinSet, time::Instant};

const POLICIES: &str = r#"
[[policy]]
name = "degrade"
match = { route = "/degrade" }
key = ["api_key"]
on_store_failure = "degrade"
[[policy.limit]]
name = "quota"
quota = 1000
window = "400d"

[[policy]]
name = "closed"
match = { route = "/closed" }
key = ["api_key"]
on_store_failure = "closed"
[[policy.limit]]
name = "quota"
quota = 1000
window = "400d"
"#;
const DEGRADE: [(&str, &str); 2] = [("api_key", "k"), ("route", "/degrade")];
const CALLS: &str = "tidegate_store_calls";
const SHED: &str = r#"tidegate_store_errors_total{kind="overload"}"#;

#[tokio::test]
async fn flood_is_shed_and_billed_while_other_flows_wait_for_redis() {
    // Sliding logs are expensive, so at most 80 checks fill the window and the rest have to queue.
    let logs = "window = '1h'\nalgorithm = 'sliding-log'\nscope = 'region'";
    let site = Site::new(&POLICIES.replace("window = \"400d\"", logs));
    let spec = site.spec("eu", "eu-0");
    let redis = RedisServer::start().await.unwrap();
    let store = format!(
        "kind = \"redis\"\nurl = \"{}\"\ntimeout = \"5s\"\nmax_calls = 100\n[store.breaker]\np95 = \"off\"",
        redis.url()
    );
    let served = site.serve_ready(&spec, &site.config_alone(&spec, &store)).await;
    let node = &served.node;
    let send = |route: &'static str, callers: Range<usize>| -> JoinSet<_> {
        let check = |n| {
            let node = node.clone();
            let key = format!("k{n}");
            async move { node.check(&[("api_key", &key), ("route", route)], 1).await.reason }
        };
        callers.map(check).collect()
    };
    assert_eq!(send("/degrade", 200..202).join_all().await, [None, None]);

    redis.pause().unwrap();
    let flood = send("/degrade", 0..126);
    node.metric_reaches(SHED, 26.0).await;

    // Another policy's callers, and the flooded policy's regulars, displace the flood.
    let others = [send("/closed", 300..302), send("/degrade", 200..202)];
    node.metric_reaches(SHED, 30.0).await;
    redis.resume().unwrap();

    for checks in others {
        assert!(checks.join_all().await.iter().all(Option::is_none));
    }
    let reasons: Vec<_> = flood.join_all().await.into_iter().flatten().collect();
    assert_eq!(reasons, ["overload"; 30]);
    assert_eq!(node.metric("tidegate_breaker_state").await, Ok(0.0), "it has not failed");
    eventually(SOON, "every admission is charged once", async || {
        for key in (0..126).map(|n| format!("k{n}")) {
            let used = node.used(&[("api_key", &key), ("route", "/degrade")]).await?;
            ensure(used == 1, || format!("{used} of {key}"))?;
        }
        let calls = node.metric(CALLS).await?;
        ensure(calls == 0.0, || format!("{calls} calls still wait for the store"))
    })
    .await;
    served.stop().await;
}

/// Builds a batch of `/closed` checks that cycles through `callers` callers.
fn batch_of(checks: usize, callers: usize) -> Value {
    let attributes = |n| json!({ "api_key": format!("b{}", n % callers), "route": "/closed" });
    (0..checks).map(|n| json!({ "attributes": attributes(n) })).collect()
}

/// How many results of a batch have this reason.
fn count(response: &Value, reason: &Value) -> usize {
    let results = response["results"].as_array().expect("results");
    results.iter().filter(|result| result["reason"] == *reason).count()
}

#[tokio::test]
async fn denies_over_limit_callers_from_memory_until_refund() {
    let policies = POLICIES.replace("quota = 1000", "quota = 1");
    let region = ClusterBuilder::new(&["eu"], &policies).redis(2).start().await;
    let node = region.node("eu-0");
    let sibling = region.node("eu-1");
    let calls =
        async || node.metric(r#"rate_limit_store_seconds_count{op="check"}"#).await.unwrap();
    let mut denied = 0;
    for _ in 0..3 {
        denied += count(&node.batch(&batch_of(1_000, 10)).await.json(), &"limit".into());
    }
    let counted = node.metric(r#"rate_limit_exceeded_total{policy="closed",limit="quota"}"#).await;
    assert_eq!((denied, counted), (2_990, Ok(2_990.0)));

    // A cached denial lasts half a second, which a large batch outlasts on a busy machine.
    eventually(SOON, "a batch needs no call", async || {
        let before = calls().await;
        let denied = count(&node.batch(&batch_of(100, 10)).await.json(), &"limit".into());
        let calls = calls().await - before;
        ensure(denied == 100 && calls == 0.0, || format!("{denied} denials in {calls} calls"))
    })
    .await;

    let caller = [("api_key", "b0"), ("route", "/closed")];
    let (before, started) = (calls().await, Instant::now());
    assert_eq!(node.spend(&caller, 100).await, 0);
    let (calls, seconds) = (calls().await - before, started.elapsed().as_secs_f64());
    assert!(calls <= 3.0 + 5.0 * seconds, "{calls} calls in {seconds} s");

    let refund = async |through: &NodeClient| {
        let window_id = node.check_raw(&caller, 1).await.json()["limits"][0]["window_id"].take();
        let attributes = json!({ "api_key": "b0", "route": "/closed" });
        let body =
            json!({ "attributes": attributes, "cost": 1, "window_id": window_id }).to_string();
        assert_eq!(through.request(Method::POST, "/v1/refund", &[], body).await.status, 200);
    };
    refund(node).await;
    assert_eq!(node.spend(&caller, 5).await, 1, "this node's refund shows at once");
    refund(sibling).await;
    node.admits(&caller, SOON).await;
}

#[tokio::test]
async fn timed_out_checks_get_a_decision_and_are_charged_once() {
    let site = Site::new(POLICIES);
    let spec = site.spec("eu", "eu-0");
    let redis = RedisServer::start().await.unwrap();
    // Keep the breaker closed so that every check waits for the store. Its failure ratio needs at least 50 calls.
    let store = format!(
        "kind = \"redis\"\nurl = \"{}\"\ntimeout = \"200ms\"\n[store.breaker]\np95 = \"off\"\n\
         consecutive_failures = 1000000",
        redis.url()
    );
    let config = site.config_alone(&spec, &store);
    let config = config.replace("deadline = \"10s\"", "deadline = \"300ms\"");
    let served = site.serve_ready(&spec, &config).await;
    let node = &served.node;
    node.admits(&[("api_key", "other"), ("route", "/degrade")], SOON).await;
    assert!(node.check(&DEGRADE, 1).await.allowed);

    // Checks for one caller queue behind each other, and two calls exceed the deadline.
    redis.pause().unwrap();
    let mut checks = JoinSet::new();
    for n in 0..20 {
        let node = node.clone();
        checks.spawn(async move {
            if n == 0 {
                let body = r#"{"attributes":{"api_key":"k","route":"/degrade"}}"#;
                let key = [("idempotency-key", "order-1")];
                let response = node.request(Method::POST, "/v1/check", &key, body).await.json();
                assert_eq!(
                    (&response["allowed"], &response["degraded"]),
                    (&true.into(), &true.into())
                );
            } else {
                let check = node.check(&DEGRADE, 1).await;
                assert!(check.allowed && check.degraded, "{check:?}");
            }
        });
    }
    checks.join_all().await;
    redis.resume().unwrap();
    eventually(SOON, "each check is charged once", async || {
        let used = node.used(&DEGRADE).await?;
        ensure(used == 21, || format!("{used} are used"))
    })
    .await;
    served.stop().await;
}

#[tokio::test]
async fn full_memory_store_applies_on_store_failure_to_new_keys() {
    let site = Site::new(POLICIES);
    let spec = site.spec("eu", "eu-0");
    let config = site.config_alone(&spec, "kind = \"memory\"\nmax_records = 64");
    let served = site.serve_ready(&spec, &config).await;
    let node = &served.node;
    let existing = [("api_key", "existing"), ("route", "/closed")];
    assert!(node.check(&existing, 1).await.allowed);
    let mut taken = 1;
    let mut full = 0;
    for n in 0..300 {
        let key = format!("k{n}");
        let check = node.check(&[("api_key", &key), ("route", "/closed")], 1).await;
        assert_eq!(check.allowed, !check.degraded, "{check:?}");
        if check.degraded {
            assert_eq!(check.reason.as_deref(), Some("store_unavailable"));
            full += 1;
        } else {
            taken += 1;
        }
    }
    assert!(full > 0 && taken <= 64, "{taken} taken, {full} full");
    let check = node.check(&existing, 1).await;
    assert!(check.allowed && !check.degraded, "live keys stay: {check:?}");
    assert_eq!(
        node.metric(r#"tidegate_store_errors_total{kind="full"}"#).await,
        Ok(f64::from(full))
    );
    // The problem that `status` reports has a similar line of its own.
    let log = served.process.wait_for_log("such checks fall back").await;
    assert_eq!(log.matches("such checks fall back").count(), 1, "one line for all of them: {log}");
    assert_eq!(node.readyz().await.unwrap().0, 200);
    served.stop().await;
}
