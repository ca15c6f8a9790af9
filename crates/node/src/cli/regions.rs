//! `tidegate cluster regions`: shows or changes the cluster's regions.

use std::time::Duration;

use clap::{Args, Subcommand};
use hyper::Method;
use tidegate_limiter::fleet::{RegionChange, RegionsReport};
use tokio::time::{Instant, sleep};

use super::{
    arguments::{AnyNode, duration},
    exit::{CliError, Exit},
    output, print_error,
    request::NodeListener,
};

const PATH: &str = "/v1/cluster/regions";
/// The polling interval.
const PAUSE: Duration = Duration::from_millis(250);
/// How long to wait before printing progress.
const REPORT_AFTER: Duration = Duration::from_secs(3);

/// `tidegate cluster`.
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show or change the cluster's regions and their weights, without a restart.
    Regions(Box<Regions>),
}

#[derive(Debug, Args)]
pub(crate) struct Regions {
    /// Admit a region, and wait for its nodes. The weight defaults to 1.
    #[arg(long, value_name = "NAME[=WEIGHT]", value_parser = optionally_weighted)]
    add: Vec<(String, Option<u32>)>,
    /// Change a region's weight. Its share of each limit is its weight divided by the total.
    #[arg(long, value_name = "NAME=WEIGHT", value_parser = weighted)]
    weight: Vec<(String, u32)>,
    /// Remove a region that is still running.
    #[arg(long, value_name = "NAME")]
    remove: Vec<String>,
    /// Remove a region that is permanently down. If it is only partitioned, limits can be exceeded.
    #[arg(long, value_name = "NAME")]
    force_remove: Vec<String>,
    /// How long to wait for the regions.
    #[arg(long, default_value = "2m", value_name = "TIME", value_parser = duration)]
    wait: Duration,
    #[command(flatten)]
    node: AnyNode,
}

fn weighted(text: &str) -> Result<(String, u32), &'static str> {
    let parts =
        text.split_once('=').and_then(|(name, weight)| Some((name.into(), weight.parse().ok()?)));
    parts.ok_or("expected a region and an integer weight, such as eu=2")
}

fn optionally_weighted(text: &str) -> Result<(String, Option<u32>), &'static str> {
    if !text.contains('=') {
        return Ok((text.into(), None));
    }
    weighted(text).map(|(name, weight)| (name, Some(weight)))
}

pub(crate) async fn run(args: &Regions) -> Result<Exit, CliError> {
    let node = NodeListener::admin(&args.node.url, &args.node.access);
    if args.add.len() + args.weight.len() + args.remove.len() + args.force_remove.len() == 0 {
        let report = report(&node, Method::GET, None).await?;
        print_regions(&report);
        report.waiting_for.iter().for_each(|reason| output::line(&format!("- {reason}")));
        return Ok(Exit::Done);
    }
    let added = args.add.iter().filter_map(|(region, weight)| Some((region.clone(), (*weight)?)));
    let change = RegionChange {
        add: args.add.iter().map(|(region, _)| region.clone()).collect(),
        weights: added.chain(args.weight.iter().cloned()).collect(),
        remove: args.remove.iter().cloned().collect(),
        force_remove: args.force_remove.iter().cloned().collect(),
    };
    let began = Instant::now();
    let mut reported = Vec::new();
    loop {
        let report = report(&node, Method::POST, serde_json::to_value(&change).ok()).await?;
        if report.waiting_for.is_empty() {
            print_regions(&report);
            print_advice(&report, &change);
            return Ok(Exit::Done);
        }
        if began.elapsed() >= args.wait {
            let state = if report.has_begun {
                "The change has begun and will complete automatically. Until then, each region has the smaller of its old and new share"
            } else {
                "The weights are unchanged"
            };
            return Err(CliError::broken(format_args!(
                "{}. {state}. Check the names, and rerun this command to continue. If an existing region is permanently down, \
                 remove it with --force-remove",
                report.waiting_for.join("; ")
            )));
        }
        if began.elapsed() >= REPORT_AFTER && report.waiting_for != reported {
            print_error(&format_args!("waiting: {}", report.waiting_for.join("; ")));
            reported = report.waiting_for;
        }
        sleep(PAUSE).await;
    }
}

async fn report(
    node: &NodeListener<'_>,
    method: Method,
    body: Option<serde_json::Value>,
) -> Result<RegionsReport, CliError> {
    serde_json::from_value(node.send(method, PATH, body).await?).map_err(|error| {
        CliError::broken(format_args!("cannot parse the node's response: {error}"))
    })
}

fn print_regions(report: &RegionsReport) {
    let total: u32 = report.regions.iter().filter_map(|region| region.weight).sum();
    let rows = report.regions.iter().map(|one| {
        let part = |weight| format!("{:.0} %", 100.0 * f64::from(weight) / f64::from(total));
        let weight = one.weight.map_or_else(|| "-".into(), |weight| weight.to_string());
        let part = one.weight.map_or_else(|| "-".into(), part);
        [one.region.clone(), weight, part, one.state.to_string()]
    });
    output::line(&output::table(&["region", "weight", "share", "state"], 1..3, rows));
}

/// Prints the operator's next steps.
fn print_advice(report: &RegionsReport, change: &RegionChange) {
    let when = match report.new_windows_in_ms.unwrap_or(0).div_ceil(1_000) {
        0 => "from now on".into(),
        seconds => format!("in {seconds} s or later"),
    };
    output::line(&format!("\nThese shares apply to windows that begin {when}."));
    let fetches = "fetches its units from the other regions, and denies a caller's first request unless the limit has `wait`";
    for one in &report.regions {
        if one.weight == Some(0) {
            output::line(&format!("With the weight 0, {} always {fetches}.", one.region));
        } else if change.add.contains(&one.region) {
            output::line(&format!("In earlier windows, {} {fetches}.", one.region));
        }
    }
    for region in &change.remove {
        output::line(&format!(
            "Stop sending requests to {region}. Then stop it, and pass its unused quota on with \
             `tidegate cluster regions --force-remove {region}`."
        ));
    }
    let weights = report
        .regions
        .iter()
        .filter_map(|one| Some(format!("\"{}\" = {}", one.region, one.weight?)));
    output::line(&format!(
        "Write regions = {{ {} }} in every node's configuration for its next start. Regions that lose all their \
         stores at once fall back to that setting.",
        weights.collect::<Vec<_>>().join(", ")
    ));
}
