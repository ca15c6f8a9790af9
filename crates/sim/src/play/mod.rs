//! The interactive simulator. The page sends its whole state, which becomes an ordinary scenario file and is replayed
//! from the start. The server keeps nothing between requests.

use std::{panic::resume_unwind, path::Path, thread};

use serde_json::{Value, json};
use tidegate_core::policy::Consistency;

pub use server::serve;

use crate::{
    chaos::with_consistency,
    explain::CallerRecorder,
    page::{chart_data, trade_off},
    scenario::{Scenario, ScenarioError, parse_policies, settings::error_at},
    simulation::Simulation,
};
use setup::Setup;

mod server;
mod setup;

/// The policy file that the page shows by default.
pub const EXAMPLE: &str = include_str!("../../web/example.toml");

/// Runs a setup under each consistency that its policy supports.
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

    Ok(json!({
        "policies": limited().map(|policy| &*policy.name).collect::<Vec<_>>(),
        "policy": &*policy.name,
        "costs": traffic.costs,
        "runs": runs,
    }))
}

/// Runs a scenario file, and follows the caller who sends its first `heavy_loads` loads.
fn run(name: &str, file: &str, heavy_loads: usize) -> Result<Value, ScenarioError> {
    let scenario = Scenario::parse(file, "scenario", Path::new(""))?;
    let mut simulation = Simulation::new(&scenario, scenario.seed)
        .map_err(|error| error_at("scenario", &error.to_string()))?;
    // Each load has one caller, so loads and subjects have the same indices.
    let explanation =
        simulation.explain(CallerRecorder::new(&scenario, (0..heavy_loads).collect()));
    let report = simulation.run();

    let mut data = chart_data(name, &report, &explanation);
    data["headline"] = trade_off(&[&report]).into();
    data["scenario"] = file.into();
    data["report"] = json!(report);
    Ok(data)
}
