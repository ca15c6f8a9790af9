//! A node that is given another store takes its usage along, or refuses to start.

use std::{fs, path::PathBuf};

use serde_json::Value;
use tidegate_tests::{
    SOON, binary, ensure, eventually,
    node::NodeClient,
    redis_server::RedisServer,
    site::{Site, TestNode, TestNodeSpec, store_with_long_timeout},
};

use crate::callers::command;

const POLICIES: &str = r#"
[[policy]]
name = "plan"
match = { customer = "*" }
key = ["customer"]
labels = ["customer"]
limit = [{ name = "period", quota = 1_000, window = "400d", scope = "region", billed = true }]

[[policy]]
name = "logins"
match = { user = "*" }
key = ["user"]
limit = [{ name = "attempts", quota = 5, window = "400d", algorithm = "token-bucket" }]
"#;
const ACME: [(&str, &str); 1] = [("customer", "acme")];
const GLOBEX: [(&str, &str); 1] = [("customer", "globex")];
const USER: [(&str, &str); 1] = [("user", "ann")];
const SNAPSHOT: &str = "counts.snapshot";
const COMPLETE: &str = "counts.snapshot.complete";

/// One node, which keeps its state directory and its secret.
struct Host {
    site: Site,
    spec: TestNodeSpec,
}

impl Host {
    fn new() -> Self {
        let site = Site::new(POLICIES);
        let spec = site.spec("eu", "eu-0");
        Self { site, spec }
    }

    fn state_file(&self, name: &str) -> PathBuf {
        self.site.home().join("eu-eu-0.state").join(name)
    }

    fn without_secret(&self) -> String {
        self.site.config_alone(&self.spec, "").replace("state_dir = false\n", "")
    }

    fn on_memory(&self) -> String {
        format!("{}{}", self.without_secret(), self.spec.cluster_of_one())
    }

    fn on_redis(&self, redis: &RedisServer) -> String {
        self.site.config_alone(&self.spec, &store_with_long_timeout(&redis.url()))
    }

    async fn start(&self, config: &str) -> TestNode {
        self.site.serve_ready(&self.spec, config).await
    }

    /// Starts the node, and bills 900 units.
    async fn start_with_usage(&self, config: &str) -> TestNode {
        let served = self.start(config).await;
        assert!(served.node.check(&ACME, 900).await.allowed);
        wait_for_bill(&served.node, "", 900).await;
        served
    }

    async fn wait_for_move(&self) {
        eventually(SOON, "the snapshot is retired", async || {
            let is_left = [SNAPSHOT, "counts.snapshot.moving"]
                .iter()
                .any(|name| self.state_file(name).exists());
            ensure(!is_left, String::new)
        })
        .await;
    }

    /// Checks that both `serve` and `serve --check` refuse a configuration with these words.
    async fn assert_refuses(&self, config: &str, words: &str) {
        let (code, log) = self.site.rejected(&self.spec, config).await;
        assert!(code == Some(2) && log.contains(words), "{log}");

        let file = self.site.home().join("eu-eu-0.toml");
        let output = binary::run(["serve", "--check", "--config", &file.to_string_lossy()]);
        assert!(!output.status.success() && format!("{output:?}").contains(words), "{output:?}");
    }
}

/// Waits until the export is one row, which names Acme.
async fn wait_for_bill(node: &NodeClient, options: &str, used: u64) {
    eventually(SOON, &format!("the bill is {used}"), async || {
        let output = command(node, &format!("export --policy plan{options}")).await;
        let row: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        ensure(row["used"] == used && row["labels"]["customer"] == "acme", || format!("{output:?}"))
    })
    .await;
}

async fn wait_for_block(node: &NodeClient) {
    eventually(SOON, "the block applies", async || {
        let response = node.check_raw(&GLOBEX, 0).await.text();
        ensure(response.contains("\"blocked\""), || response.clone())
    })
    .await;
}

#[tokio::test]
async fn redis_takes_over_usage_labels_and_overrides_once() {
    let host = Host::new();
    let served = host.start_with_usage(&host.on_memory()).await;
    assert_eq!(served.node.spend(&USER, 5).await, 5);
    let blocked = command(&served.node, "override set customer=globex --block").await;
    assert!(blocked.status.success(), "{blocked:?}");
    served.stop().await;
    let completion = fs::read(host.state_file(COMPLETE)).unwrap();

    let redis = RedisServer::start().await.unwrap();
    let served = host.start(&host.on_redis(&redis)).await;
    host.wait_for_move().await;
    assert_eq!(served.node.spend(&USER, 1).await, 0);
    assert!(served.node.check(&ACME, 60).await.allowed);
    assert!(!served.node.check(&ACME, 60).await.allowed);
    served.stop().await;

    // As if the node had ended just before it retired the snapshot.
    fs::rename(host.state_file("counts.snapshot.moved"), host.state_file(SNAPSHOT)).unwrap();
    fs::write(host.state_file(COMPLETE), completion).unwrap();
    fs::write(host.state_file("counts.snapshot.moving"), "").unwrap();
    let served = host.start(&host.on_redis(&redis)).await;
    host.wait_for_move().await;
    served.stop().await;

    // Only Redis is left.
    fs::remove_dir_all(host.state_file("")).unwrap();
    let served = host.start(&host.on_redis(&redis)).await;
    wait_for_block(&served.node).await;
    wait_for_bill(&served.node, "", 960).await;
    served.stop().await;
}

