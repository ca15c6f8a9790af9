//! Measures how soon counts converge between regions: after a long cut, and without other load. It runs real processes
//! and real QUIC on loopback. `scripts/convergence` runs it.

use std::{error::Error, io::Write as _, time::Duration};

use clap::Parser;
use hyper::Method;
use rand::RngExt as _;
use serde_json::json;
use tidegate_tests::{cluster::ClusterBuilder, ensure, eventually, node::NodeClient};
use tokio::time::{Instant, sleep};

type Failed = Box<dyn Error>;

const POLICIES: &str = include_str!("../../bench/one-limit.toml");
/// Checks in one batch.
const BATCH: u64 = 1_000;
/// Batches under way at a time.
const AT_ONCE: usize = 4;
const TIMEOUT: Duration = Duration::from_secs(120);
/// The default gossip interval.
const GOSSIP_MS: f64 = 50.0;
/// Keys that are queried one by one at the end.
const SAMPLED: u64 = 200;

/// Measures convergence and visibility.
#[derive(Debug, Parser)]
struct Arguments {
    /// How many keys change on one side of a cut.
    #[arg(long, default_value_t = 1_000_000)]
    keys: u64,
    /// How often that is measured, each time with a new cluster.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// How many admissions are timed until other regions count them.
    #[arg(long, default_value_t = 400)]
    admissions: usize,
}

#[tokio::main]
async fn main() -> Result<(), Failed> {
    let Arguments { keys, rounds, admissions } = Arguments::parse();
    for _ in 0..rounds {
        after_a_cut(keys).await?;
    }
    if admissions > 0 {
        visibility(admissions).await?;
    }
    Ok(())
}

fn attributes(key: &str) -> [(&str, &str); 2] {
    [("api_key", key), ("route", "/api/orders")]
}

/// Changes this number of keys on one side of a cut, heals it, and measures how long the other side takes.
async fn after_a_cut(keys: u64) -> Result<(), Failed> {
    let cluster = ClusterBuilder::new(&["eu", "us"], POLICIES).start().await;
    let (eu, us) = (cluster.node("eu-0"), cluster.node("us-0"));
    cluster.cut_off("us").await;
    let begun = Instant::now();
    charge(eu, keys).await?;
    let charged = begun.elapsed();
    eventually(TIMEOUT, "the cut is noticed", async || {
        let state = us.state_of("eu").await?;
        ensure(state != "connected", || format!("{state}"))
    })
    .await;
    ensure(us.metric("tidegate_keys").await? == 0.0, || "it was no cut".into())?;
    let before = traffic(us, "bytes").await?;

    let healed = Instant::now();
    cluster.heal().await;
    let mut connected = None;
    let took = eventually(TIMEOUT, "the other side has every key", async || {
        let keys_received = us.metric("tidegate_keys").await?;
        if keys_received > 0.0 {
            connected.get_or_insert_with(|| healed.elapsed());
        }
        ensure(keys_received >= keys as f64, || format!("{keys_received} of {keys}"))?;
        Ok(healed.elapsed())
    })
    .await;
    let bytes = traffic(us, "bytes").await? - before;
    let changes = traffic(us, "changes").await?;
    for sample in 0..SAMPLED {
        let key = format!("k{}", sample * keys / SAMPLED);
        let used = us.used(&attributes(&key)).await?;
        ensure(used == 1, || format!("{key} has {used} units"))?;
    }
    let first = connected.unwrap_or_default();
    print(&json!({
        "what": "after a cut",
        "keys": keys,
        "charged_s": charged.as_secs_f64(),
        "heal_to_first_s": first.as_secs_f64(),
        "heal_to_last_s": took.as_secs_f64(),
        "first_to_last_s": (took - first).as_secs_f64(),
        "frame_bytes_per_key": bytes / keys as f64,
        "changes_received": changes,
    }))?;
    cluster.stop().await;
    Ok(())
}

