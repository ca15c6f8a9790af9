//! Measures how soon other regions count an admission, without other load. It runs real processes and real QUIC on
//! loopback. `scripts/convergence` runs it.

use std::{error::Error, io::Write as _, time::Duration};

use clap::Parser;
use hyper::Method;
use rand::RngExt as _;
use serde_json::json;
use tidegate_tests::{cluster::ClusterBuilder, ensure, node::NodeClient};
use tokio::time::{Instant, sleep};

type Failed = Box<dyn Error>;

const POLICIES: &str = include_str!("../../bench/one-limit.toml");
const TIMEOUT: Duration = Duration::from_secs(120);
/// The default gossip interval.
const GOSSIP_MS: f64 = 50.0;

/// Measures how soon other regions count an admission.
#[derive(Debug, Parser)]
struct Arguments {
    /// How many admissions are timed until other regions count them.
    #[arg(long, default_value_t = 400)]
    admissions: usize,
}

#[tokio::main]
async fn main() -> Result<(), Failed> {
    visibility(Arguments::parse().admissions).await
}

fn attributes(key: &str) -> [(&str, &str); 2] {
    [("api_key", key), ("route", "/api/orders")]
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
