//! Secrets and stores: a region without a cluster keeps its secret in Redis, and contradictory settings are detected.

use std::{future::pending, path::Path, time::Duration};

use hyper::Method;
use redis::aio::MultiplexedConnection;
use tidegate_node::{
    config::NodeConfig,
    server::{Options, Server},
};
use tidegate_tests::{
    SOON, binary,
    cluster::wait_connected,
    ensure, eventually,
    redis_server::RedisServer,
    site::{Site, TestNode, store_with_long_timeout},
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
    site.write("other-secret", "ffeeddccbbaa99887766554433221100");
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
    site.write("other-secret", "ffeeddccbbaa99887766554433221100");
    let caller = [("api_key", "a")];
    let eu = site.spec("eu", "eu-0");
    let owner = site.serve_ready(&eu, &site.config_with(&eu, &[], &store)).await;
    assert!(owner.node.check(&caller, 60).await.allowed);

    let us = site.spec("us", "us-0");
    let rekeyed = site.spec("eu", "eu-1");
    let standalone = site.spec("eu", "eu-2");
    let other_secret =
        site.config_with(&rekeyed, &[], &store).replace("\"secret\"", "\"other-secret\"");
    let misconfigured = [
        (&us, site.config_with(&us, &[&eu], &store), "belongs to region `eu`"),
        (&rekeyed, other_secret, "different cluster secret"),
        (&standalone, site.config_alone(&standalone, &store), "has no [cluster]"),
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

async fn secret_in(redis: &mut MultiplexedConnection) -> Option<Vec<u8>> {
    redis::cmd("GET").arg("tidegate:{0}secret").query_async(redis).await.expect("answered")
}

/// Polls until there is a secret.
async fn wait_for_secret(redis: &mut MultiplexedConnection) -> Vec<u8> {
    for _ in 0..1_000 {
        if let Some(secret) = secret_in(redis).await {
            return secret;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("no secret in Redis");
}

#[tokio::test]
async fn a_wiped_redis_gets_the_secret_of_the_running_node() {
    let redis = RedisServer::start().await.expect("redis-server");
    let mut connection = redis.connection().await.expect("connected");
    let text = format!(
        "[listen]\nhttp = \"127.0.0.1:0\"\nadmin = \"127.0.0.1:0\"\n\
         [store]\nkind = \"redis\"\nurl = \"{}\"\n",
        redis.url()
    );
    let config = NodeConfig::parse(&text, Path::new("")).expect("right");
    let server = Server::bind(config, Options::default()).await.expect("listening");
    let node = tokio::spawn(server.run(pending(), async || pending().await));

    let before = wait_for_secret(&mut connection).await;
    redis::cmd("FLUSHALL").query_async::<()>(&mut connection).await.expect("wiped");
    assert_eq!(wait_for_secret(&mut connection).await, before);
    node.abort();
}
