//! The operations and faults that hit `eu`, and the downtime allowed for each.

use std::{fs, process::Command, time::Duration};

use serde_json::{Value, json};
use tidegate_tests::{SOON, cluster::Cluster, eventually, programs, redis_server::RedisServer};
use tokio::{task, time::Instant};

use super::{
    deployment::{Deployment, Store, Topology, start_replica, strict_policies},
    is_measuring,
    workload::Workload,
};

/// Long enough for nodes to probe Redis again, or to miss a peer's heartbeats.
const DETECTION_TIME: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy)]
pub(super) enum Event {
    AddFirstLimit,
    Backup,
    AddAndRemoveReplica,
    SetEvictionPolicy,
    ReplaceNodes,
    Restart { stop: First, start: First },
    Failover(Nodes),
    LoseData { loss: DataLoss, nodes: Nodes, partitioned: bool },
    Partition,
    OneWayPartition,
    LossAndDelay,
    CrashNode,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum First {
    Nodes,
    Redis,
}

/// Whether the region's nodes, and so their caches, are lost together with Redis.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Nodes {
    Survive,
    Die,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum DataLoss {
    Wipe,
    OldDump,
    NewServer,
}

impl Event {
    /// Whether some nodes restart, which resets their metrics.
    pub(super) const fn restarts_nodes(self) -> bool {
        matches!(
            self,
            Self::ReplaceNodes
                | Self::Restart { .. }
                | Self::Failover(Nodes::Die)
                | Self::LoseData { nodes: Nodes::Die, .. }
                | Self::CrashNode
        )
    }

    /// `None` if the event must not cause a single denial.
    pub(super) fn max_downtime(self, topology: Topology) -> Option<Duration> {
        match self {
            Self::Restart { .. } | Self::Failover(_) => Some(Duration::from_secs(5)),
            Self::LoseData { partitioned: false, .. } => Some(Duration::from_secs(10)),
            Self::LoseData { partitioned: true, .. } => Some(Duration::from_secs(30)),
            // Without a `run_id`, new nodes begin an epoch, which peers refuse until they miss the killed nodes.
            Self::ReplaceNodes if matches!(topology, Topology::Managed) && is_measuring() => {
                Some(Duration::from_secs(5))
            }
            // A node delays its readiness by only a few seconds, which a busy machine can exceed.
            Self::ReplaceNodes if !is_measuring() => Some(Duration::ZERO),
            _ => None,
        }
    }

    /// Runs when every caller has a record, but before most of the usage and transfers.
    pub(super) async fn prepare(self, deployment: &mut Deployment) {
        if let Self::LoseData { loss: DataLoss::OldDump, .. } = self {
            execute(deployment.store.primary(), "SAVE").await;
        }
    }

