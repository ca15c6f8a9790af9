//! The simulator's command line: `tidegate-sim`.
//!
//! Exit 0: no checker found a violation, and every expectation is met. 1: a violation was found, or an expectation
//! was missed. 2: the input or the command line is invalid.

use std::{
    env,
    error::Error,
    io::{self, IsTerminal},
    net::{Ipv4Addr, TcpListener},
    ops::Range,
    path::{Path, PathBuf},
    process::{self, ExitCode, Stdio},
    thread,
};

use clap::{Args, Parser, Subcommand};
use indicatif::ProgressBar;
use serde::Serialize;
use tidegate_access_log::LogFormat;
use tidegate_sim::{
    chaos::{ChaosTest, Fault},
    console::{
        CommandResult, exit_code, json_line, print, print_error, progress_reporter, quoted,
        threads, write,
    },
    explain,
    explain::{ExplainError, Explanation, check_caller},
    explore::explore,
    page::Page,
    play,
    replay::{ReplayOptions, ReplayProgress, replay},
    run,
    scenario::{RequestSource, Scenario, read_node_policies, read_policies},
    source::ScenarioSource,
};

/// Runs with many callers are memory-bound, and mimalloc uses huge pages.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Simulates rate limits in several regions, with traffic and faults.
#[derive(Debug, Parser)]
#[command(name = "tidegate-sim", version, about)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Open an interactive simulation in the browser.
    Play(Play),
    /// Test a policy file or a scenario against partitions, crashes and store loss.
    Chaos(Chaos),
    /// Run a scenario, or one seed of a swarm, and print its report.
    Run(Run),
    /// Run a scenario or a swarm with many seeds.
    Explore(Explore),
    /// Apply a policy file to access logs, and show whom it would deny and what callers need.
    Replay(Replay),
}

#[derive(Debug, Args)]
struct Replay {
    /// A policy file.
    policies: PathBuf,
    /// The logs of a gateway, a load balancer or CloudFront, plain or gzipped. `-` is standard input.
    #[arg(required = true, value_name = "LOG")]
    logs: Vec<PathBuf>,
    /// `auto`, `nginx`, `envoy`, `json`, or your own format, with nginx's $variables or Envoy's %OPERATORS%.
    #[arg(long, default_value = "auto")]
    format: LogFormat,
    /// The column with an attribute, the `time` or the `status`, such as `api_key=request.key`. Can be repeated.
    #[arg(long, value_name = "ATTRIBUTE=COLUMN", value_parser = field)]
    field: Vec<(String, String)>,
    /// Attributes that your requests do not have, so that the log need not have them either.
    #[arg(long, value_name = "ATTRIBUTES", value_delimiter = ',')]
    without: Vec<String>,
    /// A customer directory: a CSV file with the column `api_key`, or a TOML file with a `[customers]` table.
    #[arg(long, value_name = "FILE")]
    customers: Option<PathBuf>,
    /// How many of the most denied callers to list.
    #[arg(long, value_name = "N", default_value_t = 20)]
    top: usize,
    /// Print the result as one line of JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
struct Play {
    /// A policy file. Default: an example.
    policies: Option<PathBuf>,
    /// The port to listen on, at 127.0.0.1. Default: any free port.
    #[arg(long)]
    port: Option<u16>,
    /// Print the address without opening a browser.
    #[arg(long)]
    no_open: bool,
}

#[derive(Debug, Args)]
struct Run {
    /// The scenario or swarm file, such as config/scenarios/three-regions.toml.
    scenario: PathBuf,
    /// The random seed. Overrides the seed in the file.
    #[arg(long)]
    seed: Option<u64>,
    #[command(flatten)]
    out: Out,
    /// Save the generated scenario to this file (swarms only).
    #[arg(long, value_name = "PATH")]
    save_scenario: Option<PathBuf>,
}

/// Output options.
#[derive(Debug, Args)]
struct Out {
    /// Also write the report to this file: .html, .json, or otherwise Markdown. Can be repeated.
    #[arg(long, value_name = "PATH")]
    report: Vec<PathBuf>,
    /// Write the result as JSON to this file. Without a path, print it instead of the report.
    #[arg(long, value_name = "PATH", num_args = 0..=1)]
    json: Option<Option<PathBuf>>,
    /// Show the decisions for one caller, such as user=alice. Default: the caller who was affected most.
    #[arg(long, value_name = "CALLER", num_args = 0..=1)]
    explain: Option<Option<String>>,
}

/// The JSON output of `chaos` and `run`.
#[derive(Serialize)]
struct JsonOutput<'a, T> {
    passed: bool,
    #[serde(flatten)]
    report: &'a T,
    #[serde(skip_serializing_if = "Option::is_none")]
    explanation: Option<Explanation>,
}

