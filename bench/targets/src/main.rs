//! `tidegate-targets` checks the accuracy of limits against their targets in the simulator.
//!
//! A target file specifies a base scenario, a grid of overrides, and the requirements for every cell. Each cell runs
//! with several seeds, in parallel, and the worst cell is compared with the target.
//!
//! Exits with 0 if all targets are met, 1 if any is missed, and 2 on invalid files or arguments.

use std::{fs, path::PathBuf, process::ExitCode};

use clap::Parser;
use tidegate_sim::console::{
    CommandResult, exit_code, json_line, print, print_error, progress_reporter, quoted, threads,
    write,
};

use report::MissedTarget;

mod cells;
mod file;
mod measure;
mod random_scenarios;
mod report;
mod runs;
mod target;

/// The allocator of `tidegate-sim`, which uses huge pages.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Measures every accuracy target in the simulator.
#[derive(Debug, Parser)]
#[command(name = "tidegate-targets", version)]
struct Cli {
    /// Directory containing the target files.
    #[arg(default_value = "config/scenarios/targets")]
    folder: PathBuf,
    /// Use fewer seeds and windows for a quick result.
    #[arg(long)]
    short: bool,
    /// Run only these targets, such as T1,T6b.
    #[arg(long, value_name = "ID", value_delimiter = ',')]
    only: Vec<String>,
    /// Number of simulations to run in parallel. Defaults to the number of cores.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=1024))]
    jobs: Option<u16>,
    /// Print the result as one line of JSON.
    #[arg(long)]
    json: bool,
    /// Write the worst cell of each missed target to this folder, as a scenario for `tidegate-sim run`.
    #[arg(long, value_name = "FOLDER")]
    keep: Option<PathBuf>,
}

fn main() -> ExitCode {
    exit_code("tidegate-targets", measure_targets(&Cli::parse()))
}

fn measure_targets(arguments: &Cli) -> CommandResult {
    let Cli { folder: dir, short, only, jobs, json, keep } = arguments;
    let all = target::load(dir, only, *short)?;
    let show_progress = progress_reporter();
    let results = runs::measure_all(&all, dir, threads(*jobs), |done, total| {
        show_progress(done, total, "runs");
    });
    if let Some(dir) = keep {
        fs::create_dir_all(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
        for missed in &results.missed {
            let path = dir.join(missed.file_name());
            write(&path, &missed.scenario)?;
            let MissedTarget { id, mode, measure, seed, .. } = missed;
            let again = format!("tidegate-sim run {} --seed {seed}", quoted(&path));
            print_error(&format!("{id}, {mode}, {measure}: {again}\n"));
        }
    }
    print(&if *json { json_line(&results) } else { results.to_string() })?;
    Ok(results.holds())
}
