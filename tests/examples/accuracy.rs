//! Measures the accuracy of global limits against a central limiter, on real clusters and in the simulator, with the
//! same inter-region latency. Run by `scripts/bench accuracy`.

use std::{
    env,
    error::Error,
    fmt::Write as _,
    fs,
    io::Write as _,
    path::{Path, PathBuf},
    process::{Command, ExitCode},
    time::Duration,
};

use clap::Parser;
use serde_json::Value;
use tidegate_core::time::Micros;
use tidegate_tests::{
    SOON,
    cluster::ClusterBuilder,
    customers::{Customer, CustomerTrial, Outcome, REGIONS, play},
    ensure,
    load::{CheckLoad, Flow, LoadResults, WindowAccuracy},
    replay::GlobalPolicy,
};

type Failed = Box<dyn Error>;

const TOPOLOGIES: [&[&str]; 2] =
    [&["eu", "us", "ap"], &["us-east", "us-west", "eu-west", "ap-south", "ap-northeast"]];
/// The route and the settings of each limit.
const MODES: [(&str, &str); 2] =
    [("eventual", "consistency = \"eventual\""), ("strict", "consistency = \"strict\"")];
const MULTIPLES: [f64; 2] = [1.0, 3.0];
/// The distribution of requests over the regions, by the simulator's names.
const SPREADS: [&str; 2] = ["uniform", "80/20"];
/// Initial windows excluded from the measurement, as in the simulator.
const WARM_UP: usize = 2;
/// Windows that are simulated.
const SIMULATED: usize = 100;
const SEED: u64 = 1;

/// Measures accuracy.
#[derive(Debug, Parser)]
struct Arguments {
    /// The quota of each limit, per one-second window.
    #[arg(long, default_value_t = 1_000)]
    quota: u64,
    /// How many windows are measured for each mode and load.
    #[arg(long, default_value_t = 20)]
    windows: u64,
    /// Compare real and simulated results for every algorithm, consistency mode and store.
    #[arg(long)]
    algorithms: bool,
    /// Compare real and simulated results for the customer profiles, on Redis with default settings.
    #[arg(long)]
    customers: bool,
    /// The window for the burst and spray profiles. The run takes ten windows plus three minutes.
    #[arg(long, default_value = "1m")]
    window: String,
    /// Path to `tidegate-sim`. Defaults to the binary from the same build.
    #[arg(long, value_name = "PATH")]
    sim: Option<PathBuf>,
}

