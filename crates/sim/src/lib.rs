//! Tidegate's deterministic simulator: tests limits, traffic and topologies before production.
//!
//! It drives the same engine, store step and frames that the server uses, in virtual time. All randomness comes from
//! one seed: the same seed gives the same trace hash on every machine. Checkers watch every run. An ideal central
//! limiter sees the same arrivals, and over- and under-admission are measured against it.
//!
//! [`run`] is the entry point. [`scenario`] is the input of a run, [`report`] its result, [`simulation`] the run
//! itself, `checker` the properties that must hold. [`chaos`] tests a policy file against faults, and [`page`]
//! renders the results.
//!
//! How to write a scenario and read a report is described in `docs/reference/simulator.md`.

mod central;
pub mod chaos;
mod checker;
pub mod console;
pub mod cost;
pub mod duration;
pub mod explain;
pub mod explore;
mod frames;
mod guard;
pub mod ledger;
mod lock_order;
pub mod meter;
mod network;
mod node;
pub mod outcomes;
pub mod page;
pub mod parallel;
pub mod queue;
pub mod rare;
pub mod report;
pub mod rng;
pub mod scenario;
pub mod simulation;
pub mod source;
mod store;
mod subjects;
pub mod swarm;
pub mod table;
pub mod topology;
mod trace;
pub mod workload;

use explain::{CallerRecorder, ExplainError, Explanation, find_subjects};
use ledger::TooManyWindowsError;
use report::RunReport;
use scenario::Scenario;
use simulation::Simulation;

/// Runs a scenario with a seed.
pub fn run(scenario: &Scenario, seed: u64) -> Result<RunReport, TooManyWindowsError> {
    Ok(Simulation::new(scenario, seed)?.run())
}

/// Replays a seed and returns the timeline of `caller`. `None` selects the most affected caller, at the cost of a
/// second run. Fails if the caller is [unknown](explain::check_caller) or the scenario is too large.
pub fn explain(
    scenario: &Scenario,
    seed: u64,
    caller: Option<&str>,
) -> Result<Explanation, ExplainError> {
    let caller = match caller {
        Some(caller) => caller.to_owned(),
        None => Simulation::new(scenario, seed)?.most_affected_caller(),
    };
    let subjects = find_subjects(scenario, &caller)?;
    let recorder = CallerRecorder::new(scenario, subjects);
    Ok(Explanation { caller, seed, ..Simulation::new(scenario, seed)?.explain(recorder) })
}
