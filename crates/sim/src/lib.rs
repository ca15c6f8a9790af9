//! Tidegate's deterministic simulator: tests limits, traffic and topologies before production.
//!
//! It drives the same engine, store step and frames that the server uses, in virtual time. All randomness comes from
//! one seed: the same seed gives the same trace hash on every machine. Checkers watch every run. An ideal central
//! limiter sees the same arrivals, and over- and under-admission are measured against it.
//!
//! [`run`] is the entry point. [`scenario`] is the input of a run, [`report`] its result, [`simulation`] the run
//! itself, `checker` the properties that must hold. [`advise`] chooses a consistency for each limit, and [`page`]
//! shows results with charts.
//!
//! How to write a scenario and read a report is described in `docs/reference/simulator.md`.

pub mod advise;
mod central;
mod checker;
pub mod compare;
pub mod console;
pub mod customers;
pub mod duration;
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
mod pool;
pub mod queue;
pub mod rare;
pub mod report;
pub mod rng;
pub mod scenario;
pub mod simulation;
pub mod source;
mod store;
mod story;
mod subjects;
pub mod swarm;
pub mod table;
pub mod timeline;
pub mod topology;
mod trace;
pub mod workload;

use ledger::TooManyWindowsError;
use queue::SimTime;
use report::RunReport;
use scenario::Scenario;
use simulation::Simulation;

/// Runs a scenario with a seed.
pub fn run(scenario: &Scenario, seed: u64) -> Result<RunReport, TooManyWindowsError> {
    run_with_progress(scenario, seed, || ())
}

/// Runs a scenario with a seed, and calls `step` after each hundredth of its time.
pub fn run_with_progress(
    scenario: &Scenario,
    seed: u64,
    mut step: impl FnMut(),
) -> Result<RunReport, TooManyWindowsError> {
    let mut simulation = Simulation::new(scenario, seed)?;
    for percent in 1..=100 {
        simulation.run_until(SimTime(scenario.schedule.end.0 / 100 * percent));
        step();
    }
    let mut report = simulation.run();
    drop(simulation);
    // Only the end of a run shows which caller was affected most, so its story takes another one.
    for missed in &mut report.missed {
        let Some(end) = missed.end else { continue };
        missed.story = Simulation::new(scenario, seed)?.story(end);
    }
    Ok(report)
}