#[derive(Debug, Args)]
struct Chaos {
    /// A policy file, or a scenario file with your own traffic.
    file: PathBuf,
    /// The regions to deploy a policy file to, such as us-east,eu-west.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    regions: Vec<String>,
    /// Fail if a run exceeds this threshold, such as `over_admission=5%` or `wrongful_denials=1%`. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE")]
    expect: Vec<String>,
    /// The number of seeds. Default: one per region, or one with --seed.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1000))]
    seeds: Option<u64>,
    /// The first seed.
    #[arg(long)]
    seed: Option<u64>,
    /// Run only this fault.
    #[arg(long)]
    fault: Option<Fault>,
    /// Run only this variant, and let it decide the exit code.
    #[arg(long, value_name = "NAME", allow_hyphen_values = true)]
    variant: Option<String>,
    /// Number of simulations to run in parallel. Default: one per core.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=1024))]
    jobs: Option<u16>,
    #[command(flatten)]
    out: Out,
}

#[derive(Debug, Args)]
struct Explore {
    /// The scenario or swarm file, such as config/scenarios/swarm.toml.
    scenario: PathBuf,
    /// The range of seeds to run, such as 0..200. The end is exclusive.
    #[arg(long, value_name = "A..B", value_parser = seeds)]
    seeds: Range<u64>,
    /// Number of seeds to run in parallel. Default: one per core.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=1024))]
    jobs: Option<u16>,
    /// Fail unless every rare state, such as read repair, occurs in at least one run.
    #[arg(long)]
    require_rare_states: bool,
    /// Print the result as one line of JSON.
    #[arg(long)]
    json: bool,
}

fn main() -> ExitCode {
    let outcome = match Cli::parse().command {
        Command::Play(arguments) => serve_page(&arguments),
        Command::Chaos(arguments) => run_chaos(&arguments),
        Command::Run(arguments) => simulate(&arguments),
        Command::Explore(arguments) => explore_seeds(&arguments),
        Command::Replay(arguments) => replay_logs(arguments),
    };
    exit_code("tidegate-sim", outcome)
}

fn seeds(text: &str) -> Result<Range<u64>, &'static str> {
    let wanted = "expected a half-open range, such as 0..200";
    let (first, end) = text.split_once("..").ok_or(wanted)?;
    let number = |part: &str| part.parse::<u64>().map_err(|_| wanted);
    let range = number(first)?..number(end)?;
    if range.is_empty() { Err("the range is empty") } else { Ok(range) }
}

fn field(text: &str) -> Result<(String, String), &'static str> {
    let parts =
        text.split_once('=').filter(|(name, column)| !name.is_empty() && !column.is_empty());
    let (name, column) =
        parts.ok_or("expected an attribute and its column, such as api_key=request.key")?;
    Ok((name.into(), column.into()))
}

fn run_command(scenario: &Path, seed: u64) -> String {
    format!("tidegate-sim run {} --seed {seed}", quoted(scenario))
}

/// Reports the lines of access logs that could not be read.
fn warn_of_skipped_lines(scenario: &Scenario) {
    for load in &scenario.loads {
        let RequestSource::Recorded(recording) = &load.requests else { continue };
        for warning in &recording.warnings {
            print_error(&format!("tidegate-sim: warning: {warning}\n"));
        }
    }
}

