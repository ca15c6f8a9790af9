//! The cluster secret rotates under running nodes, while the hash key keeps every caller's usage.

use hyper::Method;
use serde_json::json;
use tidegate_tests::{
    SOON, binary, child,
    cluster::{Cluster, ClusterBuilder},
    ensure, eventually,
    node::NodeClient,
    site::with_derived_certificates,
};

use crate::callers::command;

const POLICIES: &str = "
[[policy]]
name = 'api'
key = ['customer']
labels = ['customer']
limit = [{ name = 'period', quota = 1_000, window = '400d' }]
";
const ACME: [(&str, &str); 1] = [("customer", "acme")];
const WARNING: &str = "the hash key is also an accepted secret";

async fn reserve(node: &NodeClient) -> String {
    let body = json!({ "attributes": { "customer": "acme" }, "cost": 10, "ttl_ms": 600_000 });
    let response = node.request(Method::POST, "/v1/reserve", &[], body.to_string()).await;
    response.json()["reservation"].as_str().expect("a reservation").to_owned()
}

async fn settle(node: &NodeClient, token: &str) -> u16 {
    let body = json!({ "reservation": token, "actual": 10 });
    node.request(Method::POST, "/v1/settle", &[], body.to_string()).await.status
}

async fn wait_for_problem(node: &NodeClient, words: &str, is_expected: bool) {
    eventually(SOON, &format!("{} reports {words:?}: {is_expected}", node.name), async || {
        let problems = node.readyz().await?.1["problems"].to_string();
        ensure(problems.contains(words) == is_expected, || problems)
    })
    .await;
}

/// Gives one node these secrets, and waits until it has loaded them.
async fn load_secrets(cluster: &Cluster, node: &str, secrets: &[&str]) {
    let reloads = || cluster.process(node).log().matches("cluster secrets reloaded").count();
    let before = reloads();
    cluster.site().write(&format!("{node}.secret"), &secrets.join("\r\n"));
    child::hang_up(cluster.process(node).pid());
    eventually(SOON, "the node reloads", async || ensure(reloads() > before, String::new)).await;
}

async fn rotate(has_own_ca: bool) {
    let mut cluster = ClusterBuilder::new(&["eu", "us"], POLICIES).redis(1).prepare().await;
    cluster.configure(
        |_, config| if has_own_ca { config.into() } else { with_derived_certificates(config) },
    );
    cluster.start_all().await;
    command(cluster.node("eu-0"), "override set customer=globex --block").await;
    let (early, forgotten) =
        (reserve(cluster.node("eu-0")).await, reserve(cluster.node("eu-0")).await);

    // The secret becomes the hash key, one node at a time.
    let old = std::fs::read_to_string(cluster.site().home().join("secret")).expect("a secret");
    let new = "ab".repeat(32);
    cluster.configure(|node, config| {
        config.replace(
            "secret_file = \"secret\"",
            &format!("hash_key_file = 'secret'\nsecret_file = '{}.secret'", node.node),
        )
    });
    for node in ["eu-0", "us-0"] {
        cluster.site().write(&format!("{node}.secret"), &old);
        cluster.restart(node).await;
        cluster.wait_connected().await;
        wait_for_problem(cluster.node(node), WARNING, true).await;
    }

    let mut used = 0;
    let mut late = String::new();
    for secrets in [&[&*old, &*new][..], &[&new, &old], &[&new]] {
        for node in ["eu-0", "us-0"] {
            let connections = || cluster.process(node).log().matches("connected peer").count();
            let before = connections();
            load_secrets(&cluster, node, secrets).await;
            if secrets == [&new, &old] {
                eventually(SOON, "the node reconnects", async || {
                    ensure(connections() >= before + 2, String::new)
                })
                .await;
            }
            used += cluster.node("us-0").spend(&ACME, 1).await;
            eventually(SOON, "usage replicates", async || {
                let usage = cluster.node("eu-0").usage(&ACME).await?;
                ensure(usage["regions"]["us"]["used"] == used, || usage.to_string())
            })
            .await;
        }
        if secrets == [&new, &old] {
            assert_eq!(settle(cluster.node("eu-0"), &early).await, 200);
            late = reserve(cluster.node("eu-0")).await;
        }
    }

    let eu = cluster.node("eu-0");
    assert_eq!([settle(eu, &late).await, settle(eu, &forgotten).await], [200, 404]);
    cluster.wait_for_usage(&ACME, &[("eu", 30), ("us", 6)]).await;
    assert_ne!(cluster.node("us-0").check_raw(&[("customer", "globex")], 1).await.status, 200);
    wait_for_problem(eu, WARNING, false).await;
    assert!(!cluster.logs().contains("rejected a peer"), "{}", cluster.logs());

    // A node that goes back to the old secret is shut out.
    load_secrets(&cluster, "us-0", &[&old]).await;
    wait_for_problem(eu, "has a different secret", true).await;
    cluster.stop().await;
}

#[tokio::test]
async fn three_steps_replace_the_secret_and_keep_usage_blocks_and_connections() {
    rotate(false).await;
}

#[tokio::test]
async fn the_secret_also_rotates_under_an_own_ca() {
    rotate(true).await;
}

#[tokio::test]
async fn a_reload_never_changes_the_hash_key() {
    let (old, new) = ("ab".repeat(32), "cd".repeat(32));
    for (settings, texts, reason) in [
        (
            "secret_file = 'key'",
            [format!("{old}\n{new}"), new.clone()],
            "name that in `cluster.hash_key_file`",
        ),
        (
            "secret_file = 'secret'\nhash_key_file = 'key'",
            [new.clone(), new.clone()],
            "restore the file",
        ),
    ] {
        let mut cluster = ClusterBuilder::new(&["eu"], POLICIES).redis(1).prepare().await;
        cluster.site().write("key", &old);
        cluster.configure(|_, config| config.replace("secret_file = \"secret\"", settings));
        cluster.start_all().await;
        let node = cluster.node("eu-0");
        assert!(node.check(&ACME, 7).await.allowed);

        for text in texts {
            for (text, is_refused) in [(&text, true), (&old, false)] {
                cluster.site().write("key", text);
                child::hang_up(cluster.process("eu-0").pid());
                wait_for_problem(node, reason, is_refused).await;
                assert_eq!(node.used(&ACME).await, Ok(7));
            }
        }

        cluster.site().write("key", &format!("{old}\n{new}"));
        let config = cluster.site().home().join("eu-eu-0.toml");
        let output = binary::run(["serve", "--check", "--config", config.to_str().unwrap()]);
        assert!(
            !output.status.success() && format!("{output:?}").contains("cluster.hash_key_file"),
            "{output:?}"
        );
        cluster.stop().await;
    }
}