#[tokio::main]
async fn main() -> Result<ExitCode, Failed> {
    let arguments = Arguments::parse();
    let mut out = std::io::stdout();
    if arguments.algorithms {
        return Box::pin(all_algorithms(&arguments)).await;
    }

    if arguments.customers {
        return Box::pin(all_customers(&arguments.window)).await;
    }

    let sim = match arguments.sim {
        Some(path) => path,
        // target/release/examples/accuracy
        None => env::current_exe()?.ancestors().nth(2).ok_or("no target")?.join("tidegate-sim"),
    };
    writeln!(
        out,
        "| regions | mode | spread | load | offered | over, mean | worst | simulated | under, mean | worst | simulated | windows | sent late, p99 | answered, p99 |\n\
         |--:|---|---|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|"
    )?;
    let mut over = 0;
    for regions in TOPOLOGIES {
        let cluster = ClusterBuilder::new(regions, &policies(arguments.quota));
        let cluster = cluster.far_apart().start().await;
        for (mode, consistency) in MODES {
            for (spread, multiple) in
                SPREADS.into_iter().flat_map(|spread| MULTIPLES.map(|multiple| (spread, multiple)))
            {
                let per_second = multiple * arguments.quota as f64;
                let route = route(mode);
                let api_key = format!("{spread} at {multiple}");
                let flow = Flow { route, api_key, per_second };
                let nodes = regions.iter().map(|region| cluster.node(&format!("{region}-0")));
                let nodes = nodes.zip(parts(spread, regions.len()));
                let load = CheckLoad::open_with_shares(nodes, &[flow], SEED);
                load.wait_for_windows(arguments.windows + WARM_UP as u64 + 2).await;
                let results = load.stop().await;
                let predicted =
                    simulated(&sim, regions, arguments.quota, consistency, spread, multiple)?;
                let row = row(regions.len(), mode, spread, multiple, &results, predicted);
                writeln!(out, "{row}")?;
                if results.errors + results.unsent + results.interrupted + results.unreachable > 0 {
                    writeln!(out, "not answered: {:?}", (results.unsent, &results.first_error))?;
                }
                if mode == "strict" {
                    over += results.over(0).len();
                }
            }
        }
        cluster.stop().await;
    }
    writeln!(out, "load average: {}", fs::read_to_string("/proc/loadavg")?.trim())?;
    writeln!(out, "strict windows over their quota: {over}")?;
    Ok(if over == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Prints real and simulated admissions as a percentage of a central limiter's.
async fn all_algorithms(arguments: &Arguments) -> Result<ExitCode, Failed> {
    let algorithms = ["fixed-window", "sliding-window", "token-bucket", "leaky-bucket"];
    let all = GlobalPolicy::all(arguments.quota, 1);
    let groups = [("eventual", &all[1..]), ("strict", &all[..1])];
    let file: String = all.iter().map(|policy| &*policy.text).collect();
    let regions = TOPOLOGIES[0];
    let mut out = std::io::stdout();
    let mut widest = 0.0_f64;
    writeln!(
        out,
        "| store, load | consistency | {} |\n|---|---|--:|--:|--:|--:|",
        algorithms.join(" | ")
    )?;
    for (store, spread, multiple) in [("memory", "uniform", 3.0), ("Redis", "80/20", 1.0)] {
        let builder = ClusterBuilder::new(regions, &file).far_apart();
        let cluster = if store == "Redis" { builder.redis(1) } else { builder }.start().await;
        let nodes: Vec<_> =
            regions.iter().map(|region| cluster.node(&format!("{region}-0"))).collect();
        for (consistency, policies) in groups {
            let within = Duration::from_secs(30 + 3 * arguments.windows);
            for node in &nodes {
                node.admits(&[("route", &policies[0].route)], within).await;
            }
            let flows: Vec<_> = policies.iter().map(|policy| policy.flow("k", multiple)).collect();
            let load = CheckLoad::open_with_shares(
                nodes.iter().copied().zip(parts(spread, nodes.len())),
                &flows,
                SEED,
            );
            let per_second: f64 = flows.iter().map(|flow| flow.per_second).sum();
            load.wait_for_responses(per_second as u64 * arguments.windows).await;
            let results = load.stop().await;
            write!(out, "| {store}, {spread}, {multiple}x | `{consistency}` |")?;
            for policy in policies {
                let responses = &results.responses[&policy.route];
                let admitted = responses.iter().filter(|response| response.allowed).count() as u64;
                let [real, simulated] = [admitted, policy.simulated(responses, regions)]
                    .map(|count| 100.0 * count as f64 / policy.central(responses) as f64);
                widest = widest.max((real - simulated).abs());
                write!(out, " {real:.1} ({simulated:.1}) |")?;
            }
            writeln!(out)?;
        }
        cluster.stop().await;
    }
    writeln!(out, "Simulated figures are in brackets. The widest gap is {widest:.2} points.")?;
    Ok(if widest <= 1.0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Prints each customer profile's real and simulated results for each algorithm and consistency mode.
async fn all_customers(window: &str) -> Result<ExitCode, Failed> {
    let variants = [
        "algorithm = 'fixed-window'",
        "consistency = 'strict'",
        "consistency = 'strict', wait = '500ms'",
        "algorithm = 'sliding-window'",
        "algorithm = 'token-bucket'",
    ];
    // Profile, home region, quota, window, and start delay in 25ths of the window.
    let customers = [
        (Customer::Sprays, 0, 60, window, 0),
        (Customer::Bursts, 2, 60, window, 9),
        (Customer::LogsIn, 2, 5, "15m", 0),
        (Customer::FailsOver, 0, 1_000_000, "30d", 0),
        (Customer::MeetsOutage, 0, 600, "15m", 0),
    ];
    let slot = window.parse::<Micros>()?.divided_by(25);
    let mut trials = Vec::new();
    for (customer, home, quota, window, first_slot) in customers {
        for (index, variant) in (first_slot..).zip(variants) {
            let limit = format!("quota = {quota}, window = '{window}', {variant}");
            let is_at_once = matches!(customer, Customer::Sprays | Customer::Bursts);
            let delay = if is_at_once { slot.times(index) } else { Micros::ZERO };
            trials.push(CustomerTrial::new(trials.len(), customer, home, &limit, delay));
        }
    }
    let file: String = trials.iter().map(|trial| &*trial.policy).collect();
    let cluster =
        ClusterBuilder::new(&REGIONS, &file).redis(2).redis_settings("").far_apart().start().await;
    for node in cluster.nodes() {
        node.admits(&[("route", "/1"), ("api_key", &node.name)], SOON).await;
    }
    // Run the fault-free trials together, then one batch per fault.
    let each = variants.len();
    let mut outcomes = Vec::new();
    let (calm, faulty) = trials.split_at(3 * each);
    for together in [calm].into_iter().chain(faulty.chunks(each)) {
        outcomes.extend(play(&cluster, together, "k").await);
        cluster.wait_connected().await;
    }
    cluster.stop().await;

    let mut out = std::io::stdout();
    writeln!(
        out,
        "| customer | fixed window | `strict` | with `wait` | sliding window | token bucket |\n|---|--:|--:|--:|--:|--:|"
    )?;
    for (trials, real) in trials.chunks(each).zip(outcomes.chunks(each)) {
        write!(out, "| {} |", real[0].customer.name().to_lowercase())?;
        for (trial, real) in trials.iter().zip(real) {
            write!(out, " {} ({}) |", format_wait(real), format_wait(&trial.simulated()))?;
        }
        writeln!(out)?;
    }
    writeln!(out, "Simulated figures are in brackets.")?;
    Ok(ExitCode::SUCCESS)
}

fn format_wait(outcome: &Outcome) -> String {
    let first = outcome.admitted[0];
    match outcome.max_after(2) {
        Some(later) => format!("{:.0} %, first {first}, later {later}", outcome.percent()),
        None if outcome.customer == Customer::FailsOver => format!("{:.1} %", outcome.percent()),
        None if outcome.retried > 0 => {
            format!("{} + {} retried", first - outcome.retried, outcome.retried)
        }
        None if outcome.store_denials > 0 => format!("{} name the store", outcome.store_denials),
        None => first.to_string(),
    }
}

/// Each region's share of the requests.
fn parts(spread: &str, regions: usize) -> Vec<f64> {
    let mut parts = vec![1.0 / regions as f64; regions];
    if spread == "80/20" {
        parts.fill(0.2 / (regions - 1) as f64);
        parts[0] = 0.8;
    }
    parts
}

fn route(mode: &str) -> String {
    format!("/{mode}")
}

fn policies(quota: u64) -> String {
    MODES.iter().map(|(mode, consistency)| policy(&route(mode), quota, consistency)).collect()
}

fn policy(route: &str, quota: u64, consistency: &str) -> String {
    format!(
        r#"
[[policy]]
name = "{}"
match = {{ route = "{route}" }}
key = ["api_key"]
[[policy.limit]]
name = "second"
quota = {quota}
window = "1s"
scope = "global"
{consistency}
"#,
        &route[1..]
    )
}

/// The simulator's results: over- and under-admission, mean and worst.
fn simulated(
    sim: &Path,
    regions: &[&str],
    quota: u64,
    consistency: &str,
    spread: &str,
    multiple: f64,
) -> Result<[(f64, f64); 2], Failed> {
    let mut text = String::new();
    // The default distances of the simulator are those of `--wan typical`, which also has a jitter of 20 %. Loopback
    // adds no tail.
    write!(
        text,
        r#"name = "as measured"
windows = {}
warm_up = {WARM_UP}
policies = '''{}'''
[topology]
regions = {regions:?}
jitter = 0.2
jitter_tail = "0ms"
[[load]]
attributes = {{ route = "/r" }}
caller = "api_key"
callers = 1
multiple = {multiple:?}
split = {spread:?}
"#,
        SIMULATED + WARM_UP,
        policy("/r", quota, consistency)
    )?;
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("scenario.toml");
    fs::write(&file, text)?;
    let output = Command::new(sim).arg("run").arg(&file).arg("--json").output()?;
    ensure(output.status.success(), || String::from_utf8_lossy(&output.stderr).into_owned())?;
    let report: Value = serde_json::from_slice(&output.stdout)?;
    let of = |what: &str, which: &str| report[what][which].as_f64().ok_or("no such field");
    Ok([
        (of("over", "mean_pct")?, of("over", "worst_pct")?),
        (of("under", "mean_pct")?, of("under", "worst_pct")?),
    ])
}

fn row(
    regions: usize,
    mode: &str,
    spread: &str,
    multiple: f64,
    results: &LoadResults,
    [sim_over, sim_under]: [(f64, f64); 2],
) -> String {
    let WindowAccuracy { windows, over, under } = results.accuracy(WARM_UP);
    let sums = results.windows.values();
    let offered = sums.map(|sum| sum.offered).sum::<u64>() / results.windows.len().max(1) as u64;
    let (late, took) = results.percentile(0.99);
    let both = |(mean, worst): (f64, f64)| format!("{mean:.2}, {worst:.2} %");
    format!(
        "| {regions} | {mode} | {spread} | {multiple}x | {offered}/s | {:.2} % | {:.2} % | {} | {:.2} % | {:.2} % | {} | {windows} | {} ms | {} ms |",
        over.0,
        over.1,
        both(sim_over),
        under.0,
        under.1,
        both(sim_under),
        late.as_millis(),
        took.as_millis(),
    )
}
