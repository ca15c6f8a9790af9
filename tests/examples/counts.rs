//! Scale benchmark for three regions, each with two nodes and a Redis. Measures memory, startup time, rolling restarts,
//! and recovery from a Redis wipe or a partition. Run by `scripts/bench scale counts`.

use std::{
    collections::BTreeMap, error::Error, fs, io::Write as _, ops::Range, path::PathBuf,
    time::Duration,
};

use clap::{Parser, ValueEnum};
use serde_json::{Value, json};
use tidegate_tests::{
    binary,
    callers::Callers,
    cluster::{Cluster, ClusterBuilder},
    node::NodeClient,
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

type Failed = Box<dyn Error>;

const REGIONS: [&str; 3] = ["eu", "us", "ap"];
const ROUTE: &str = "/api";
const TIMEOUT: Duration = Duration::from_secs(900);
/// The number of callers polled during recovery. All callers are verified afterwards.
const SAMPLED: usize = 1_000;
/// The most callers that send a request after each restart.
const MAX_RESTART_CALLERS: usize = 10_000;

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Row {
    /// Memory of nodes and of Redis, and the time until a node is ready, under an `eventual` limit.
    Eventual,
    /// Memory and readiness under a `strict` limit.
    Strict,
    /// Memory after the first and the last of the rolling restarts.
    Restarts,
    /// Time to restore all idle callers to a wiped Redis.
    Wipe,
    /// Time to converge after a partition heals.
    Partition,
}

/// Prints a line of JSON for each measurement.
#[derive(Debug, Parser)]
struct Arguments {
    /// What to measure, each with a new cluster.
    #[arg(default_values = ["eventual", "strict", "restarts", "wipe", "partition"])]
    rows: Vec<Row>,
    /// Path to the `tidegate` binary.
    #[arg(long)]
    tidegate: PathBuf,
    /// The number of callers.
    #[arg(long, default_value_t = 1_000_000)]
    callers: usize,
    /// The number of rolling restarts.
    #[arg(long, default_value_t = 30)]
    restarts: u64,
}

#[tokio::main]
async fn main() -> Result<(), Failed> {
    let Arguments { rows, tidegate, callers, restarts } = Arguments::parse();
    binary::choose(tidegate.canonicalize()?);
    for row in rows {
        let consistency = if matches!(row, Row::Strict) { "strict" } else { "eventual" };
        let policy = format!(
            "[[policy]]\nname = 'api'\nkey = ['api_key']\nlimit = [{{ name = 'quota', quota = 3000, \
             window = '400d', scope = 'global', consistency = '{consistency}' }}]"
        );
        let mut cluster = ClusterBuilder::new(&REGIONS, &policy).redis(2).start().await;
        for node in cluster.nodes() {
            node.admits(&[("api_key", "first")], TIMEOUT).await;
        }
        let mut figures = match row {
            Row::Eventual | Row::Strict => memory_and_start(&mut cluster, callers).await?,
            Row::Restarts => rolling_restarts(&mut cluster, callers, restarts).await?,
            Row::Wipe => wiped_redis(&mut cluster, callers).await?,
            Row::Partition => long_partition(&cluster, callers).await?,
        };
        figures["row"] = format!("{row:?}").to_lowercase().into();
        writeln!(std::io::stdout(), "{figures}")?;
    }
    Ok(())
}

async fn memory_and_start(cluster: &mut Cluster, callers: usize) -> Result<Value, Failed> {
    let empty = redis_bytes(cluster).await?;
    let begun = Instant::now();
    let admitted = charge(cluster.nodes(), 0..callers).await;
    let charged = begun.elapsed();
    if admitted == callers {
        wait_everywhere(cluster, &Callers::sample(ROUTE, 0..callers, SAMPLED), 1).await;
    }
    let replicated = begun.elapsed();
    let peak = node_mib(cluster, "VmHWM:")?;
    let stored = redis_bytes(cluster).await?;

    cluster.kill("eu-0").await;
    let started = Instant::now();
    cluster.spawn("eu-0");
    cluster.node("eu-0").ready(TIMEOUT).await;
    let ready = started.elapsed();
    cluster.node("eu-0").admits(&[("api_key", "last")], TIMEOUT).await;
    Ok(json!({
        "callers": callers,
        "denied": callers - admitted,
        "charged_s": seconds(charged),
        "replicated_s": seconds(replicated),
        "node_peak_mib": peak,
        "redis_bytes_a_caller": (stored - empty) / callers as u64,
        "ready_s": seconds(ready),
        "admits_s": seconds(started.elapsed()),
    }))
}

async fn rolling_restarts(
    cluster: &mut Cluster,
    callers: usize,
    restarts: u64,
) -> Result<Value, Failed> {
    let callers = callers.min(MAX_RESTART_CALLERS);
    let names: Vec<_> = cluster.nodes().map(|node| node.name.clone()).collect();
    let all = Callers::new(ROUTE, 0..callers);
    let mut sizes = Vec::new();
    for round in 1..=restarts {
        for name in &names {
            cluster.restart(name).await;
            cluster.wait_for_stores().await;
            all.charge(cluster.node(name), 1).await;
        }
        if round == 1 || round == restarts {
            wait_everywhere(cluster, &all, round * names.len() as u64).await;
            let tables =
                cluster.node("eu-0").metric(r#"tidegate_table_bytes{table="counts"}"#).await?;
            sizes.push(json!({
                "restarts": round,
                "node_mib": node_mib(cluster, "VmRSS:")?,
                "node_bytes_a_caller": tables as usize / callers,
                "redis_bytes_a_caller": cluster.redis("eu").key_bytes().await? / callers as u64,
            }));
        }
    }
    Ok(json!({ "callers": callers, "after": sizes }))
}

async fn wiped_redis(cluster: &mut Cluster, callers: usize) -> Result<Value, Failed> {
    charge(cluster.nodes(), 0..callers).await;
    // Restart the nodes to clear idle callers from their caches.
    for name in ["eu-0", "eu-1"] {
        cluster.restart(name).await;
    }
    for node in cluster.nodes() {
        node.replicated(TIMEOUT).await;
    }
    let eu = cluster.node("eu-0");
    let active = Callers::new(ROUTE, callers..callers + SAMPLED);
    active.charge(eu, 1).await;

    // ASYNC excludes the time spent freeing memory.
    cluster.redis("eu").command::<()>(&["FLUSHALL", "ASYNC"]).await?;
    let wiped = Instant::now();
    active.wait_for_usage(eu, 1, TIMEOUT).await;
    let active_healed = wiped.elapsed();
    let mut figures = healing(cluster, eu, callers, wiped).await?;
    figures["active_healed_s"] = seconds(active_healed).into();
    Ok(figures)
}

async fn long_partition(cluster: &Cluster, callers: usize) -> Result<Value, Failed> {
    cluster.cut_off("eu").await;
    charge(cluster.nodes().filter(|node| node.region != "eu"), 0..callers).await;
    cluster.heal().await;
    healing(cluster, cluster.node("eu-0"), callers, Instant::now()).await
}

/// Waits until the node's store has every caller's usage, while measuring check latency for another caller.
async fn healing(
    cluster: &Cluster,
    node: &NodeClient,
    callers: usize,
    since: Instant,
) -> Result<Value, Failed> {
    let sample = Callers::sample(ROUTE, 0..callers, SAMPLED);
    let mut took = Vec::new();
    let before = cpu_seconds(cluster).await?;
    let time_checks = async {
        loop {
            let sent = Instant::now();
            cluster.node("eu-1").check(&[("api_key", "other")], 1).await;
            took.push(sent.elapsed());
            sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::select! {
        () = sample.wait_for_usage(node, 1, TIMEOUT) => {}
        () = time_checks => {}
    }
    let healed = since.elapsed();
    let mut cpu = cpu_seconds(cluster).await?;
    cpu.iter_mut().for_each(|(name, used)| *used = (10.0 * (*used - before[name])).round() / 10.0);
    let peak = node_mib(cluster, "VmHWM:")?;
    let all = Callers::new(ROUTE, 0..callers);
    let is_exact = timeout(TIMEOUT, all.wait_for_usage(node, 1, 2 * TIMEOUT)).await.is_ok();
    took.sort_unstable();
    let ms = |percent: usize| took.get(took.len() * percent / 100).map(Duration::as_millis);
    Ok(json!({
        "callers": callers,
        "healed_s": seconds(healed),
        "cpu_s": cpu, "all_exact": is_exact,
        "node_peak_mib": peak,
        "other_checks_ms": { "p50": ms(50), "p99": ms(99) },
    }))
}

/// Sends one check per caller, spread across the nodes, and returns how many were allowed.
async fn charge(nodes: impl Iterator<Item = &NodeClient>, numbers: Range<usize>) -> usize {
    let nodes: Vec<_> = nodes.cloned().collect();
    let part = numbers.len().div_ceil(nodes.len());
    let mut clients = JoinSet::new();
    for (node, first) in nodes.into_iter().zip(numbers.clone().step_by(part)) {
        let callers = Callers::new(ROUTE, first..numbers.end.min(first + part));
        clients.spawn(async move { callers.charge(&node, 1).await });
    }
    clients.join_all().await.into_iter().sum()
}

async fn wait_everywhere(cluster: &Cluster, callers: &Callers, used: u64) {
    for region in REGIONS {
        callers.wait_for_usage(cluster.nodes_in(region)[0], used, TIMEOUT).await;
    }
}

/// The largest value of all nodes for a field of `/proc/PID/status`, in MiB.
fn node_mib(cluster: &Cluster, field: &str) -> Result<u64, Failed> {
    let mut max = 0;
    for node in cluster.nodes() {
        let status =
            fs::read_to_string(format!("/proc/{}/status", cluster.process(&node.name).pid()))?;
        max = max.max(number_behind(&status, field)? / 1024);
    }
    Ok(max)
}

/// The memory that the Redis of `eu` uses, without its buffers for clients.
async fn redis_bytes(cluster: &Cluster) -> Result<u64, Failed> {
    let info: String = cluster.redis("eu").command(&["INFO", "memory"]).await?;
    Ok(number_behind(&info, "used_memory:")? - number_behind(&info, "mem_clients_normal:")?)
}

/// The processor time that each node and each Redis has used so far. Unlike the time to heal, it does not depend on
/// how many cores they share.
async fn cpu_seconds(cluster: &Cluster) -> Result<BTreeMap<String, f64>, Failed> {
    let mut used = BTreeMap::new();
    for node in cluster.nodes() {
        let stat = fs::read_to_string(format!("/proc/{}/stat", cluster.process(&node.name).pid()))?;
        // Time in user mode and in the kernel, in hundredths of a second.
        let ticks = stat.split(' ').skip(13).take(2).map(str::parse::<f64>);
        used.insert(node.name.clone(), ticks.sum::<Result<f64, _>>()? / 100.0);
    }
    for region in REGIONS {
        let info: String = cluster.redis(region).command(&["INFO", "cpu"]).await?;
        let values = info.lines().filter_map(|line| {
            line.strip_prefix("used_cpu_sys:").or_else(|| line.strip_prefix("used_cpu_user:"))
        });
        used.insert(
            format!("redis-{region}"),
            values.map(str::parse::<f64>).sum::<Result<_, _>>()?,
        );
    }
    Ok(used)
}

fn number_behind(text: &str, field: &str) -> Result<u64, Failed> {
    let value = text.lines().find_map(|line| line.strip_prefix(field)?.split_whitespace().next());
    Ok(value.ok_or_else(|| format!("no {field}"))?.parse()?)
}

fn seconds(time: Duration) -> f64 {
    time.as_millis() as f64 / 1e3
}
