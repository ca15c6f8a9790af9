//! A closed loop of checks through the Rust client with its default settings, for `scripts/bench breadth`.

#![allow(clippy::disallowed_methods, reason = "what is measured here is real time")]

use std::{
    error::Error,
    io::{Write as _, stdout},
    time::{Duration, Instant},
};

use clap::Parser;
use tidegate_client::Client;
use tokio::task::JoinSet;

/// Sends checks as fast as responses arrive, and prints the results as JSON.
#[derive(Debug, Parser)]
struct Arguments {
    url: String,
    /// The number of checks in flight.
    concurrency: u32,
    callers: u32,
    seconds: u64,
}

struct Sample {
    latency: Duration,
    /// Whether the store decided, rather than a fallback in the node or the client.
    decided: bool,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let Arguments { url, concurrency, callers, seconds } = Arguments::parse();
    let client = Client::new(&url)?;
    let start = Instant::now();
    let end = start + Duration::from_secs(seconds);

    let mut tasks = JoinSet::new();
    for _ in 0..concurrency {
        tasks.spawn(check_until(client.clone(), callers, end));
    }
    let mut samples: Vec<Sample> = tasks.join_all().await.into_iter().flatten().collect();
    let seconds = start.elapsed().as_secs_f64();

    samples.sort_unstable_by_key(|sample| sample.latency);
    let p99 = samples.get(samples.len() * 99 / 100).ok_or("no check was sent")?.latency;
    let decided = samples.iter().filter(|sample| sample.decided).count();
    let report = serde_json::json!({
        "decided": decided,
        "degraded": samples.len() - decided,
        "seconds": seconds,
        "p99_ms": p99.as_secs_f64() * 1e3,
    });
    Ok(writeln!(stdout(), "{report}")?)
}

async fn check_until(client: Client, callers: u32, end: Instant) -> Vec<Sample> {
    let mut samples = Vec::new();
    while Instant::now() < end {
        let key = format!("key-{}", rand::random_range(0..callers));
        let attributes = [("api_key", key.as_str()), ("route", "/api/orders")];
        let start = Instant::now();
        let admission = client.check(&attributes).await;
        let decided = admission.response().is_some_and(|response| !response.decision.degraded);
        samples.push(Sample { latency: start.elapsed(), decided });
    }
    samples
}
