//! `tidegate-targets` measures whether limits are as accurate as their targets require, in the simulator.
//!
//! A target file names a scenario, a grid of settings on top of it, and the requirements for every cell. Each cell is
//! run with several seeds, all of them on as many threads as there are cores. The worst cell is compared with the
//! target.
//!
//! Exit 0: every target is met. 1: a target is missed. 2: a mistake in a file or the usage.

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
    /// The folder of target files.
    #[arg(default_value = "config/scenarios/targets")]
    folder: PathBuf,
    /// Fewer seeds and windows, for a first look.
    #[arg(long)]
    short: bool,
    /// Only these targets, such as T1,T6b.
    #[arg(long, value_name = "ID", value_delimiter = ',')]
    only: Vec<String>,
    /// How many simulations run at a time. Default: one for each core.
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
