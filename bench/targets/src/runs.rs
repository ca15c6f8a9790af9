//! Runs every cell with every seed, on several threads, and compares the worst with the targets.

use std::path::Path;

use tidegate_sim::{
    parallel::{catch_panic, for_each},
    scenario::{Scenario, ScenarioLoad},
};

use crate::{
    cells::{CellScenario, GridCell},
    measure::{Measure, RunSample},
    report::{MissedTarget, TargetLine, TargetResults, TargetVerdict},
    target::{Grid, MeasuredTarget, Requirement},
};

/// One run.
#[derive(Clone, Copy)]
struct Job<'a> {
    cell: &'a GridCell,
    /// The cell's index among all.
    index: usize,
    seed: u64,
    /// The estimated cost of the run.
    weight: f64,
}

/// Estimates the work of a run: requests, and frames between all nodes.
fn weight(scenario: &Scenario) -> f64 {
    let seconds = scenario.schedule.end.0 as f64 / 1e6;
    let requests: f64 = scenario.loads.iter().map(ScenarioLoad::per_second).sum();
    let nodes: usize = scenario.topology.regions.iter().map(|region| region.nodes).sum();
    let frames =
        (nodes * nodes.saturating_sub(1)) as f64 * 1e6 / scenario.gossip_interval.0.max(1) as f64;
    seconds * (requests + frames * 5.0)
}

fn jobs<'a>(index: usize, cell: &'a GridCell, dir: &Path) -> Vec<Job<'a>> {
    match &cell.plan {
        CellScenario::Fixed { scenario, seeds, .. } => {
            let weight = weight(scenario);
            (1..=*seeds).map(|seed| Job { cell, index, seed, weight }).collect()
        }
        CellScenario::Drawn { seed, .. } => {
            let weight = drawn(cell, dir).map_or(0.0, |scenario| weight(&scenario));
            vec![Job { cell, index, seed: *seed, weight }]
        }
    }
}

/// Generates the scenario of a random cell.
fn drawn(cell: &GridCell, dir: &Path) -> Result<Scenario, String> {
    let CellScenario::Drawn { worlds, base, seed } = &cell.plan else {
        return Err("it is not drawn".into());
    };
    let mut settings = base.clone();
    let made = settings.set(worlds.draw(*seed), &cell.name);
    made.and_then(|()| settings.scenario(&cell.name, dir)).map_err(|error| error.to_string())
}

fn run(job: &Job<'_>, dir: &Path) -> RunSample {
    let run = |scenario: &Scenario| {
        catch_panic(|| RunSample::run(scenario, job.seed))
            .unwrap_or_else(|panic| Err(panic.to_string()))
    };
    let sample = match &job.cell.plan {
        CellScenario::Fixed { scenario, .. } => run(scenario),
        CellScenario::Drawn { .. } => drawn(job.cell, dir).and_then(|scenario| run(&scenario)),
    };
    sample.unwrap_or_else(|reason| RunSample::broken(job.seed, reason))
}

/// Renders a cell as a standalone scenario file.
fn text_of(cell: &GridCell, dir: &Path) -> Option<String> {
    match &cell.plan {
        CellScenario::Fixed { settings, .. } => settings.text(dir).ok(),
        CellScenario::Drawn { worlds, base, seed } => {
            let mut settings = base.clone();
            settings.set(worlds.draw(*seed), &cell.name).ok()?;
            settings.text(dir).ok()
        }
    }
}

