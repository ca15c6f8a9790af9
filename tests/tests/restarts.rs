//! A restart loses nothing, and after a crash, a bill is final only with evidence or an operator's word.

use std::{fs, path::PathBuf};

use hyper::Method;
use serde_json::Value;
use tidegate_tests::{
    SOON,
    cluster::{Cluster, ClusterBuilder},
    ensure, eventually,
    node::NodeClient,
    site::{Site, redis_store, store_with_long_timeout},
    skewed_redis::SkewedRedis,
};

use crate::callers::command;

const POLICIES: &str = r#"
[[policy]]
name = "api"
key = ["customer"]
labels = ["customer"]
[[policy.limit]]
name = "hourly"
quota = 1000
window = "1h"
billed = true
"#;
const ACME: [(&str, &str); 1] = [("customer", "acme")];
const NEWCOMER: [(&str, &str); 1] = [("customer", "newcomer")];

/// A region whose Redis can fail, and move on to the next hour.
struct Region {
    cluster: Cluster,
    redis: SkewedRedis,
    ahead: i64,
}

impl Region {
    /// Starts the nodes early in an hour, and bills 100 units.
    async fn start(nodes: usize) -> Self {
        let redis = SkewedRedis::start().await.expect("Redis starts");
        let ahead = 3_660 - redis.true_time().await % 3_600;
        redis.set_ahead(ahead).await;
        let store = store_with_long_timeout(&redis.url());
        let cluster =
            ClusterBuilder::new(&["eu"], POLICIES).store("eu", nodes, &store).start().await;
        cluster.wait_for_siblings("eu").await;
        assert!(!cluster.node("eu-0").check(&ACME, 100).await.degraded);
        // An export waits until the label is stored.
        eventually(SOON, "an export succeeds", async || {
            export(cluster.node("eu-0"), "current").await
        })
        .await;
        Self { cluster, redis, ahead }
    }

    /// Has Redis reject writes, and a node admit 20 units each for an old and a new customer.
    async fn admit_during_outage(&self, node: &str) {
        self.require_replicas("1").await;
        for caller in [ACME, NEWCOMER] {
            let decision = self.cluster.node(node).check(&caller, 20).await;
            assert!(decision.allowed && decision.degraded, "{decision:?}");
        }
    }

    async fn end_outage(&self) {
        self.require_replicas("0").await;
    }

    /// Without a replica, Redis then rejects writes. A lack of memory would make the node refuse the new customer.
    async fn require_replicas(&self, count: &str) {
        self.redis
            .server()
            .command::<()>(&["CONFIG", "SET", "min-replicas-to-write", count])
            .await
            .expect("Redis responds");
    }

    fn checkpoint_file(&self, node: &str) -> PathBuf {
        self.cluster.site().home().join(format!("eu-{node}.state/pending.usage"))
    }

    /// Waits for a checkpoint with the newcomer's label, which is admitted last.
    async fn wait_for_checkpoint(&self, node: &str) {
        eventually(SOON, "the node saves its usage", async || {
            let bytes = fs::read(self.checkpoint_file(node)).unwrap_or_default();
            ensure(String::from_utf8_lossy(&bytes).contains("newcomer"), String::new)
        })
        .await;
    }

    /// Moves to the next hour, and waits until the export of the last one has these customers, units and finality.
    async fn expect_bill(&mut self, node: &str, expected: &[(&str, u64, bool)]) {
        self.pass(3_600).await;
        self.expect(node, "previous", expected).await;
    }

    async fn pass(&mut self, seconds: i64) {
        self.ahead += seconds;
        self.redis.set_ahead(self.ahead).await;
    }

    async fn expect(&self, node: &str, window: &str, expected: &[(&str, u64, bool)]) {
        eventually(SOON, "the export is as expected", async || {
            let rows = export(self.cluster.node(node), window).await?;
            let mut found: Vec<_> = rows
                .iter()
                .map(|row| {
                    let customer = row["labels"]["customer"].as_str().unwrap_or_default();
                    (customer, row["used"].as_u64().expect("a number"), row["final"] == true)
                })
                .collect();
            found.sort_unstable();
            ensure(found == expected, || format!("{found:?}"))
        })
        .await;
    }