#[tokio::test]
async fn a_move_waits_for_redis_and_outlasts_a_restart() {
    let host = Host::new();
    let served = host.start_with_usage(&host.on_memory()).await;
    let blocked = command(&served.node, "override set customer=globex --block").await;
    assert!(blocked.status.success(), "{blocked:?}");
    served.stop().await;

    let mut redis = RedisServer::start().await.unwrap();
    redis.kill().unwrap();
    let config = host.on_redis(&redis);
    let mut served = host.site.serve(&host.spec, &config);
    served.node.accepts(SOON).await;
    wait_for_block(&served.node).await;
    served.process.kill().await;

    let served = host.site.serve(&host.spec, &config);
    served.node.accepts(SOON).await;
    assert!(served.node.check(&ACME, 7).await.allowed);
    assert!(host.state_file(SNAPSHOT).exists());

    redis.restart().await.unwrap();
    host.wait_for_move().await;
    // The node was killed during an outage, which is a loss of its own.
    wait_for_bill(&served.node, " --allow-evictions", 907).await;
    served.stop().await;
}

#[tokio::test]
async fn a_snapshot_from_before_a_crash_moves_as_a_known_loss() {
    let host = Host::new();
    host.start_with_usage(&host.on_memory()).await.stop().await;
    fs::remove_file(host.state_file(COMPLETE)).unwrap();

    let redis = RedisServer::start().await.unwrap();
    let served = host.start(&host.on_redis(&redis)).await;
    host.wait_for_move().await;
    wait_for_bill(&served.node, " --allow-evictions", 900).await;
    let export = command(&served.node, "export --policy plan").await;
    assert!(!export.status.success(), "{export:?}");
    served.stop().await;
}

#[tokio::test]
async fn a_snapshot_under_a_generated_hash_key_stops_the_start_until_it_is_moved_away() {
    let host = Host::new();
    host.start_with_usage(&host.without_secret()).await.stop().await;
    // Release 0.6 kept the key only in the snapshot.
    fs::remove_file(host.state_file("hash-key")).unwrap();

    let redis = RedisServer::start().await.unwrap();
    let config = host.on_redis(&redis);
    host.assert_refuses(&config, "move counts.snapshot away").await;

    let served = host.start(&host.without_secret()).await;
    wait_for_bill(&served.node, "", 900).await;
    served.stop().await;

    fs::remove_file(host.state_file(SNAPSHOT)).unwrap();
    host.start(&config).await.stop().await;
}

#[tokio::test]
async fn a_snapshot_moves_under_the_hash_key_that_its_node_has_generated() {
    let host = Host::new();
    host.start_with_usage(&host.without_secret()).await.stop().await;

    let redis = RedisServer::start().await.unwrap();
    let config = host.on_redis(&redis);
    host.assert_refuses(&config, "hash_key_file = ").await;

    fs::copy(host.state_file("hash-key"), host.site.home().join("hash-key")).unwrap();
    let config = format!("{config}hash_key_file = \"hash-key\"\n");
    host.assert_refuses(&config.replace("region = \"eu\"", "region = \"us\""), "write region = ")
        .await;
    let served = host.start(&config).await;
    host.wait_for_move().await;
    assert_eq!(served.node.used(&ACME).await, Ok(900));
    wait_for_bill(&served.node, "", 900).await;
    served.stop().await;
}

#[tokio::test]
async fn a_new_state_directory_does_not_leave_a_lone_nodes_usage_behind() {
    let host = Host::new();
    let alone = host.without_secret();
    host.start_with_usage(&alone).await.stop().await;
    let path = |name: &str| host.site.home().join(name);

    // The file after which the directory is named has been renamed.
    fs::rename(path("eu-eu-0.state"), path("old.state")).unwrap();
    host.assert_refuses(&alone, "old.state would stay behind").await;

    // The file has been copied, and so has the hash key.
    let redis = RedisServer::start().await.unwrap();
    let on_redis = format!("{}hash_key_file = \"hash-key\"\n", host.on_redis(&redis));
    fs::write(path("old.toml"), "").unwrap();
    fs::copy(path("old.state/hash-key"), path("hash-key")).unwrap();
    host.assert_refuses(&on_redis, "old.state would stay behind").await;

    // Another node may run beside it.
    host.start(&format!("state_dir = 'other'\n{alone}")).await.stop().await;

    // The node has run with `--policies`, and now gets another directory.
    fs::rename(path("old.state"), path("policies.state")).unwrap();
    let moved = format!("state_dir = 'var'\n{alone}");
    host.assert_refuses(&moved, "policies.state would stay behind").await;
    fs::rename(path("policies.state"), path("var")).unwrap();
    let served = host.start(&moved).await;
    wait_for_bill(&served.node, "", 900).await;
    served.stop().await;
}

#[tokio::test]
async fn billed_usage_refuses_another_namespace_until_its_marker_is_deleted() {
    let host = Host::new();
    let redis = RedisServer::start().await.unwrap();
    let config = host.on_redis(&redis);
    let served = host.start_with_usage(&config).await;
    let marker = host.state_file("store.billed");
    eventually(SOON, "the marker is written", async || ensure(marker.exists(), String::new)).await;
    served.stop().await;

    let next = config.replace("[store]\n", "[store]\nnamespace = 'next'\n");
    host.assert_refuses(&next, "delete store.billed").await;

    // Neither another address nor an empty Redis is refused.
    let empty = RedisServer::start().await.unwrap();
    host.start(&host.on_redis(&empty)).await.stop().await;

    fs::remove_file(marker).unwrap();
    host.start(&next).await.stop().await;
}
