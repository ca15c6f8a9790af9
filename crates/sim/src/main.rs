//! The simulator's command line: `tidegate-sim`.
//!
//! Exit 0: no checker found a violation, and every expectation is met. 1: a violation was found, or an expectation
//! was missed. 2: a mistake in the scenario or the usage.

use std::{
    io::{self, IsTerminal},
    ops::Range,
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::{Args, Parser, Subcommand, ValueEnum};
use serde::Serialize;
use tidegate_sim::{
    advise::advise,
    compare::compare,
    console::{
        CommandResult, exit_code, json_line, print, print_count, print_error, quoted, threads,
        write,
    },
    explore::explore,
    page::Page,
    run,
    scenario::{AdviceInput, RequestSource, Scenario, ScenarioError, Variants},
    source::ScenarioSource,
    swarm::{FaultKind, names},
};

/// A run with many callers mostly waits for memory, and this allocator uses huge pages.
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
    /// Choose a consistency for each global limit, and say why.
    Advise(Compare),
    /// Run one scenario, or one world of a swarm, and print its report.
    Run(Run),
    /// Run a scenario or a swarm with many seeds.
    Explore(Explore),
    /// Run the variants of a scenario on the same requests, side by side.
    Compare(Compare),
}

#[derive(Debug, Args)]
struct Run {
    /// The scenario or swarm file, such as config/scenarios/three-regions.toml.
    scenario: PathBuf,
    /// The seed of all random numbers, instead of the file's own.
    #[arg(long)]
    seed: Option<u64>,
    #[command(flatten)]
    out: Out,
    #[command(flatten)]
    faults: Faults,
    /// Also write the scenario that the seed draws to this file, for a swarm or with --faults.
    #[arg(long, value_name = "PATH")]
    drawn: Option<PathBuf>,
}

/// Random faults in a scenario.
#[derive(Debug, Args)]
struct Faults {
    /// Add random faults to the scenario: everyday ones, or these kinds, such as --faults=cut,crash.
    #[arg(long, value_name = "KINDS", num_args = 0.., require_equals = true, value_delimiter = ',', value_parser = fault_kind)]
    faults: Option<Vec<FaultKind>>,
}

impl Faults {
    fn source(&self, path: &Path) -> Result<ScenarioSource, ScenarioError> {
        match &self.faults {
            Some(kinds) => ScenarioSource::load_with_faults(path, kinds),
            None => ScenarioSource::load(path),
        }
    }

    /// The option as it was given, with a space before it.
    fn option(&self) -> String {
        match self.faults.as_deref() {
            None => String::new(),
            Some([]) => " --faults".into(),
            Some(kinds) => format!(" --faults={}", names(kinds).join(",")),
        }
    }
}

/// Where a result goes.
#[derive(Debug, Args)]
struct Out {
    /// Also write the report to this file: with charts as .html, their numbers as .csv or .json, else as Markdown.
    /// May be given several times.
    #[arg(long, value_name = "PATH")]
    report: Vec<PathBuf>,
    /// Write the result as JSON to this file. Without a path, print it instead of the report.
    #[arg(long, value_name = "PATH", num_args = 0..=1)]
    json: Option<Option<PathBuf>>,
}

#[derive(Debug, Args)]
struct Compare {
    /// The scenario file, such as config/scenarios/advise.toml or config/scenarios/compare.toml.
    scenario: PathBuf,
    /// The seed of all random numbers, instead of the file's own.
    #[arg(long)]
    seed: Option<u64>,
    /// How many simulations run at a time. Default: one for each core.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=1024))]
    jobs: Option<u16>,
    #[command(flatten)]
    out: Out,
}

#[derive(Debug, Args)]
struct Explore {
    /// The scenario or swarm file, such as config/scenarios/swarm.toml.
    scenario: PathBuf,
    /// The seeds, from the first to just before the last, such as 0..200.
    #[arg(long, value_name = "A..B", value_parser = seeds)]
    seeds: Range<u64>,
    #[command(flatten)]
    faults: Faults,
    /// How many seeds run at a time. Default: one for each core.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=1024))]
    jobs: Option<u16>,
    /// Fail if a rare state, such as read repair, occurs with no seed.
    #[arg(long)]
    require_rare_states: bool,
    /// Print the result as one line of JSON.
    #[arg(long)]
    json: bool,
}

fn main() -> ExitCode {
    let outcome = match Cli::parse().command {
        Command::Advise(arguments) => give_advice(&arguments),
        Command::Run(arguments) => simulate(&arguments),
        Command::Explore(arguments) => explore_seeds(&arguments),
        Command::Compare(arguments) => compare_variants(&arguments),
    };
    exit_code("tidegate-sim", outcome)
}

fn seeds(text: &str) -> Result<Range<u64>, String> {
    let wanted = "write the first seed and the one after the last, such as 0..200";
    let (first, end) = text.split_once("..").ok_or(wanted)?;
    let number = |part: &str| part.parse::<u64>().map_err(|_| wanted);
    let range = number(first)?..number(end)?;
    if range.is_empty() { Err("there is no seed in this range".into()) } else { Ok(range) }
}

