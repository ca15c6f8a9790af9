//! Accuracy targets of the limits, as files, and whether they are met.
//!
//! A target file names a scenario, a grid of settings on top of it, and the requirements for every cell: see [`file`].
//! Each cell is run with several seeds, all of them on as many threads as there are cores. The worst cell is compared
//! with the target.

mod cells;
mod file;
mod measure;
mod report;
mod runs;
mod worlds;

use std::path::{Path, PathBuf};

pub use measure::{Measure, RunSample};
pub use report::{MissedTarget, TargetLine, TargetResults, TargetVerdict};
pub use runs::measure_all;

use cells::GridCell;

use crate::scenario::ScenarioError;

/// One requirement on the cells of a grid.
#[derive(Debug, Clone, PartialEq)]
pub struct Requirement {
    /// What is measured.
    pub measure: Measure,
    /// The largest value that meets it. Without one, the measure is only reported.
    pub at_most: Option<f64>,
}

/// Cells that share a mode and requirements.
#[derive(Debug, Clone)]
pub struct Grid {
    /// Its description; may be empty.
    pub what: String,
    /// The mode of its global limits, with the overdraft if there is one.
    pub mode: String,
    /// Its requirements.
    pub wanted: Vec<Requirement>,
    /// Its cells; or why the mode is refused.
    cells: Result<Vec<GridCell>, String>,
}

impl Grid {
    /// How many runs it takes; 0 if its mode is refused.
    pub fn runs(&self) -> u64 {
        self.cells.iter().flatten().map(GridCell::runs).sum()
    }
}

/// One target.
#[derive(Debug, Clone)]
pub struct MeasuredTarget {
    /// Its ID, such as `T6b`.
    pub id: String,
    /// Its description.
    pub what: String,
    /// Its grids; all must meet their requirements.
    pub grids: Vec<Grid>,
}

/// Reads every target of a folder, in the order of the files' names. `only` selects targets by ID; empty: all. `short`
/// runs fewer seeds and windows.
pub fn load(
    folder: &Path,
    only: &[String],
    short: bool,
) -> Result<Vec<MeasuredTarget>, ScenarioError> {
    let bad = |message: String| ScenarioError(vec![format!("{}: {message}", folder.display())]);
    let entries = std::fs::read_dir(folder).map_err(|error| bad(error.to_string()))?;
    let mut paths: Vec<PathBuf> = Vec::new();
    for entry in entries {
        let path = entry.map_err(|error| bad(error.to_string()))?.path();
        if path.extension().is_some_and(|ending| ending == "toml") {
            paths.push(path);
        }
    }
    paths.sort();
    let (mut targets, mut mistakes): (Vec<MeasuredTarget>, Vec<String>) = (Vec::new(), Vec::new());
    for path in paths {
        match file::load(&path, short) {
            Ok(Some(target)) if targets.iter().any(|other| other.id == target.id) => {
                mistakes.push(format!("{}: another target is `{}`", path.display(), target.id));
            }
            Ok(target) => targets.extend(target),
            Err(error) => mistakes.extend(error.0),
        }
    }
    for id in only.iter().filter(|id| targets.iter().all(|target| target.id != **id)) {
        let known: Vec<_> = targets.iter().map(|target| target.id.as_str()).collect();
        mistakes.push(format!("no target is called `{id}`; there are {}", known.join(", ")));
    }
    if !mistakes.is_empty() {
        return Err(ScenarioError(mistakes));
    }
    targets.retain(|target| only.is_empty() || only.contains(&target.id));
    if targets.is_empty() {
        return Err(bad(
            "there is no target in this folder: add a file with a table `target`".into()
        ));
    }
    Ok(targets)
}