fn serve_page(arguments: &Play) -> CommandResult {
    let policies = match &arguments.policies {
        Some(path) => read_policies(path)?.0,
        None => play::EXAMPLE.to_owned(),
    };
    let port = arguments.port.unwrap_or(0);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
        .map_err(|error| format!("cannot listen on port {port}: {error}; try another --port"))?;
    let url = format!("http://{}/", listener.local_addr()?);
    print(&format!("The simulator is at {url} (Ctrl-C stops it)\n"))?;

    if !arguments.no_open && io::stdout().is_terminal() {
        let mut opener =
            process::Command::new(if cfg!(target_os = "macos") { "open" } else { "xdg-open" });
        opener.arg(url).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        // The opener may block until the browser exits. If it fails, the user has the printed address.
        thread::spawn(move || opener.status());
    }
    play::serve(listener, &policies)?;
    Ok(true)
}

fn replay_logs(arguments: Replay) -> CommandResult {
    let Replay { policies, logs, format, field: fields, without, customers, top, json } = arguments;
    let options = ReplayOptions { format, fields, without, customers, top };

    let spinner = ProgressBar::new_spinner();
    let show_progress = |progress| {
        let (done, message) = match progress {
            ReplayProgress::Read(done) => (done, format!("read {done} requests")),
            ReplayProgress::Decided(done, total) => {
                (done, format!("decided {done} of {total} requests"))
            }
        };
        if spinner.is_hidden() && done.is_multiple_of(1_000_000) {
            print_error(&format!("{message}\n"));
        }
        spinner.set_message(message);
    };
    let summary = replay(&read_node_policies(&policies)?, &logs, &options, show_progress);
    spinner.finish_and_clear();

    let summary = summary?;
    print(&if json { json_line(&summary) } else { summary.to_string() })?;
    for warning in &summary.warnings {
        print_error(&format!("tidegate-sim: warning: {warning}\n"));
    }
    Ok(true)
}

fn simulate(arguments: &Run) -> CommandResult {
    let source = ScenarioSource::load(&arguments.scenario)?;
    let seed = arguments.seed.unwrap_or(source.seed());
    if let Some(path) = &arguments.save_scenario {
        let nothing = "`--save-scenario` is for swarms only: a scenario is not drawn from a seed";
        write(path, &source.drawn(seed).ok_or(nothing)?)?;
    }
    let scenario = source.scenario(seed)?;
    warn_of_skipped_lines(&scenario);
    arguments.out.check_caller(&scenario)?;

    let report = run(&scenario, seed)
        .map_err(|error| format!("{}: {error}", arguments.scenario.display()))?;
    let command = run_command(&arguments.scenario, seed);
    let explanation = arguments.out.explanation(&scenario, seed)?;

    let output = JsonOutput { passed: report.holds(), report: &report, explanation };
    arguments.out.emit(Page::of_run(&report, &command), &output)?;
    Ok(output.passed)
}

fn run_chaos(arguments: &Chaos) -> CommandResult {
    let test = arguments.load()?;
    warn_of_skipped_lines(&test.variants[0].scenario);
    arguments.out.check_caller(&test.variants[0].scenario)?;

    let show_progress = progress_reporter();
    let progress = move |done, total| show_progress(done, total, "runs");
    let report = test.run(&arguments.base_command(), threads(arguments.jobs), progress)?;

    let case = report.case_to_explain().ok_or("there is no seed to run; choose a smaller seed")?;
    let explanation = arguments.out.explanation(&test.scenario_of(case)?, case.report.seed)?;

    let words: Vec<_> = env::args_os().skip(1).map(quoted).collect();
    let mut page = Page::of_chaos(&report, &format!("tidegate-sim {}", words.join(" ")));
    if arguments.out.report.iter().any(|path| ending(path) == "html") {
        // All variants are charted with the same fault, seed and caller.
        let seed = case.report.seed;
        let mut caller = explanation.as_ref().map(|it| it.caller.clone());
        let others = report.cases.iter().filter(|other| {
            other.variant != case.variant && other.fault == case.fault && other.report.seed == seed
        });
        for shown in [case].into_iter().chain(others) {
            let scenario = test.scenario_of(shown)?;
            // A variant with other policy keys may not know this caller.
            let known = caller.as_deref().filter(|it| check_caller(&scenario, it).is_ok());
            let replay = explain(&scenario, seed, known)?;
            let title = format!("{}, {}, seed {seed}", shown.variant, shown.fault);
            page.add_charts(&title, &shown.report, &replay);
            caller.get_or_insert(replay.caller);
        }
    }

    let output = JsonOutput { passed: report.holds(), report: &report, explanation };
    arguments.out.emit(page, &output)?;
    Ok(output.passed)
}

