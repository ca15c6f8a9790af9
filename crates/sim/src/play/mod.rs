//! The interactive simulator. The page sends its whole state, which becomes an ordinary scenario file and is replayed
//! from the start. The server keeps nothing between requests.

use std::{panic::resume_unwind, path::Path, thread};

use serde_json::{Value, json};
use tidegate_core::policy::Consistency;

pub use server::serve;

use crate::{
    chaos::with_consistency,
    explain::CallerRecorder,
    ledger::TooManyWindowsError,
    page::chart_data,
    report::RunReport,
    scenario::{Scenario, ScenarioError, parse_policies, settings::error_at},
    simulation::Simulation,
};
use alternatives::{Alternative, Outcome};
use setup::Setup;

mod alternatives;
mod scale;
mod server;
mod setup;

/// The policy file that the page shows by default.
pub const EXAMPLE: &str = include_str!("../../web/example.toml");

/// Runs a setup under each consistency that its policy supports, and under each alternative to Tidegate.
fn compare(setup: &Setup) -> Result<Value, ScenarioError> {
    setup.check_bounds()?;
    let policies = parse_policies(&setup.policies, "policy")?;
    let limited = || policies.policies.iter().filter(|policy| !policy.limits.is_empty());
    let policy = limited().find(|policy| *policy.name == *setup.policy).or(limited().next());
    let policy = policy.ok_or_else(|| error_at("policy", "add a [[policy]] with a limit"))?;
    let traffic = setup.traffic(&policies, policy)?;

    let variant = |consistency: Consistency| {
        let text = with_consistency(&setup.policies, &policies, consistency);
        (consistency.as_str(), text.unwrap_or_else(|| setup.policies.clone()))
    };
    let variants = if traffic.has_choice {
        vec![variant(Consistency::Eventual), variant(Consistency::Strict)]
    } else {
        vec![("configured", setup.policies.clone())]
    };

    let runs = thread::scope(|scope| {
        let mut threads = Vec::new();
        for (name, text) in &variants {
            let file = setup.scenario_file(name, text, &traffic)?;
            let loads = traffic.heavy_loads;
            threads.push(scope.spawn(move || run(name, &file, loads)));
        }
        let results =
            threads.into_iter().map(|it| it.join().unwrap_or_else(|panic| resume_unwind(panic)));
        results.collect::<Result<Vec<_>, _>>()
    })?;

    // The variants differ only in their consistency, which the alternatives ignore.
    let FinishedRun { scenario, report, .. } = &runs[0];
    let alternatives = Alternative::ALL.iter().map(|it| it.run(scenario, setup.failure_mode));
    let alternatives = alternatives.collect::<Result<Vec<_>, _>>().map_err(too_large)?;
    let outcomes = runs.iter().map(|run| &run.outcome).chain(&alternatives);

    Ok(json!({
        "policies": limited().map(|policy| &*policy.name).collect::<Vec<_>>(),
        "policy": &*policy.name,
        "scale": traffic.scale,
        "untested": why_untested(report, &traffic.scale.limit),
        "outcomes": outcomes.collect::<Vec<_>>(),
        "runs": runs.iter().map(|run| &run.charts).collect::<Vec<_>>(),
    }))
}

/// Explains why an over-admission of 0% would prove nothing, so that the page does not show it as a good result.
fn why_untested(report: &RunReport, target: &str) -> Option<&'static str> {
    let target = report.limits.iter().find(|limit| limit.name == target)?;
    if target.shadow {
        return Some("not enforced");
    }
    // Regional limits say nothing about what replication and its faults cost the global ones beside them.
    let mut global = report
        .limits
        .iter()
        .filter(|it| it.consistency.is_some() && it.charged > 0 && !it.shadow)
        .peekable();
    let misses_global = global.peek().is_some() && global.all(|limit| !limit.reached_quota);
    (!target.reached_quota || misses_global).then_some("quota not reached")
}

struct FinishedRun {
    scenario: Scenario,
    report: RunReport,
    outcome: Outcome,
    charts: Value,
}

/// Runs a scenario file, and follows the caller who sends its first `heavy_loads` loads.
fn run(name: &str, file: &str, heavy_loads: usize) -> Result<FinishedRun, ScenarioError> {
    let scenario = Scenario::parse(file, "scenario", Path::new(""))?;
    let mut simulation = Simulation::new(&scenario, scenario.seed).map_err(too_large)?;
    // Each load has one caller, so loads and subjects have the same indices.
    let explanation =
        simulation.explain(CallerRecorder::new(&scenario, (0..heavy_loads).collect()));
    let report = simulation.run();
    drop(simulation);

    let is_mixed = name == Consistency::Strict.as_str()
        && report
            .limits
            .iter()
            .any(|it| it.charged > 0 && it.consistency.is_some_and(|it| it != name));
    let title = format!("Tidegate, {name}{}", if is_mixed { " (fixed windows only)" } else { "" });
    let outcome = Outcome::of_run(&title, &scenario, &report);

    let mut charts = chart_data(name, &report, &explanation);
    charts["scenario"] = file.into();
    charts["report"] = json!(report);
    charts["over_admission"] = json!(outcome.over_admission);
    charts["wrongful_denials"] = json!(outcome.wrongful_denials);
    Ok(FinishedRun { scenario, report, outcome, charts })
}

fn too_large(error: TooManyWindowsError) -> ScenarioError {
    error_at("scenario", &error.to_string())
}