/// Charges each key once, by batches.
async fn charge(node: &NodeClient, keys: u64) -> Result<(), Failed> {
    let mut workers = tokio::task::JoinSet::new();
    for worker in 0..AT_ONCE {
        let node = node.clone();
        workers.spawn(async move {
            for first in (0..keys).step_by(BATCH as usize).skip(worker).step_by(AT_ONCE) {
                let checks = (first..keys.min(first + BATCH)).map(|key| {
                    let key = format!("k{key}");
                    json!({ "attributes": { "api_key": key, "route": "/api/orders" }, "cost": 1 })
                });
                let answer = node.batch(&checks.collect()).await;
                ensure(answer.status == 200, || answer.text())?;
            }
            Ok::<_, String>(())
        });
    }
    while let Some(ended) = workers.join_next().await {
        ended??;
    }
    Ok(())
}

/// All frames' bytes, or changes, that a node has received.
async fn traffic(node: &NodeClient, what: &str) -> Result<f64, String> {
    let family = format!("tidegate_peer_{what}_total{{");
    let metrics = node.metrics().await?;
    let received = metrics
        .lines()
        .filter(|line| line.starts_with(&family) && line.contains(r#"direction="received""#));
    Ok(received.filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok()).sum())
}

/// Measures how long single admissions in `eu` take to be visible elsewhere, from the start of their requests.
async fn visibility(admissions: usize) -> Result<(), Failed> {
    let cluster = ClusterBuilder::new(&["eu", "us", "ap"], POLICIES);
    let cluster = cluster.far_apart().start().await;
    let eu = cluster.node("eu-0");
    let [mut in_us, mut in_ap] = [Vec::new(), Vec::new()];
    for admission in 0..admissions {
        let key = format!("v{admission}");
        let sent = Instant::now();
        let admitted = eu.spend(&attributes(&key), 1).await;
        ensure(admitted == 1, || format!("{key} was refused"))?;
        let (us, ap) = tokio::join!(
            wait_until_visible(cluster.node("us-0"), &key, sent),
            wait_until_visible(cluster.node("ap-0"), &key, sent),
        );
        in_us.push(us?);
        in_ap.push(ap?);
        // The next one falls into another phase of the gossip interval.
        sleep(Duration::from_millis(rand::rng().random_range(0..100))).await;
    }
    // The one-way delays of `--wan typical`. Jitter adds up to 20 %.
    for (to, delay_ms, mut took) in [("us", 40.0, in_us), ("ap", 90.0, in_ap)] {
        took.sort_unstable();
        let percentile = |p: usize| {
            let at = (took.len() * p).div_ceil(100).clamp(1, took.len()) - 1;
            took[at].as_secs_f64() * 1e3
        };
        print(&json!({
            "what": "visibility",
            "from": "eu",
            "to": to,
            "admissions": took.len(),
            "p50_ms": percentile(50),
            "p99_ms": percentile(99),
            "max_ms": percentile(100),
            "delay_plus_period_ms": delay_ms + GOSSIP_MS,
            "with_jitter_ms": delay_ms * 1.2 + GOSSIP_MS,
        }))?;
    }
    cluster.stop().await;
    Ok(())
}

/// Queries a node without a pause until it counts the key. Returns the time since `sent`.
async fn wait_until_visible(
    node: &NodeClient,
    key: &str,
    sent: Instant,
) -> Result<Duration, String> {
    let path = format!("/v1/usage?api_key={key}&route=/api/orders");
    while sent.elapsed() < TIMEOUT {
        let answer = node.request(Method::GET, &path, &[], "").await;
        if answer.json()["policies"][0]["limits"][0]["used"] == 1 {
            return Ok(sent.elapsed());
        }
    }
    Err(format!("{} never counted {key}", node.name))
}

fn print(what: &serde_json::Value) -> Result<(), Failed> {
    Ok(writeln!(std::io::stdout(), "{what}")?)
}