impl Chaos {
    /// Loads the file and applies the options to it.
    fn load(&self) -> Result<ChaosTest, Box<dyn Error>> {
        let mut test = ChaosTest::load(&self.file, &self.regions)?;
        if let Some(name) = &self.variant {
            test.select_variant(name)?;
        }
        if let Some(fault) = self.fault {
            test.select_fault(fault)?;
        }
        if self.seed.is_some() || self.seeds.is_some() {
            let first = self.seed.unwrap_or(test.seeds.start);
            test.seeds = first..first.saturating_add(self.seeds.unwrap_or(1));
        }

        for scenario in test.variants.iter_mut().map(|variant| &mut variant.scenario) {
            for expectation in &self.expect {
                scenario.expect.set(expectation).map_err(|error| format!("--expect: {error}"))?;
            }
        }
        Ok(test)
    }

    /// The command line without the options that select runs or outputs.
    fn base_command(&self) -> String {
        let mut words = vec!["tidegate-sim chaos".to_owned(), quoted(&self.file)];
        if !self.regions.is_empty() {
            words.push(format!("--regions {}", quoted(self.regions.join(","))));
        }
        words.extend(self.expect.iter().map(|value| format!("--expect {}", quoted(value))));
        words.join(" ")
    }
}

fn ending(path: &Path) -> String {
    path.extension().unwrap_or_default().to_string_lossy().to_lowercase()
}

impl Out {
    /// Rejects an unknown caller before any time is spent on simulation.
    fn check_caller(&self, scenario: &Scenario) -> Result<(), ExplainError> {
        self.explain.iter().flatten().try_for_each(|caller| check_caller(scenario, caller))
    }

    fn explanation(
        &self,
        scenario: &Scenario,
        seed: u64,
    ) -> Result<Option<Explanation>, ExplainError> {
        self.explain.as_ref().map(|caller| explain(scenario, seed, caller.as_deref())).transpose()
    }

    /// Prints the result, and writes the requested files.
    fn emit(
        &self,
        mut page: Page,
        output: &JsonOutput<'_, impl Serialize>,
    ) -> Result<(), Box<dyn Error>> {
        if let Some(explanation) = &output.explanation {
            page = page.with_explanation(explanation);
        }
        let markdown = page.to_string();
        let json = json_line(output);

        for path in &self.report {
            match &*ending(path) {
                "html" => write(path, &page.to_html())?,
                "json" => write(path, &json)?,
                _ => write(path, &markdown)?,
            }
        }
        match &self.json {
            Some(None) => return Ok(print(&json)?),
            Some(Some(path)) => write(path, &json)?,
            None => {}
        }
        Ok(print(&markdown)?)
    }
}

fn explore_seeds(arguments: &Explore) -> CommandResult {
    let source = ScenarioSource::load(&arguments.scenario)?;
    // Validate one scenario up front, so that invalid input is not reported as a violation.
    let first = source.scenario(arguments.seeds.start)?;
    warn_of_skipped_lines(&first);
    let jobs = threads(arguments.jobs);
    let replay = |seed| run_command(&arguments.scenario, seed);
    let total = arguments.seeds.end - arguments.seeds.start;
    let show_progress = progress_reporter();
    let result = explore(&source, arguments.seeds.clone(), jobs, &replay, |done, failed| {
        show_progress(done, total, &format!("seeds, {failed} failed"));
    });
    print(&if arguments.json { json_line(&result) } else { result.to_string() })?;
    let missing = if arguments.require_rare_states { result.never_reached() } else { Vec::new() };
    for state in &missing {
        print_error(&format!("tidegate-sim: no seed had {}\n", state.description()));
    }
    Ok(result.holds() && missing.is_empty())
}
