//! Secrets and stores: a region without a cluster keeps its secret in Redis, and contradictory settings are detected.

use std::{future::pending, path::Path, time::Duration};

use redis::aio::MultiplexedConnection;
use tidegate_node::{
    config::NodeConfig,
    server::{Options, Server},
};
use tidegate_tests::{
    SOON,
    cluster::wait_connected,
    ensure, eventually,
    redis_server::RedisServer,
    site::{Site, TestNode},
};

const POLICIES: &str = r#"
[[policy]]
name = "all"
key = ["api_key"]
[[policy.limit]]
name = "quota"
quantity = 100
window = "400d"
scope = "global"
"#;

/// Waits until a node's metric has this value, and as many of its reasons in `/readyz` have both words.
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
async fn regions_with_different_secrets_stay_apart_until_they_have_the_same() {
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
    let log = eu.process.log();
    assert!(log.contains("us/us-0 and eu/eu-0 have different secrets"), "{log}");
    eu.stop().await;
    us.stop().await;
}

#[tokio::test]
async fn regions_that_share_a_store_are_reported_until_each_has_its_own_namespace() {
    let redis = RedisServer::start().await.unwrap();
    let store = format!("kind = \"redis\"\nurl = \"{}\"", redis.url());
    let own = format!("{store}\nnamespace = \"us\"");
    let site = Site::new(POLICIES);
    let (eu, us) = (site.spec("eu", "eu-0"), site.spec("us", "us-0"));
    let (shared, apart) =
        (site.config_with(&us, &[&eu], &store), site.config_with(&us, &[&eu], &own));
    let eu = site.serve(&eu, &site.config_with(&eu, &[], &store));
    let other = site.serve(&us, &shared);
    let metric = "tidegate_store_shared";
    reports(&eu, metric, 1.0, 1, ["us/us-0", "`store.namespace`"]).await;
    reports(&other, metric, 1.0, 1, ["eu/eu-0", "`store.namespace`"]).await;

    other.stop().await;
    let us = site.serve_ready(&us, &apart).await;
    wait_connected([&eu.node, &us.node]).await;
    reports(&eu, metric, 0.0, 0, ["us/us-0", ""]).await;
    eu.stop().await;
    us.stop().await;
}

async fn secret_in(redis: &mut MultiplexedConnection) -> Option<Vec<u8>> {
    redis::cmd("GET").arg("tidegate:{0}secret").query_async(redis).await.expect("answered")
}

/// Polls until there is a secret.
async fn until_there_is_one(redis: &mut MultiplexedConnection) -> Vec<u8> {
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

    let before = until_there_is_one(&mut connection).await;
    redis::cmd("FLUSHALL").query_async::<()>(&mut connection).await.expect("wiped");
    assert_eq!(until_there_is_one(&mut connection).await, before);
    node.abort();
}
