//! Scenario variants for `chaos`, which run the same traffic under different settings.
//!
//! A variant may override anything except the requests and their timing: limits, consistency, gossip, topology, stores
//! and faults.

use std::path::Path;

use toml::{Table, Value};

use super::{
    Scenario, ScenarioError, file, parent_dir, read,
    settings::{self, error_at, merge},
};

/// The maximum number of variants per file. All their reports are kept in memory.
const MAX_VARIANTS: usize = 16;
/// Keys that no variant may set: the requests and their times.
const SHARED_KEYS: [&str; 8] =
    ["seed", "load", "windows", "duration", "begin", "warm_up", "tail", "variant"];
/// Keys of a variant that change every global limit.
const LIMIT_KEYS: [&str; 3] = ["consistency", "algorithm", "burst"];

/// One variant of a scenario.
#[derive(Debug, Clone)]
pub struct Variant {
    /// The variant's name.
    pub name: String,
    /// Whether the user configured it. `chaos` adds other variants for comparison.
    pub configured: bool,
    /// The whole scenario.
    pub scenario: Scenario,
}

/// A scenario and its variants.
#[derive(Debug, Clone)]
pub struct Variants {
    /// The scenario's name.
    pub name: String,
    /// At least one; all have the same requests.
    pub all: Vec<Variant>,
}

impl Variants {
    /// Reads a scenario file with variants. Paths in it are relative to its directory.
    pub fn load(path: &Path) -> Result<Self, ScenarioError> {
        Self::parse(&read(path)?, &path.display().to_string(), &parent_dir(path))
    }

    /// Parses a scenario with variants. `name` identifies it in errors, and relative paths resolve against `dir`.
    pub fn parse(text: &str, name: &str, dir: &Path) -> Result<Self, ScenarioError> {
        // Parse the original text first, so that errors in the shared part have line numbers.
        let file = file::parse(text, name)?;
        let mut base: Table =
            toml::from_str(text).map_err(|error| error_at(name, error.message()))?;
        base.remove("variant");
        if file.variant.is_empty() {
            return Err(error_at(
                name,
                "there is nothing to compare; add a [[variant]] with a `name` and the settings that it changes",
            ));
        }
        if file.variant.len() > MAX_VARIANTS {
            let n = file.variant.len();
            return Err(error_at(
                name,
                &format!("{n} variants; at most {MAX_VARIANTS} are compared"),
            ));
        }
        let (mut all, mut errors): (Vec<Variant>, Vec<String>) = (Vec::new(), Vec::new());
        for (n, given) in file.variant.into_iter().enumerate() {
            let called = match given.get("name") {
                Some(Value::String(called)) if !called.is_empty() => called.clone(),
                _ => {
                    errors.push(format!("{name}: variant {}: it has no `name`", n + 1));
                    continue;
                }
            };
            let location = format!("{name}: variant \"{called}\"");
            if all.iter().any(|other| other.name == called) {
                errors.push(format!("{location}: another variant has the same name"));
            }
            match variant(&base, given, &location, dir) {
                Ok(scenario) => all.push(Variant { name: called, configured: true, scenario }),
                Err(error) => errors.extend(error.0),
            }
        }
        if let Some(first) = all.first() {
            let others =
                all.iter().filter(|other| !has_same_traffic(&first.scenario, &other.scenario));
            errors.extend(others.map(|other| format!(
                "{name}: variant \"{}\": its requests would differ from those in \"{}\", since `multiple` and `windows` depend on the limits; give the loads `per_second` and the run a `duration`, or keep quotas, windows and regions",
                other.name, first.name
            )));
        }
        if errors.is_empty() {
            Ok(Self { name: file.name, all })
        } else {
            Err(ScenarioError(errors))
        }
    }
}

/// Whether two scenarios have the same requests at the same instants, and measure the same part of them.
fn has_same_traffic(a: &Scenario, b: &Scenario) -> bool {
    let times = |scenario: &Scenario| {
        let schedule = scenario.schedule;
        let instants = [schedule.load_start, schedule.measured_from, schedule.measured_to];
        (instants, schedule.load_end, schedule.epoch)
    };
    a.loads == b.loads
        && times(a) == times(b)
        && a.topology.region_names() == b.topology.region_names()
}

/// The scenario of one variant.
fn variant(
    base: &Table,
    mut given: Table,
    location: &str,
    dir: &Path,
) -> Result<Scenario, ScenarioError> {
    given.remove("name");
    let fixed = SHARED_KEYS.iter().filter(|key| given.contains_key(**key));
    let fixed: Vec<_> = fixed
        .map(|key| {
            format!("{location}: `{key}` is the same for all variants, so that they receive the same requests")
        })
        .collect();
    if !fixed.is_empty() {
        return Err(ScenarioError(fixed));
    }
    let mut limits = Table::new();
    for key in LIMIT_KEYS {
        limits.extend(given.remove(key).map(|value| (key.to_owned(), value)));
    }
    let mut table = base.clone();
    merge(&mut table, given);
    settings::scenario(table, &limits, location, dir)
}
