//! A scenario file or a swarm file: the input of `run` and `explore`.

use std::{borrow::Cow, path::Path};

use crate::{
    scenario::{Scenario, ScenarioError, read},
    swarm::{FaultKind, Swarm},
};

/// Where a run's scenario comes from.
#[derive(Debug, Clone)]
pub enum ScenarioSource {
    /// The same for every seed.
    One(Box<Scenario>),
    /// Drawn from the seed.
    Swarm(Swarm),
}

impl ScenarioSource {
    /// Reads a file; one with a table `swarm` is a swarm.
    pub fn load(path: &Path) -> Result<Self, ScenarioError> {
        let text = read(path)?;
        // Leave invalid TOML for the scenario parser to report.
        let is_swarm = text.parse::<toml::Table>().is_ok_and(|table| table.contains_key("swarm"));
        if !is_swarm {
            return Ok(Self::One(Box::new(Scenario::load(path)?)));
        }
        let named = |error: String| format!("{}: {error}", path.display());
        let swarm = Swarm::parse(&text)
            .map_err(|errors| ScenarioError(errors.into_iter().map(named).collect()))?;
        Ok(Self::Swarm(swarm))
    }

    /// Returns the default seed, which the command line can override.
    pub const fn seed(&self) -> u64 {
        match self {
            Self::One(scenario) => scenario.seed,
            Self::Swarm(swarm) => swarm.seed,
        }
    }

    /// The scenario of a seed.
    pub fn scenario(&self, seed: u64) -> Result<Cow<'_, Scenario>, ScenarioError> {
        self.scenario_with(seed, &self.kinds(seed))
    }

    /// Returns the scenario for `seed`, restricted to the given fault kinds.
    pub fn scenario_with(
        &self,
        seed: u64,
        kinds: &[FaultKind],
    ) -> Result<Cow<'_, Scenario>, ScenarioError> {
        match self {
            Self::One(scenario) => Ok(Cow::Borrowed(scenario)),
            Self::Swarm(swarm) => {
                let text = swarm.draw_with(seed, kinds);
                let name = format!("world {seed}");
                Scenario::parse(&text, &name, Path::new(".")).map(Cow::Owned)
            }
        }
    }

    /// Returns the scenario file that a swarm generates for `seed`, or `None` for a fixed scenario.
    pub fn drawn(&self, seed: u64) -> Option<String> {
        match self {
            Self::One(_) => None,
            Self::Swarm(swarm) => Some(swarm.draw(seed)),
        }
    }

    /// Returns the fault kinds for `seed`. Empty for a fixed scenario.
    pub fn kinds(&self, seed: u64) -> Vec<FaultKind> {
        if let Self::Swarm(swarm) = self { swarm.draw_kinds(seed) } else { Vec::new() }
    }
}
