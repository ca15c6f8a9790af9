//! The secret: the TLS that nodes derive from it, and settings that contradict it.

use hyper::Method;
use tidegate_tests::{
    SOON, binary,
    cluster::{wait_connected, wait_for_usage},
    ensure, eventually,
    redis_server::RedisServer,
    site::{Site, TestNode, store_with_long_timeout, with_derived_certificates},
};

const POLICIES: &str = r#"
[[policy]]
name = "all"
key = ["api_key"]
[[policy.limit]]
name = "quota"
quota = 100
window = "400d"
scope = "global"
"#;

/// Waits until `metric` equals `value` and exactly `reasons` entries in `/readyz` contain both `words`.
async fn reports(served: &TestNode, metric: &str, value: f64, reasons: usize, words: [&str; 2]) {
    let node = &served.node;
    eventually(SOON, &format!("{} reports {metric} {value}", node.name), async || {
        let found = node.metric(&format!("{metric} ")).await?;
        let (status, body) = node.readyz().await?;
        let all = body["reasons"].as_array().into_iter().flatten().map(ToString::to_string);
        let named = all.filter(|reason| words.iter().all(|word| reason.contains(word))).count();
        ensure((status, found, named) == (200, value, reasons), || format!("{found} {body}"))
    })
    .await;
}

#[tokio::test]
async fn regions_do_not_connect_until_secrets_match() {
    let site = Site::new(POLICIES);
    site.write("other-secret", &"f".repeat(64));
    let (eu, us) = (site.spec("eu", "eu-0"), site.spec("us", "us-0"));
    let right = site.config(&us, &[&eu]);
    let wrong = right.replace("\"secret\"", "\"other-secret\"");
    let eu = site.serve(&eu, &site.config(&eu, &[]));
    let other = site.serve(&us, &wrong);
    let metric = "tidegate_secrets_agree";
    let words = ["has a different secret", "`cluster.secret_file`"];
    reports(&eu, metric, 0.0, 1, words).await;
    reports(&other, metric, 0.0, 1, words).await;
    let (_, ready) = eu.node.readyz().await.unwrap();
    assert_ne!(ready["peers"]["us"], "connected", "{ready}");

    other.stop().await;
    let us = site.serve_ready(&us, &right).await;
    wait_connected([&eu.node, &us.node]).await;
    reports(&eu, metric, 1.0, 0, words).await;
    eu.process.wait_for_log("us/us-0 and eu/eu-0 have different secrets").await;
    eu.stop().await;
    us.stop().await;
}

/// Waits until a node rejects its store, and checks that it tells operators and load balancers.
async fn assert_rejects_store(served: &TestNode, expected: &str) {
    let node = &served.node;
    node.metric_reaches("tidegate_store_rejected ", 1.0).await;
    node.accepts(SOON).await;

    let (status, body) = node.readyz().await.expect("the node responds");
    let reasons = body["reasons"].to_string();
    assert_eq!(status, 503);
    assert!(reasons.contains(expected) && reasons.contains("`store.namespace`"), "{reasons}");
    assert_eq!(node.request(Method::GET, "/readyz", &[], "").await.status, 503);
    assert_eq!(node.check_raw(&[("api_key", "a")], 1).await.status, 503);

    eventually(SOON, "the node logs an error", async || {
        let log = served.process.log();
        ensure(log.lines().any(|line| line.contains("ERROR") && line.contains(expected)), || log)
    })
    .await;
}

#[tokio::test]
async fn nodes_reject_the_store_of_another_region_or_secret() {
    let redis = RedisServer::start().await.unwrap();
    let store = store_with_long_timeout(&redis.url());
    let site = Site::new(POLICIES);
    site.write("other-secret", &"f".repeat(64));
    let caller = [("api_key", "a")];
    let (eu, us) = (site.spec("eu", "eu-0"), site.spec("us", "us-0"));
    let owner = site.serve_ready(&eu, &site.config_with(&eu, &[], &store)).await;
    assert!(owner.node.check(&caller, 60).await.allowed);

    let rekeyed = site.spec("eu", "eu-1");
    let other_secret =
        site.config_with(&rekeyed, &[], &store).replace("\"secret\"", "\"other-secret\"");
    let misconfigured = [
        (&us, site.config_with(&us, &[&eu], &store), "belongs to region `eu`"),
        (&rekeyed, other_secret, "different cluster secret"),
    ];
    let running = misconfigured.map(|(spec, config, expected)| {
        let file = site.write("check.toml", &config);
        let output = binary::run(["store", "check", "--config", file.to_str().unwrap()]);
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.code() == Some(3) && report.contains(expected), "{report}");

        (site.serve(spec, &config.replace("[listen]", "[listen]\nhealth = true")), expected)
    });
    for (served, expected) in running {
        assert_rejects_store(&served, expected).await;
        served.stop().await;
    }

    let separate = format!("{store}\nnamespace = \"us\"");
    let corrected = site.serve_ready(&us, &site.config_with(&us, &[&eu], &separate)).await;
    wait_connected([&owner.node, &corrected.node]).await;
    assert!(corrected.node.check(&caller, 1).await.allowed);
    eventually(SOON, "the usage is counted once", async || {
        let used = owner.node.used(&caller).await?;
        ensure(used == 61, || used.to_string())
    })
    .await;
    owner.stop().await;
    corrected.stop().await;
}

#[tokio::test]
async fn an_own_ca_locks_out_a_leaked_secret_and_keeps_usage() {
    let redis = RedisServer::start().await.unwrap();
    let site = Site::new(POLICIES);
    let caller = [("api_key", "a")];
    let (eu, us, thief) =
        (site.spec("eu", "eu-0"), site.spec("us", "us-0"), site.spec("us", "us-1"));
    let store = |name| format!("{}\nnamespace = \"{name}\"", store_with_long_timeout(&redis.url()));
    let eu_config = site.config_with(&eu, &[&us], &store("eu"));
    let us_config = site.config_with(&us, &[&eu], &store("us"));

    let first = site.serve_ready(&eu, &with_derived_certificates(&eu_config)).await;
    let second = site.serve_ready(&us, &with_derived_certificates(&us_config)).await;
    assert!(first.node.check(&caller, 60).await.allowed);
    wait_for_usage([&second.node], &caller, &[("eu", 60)]).await;

    // Halfway through the switch, the regions are partitioned and say why.
    first.stop().await;
    let first = site.serve_ready(&eu, &eu_config).await;
    wait_for_reason(&first, "different secret or CA").await;
    assert!(second.node.check(&caller, 5).await.allowed);
    second.stop().await;
    let second = site.serve_ready(&us, &us_config).await;
    wait_for_usage([&first.node, &second.node], &caller, &[("eu", 60), ("us", 5)]).await;

    let thief = site.serve(&thief, &with_derived_certificates(&site.config(&thief, &[&eu, &us])));
    wait_for_reason(&thief, "different secret or CA").await;
    thief.node.accepts(SOON).await;
    assert_eq!(thief.node.used(&caller).await, Ok(0));
}

async fn wait_for_reason(served: &TestNode, reason: &str) {
    eventually(SOON, reason, async || {
        let reasons = served.node.readyz().await?.1["reasons"].to_string();
        ensure(reasons.contains(reason), || reasons)
    })
    .await;
}
