//! The interactive simulator. The page sends its whole state, which becomes an ordinary scenario file and is replayed
//! from the start. The server keeps nothing between requests.

use std::{collections::BTreeSet, panic::resume_unwind, path::Path, thread};

use serde_json::{Value, json};
use tidegate_core::policy::{Consistency, Policy};

pub use server::serve;
pub use setup::Setup;

use crate::{
    chaos::with_consistency,
    explain::CallerRecorder,
    ledger::TooManyWindowsError,
    page::chart_data,
    scenario::{Scenario, ScenarioError, parse_policies, settings::error_at},
    simulation::Simulation,
};
use alternatives::{Alternative, Outcome};

mod alternatives;
mod scale;
mod server;
mod setup;

/// The policy file that the page shows by default.
pub const EXAMPLE: &str = include_str!("../../web/example.toml");

/// Runs a setup under each consistency that its policy supports, and under each alternative to Tidegate.
pub fn compare(setup: &Setup) -> Result<Value, ScenarioError> {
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
            let loads = traffic.heavy_loads.clone();
            threads.push(scope.spawn(move || run(name, &file, policy, loads)));
        }
        let results =
            threads.into_iter().map(|it| it.join().unwrap_or_else(|panic| resume_unwind(panic)));
        results.collect::<Result<Vec<_>, _>>()
    })?;

    // The variants differ only in their consistency, which the alternatives ignore.
    let FinishedRun { scenario, .. } = &runs[0];
    let alternatives =
        Alternative::ALL.iter().map(|it| it.run(scenario, policy, setup.failure_mode));
    let alternatives = alternatives.collect::<Result<Vec<_>, _>>().map_err(too_large)?;
    let outcomes = runs.iter().map(|run| &run.outcome).chain(&alternatives);

    Ok(json!({
        "policies": limited().map(|policy| &*policy.name).collect::<Vec<_>>(),
        "policy": &*policy.name,
        "scale": traffic.scale,
        "outcomes": outcomes.collect::<Vec<_>>(),
        "runs": runs.iter().map(|run| &run.charts).collect::<Vec<_>>(),
    }))
}

struct FinishedRun {
    scenario: Scenario,
    outcome: Outcome,
    charts: Value,
}

/// Runs a scenario file, and follows the caller who sends the `heavy_loads`.
fn run(
    name: &str,
    file: &str,
    policy: &Policy,
    heavy_loads: BTreeSet<usize>,
) -> Result<FinishedRun, ScenarioError> {
    let scenario = Scenario::parse(file, "scenario", Path::new(""))?;
    let mut simulation = Simulation::new(&scenario, scenario.seed).map_err(too_large)?;
    // Each load has one caller, so loads and subjects have the same indices.
    let explanation = simulation.explain(CallerRecorder::new(&scenario, heavy_loads));
    let report = simulation.run();
    drop(simulation);

    let is_mixed = name == Consistency::Strict.as_str()
        && report
            .limits
            .iter()
            .any(|it| it.charged > 0 && it.consistency.is_some_and(|it| it != name));
    let title = format!("Tidegate, {name}{}", if is_mixed { " (fixed windows only)" } else { "" });
    let outcome = Outcome::of_run(&title, &scenario, &report, policy);

    let mut charts = chart_data(name, &report, &explanation);
    charts["scenario"] = file.into();
    charts["report"] = json!(report);
    for (name, figure) in [
        ("over_admission", &outcome.over_admission),
        ("wrongful_denials", &outcome.wrongful_denials),
    ] {
        charts[name] = json!(figure.is_measured.then_some(&figure.text));
    }
    Ok(FinishedRun { scenario, outcome, charts })
}

fn too_large(error: TooManyWindowsError) -> ScenarioError {
    error_at("scenario", &error.to_string())
}