    /// Injects the event, and returns the time from which downtime and denials count.
    pub(super) async fn inject(self, deployment: &mut Deployment, workload: &Workload) -> Instant {
        let Deployment { cluster, store } = deployment;
        let start = Instant::now();

        match self {
            Self::Restart { stop, start } => {
                return restart(cluster, store.primary(), stop, start).await;
            }
            Self::Failover(nodes) => return fail_over(cluster, store, workload, nodes).await,
            Self::LoseData { loss, nodes, partitioned } => {
                if partitioned {
                    cluster.cut_off("eu").await;
                }
                if nodes == Nodes::Die {
                    cluster.kill_region("eu").await;
                    workload.allow_lost_writes(partitioned);
                }
                return lose_data(cluster, store.primary(), loss).await;
            }
            Self::ReplaceNodes => return replace_nodes(cluster).await,
            Self::AddFirstLimit => add_first_limit(cluster).await,
            Self::Backup => back_up(store.primary()).await,
            Self::AddAndRemoveReplica => {
                // Redis changes its replication ID when it frees the backlog.
                execute(store.primary(), "CONFIG SET repl-backlog-ttl 1").await;
                let _replica = start_replica(store.primary()).await;
                workload.keep_running(DETECTION_TIME).await;
            }
            Self::SetEvictionPolicy => {
                execute(store.primary(), "CONFIG SET maxmemory 1gb").await;
                execute(store.primary(), "CONFIG SET maxmemory-policy volatile-lru").await;
                for node in cluster.nodes_in("eu") {
                    node.metric_reaches(r#"tidegate_store_warning{kind="eviction"}"#, 1.0).await;
                }
                return start;
            }
            Self::Partition => cluster.cut_off("eu").await,
            Self::OneWayPartition => impair_egress(cluster, json!({ "partition": true })).await,
            Self::LossAndDelay => {
                impair_egress(cluster, json!({ "loss": 0.3, "delay_ms": 300 })).await;
            }
            Self::CrashNode => cluster.kill("eu-0").await,
        }

        workload.keep_running(DETECTION_TIME).await;
        start
    }
}

async fn execute(server: &RedisServer, command: &str) {
    let words: Vec<_> = command.split(' ').collect();
    server.command::<()>(&words).await.unwrap_or_else(|error| panic!("{command}: {error}"));
}

async fn add_first_limit(cluster: &Cluster) {
    cluster.write_policies(&strict_policies());
    for node in cluster.nodes() {
        let has_limit = async || node.usage(&[("api_key", "probe")]).await;
        eventually(SOON, "the limit is loaded", has_limit).await;
    }
}

async fn back_up(server: &RedisServer) {
    let mut command = Command::new(programs::find("redis-cli"));
    command.args(["-p", &server.port().to_string(), "--rdb"]);
    command.arg(server.directory().join("backup.rdb"));

    let output = task::spawn_blocking(move || command.output()).await.expect("it does not panic");
    let output = output.expect("redis-cli starts");
    assert!(output.status.success(), "{output:?}");
}

async fn impair_egress(cluster: &Cluster, mut fault: Value) {
    for region in ["us", "ap"] {
        fault["to"] = region.into();
        for node in cluster.nodes_in("eu") {
            node.put_fault(&fault).await;
        }
    }
}

/// Returns the time at which the first replacement became ready.
async fn replace_nodes(cluster: &mut Cluster) -> Instant {
    cluster.kill_region("eu").await;
    cluster.rename("eu-0", "eu-2");
    cluster.rename("eu-1", "eu-3");

    cluster.spawn("eu-2");
    cluster.node("eu-2").ready(SOON).await;
    let ready = Instant::now();

    cluster.start_regions(&["eu"]).await;
    ready
}

/// Returns the time at which Redis accepted writes again.
async fn restart(
    cluster: &mut Cluster,
    redis: &mut RedisServer,
    stop: First,
    start: First,
) -> Instant {
    const NODES: [&str; 2] = ["eu-0", "eu-1"];

    if stop == First::Redis {
        redis.shut_down().await;
    }
    for name in NODES {
        cluster.stop_node(name).await;
    }
    if stop == First::Nodes {
        redis.shut_down().await;
    }

    if start == First::Nodes {
        for name in NODES {
            cluster.spawn(name);
        }
        cluster.wait_connected().await;
    }
    redis.restart().await.expect("Redis restarts");
    let writable = Instant::now();

    cluster.start_regions(&["eu"]).await;
    writable
}

/// Kills a primary whose replica lacks the last second of writes. Returns the time of the promotion.
async fn fail_over(
    cluster: &mut Cluster,
    store: &mut Store,
    workload: &Workload,
    nodes: Nodes,
) -> Instant {
    // The wrong password keeps the replica from reconnecting.
    execute(store.replica(), "CONFIG SET masterauth wrong").await;
    execute(store.primary(), "CLIENT KILL TYPE replica").await;
    workload.keep_running(Duration::from_secs(1)).await;

    store.primary().kill().expect("Redis is running");
    if nodes == Nodes::Die {
        cluster.kill_region("eu").await;
        workload.allow_lost_writes(false);
    }

    // Behind a proxy, promotion is the provider's job.
    if let Store::Proxy { pair: [_, replica], endpoint, .. } = store {
        execute(replica, "REPLICAOF NO ONE").await;
        endpoint.forward_to(replica.port());
    }
    store.replica().wait_for_replication_info("role:master").await;
    let writable = Instant::now();

    cluster.start_regions(&["eu"]).await;
    writable
}

/// Returns the time at which Redis accepted writes again.
async fn lose_data(cluster: &mut Cluster, redis: &mut RedisServer, loss: DataLoss) -> Instant {
    match loss {
        DataLoss::Wipe => redis.wipe().await,
        DataLoss::NewServer => redis.kill_and_restart().await,
        DataLoss::OldDump => {
            redis.kill_and_restart().await;
            fs::remove_file(redis.directory().join("dump.rdb")).expect("the dump was saved");
        }
    }
    let writable = Instant::now();

    cluster.start_regions(&["eu"]).await;
    writable
}