    /// Whether the rows of the last hour are incomplete. The export must succeed without options.
    async fn is_incomplete(&self, node: &str) -> bool {
        let output =
            command(self.cluster.node(node), "export --window previous --format csv").await;
        assert!(output.status.success(), "{output:?}");
        // The last column is `overage`.
        String::from_utf8_lossy(&output.stdout).rsplit(',').nth(1) == Some("true")
    }

    /// Checks that a window after the crash can become final again.
    async fn expect_next_bill_to_be_final(&mut self, node: &str) {
        assert!(!self.cluster.node(node).check(&ACME, 7).await.degraded);
        self.expect_bill(node, &[("acme", 7, true)]).await;
    }
}

async fn export(node: &NodeClient, window: &str) -> Result<Vec<Value>, String> {
    let path = format!("/v1/export?window={window}&allow_evictions=true");
    let response = node.request_admin(Method::GET, &path, "").await.map_err(|it| it.to_string())?;
    ensure(response.status == 200, || response.text())?;
    Ok(response.text().lines().map(|line| serde_json::from_str(line).expect("JSON")).collect())
}

/// Waits for a status that gives this cause, and runs the command that it names.
pub(crate) async fn accept_incidents(node: &NodeClient, cause: &str) {
    let status = eventually(SOON, "the status names the incident", async || {
        let output = command(node, "status").await;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        ensure(!output.status.success() && text.contains(cause), || text.clone()).map(|()| text)
    })
    .await;
    let ids =
        status.split("`tidegate incident accept").nth(1).and_then(|rest| rest.split('`').next());
    let accepted = command(node, &format!("incident accept{}", ids.expect("a command"))).await;
    assert!(accepted.status.success(), "{accepted:?}");
}

#[tokio::test]
async fn stopping_a_region_during_an_outage_loses_nothing() {
    let mut region = Region::start(2).await;
    region.admit_during_outage("eu-0").await;
    for node in ["eu-0", "eu-1"] {
        region.cluster.stop_node(node).await;
    }
    assert!(!region.cluster.logs().contains("usage lost"), "{}", region.cluster.logs());
    region.end_outage().await;
    region.cluster.start_all().await;

    region.expect_bill("eu-0", &[("acme", 120, true), ("newcomer", 20, true)]).await;
    region.cluster.stop().await;
}

#[tokio::test]
async fn a_handoff_makes_the_window_final_and_the_saved_copy_adds_nothing() {
    let mut region = Region::start(2).await;
    region.admit_during_outage("eu-0").await;
    region.wait_for_checkpoint("eu-0").await;
    let saved = fs::read(region.checkpoint_file("eu-0")).unwrap();
    region.cluster.stop_node("eu-0").await;
    region.end_outage().await;
    region.expect_bill("eu-1", &[("acme", 120, true), ("newcomer", 20, true)]).await;

    // As if the node had crashed just after its sibling took the usage.
    fs::write(region.checkpoint_file("eu-0"), saved).unwrap();
    region.cluster.start_all().await;
    region.expect("eu-0", "previous", &[("acme", 120, true), ("newcomer", 20, true)]).await;
    region.cluster.stop().await;
}

#[tokio::test]
async fn a_window_is_final_once_the_stopped_node_has_returned() {
    let mut region = Region::start(2).await;
    region.cluster.stop_node("eu-1").await;
    region.admit_during_outage("eu-0").await;
    region.cluster.stop_node("eu-0").await;
    region.end_outage().await;

    region.cluster.spawn("eu-1");
    region.cluster.node("eu-1").ready(SOON).await;
    region.expect_bill("eu-1", &[("acme", 100, false)]).await;

    region.cluster.start_all().await;
    region.expect("eu-1", "previous", &[("acme", 120, true), ("newcomer", 20, true)]).await;
    region.cluster.stop().await;
}