/// Measures all targets, `threads` runs at a time. `dir` is the directory of their files. `progress` receives how
/// many runs are done, and how many there are.
pub(crate) fn measure_all(
    targets: &[MeasuredTarget],
    dir: &Path,
    threads: usize,
    mut progress: impl FnMut(u64, u64),
) -> TargetResults {
    let cells: Vec<&GridCell> = targets
        .iter()
        .flat_map(|target| &target.grids)
        .flat_map(|grid| grid.cells.iter().flatten())
        .collect();
    let mut jobs: Vec<Job<'_>> =
        cells.iter().enumerate().flat_map(|(index, cell)| jobs(index, cell, dir)).collect();
    // Start the longest jobs first to avoid stragglers.
    jobs.sort_by(|a, b| b.weight.total_cmp(&a.weight));
    let mut samples: Vec<Vec<RunSample>> = vec![Vec::new(); cells.len()];
    let mut done = 0;
    let total = jobs.len() as u64;
    let run_job = |n| run(&jobs[n as usize], dir);
    for_each(0..total, threads, run_job, |n, sample| {
        samples[jobs[n as usize].index].push(sample);
        done += 1;
        progress(done, total);
    });
    // Sort so that floating-point sums do not depend on completion order.
    samples.iter_mut().for_each(|list| list.sort_by_key(|sample| sample.seed));
    let mut samples = samples.into_iter();
    let mut results = TargetResults::default();
    for target in targets {
        let mut met = true;
        for grid in &target.grids {
            let count = grid.cells.as_ref().map_or(0, Vec::len);
            let of_grid: Vec<Vec<RunSample>> = samples.by_ref().take(count).collect();
            met &= judge(&mut results, target, grid, &of_grid, dir);
        }
        // A report-only file does not count as a target unless a checker found a violation.
        let has_goal = target
            .grids
            .iter()
            .flat_map(|grid| &grid.wanted)
            .any(|wanted| wanted.at_most.is_some());
        results.targets += usize::from(has_goal || !met);
        results.met += usize::from(has_goal && met);
    }
    results
}

/// Writes the lines of one grid. Returns whether all requirements are met.
fn judge(
    results: &mut TargetResults,
    target: &MeasuredTarget,
    grid: &Grid,
    samples: &[Vec<RunSample>],
    dir: &Path,
) -> bool {
    let line = |wanted: &Requirement, measured: Option<f64>, cell: String, verdict| {
        let Requirement { measure, at_most } = wanted;
        TargetLine {
            id: target.id.clone(),
            what: if grid.what.is_empty() {
                target.what.clone()
            } else {
                format!("{}: {}", target.what, grid.what)
            },
            mode: grid.mode.clone(),
            measure: measure.name(),
            wanted: at_most.map(|max| format!("≤ {}", measure.show(max))).unwrap_or_default(),
            shown: measured.map(|value| measure.show(value)).unwrap_or_default(),
            measured: measured.filter(|value| value.is_finite()),
            cell,
            verdict,
        }
    };
    let cells = match &grid.cells {
        Ok(cells) => cells,
        Err(rejected) => {
            for wanted in &grid.wanted {
                let verdict = TargetVerdict::Rejected { reason: rejected.clone() };
                results.lines.push(line(wanted, None, String::new(), verdict));
            }
            return false;
        }
    };
    let mut wanted = grid.wanted.clone();
    let names_violations = |wanted: &Requirement| matches!(wanted.measure, Measure::Violations(_));
    let silent = !wanted.iter().any(names_violations);
    if silent {
        let measure = Measure::Violations(Vec::new());
        wanted.push(Requirement { measure, at_most: Some(0.0) });
    }
    let mut met = true;
    for wanted @ Requirement { measure, at_most } in &wanted {
        let values = samples.iter().map(|samples| measure.aggregate(samples));
        let worst = values.clone().enumerate().fold((0, f64::NEG_INFINITY), |worst, (n, value)| {
            if value > worst.1 { (n, value) } else { worst }
        });
        let (cell, mut value) = worst;
        let violations = matches!(measure, Measure::Violations(_));
        if violations {
            value = values.fold(0.0, |sum, value| sum + value);
        }
        let good = at_most.is_none_or(|max| value <= max);
        // "No violations" is implied, and reported only if it fails.
        if violations && silent && good {
            continue;
        }
        let verdict = match at_most {
            None => TargetVerdict::Reported,
            Some(_) if good => TargetVerdict::Met,
            Some(_) => TargetVerdict::Missed,
        };
        met &= good;
        let name = cells[cell].name.clone();
        if !good {
            let seed = samples[cell].iter().max_by(|a, b| {
                let value = |sample: &RunSample| measure.aggregate(std::slice::from_ref(sample));
                value(a).total_cmp(&value(b))
            });
            let failed = samples[cell].iter().flat_map(|sample| &sample.violations);
            results.missed.push(MissedTarget {
                id: target.id.clone(),
                mode: grid.mode.clone(),
                measure: measure.name(),
                cell: name.clone(),
                seed: seed.map_or(1, |sample| sample.seed),
                messages: failed.flat_map(|checker| checker.messages.clone()).take(3).collect(),
                scenario: text_of(&cells[cell], dir).unwrap_or_default(),
            });
        }
        let cell = if violations && good { String::new() } else { name };
        results.lines.push(line(wanted, Some(value), cell, verdict));
    }
    met
}
