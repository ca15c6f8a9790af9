//! The smallest deployment: a region, a Redis URL, policies and a secret.

use serde_json::Value;
use tidegate_tests::{
    SOON, binary,
    cluster::wait_for_usage,
    ensure, eventually,
    redis_server::RedisServer,
    site::{Site, TestNode, store_with_long_timeout, with_derived_certificates},
};

const POLICIES: &str = r#"
[[policy]]
name = "prepaid"
key = ["api_key"]
match = { api_key = "**" }
limit = [{ name = "credits", quota = 10, window = "400d", consistency = "strict" }]

[[policy]]
name = "billed"
key = ["customer"]
match = { customer = "**" }
labels = ["customer"]
limit = [{ name = "calls", quota = 1000, window = "3s" }]
"#;

/// Runs a command against the node, and returns its exit code and output.
fn run(served: &TestNode, command: &str) -> (Option<i32>, String) {
    let url = format!("http://{}", served.node.admin);
    let output = binary::run(command.split(' ').chain(["--url", &url]));
    (output.status.code(), String::from_utf8_lossy(&output.stdout).into())
}

async fn wait_for_status(served: &TestNode, code: i32, words: &[&str]) {
    eventually(SOON, "the status", async || {
        let (found, text) = run(served, "status");
        ensure(found == Some(code) && words.iter().all(|word| text.contains(word)), || text)
    })
    .await;
}

#[tokio::test]
async fn nodes_meet_through_redis_and_a_second_region_moves_no_data() {
    let redis = RedisServer::start().await.unwrap();
    let store = store_with_long_timeout(&redis.url());
    let site = Site::new(POLICIES);
    let specs = [site.spec("eu", "eu-0"), site.spec("eu", "eu-1")];
    let first = site.serve_ready(&specs[0], &site.config_alone(&specs[0], &store)).await;
    let second = site.serve_ready(&specs[1], &site.config_alone(&specs[1], &store)).await;
    wait_for_status(&first, 0, &["eu-0", "eu-1"]).await;

    let caller = [("api_key", "k")];
    first.node.admits(&caller, SOON).await;
    assert_eq!(first.node.spend(&caller, 5).await + second.node.spend(&caller, 10).await, 9);

    // A node with seeds may meet other regions, so it must not assume that it has the whole quota.
    let us = site.spec("us", "us-0");
    let config = site.config_with(&us, &[&specs[0]], &format!("{store}\nnamespace = \"us\""));
    let config = with_derived_certificates(&config);
    let (code, log) = site.rejected(&us, &format!("{config}# The regions are not listed.")).await;
    assert!(code == Some(2) && log.contains("cluster.regions"), "{log}");

    let us = site.serve(&us, &format!("{config}regions = {{ eu = 1, us = 1 }}"));
    assert_eq!(run(&first, "cluster regions --add us").0, Some(0));
    us.node.ready(SOON).await;
    wait_for_usage([&us.node], &caller, &[("eu", 10)]).await;
    assert_eq!(us.node.spend(&caller, 5).await, 0);
}

#[tokio::test]
async fn regions_that_each_claim_the_whole_quota_stop_once_they_are_admitted() {
    let redis = RedisServer::start().await.unwrap();
    let store = store_with_long_timeout(&redis.url());
    let site = Site::new(POLICIES);
    let (eu, us) = (site.spec("eu", "eu-0"), site.spec("us", "us-0"));
    let config = site.config_with(&us, &[&eu], &format!("{store}\nnamespace = \"us\""));
    let eu = site.serve_ready(&eu, &site.config_alone(&eu, &store)).await;
    let config = with_derived_certificates(&config) + "regions = { us = 1 }";
    let us = site.serve_ready(&us, &config).await;
    wait_for_status(&us, 0, &["nodes of region eu are refused"]).await;

    run(&eu, "cluster regions --add us --wait 1ms");
    run(&us, "cluster regions --add eu --wait 1ms");
    wait_for_status(&eu, 1, &["problem in us", "strict"]).await;
    assert_eq!(us.node.spend(&[("api_key", "k")], 1).await, 0);
}

#[tokio::test]
async fn an_unreachable_sibling_is_reported_and_keeps_rows_from_being_final() {
    let redis = RedisServer::start().await.unwrap();
    let store = store_with_long_timeout(&redis.url());
    let site = Site::new(POLICIES);
    let [first, second] = ["eu-0", "eu-1"].map(|name| {
        // Nothing listens at the advertised address, as if a firewall dropped UDP.
        let spec = site.spec("eu", name);
        let config = site.config_alone(&spec, &store);
        site.serve(&spec, &format!("{config}advertise = \"127.0.0.1:{}\"", site.port()))
    });
    wait_for_status(&first, 1, &["problem in eu (eu-1)", "UDP"]).await;

    let row = eventually(SOON, "a window ends", async || {
        first.node.try_check(&[("customer", "acme")]).await?;
        let (_, rows) = run(&first, "export --window previous --allow-missing");
        serde_json::from_str::<Value>(&rows).map_err(|_| rows)
    })
    .await;
    assert_eq!(row["final"], false, "{row}");

    second.stop().await;
    wait_for_status(&first, 0, &[]).await;
}

#[tokio::test]
async fn status_reports_a_redis_that_rejects_writes_without_any_traffic() {
    let redis = RedisServer::start().await.unwrap();
    let site = Site::new(POLICIES);
    let spec = site.spec("eu", "eu-0");
    let config = site.config_alone(&spec, &store_with_long_timeout(&redis.url()));
    let served = site.serve_ready(&spec, &config).await;

    for (replicas, code, words) in [("1", 1, &["NOREPLICAS"][..]), ("0", 0, &[])] {
        redis.command::<()>(&["CONFIG", "SET", "min-replicas-to-write", replicas]).await.unwrap();
        wait_for_status(&served, code, words).await;
    }
}