#[tokio::test]
async fn a_crash_during_an_outage_keeps_the_saved_usage_and_is_final_once_accepted() {
    let mut region = Region::start(1).await;
    region.admit_during_outage("eu-0").await;
    region.wait_for_checkpoint("eu-0").await;
    region.cluster.kill("eu-0").await;
    region.end_outage().await;
    region.cluster.start_all().await;

    region.expect_bill("eu-0", &[("acme", 120, false), ("newcomer", 20, false)]).await;
    let path = "/v1/export?window=previous";
    let refusal = region.cluster.node("eu-0").request_admin(Method::GET, path, "").await.unwrap();
    assert!(refusal.text().contains("node eu/eu-0 crashed"), "{}", refusal.text());

    accept_incidents(region.cluster.node("eu-0"), "node eu/eu-0 crashed").await;
    region.expect("eu-0", "previous", &[("acme", 120, true), ("newcomer", 20, true)]).await;
    assert!(region.is_incomplete("eu-0").await);
    region.cluster.wait_for_log("accept_incidents").await;
    region.expect_next_bill_to_be_final("eu-0").await;
    region.cluster.stop().await;
}

#[tokio::test]
async fn a_crash_during_an_outage_is_not_final_if_no_witness_or_disk_survives() {
    let mut region = Region::start(1).await;
    region.admit_during_outage("eu-0").await;
    region.cluster.kill("eu-0").await;
    region.cluster.rename("eu-0", "eu-9");
    region.end_outage().await;
    region.cluster.start_all().await;

    region.expect_bill("eu-9", &[("acme", 100, false)]).await;
    region.cluster.stop().await;
}

#[tokio::test]
async fn a_sibling_remembers_a_silent_node_even_after_redis_loses_its_data() {
    let mut region = Region::start(2).await;
    assert!(!region.cluster.node("eu-1").check(&ACME, 1).await.degraded);
    region.admit_during_outage("eu-0").await;
    region.cluster.kill("eu-0").await;
    region.end_outage().await;
    region.expect_bill("eu-1", &[("acme", 101, false)]).await;

    region.redis.server().wipe().await;
    eventually(SOON, "the export still names the node", async || {
        let path = "/v1/export?window=previous&allow_evictions=true";
        let response =
            region.cluster.node("eu-1").request_admin(Method::GET, path, "").await.unwrap();
        let missing = response.header("tidegate-missing-nodes");
        ensure(missing == Some("eu/eu-0"), || format!("{missing:?}"))
    })
    .await;
    region.cluster.stop().await;
}

#[tokio::test]
async fn a_crash_without_an_outage_leaves_the_window_final() {
    let mut region = Region::start(1).await;
    let file = region.checkpoint_file("eu-0");
    let mut versions = Vec::new();
    // The first checkpoint may be from before the node reached Redis.
    eventually(SOON, "the node notes that Redis has everything", async || {
        versions.extend(fs::read(&file));
        versions.dedup();
        ensure(versions.len() > 1, String::new)
    })
    .await;
    region.cluster.kill_and_restart("eu-0").await;

    region.expect_bill("eu-0", &[("acme", 100, true)]).await;
    region.cluster.stop().await;
}

#[tokio::test]
async fn a_lost_host_delays_the_bill_but_needs_no_operator() {
    let mut region = Region::start(2).await;
    region.cluster.kill("eu-0").await;
    // Otherwise it would seem to have run for another hour without a report.
    region.cluster.process("eu-1").wait_for_log("disconnected").await;
    region.expect_bill("eu-1", &[("acme", 100, false)]).await;

    // Its missing report delays the bill at once, but only a later update of the journal calls it silent.
    eventually(SOON, "the list names the node", async || {
        let list = command(region.cluster.node("eu-1"), "incident list").await;
        let text = String::from_utf8_lossy(&list.stdout);
        ensure(text.contains("eu/eu-0 has been silent"), || format!("{list:?}"))
    })
    .await;
    region.pass(1_800).await;
    region.expect("eu-1", "previous", &[("acme", 100, true)]).await;
    assert!(!region.is_incomplete("eu-1").await);
    region.cluster.stop().await;
}

