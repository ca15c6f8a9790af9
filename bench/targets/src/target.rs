//! Loads targets and their grids from a directory.

use std::path::{Path, PathBuf};

use tidegate_sim::scenario::ScenarioError;

use crate::{cells::GridCell, file, measure::Measure};

/// One requirement on the cells of a grid.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Requirement {
    /// The metric to check.
    pub(crate) measure: Measure,
    /// The largest passing value. If absent, the measure is only reported.
    pub(crate) at_most: Option<f64>,
}

/// Cells that share a mode and requirements.
#[derive(Debug, Clone)]
pub(crate) struct Grid {
    /// The description, which may be empty.
    pub(crate) what: String,
    /// The mode of its global limits.
    pub(crate) mode: String,
    /// The requirements that every cell must meet.
    pub(crate) wanted: Vec<Requirement>,
    /// The cells, or the reason the mode was rejected.
    pub(crate) cells: Result<Vec<GridCell>, String>,
}

/// One target.
#[derive(Debug, Clone)]
pub(crate) struct MeasuredTarget {
    /// An ID such as `T6b`.
    pub(crate) id: String,
    /// A short description.
    pub(crate) what: String,
    /// The grids, all of which must meet their requirements.
    pub(crate) grids: Vec<Grid>,
}

/// Loads the targets in `dir` in file name order. A non-empty `only` filters them by ID, and `short` reduces the seeds
/// and windows.
pub(crate) fn load(
    dir: &Path,
    only: &[String],
    short: bool,
) -> Result<Vec<MeasuredTarget>, ScenarioError> {
    let bad = |message: String| ScenarioError(vec![format!("{}: {message}", dir.display())]);
    let entries = std::fs::read_dir(dir).map_err(|error| bad(error.to_string()))?;
    let mut paths: Vec<PathBuf> = Vec::new();
    for entry in entries {
        let path = entry.map_err(|error| bad(error.to_string()))?.path();
        if path.extension().is_some_and(|ending| ending == "toml") {
            paths.push(path);
        }
    }
    paths.sort();
    let (mut targets, mut errors): (Vec<MeasuredTarget>, Vec<String>) = (Vec::new(), Vec::new());
    for path in paths {
        match file::load(&path, short) {
            Ok(Some(target)) if targets.iter().any(|other| other.id == target.id) => {
                errors.push(format!("{}: duplicate target `{}`", path.display(), target.id));
            }
            Ok(target) => targets.extend(target),
            Err(error) => errors.extend(error.0),
        }
    }
    for id in only.iter().filter(|id| targets.iter().all(|target| target.id != **id)) {
        let known: Vec<_> = targets.iter().map(|target| target.id.as_str()).collect();
        errors.push(format!("unknown target `{id}`; available: {}", known.join(", ")));
    }
    if !errors.is_empty() {
        return Err(ScenarioError(errors));
    }
    targets.retain(|target| only.is_empty() || only.contains(&target.id));
    if targets.is_empty() {
        return Err(bad(
            "there is no target in this folder: add a file with a table `target`".into()
        ));
    }
    Ok(targets)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cells::CellScenario;

    /// Returns the number of runs in a grid, or 0 if its mode was rejected.
    fn runs(grid: &Grid) -> u64 {
        let runs = |cell: &GridCell| match cell.plan {
            CellScenario::Fixed { seeds, .. } => seeds,
            CellScenario::Drawn { .. } => 1,
        };
        grid.cells.iter().flatten().map(runs).sum()
    }

    #[test]
    fn bundled_targets_load_in_full_and_short_form() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../config/scenarios/targets");
        let read = |short| load(&dir, &[], short).unwrap_or_else(|error| panic!("{error}"));
        let whole = read(false);
        let short = read(true);
        let ids: Vec<_> = whole.iter().map(|target| target.id.as_str()).collect();
        let expected = "T1 T2 T3 T4 T6 T6b T7 T8 T9 T10 T11 T12 T13 T16 T18 T19 T21 T22";
        assert_eq!(ids.join(" "), expected);
        for (whole, short) in whole.iter().zip(&short) {
            assert_eq!((&whole.id, whole.grids.len()), (&short.id, short.grids.len()));
            for (a, b) in whole.grids.iter().zip(&short.grids) {
                assert_eq!((&a.mode, &a.wanted), (&b.mode, &b.wanted), "{}", whole.id);
                assert!(runs(b) <= runs(a) && runs(b) > 0, "{}", whole.id);
            }
        }
    }
}
