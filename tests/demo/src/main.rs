//! The program behind `./scripts/demo`. It starts three regions, talks to their nodes over HTTP as any client
//! would, and verifies the results. The traffic is either a scripted [`story`] or the [`replay`] of an access log.

#![allow(clippy::disallowed_methods, reason = "a load generator reads the clock")]

use std::{num::NonZeroU32, path::PathBuf, process::ExitCode};

use clap::{Parser, ValueEnum};
use tokio::signal::unix::{SignalKind, signal};

use self::{access_log::AccessLog, cluster::Cluster, story::Story, verdict::Verdict};

mod access_log;
mod bound;
mod cluster;
mod http;
mod load;
mod policies;
mod replay;
mod say;
mod story;
mod table;
mod verdict;

/// Demonstrates and verifies Tidegate's guarantees on a live cluster.
#[derive(Debug, Parser)]
#[command(override_usage = "./scripts/demo [--short | --log FILE [--limit N]] [--keep]")]
struct Arguments {
    /// Path to the `tidegate` binary.
    #[arg(long)]
    tidegate: PathBuf,
    /// The counter store that each region uses.
    #[arg(long, value_enum, default_value_t = Store::Redis)]
    store: Store,
    /// Run for about 30 seconds instead of a minute.
    #[arg(long)]
    short: bool,
    /// Replay this nginx or Apache access log under a per-address limit.
    #[arg(long, value_name = "FILE", conflicts_with = "short")]
    log: Option<PathBuf>,
    /// How many requests each address may make in the whole log.
    #[arg(long, value_name = "N", requires = "log", default_value = "100")]
    limit: NonZeroU32,
    /// Keep the cluster running afterwards.
    #[arg(long)]
    keep: bool,
}

/// The counter store that each region uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Store {
    Redis,
    Memory,
}

/// Uses a single-threaded runtime, because the thread that spawns the cluster must outlive it.
#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let arguments = Arguments::parse();
    match demo(&arguments).await {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(error) => {
            say::line(&format!("\nThe demo could not finish: {error}"));
            ExitCode::from(2)
        }
    }
}

/// Runs the demo on a new cluster, and returns whether every guarantee held.
async fn demo(arguments: &Arguments) -> Result<bool, String> {
    let log = arguments.log.as_deref().map(AccessLog::read).transpose()?;

    let mut interrupt = signal(SignalKind::interrupt()).map_err(|error| error.to_string())?;
    let mut terminate = signal(SignalKind::terminate()).map_err(|error| error.to_string())?;
    let mut cluster = tokio::select! {
        cluster = Cluster::start(arguments) => cluster?,
        _ = interrupt.recv() => return Err("interrupted".into()),
        _ = terminate.recv() => return Err("stopped by a signal".into()),
    };
    let outcome = tokio::select! {
        verdict = run(arguments, log.as_ref(), &mut cluster) => verdict.map(|verdict| verdict.report()),
        _ = interrupt.recv() => Err("interrupted".into()),
        _ = terminate.recv() => Err("stopped by a signal".into()),
    };
    if arguments.keep && outcome.is_ok() {
        cluster.leave()?;
    } else {
        cluster.stop(outcome.is_err()).await?;
    }
    if outcome == Ok(true) {
        say::line("\nCause a partition yourself: cargo run --bin tidegate-sim -- play");
    }
    outcome
}

async fn run(
    arguments: &Arguments,
    log: Option<&AccessLog>,
    cluster: &mut Cluster,
) -> Result<Verdict, String> {
    cluster.introduce();
    let rate = load::sustainable_rate(cluster).await?;
    match log {
        Some(log) => replay::run(cluster, log, arguments.limit.get().into(), rate).await,
        None => Story::new(arguments.short, rate).play(cluster).await,
    }
}
