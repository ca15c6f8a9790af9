//! Parses TOML target files, rejecting unknown keys and reporting all errors at once.
//!
//! ```toml
//! [target]
//! id = "T7"
//! what = "one times the load"
//! scenario = "base.toml"       # the base scenario, relative to this file
//! options = "options.toml"     # tables of settings with names
//! seeds = 5                    # 1 to 5 are run
//! set = { gossip_interval = "50ms" }
//! short = { seeds = 1, set = { windows = 10 } }
//!
//! [[grid]]
//! mode = "strict"
//! cells = [[["R3"], ["uniform", "80/20"], ["1x"]]]   # axes of options; every combination is a cell
//! over_worst = 0.0
//! under_mean = "report"        # measured and shown, without a target
//! ```
//!
//! Instead of `cells`, a grid may specify `worlds`, which generates one random scenario per seed.

use std::{collections::BTreeMap, path::Path};

use serde::{Deserialize, de::DeserializeOwned};
use tidegate_sim::scenario::{self, Scenario, ScenarioError, settings::error_at};
use toml::{Table, Value};

use crate::{
    cells::{CellScenario, CellSettings, GridCell, MAX_CELLS, MAX_SEEDS, combinations},
    measure::Measure,
    random_scenarios::ScenarioRanges,
    target::{Grid, MeasuredTarget, Requirement},
};

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct TargetFile {
    target: TargetTable,
    grid: Vec<GridTable>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct TargetTable {
    id: String,
    what: String,
    scenario: String,
    options: Option<String>,
    seeds: u64,
    #[serde(default)]
    set: Table,
    short: Option<Short>,
}

/// The settings that `--short` changes.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Short {
    seeds: u64,
    #[serde(default)]
    set: Table,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct GridTable {
    #[serde(default)]
    what: String,
    mode: String,
    #[serde(default)]
    cells: Vec<Vec<Vec<String>>>,
    worlds: Option<ScenarioRanges>,
    over_mean: Option<GoalValue>,
    over_worst: Option<GoalValue>,
    over_first: Option<GoalValue>,
    under_mean: Option<GoalValue>,
    under_worst: Option<GoalValue>,
    heal_ms: Option<GoalValue>,
    heal_window: Option<HealWindow>,
    bytes_per_admitted: Option<GoalValue>,
    fairness: Option<GoalValue>,
    violations: Option<ViolationsTable>,
}

/// The largest value that meets a target, or `"report"`.
#[derive(Debug, Deserialize)]
#[serde(untagged, expecting = "expected a number, or \"report\"")]
enum GoalValue {
    AtMost(f64),
    Word(GoalWord),
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
enum GoalWord {
    Report,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct HealWindow {
    over: f64,
    under: f64,
    at_most: f64,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ViolationsTable {
    #[serde(default)]
    checkers: Vec<String>,
    at_most: f64,
}

impl GridTable {
    /// Returns the grid's requirements in report order.
    fn wanted(&self) -> Vec<Requirement> {
        let plain = [
            (Measure::OverMean, &self.over_mean),
            (Measure::OverWorst, &self.over_worst),
            (Measure::OverFirst, &self.over_first),
            (Measure::UnderMean, &self.under_mean),
            (Measure::UnderWorst, &self.under_worst),
            (Measure::HealMs, &self.heal_ms),
            (Measure::BytesPerAdmitted, &self.bytes_per_admitted),
            (Measure::Fairness, &self.fairness),
        ];
        let mut wanted = Vec::new();
        for (measure, goal) in plain {
            let at_most = match goal {
                None => continue,
                Some(GoalValue::AtMost(at_most)) => Some(*at_most),
                Some(GoalValue::Word(GoalWord::Report)) => None,
            };
            wanted.push(Requirement { measure, at_most });
        }
        if let Some(HealWindow { over, under, at_most }) = self.heal_window {
            wanted.push(Requirement {
                measure: Measure::HealWindow { over, under },
                at_most: Some(at_most),
            });
        }
        if let Some(ViolationsTable { checkers, at_most }) = &self.violations {
            wanted.push(Requirement {
                measure: Measure::Violations(checkers.clone()),
                at_most: Some(*at_most),
            });
        }
        wanted
    }
}

fn read(path: &Path) -> Result<Table, ScenarioError> {
    parse(&scenario::read(path)?, path)
}

fn parse<T: DeserializeOwned>(text: &str, path: &Path) -> Result<T, ScenarioError> {
    toml::from_str(text)
        .map_err(|error| error_at(&path.display().to_string(), error.to_string().trim()))
}

/// Reads one file; `None` if it has no target.
pub(crate) fn load(path: &Path, short: bool) -> Result<Option<MeasuredTarget>, ScenarioError> {
    let text = scenario::read(path)?;
    if !parse::<Table>(&text, path)?.contains_key("target") {
        return Ok(None);
    }
    let name = path.display().to_string();
    let file: TargetFile = parse(&text, path)?;
    let dir = path.parent().unwrap_or(Path::new("."));
    let mut builder = TargetBuilder { name, dir, short, errors: Vec::new() };
    let target = builder.target(file)?;
    if builder.errors.is_empty() { Ok(Some(target)) } else { Err(ScenarioError(builder.errors)) }
}

struct TargetBuilder<'a> {
    /// The file's name in errors.
    name: String,
    /// The base directory for relative paths.
    dir: &'a Path,
    short: bool,
    errors: Vec<String>,
}

impl TargetBuilder<'_> {
    fn note(&mut self, location: &str, message: &str) {
        self.errors.push(format!("{}: {location}: {message}", self.name));
    }

    fn target(&mut self, file: TargetFile) -> Result<MeasuredTarget, ScenarioError> {
        let TargetTable { id, what, scenario, options, seeds, set, short } = file.target;
        let mut settings = CellSettings::new(read(&self.dir.join(scenario))?);
        settings.set(set, &format!("{}: target.set", self.name))?;
        let options = match options {
            Some(path) => read(&self.dir.join(path))?,
            None => Table::new(),
        };
        let options = self.options(options);
        let mut seeds = seeds;
        if self.short
            && let Some(short) = short
        {
            if short.seeds > seeds {
                self.note("target.short", "it has more seeds than the full run");
            }
            seeds = short.seeds;
            settings.set(short.set, &format!("{}: target.short.set", self.name))?;
        }
        if id.is_empty() || what.is_empty() {
            self.note("target", "`id` and `what` must not be empty");
        }
        if !(1..=MAX_SEEDS).contains(&seeds) {
            self.note("target.seeds", &format!("{seeds}; must be 1 to {MAX_SEEDS}"));
        }
        if file.grid.is_empty() {
            self.note("grid", "at least one is required");
        }
        let mut grids = Vec::new();
        for (n, rows) in file.grid.into_iter().enumerate() {
            let location = format!("grid {}", n + 1);
            grids.push(self.grid(&location, &rows, &settings, &options, seeds)?);
        }
        Ok(MeasuredTarget { id, what, grids })
    }

    fn options(&mut self, table: Table) -> BTreeMap<String, Table> {
        let mut options = BTreeMap::new();
        for (name, value) in table {
            match value {
                Value::Table(settings) => {
                    options.insert(name, settings);
                }
                _ => self.note("target.options", &format!("`{name}` is not a table of settings")),
            }
        }
        options
    }

    fn grid(
        &mut self,
        location: &str,
        rows: &GridTable,
        base: &CellSettings,
        options: &BTreeMap<String, Table>,
        seeds: u64,
    ) -> Result<Grid, ScenarioError> {
        let wanted = rows.wanted();
        if wanted.is_empty() {
            self.note(location, "it has no measure; add `over_mean` or another one");
        }
        for Requirement { measure, at_most } in &wanted {
            if at_most.is_some_and(|max| !(max.is_finite() && max >= 0.0)) {
                self.note(location, &format!("{}: must be 0 or more", measure.name()));
            }
        }
        let cells = match (&rows.worlds, rows.cells.is_empty()) {
            (Some(worlds), true) => self.worlds(location, rows, worlds, base, seeds)?,
            (None, false) => self.cells(location, rows, base, options, seeds)?,
            _ => {
                self.note(location, "give either `cells` or `worlds`");
                Ok(Vec::new())
            }
        };
        Ok(Grid { what: rows.what.clone(), mode: rows.mode.clone(), wanted, cells })
    }

    /// Builds a scenario in the grid's mode. The outer error is an invalid scenario, the inner one a rejected mode.
    fn in_mode(
        &self,
        rows: &GridTable,
        settings: &CellSettings,
        location: &str,
    ) -> Result<Result<(CellSettings, Scenario), String>, ScenarioError> {
        settings.scenario(location, self.dir)?;
        let mut settings = settings.clone();
        settings.set_mode(&rows.mode);
        Ok(match settings.scenario(location, self.dir) {
            Ok(scenario) => Ok((settings, scenario)),
            Err(error) => {
                let first = error.0.first().cloned().unwrap_or_default();
                Err(first.strip_prefix(&format!("{location}: ")).unwrap_or(&first).to_owned())
            }
        })
    }

    fn cells(
        &mut self,
        location: &str,
        rows: &GridTable,
        base: &CellSettings,
        options: &BTreeMap<String, Table>,
        seeds: u64,
    ) -> Result<Result<Vec<GridCell>, String>, ScenarioError> {
        let chosen: Vec<Vec<&str>> =
            rows.cells.iter().flat_map(|axes| combinations(axes)).collect();
        if chosen.is_empty() || chosen.len() > MAX_CELLS {
            let count = chosen.len();
            self.note(location, &format!("{count} cells; there must be 1 to {MAX_CELLS}"));
            return Ok(Ok(Vec::new()));
        }
        let mut cells = Vec::new();
        for names in chosen {
            let name = names.join(" ");
            let at = format!("{}: {location}, cell {name}", self.name);
            let mut settings = base.clone();
            for option in names {
                match options.get(option) {
                    Some(given) => settings.set(given.clone(), &at)?,
                    None => {
                        let known: Vec<_> = options.keys().map(String::as_str).collect();
                        let known = known.join(", ");
                        self.note(
                            location,
                            &format!("unknown option `{option}`; available: {known}"),
                        );
                        return Ok(Ok(Vec::new()));
                    }
                }
            }
            match self.in_mode(rows, &settings, &at)? {
                Ok((settings, scenario)) => {
                    let plan =
                        CellScenario::Fixed { scenario: Box::new(scenario), settings, seeds };
                    cells.push(GridCell { name, plan });
                }
                Err(rejected) => return Ok(Err(rejected)),
            }
        }
        Ok(Ok(cells))
    }

    fn worlds(
        &mut self,
        location: &str,
        rows: &GridTable,
        worlds: &ScenarioRanges,
        base: &CellSettings,
        seeds: u64,
    ) -> Result<Result<Vec<GridCell>, String>, ScenarioError> {
        let errors = worlds.errors();
        if !errors.is_empty() {
            errors.iter().for_each(|error| self.note(location, error));
            return Ok(Ok(Vec::new()));
        }
        // Generated scenarios are valid by construction, so checking the first is enough.
        let at = format!("{}: {location}, world 1", self.name);
        let mut first = base.clone();
        first.set(worlds.draw(1), &at)?;
        if let Err(rejected) = self.in_mode(rows, &first, &at)? {
            return Ok(Err(rejected));
        }
        let mut base = base.clone();
        base.set_mode(&rows.mode);
        let cell = |seed: u64| GridCell {
            name: format!("world {seed}"),
            plan: CellScenario::Drawn { worlds: worlds.clone(), base: base.clone(), seed },
        };
        Ok(Ok((1..=seeds).map(cell).collect()))
    }
}