fn fault_kind(name: &str) -> Result<FaultKind, String> {
    FaultKind::from_str(name, false)
        .map_err(|_| format!("the kinds are {}", names(FaultKind::value_variants()).join(", ")))
}

fn command_line(command: &str, scenario: &Path, seed: u64) -> String {
    format!("tidegate-sim {command} {} --seed {seed}", quoted(scenario))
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

fn simulate(arguments: &Run) -> CommandResult {
    let source = arguments.faults.source(&arguments.scenario)?;
    let seed = arguments.seed.unwrap_or(source.seed());
    if let Some(path) = &arguments.drawn {
        let nothing =
            "`--drawn` is for swarms and `--faults` only: a scenario is not drawn from a seed";
        write(path, &source.drawn(seed).ok_or(nothing)?.text)?;
    }
    let mut scenario = source.scenario(seed)?.into_owned();
    warn_of_skipped_lines(&scenario);
    scenario.has_timeline = arguments.out.has_charts();
    let report = run(&scenario, seed)
        .map_err(|error| format!("{}: {error}", arguments.scenario.display()))?;
    let command = command_line("run", &arguments.scenario, seed) + &arguments.faults.option();
    let page = Page::of_run(&scenario, &report, command);
    arguments.out.hand_out(&report.to_string(), &report, &page)?;
    Ok(report.holds())
}

fn compare_variants(arguments: &Compare) -> CommandResult {
    let mut variants = Variants::load(&arguments.scenario)?;
    warn_of_skipped_lines(&variants.all[0].scenario);
    for variant in &mut variants.all {
        variant.scenario.has_timeline = arguments.out.has_charts();
    }
    let progress = show_progress(format!("{} variants", variants.all.len()));
    let seed = arguments.seed.unwrap_or(variants.seed);
    let comparison = compare(&variants, seed, threads(arguments.jobs), progress)
        .map_err(|error| format!("{}: {error}", arguments.scenario.display()))?;
    let command = command_line("compare", &arguments.scenario, seed);
    let page = Page::of_comparison(&variants.all[0].scenario, &comparison, command);
    arguments.out.hand_out(&comparison.to_string(), &comparison, &page)?;
    Ok(comparison.holds())
}

fn give_advice(arguments: &Compare) -> CommandResult {
    let input = AdviceInput::load(&arguments.scenario)?;
    warn_of_skipped_lines(&input.scenario);
    let seed = arguments.seed.unwrap_or(input.scenario.seed);
    let advice = advise(&input, seed, threads(arguments.jobs), show_progress("all runs".into()))
        .map_err(|error| format!("{}: {error}", arguments.scenario.display()))?;
    let command = command_line("advise", &arguments.scenario, seed);
    let page = Page::of_advice(&input.scenario, &advice, command);
    arguments.out.hand_out(&page.to_string(), &advice, &page)?;
    Ok(advice.holds())
}

/// Prints which percentage of `what` is done: each one to a terminal, and each quarter to a file.
fn show_progress(what: String) -> impl Fn(usize) + Sync {
    let watched = io::stderr().is_terminal();
    move |percent| {
        if watched || percent.is_multiple_of(25) {
            let end = if watched && percent < 100 { '\r' } else { '\n' };
            print_error(&format!("{percent} % of {what}{end}"));
        }
    }
}

fn ending(path: &Path) -> String {
    path.extension().unwrap_or_default().to_string_lossy().to_lowercase()
}

impl Out {
    /// Whether a report needs series over time.
    fn has_charts(&self) -> bool {
        self.report.iter().any(|path| matches!(&*ending(path), "html" | "csv" | "json"))
    }

    /// Prints and writes a result as requested.
    fn hand_out(&self, markdown: &str, result: &impl Serialize, page: &Page) -> Result<(), String> {
        let json = json_line(result);
        for path in &self.report {
            match &*ending(path) {
                "html" => write(path, &page.to_html())?,
                "csv" => write(path, &page.to_csv())?,
                "json" => write(path, &json)?,
                _ => write(path, markdown)?,
            }
        }
        match &self.json {
            Some(None) => return print(&json),
            Some(Some(path)) => write(path, &json)?,
            None => {}
        }
        print(markdown)
    }
}

fn explore_seeds(arguments: &Explore) -> CommandResult {
    let source = arguments.faults.source(&arguments.scenario)?;
    // Any error in one seed's scenario is a mistake, not a violation.
    let first = source.scenario(arguments.seeds.start)?;
    warn_of_skipped_lines(&first);
    let jobs = threads(arguments.jobs);
    let replay = |seed| command_line("run", &arguments.scenario, seed) + &arguments.faults.option();
    let total = arguments.seeds.end - arguments.seeds.start;
    let result = explore(&source, arguments.seeds.clone(), jobs, &replay, |done, failed| {
        print_count(done, total, &format!("seeds, {failed} failed"));
    });
    print(&if arguments.json { json_line(&result) } else { result.to_string() })?;
    let missing = if arguments.require_rare_states { result.never_reached() } else { Vec::new() };
    for state in &missing {
        print_error(&format!("tidegate-sim: no seed had {}\n", state.description()));
    }
    Ok(result.holds() && missing.is_empty())
}
