//! Tidegate's deterministic simulator: tests limits, traffic and topologies before production.
//!
//! It drives the same engine, store step and frames that the server uses, in virtual time. All randomness comes from
//! one seed: the same seed gives the same trace hash on every machine. Checkers watch every run. An ideal central
//! limiter sees the same arrivals, and over- and under-admission are measured against it.
//!
//! [`run`] is the entry point. [`scenario`] is the input of a run, [`report`] its result, [`simulation`] the run
//! itself, [`checker`] the properties that must hold. [`advise`] chooses a consistency for each limit, and [`page`]
//! shows results with charts.
//!
//! How to write a scenario and read a report is described in `docs/simulator.md`.

pub mod advise;
pub mod central;
pub mod checker;
pub mod compare;
pub mod customers;
pub mod explore;
pub mod frames;
pub mod guard;
pub mod ledger;
mod lock_order;
pub mod meter;
pub mod network;
pub mod node;
pub mod outcomes;
pub mod page;
mod parallel;
pub mod pool;
pub mod queue;
pub mod report;
pub mod rng;
pub mod scenario;
pub mod simulation;
pub mod source;
pub mod store;
pub mod story;
pub mod subjects;
pub mod swarm;
mod table;
pub mod targets;
pub mod timeline;
pub mod topology;
pub mod trace;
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
    let mut finished = simulation.run();
    let mut report = RunReport::new(scenario, seed, &mut finished);
    drop(finished);
    // Only the end of a run shows which caller was affected most, so its story takes another one.
    for missed in &mut report.missed {
        let Some(end) = missed.end else { continue };
        let mut again = Simulation::new(scenario, seed)?;
        again.follow(end);
        missed.story = again.run().story;
    }
    Ok(report)
}
