//! Faults of processes: nodes are killed, Redis is killed, paused and wiped, and the policy file changes. They come one
//! after the other, each after the recovery from the last.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    time::Duration,
};

use hyper::Method;
use rand::{RngExt, rngs::StdRng};
use tokio::time::{Instant, sleep};

use super::{
    ledger::UNREPLICATED_MAX, load::SoakLoad, memory::MemoryWatch, network::pause, routes,
    sources::PolicySources,
};
use crate::{cluster::Cluster, ensure, eventually, node::NodeClient};

/// How long a process may take to restart, and to reach its store.
const RETURN: Duration = Duration::from_secs(30);
/// The time between two faults, in ms.
const CALM: (u64, u64) = (300, 3_000);
/// How far a replica that replaces its primary is behind, in milliseconds.
const BEHIND: (u64, u64) = (50, 3_000);
/// How long a Redis is paused, in ms.
const STALL: (u64, u64) = (100, 3_000);

/// Injects faults into processes.
pub(super) struct ProcessFaults<'a> {
    pub(super) cluster: &'a mut Cluster,
    pub(super) load: &'a SoakLoad,
    pub(super) sources: &'a PolicySources,
    pub(super) watch: &'a MemoryWatch,
    pub(super) regions: &'a [&'static str],
    /// Nodes that are never killed: their memory is watched.
    pub(super) spared: &'a [String],
}

impl ProcessFaults<'_> {
    /// Injects faults until `end`, and returns how often each kind. Afterwards everything runs again.
    pub(super) async fn inject_faults(
        mut self,
        end: Instant,
        mut random: StdRng,
    ) -> BTreeMap<&'static str, u64> {
        let mut done = BTreeMap::new();
        let mut version = 0;
        loop {
            pause(&mut random, CALM, end).await;
            if Instant::now() >= end {
                return done;
            }
            let region = self.regions[random.random_range(0..self.regions.len())];
            let kind = match random.random_range(0..12) {
                0..4 => {
                    self.kill_a_node(region, &mut random).await;
                    "node killed"
                }
                4..6 => {
                    kill_the_redis(self.cluster, region).await;
                    "Redis killed"
                }
                6..8 => {
                    stall_the_redis(self.cluster, region, &mut random).await;
                    "Redis stalled"
                }
                8..10 => {
                    self.cluster.redis(region).wipe().await;
                    "Redis wiped"
                }
                10 => {
                    version += 1;
                    self.change_the_policies(version).await;
                    "policies changed"
                }
                _ => {
                    self.break_the_policies(version).await;
                    "policies broken"
                }
            };
            *done.entry(kind).or_default() += 1;
        }
    }

    async fn kill_a_node(&mut self, region: &str, random: &mut StdRng) {
        let nodes = self.cluster.nodes_in(region);
        let candidates: Vec<_> =
            nodes.iter().filter(|node| !self.spared.contains(&node.name)).collect();
        let Some(node) = candidates.get(random.random_range(0..candidates.len().max(1))) else {
            return;
        };
        let name = node.name.clone();
        for node in &nodes {
            node.ready(RETURN).await;
        }
        // The node writes and sends the counts of the paused routes before it dies. The other routes go on: there are
        // requests under way.
        let quiet = self.load.quiet(&name).await;
        sleep(UNREPLICATED_MAX).await;
        self.load.ledger.before_kill(&name);
        self.cluster.kill(&name).await;
        self.load.ledger.after_kill(&name);
        self.cluster.spawn(&name);
        self.cluster.node(&name).ready(RETURN).await;
        self.watch.restarted(&name);
        drop(quiet);
    }

    async fn change_the_policies(&self, version: usize) {
        let hashes = async || {
            let mut hashes = BTreeSet::new();
            for node in self.cluster.nodes() {
                hashes.insert(node.cluster().await?["policy_hash"].to_string());
            }
            Ok::<_, String>(hashes)
        };
        let before = hashes().await.expect("every node runs");
        self.sources.write(self.cluster, &routes::policies(version)).await;
        eventually(RETURN, "the changed policies hold everywhere", async || {
            for node in self.cluster.nodes() {
                let answer = node.request_admin(Method::GET, "/v1/policies", "").await;
                let canary = &answer.map_err(|error| error.to_string())?.json()["canary"];
                ensure(canary["state"] != "running", || format!("{}: {canary}", node.name))?;
            }
            let now = hashes().await?;
            ensure(now.len() == 1 && now != before, || format!("{now:?} after {before:?}"))
        })
        .await;
    }

    /// Writes invalid policies, waits until they are rejected, and restores the old ones.
    async fn break_the_policies(&self, version: usize) {
        let rejected = async |node: &NodeClient| {
            let series = r#"tidegate_policy_reload_total{result="rejected"}"#;
            // The series exists after the first rejection.
            Ok::<_, String>(metric_of(&node.metrics().await?, series))
        };
        let mut before = Vec::new();
        for node in self.cluster.nodes() {
            before.push((node, rejected(node).await.expect("every node runs")));
        }
        self.sources.write(self.cluster, "[[policy]]\nname = \"half a po").await;
        for (node, before) in before {
            eventually(RETURN, &format!("{} rejects half a policy", node.name), async || {
                let now = rejected(node).await?;
                ensure(now > before, || format!("{now} rejected"))
            })
            .await;
        }
        self.sources.write(self.cluster, &routes::policies(version)).await;
        // A node that has not seen the valid file would not count the same mistake again.
        for node in self.cluster.nodes() {
            eventually(RETURN, &format!("{} has valid policies again", node.name), async || {
                ensure(node.metric("tidegate_policy_reload_ok ").await? == 1.0, || "not yet".into())
            })
            .await;
        }
    }
}

/// Kills the Redis of a region, and waits until it is back and used.
pub(super) async fn kill_the_redis(cluster: &mut Cluster, region: &str) {
    cluster.redis_mut(region).kill_and_restart().await;
    cluster.wait_ready().await;
}

/// Restores an earlier state of a region's Redis, with another replication ID. To its nodes that is a failover to a
/// replica that was behind.
pub(super) async fn roll_the_redis_back(cluster: &mut Cluster, region: &str, random: &mut StdRng) {
    cluster.redis(region).command::<()>(&["SAVE"]).await.expect("a running Redis can write a dump");
    sleep(Duration::from_millis(random.random_range(BEHIND.0..BEHIND.1))).await;
    kill_the_redis(cluster, region).await;
    // Otherwise it would return to this state whenever it is killed.
    fs::remove_file(cluster.redis(region).directory().join("dump.rdb")).expect("there is a dump");
}

/// Pauses the Redis of a region for a while.
pub(super) async fn stall_the_redis(cluster: &Cluster, region: &str, random: &mut StdRng) {
    cluster.redis(region).pause().expect("the Redis runs");
    sleep(Duration::from_millis(random.random_range(STALL.0..STALL.1))).await;
    cluster.redis(region).resume().expect("the Redis runs");
    cluster.wait_ready().await;
}

/// The value of a series, 0 if it is absent.
fn metric_of(metrics: &str, series: &str) -> f64 {
    let value = metrics.lines().find_map(|line| line.strip_prefix(series)?.trim().parse().ok());
    value.unwrap_or(0.0)
}