#[tokio::test]
async fn usage_that_returns_after_a_write_off_counts_in_the_current_window() {
    let mut region = Region::start(2).await;
    region.cluster.stop_node("eu-1").await;
    region.admit_during_outage("eu-0").await;
    region.cluster.stop_node("eu-0").await;
    region.end_outage().await;
    region.pass(3_600).await;
    region.cluster.spawn("eu-1");
    region.cluster.node("eu-1").ready(SOON).await;

    let unknown = command(region.cluster.node("eu-1"), "incident accept 0badc0de").await;
    assert!(String::from_utf8_lossy(&unknown.stderr).contains("no incident"), "{unknown:?}");
    accept_incidents(region.cluster.node("eu-1"), "node eu/eu-0 has been silent").await;
    region.expect("eu-1", "previous", &[("acme", 100, true)]).await;

    region.cluster.start_all().await;
    region.expect("eu-1", "current", &[("acme", 20, false), ("newcomer", 20, false)]).await;
    region.expect("eu-1", "previous", &[("acme", 100, true)]).await;
    region.cluster.stop().await;
}

#[tokio::test]
async fn a_disk_that_fails_is_a_problem_and_delays_no_check() {
    let region = Region::start(1).await;
    let node = region.cluster.node("eu-0");
    let has_disk_problem = async |expected: bool| {
        eventually(SOON, "the status follows the disk", async || {
            let status = node.request_admin(Method::GET, "/v1/status", "").await.unwrap().text();
            ensure(status.contains(r#""kind":"disk""#) == expected, || status.clone())
        })
        .await;
    };

    // Even root cannot replace a directory with a file.
    let obstacle = region.checkpoint_file("eu-0").with_extension("usage.new");
    eventually(SOON, "no checkpoint is in progress", async || {
        fs::create_dir(&obstacle).map_err(|error| error.to_string())
    })
    .await;
    region.admit_during_outage("eu-0").await;
    has_disk_problem(true).await;

    fs::remove_dir(&obstacle).unwrap();
    has_disk_problem(false).await;
    region.cluster.stop().await;
}

#[tokio::test]
async fn a_state_directory_serves_one_node_and_one_store() {
    let site = Site::new(POLICIES);
    let config_of = |spec, settings| {
        let store = redis_store("redis://127.0.0.1:1", settings);
        format!("state_dir = 'shared'\n{}", site.config_with(spec, &[], &store))
    };
    let [first, second] = ["eu-0", "eu-1"].map(|name| site.spec("eu", name));
    let served = site.serve(&first, &config_of(&first, ""));
    served.node.accepts(SOON).await;
    assert!(served.node.check(&ACME, 5).await.degraded);

    let (_, log) = site.rejected(&second, &config_of(&second, "")).await;
    assert!(log.contains("give each node its own `state_dir`"), "{log}");

    served.stop().await;
    let file = site.home().join("shared/pending.usage");
    let mut saved = fs::read(&file).unwrap();
    let (_, log) = site.rejected(&first, &config_of(&first, "namespace = 'staging'")).await;
    assert!(log.contains("unwritten usage for another store"), "{log}");

    saved.push(0);
    fs::write(&file, &saved).unwrap();
    let (_, log) = site.rejected(&first, &config_of(&first, "")).await;
    assert!(
        log.contains("it is damaged. To start without that usage, move pending.usage away"),
        "{log}"
    );
    assert_eq!(fs::read(&file).unwrap(), saved);
}

#[tokio::test]
async fn the_memory_store_survives_a_restart_by_default() {
    let site = Site::new(&POLICIES.replace("1h", "400d"));
    let spec = site.spec("eu", "eu-0");
    let config = site.config_alone(&spec, "").replace("state_dir = false", "");

    for used in [300, 600] {
        let served = site.serve_ready(&spec, &config).await;
        assert!(served.node.check(&ACME, 300).await.allowed);
        eventually(SOON, "the export has both runs", async || {
            let rows = export(&served.node, "current").await?;
            ensure(rows[0]["used"] == used && rows[0]["labels"]["customer"] == "acme", || {
                format!("{rows:?}")
            })
        })
        .await;
        served.stop().await;
    }
}
