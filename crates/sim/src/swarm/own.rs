//! Random faults in a scenario of one's own.

use std::path::{Path, PathBuf};

use tidegate_core::time::Micros;

use super::{AFTERWARDS, FaultKind, RandomScenario, faults};
use crate::{
    rng::RandomStream,
    scenario::{Scenario, ScenarioError, folder_of, read, settings::error_at},
};

/// The faults that every production system meets.
const EVERYDAY: [FaultKind; 12] = [
    FaultKind::Cut,
    FaultKind::OneWayCut,
    FaultKind::Flap,
    FaultKind::Loss,
    FaultKind::SlowLink,
    FaultKind::Pause,
    FaultKind::Crash,
    FaultKind::RegionCrash,
    FaultKind::StoreSlow,
    FaultKind::StoreGone,
    FaultKind::StoreWipe,
    FaultKind::StoreRollback,
];
/// How often a seed draws one of them.
const DRAWS: usize = 3;
/// The shortest time into which faults are drawn.
const SAFETY_MIN: Micros = Micros::from_secs(2);

/// A scenario file to which each seed adds other faults.
#[derive(Debug, Clone)]
pub struct RandomFaults {
    /// The scenario without them.
    pub scenario: Scenario,
    text: String,
    path: PathBuf,
    /// The kinds that every seed has; if there are none, each seed draws some.
    kinds: Vec<FaultKind>,
    /// All faults end within this time of the load's beginning.
    safety: Micros,
}

impl RandomFaults {
    /// Reads a scenario file. Without `kinds`, each seed draws up to three kinds of everyday faults.
    pub fn load(path: &Path, kinds: &[FaultKind]) -> Result<Self, ScenarioError> {
        let refuse = |why: &str| error_at(&format!("{}: --faults", path.display()), why);
        let text = read(path)?;
        let scenario = Scenario::parse(&text, &path.display().to_string(), &folder_of(path))?;
        let Scenario { schedule, faults, recover_within, .. } = &scenario;
        if !(faults.restarts.is_empty() && faults.pauses.is_empty() && faults.configs.is_empty()) {
            return Err(refuse(
                "random faults may collide with [[restart]], [[pause]] and [[config]]; remove these",
            ));
        }
        if kinds.contains(&FaultKind::StoreFull) {
            return Err(refuse("for a full store, set `store.records` in the scenario"));
        }
        let recovery = *recover_within + AFTERWARDS;
        let safety = schedule.load_end.since(schedule.load_start + recovery);
        if safety < SAFETY_MIN {
            let seconds = (recovery + SAFETY_MIN).as_secs_ceil();
            return Err(refuse(&format!(
                "faults and recovery need a load of {seconds} s; lengthen it"
            )));
        }
        Ok(Self { scenario, text, path: path.into(), kinds: kinds.to_vec(), safety })
    }

    /// The kinds of faults of a seed.
    pub fn kinds(&self, seed: u64) -> Vec<FaultKind> {
        let mut kinds = self.kinds.clone();
        if kinds.is_empty() {
            let mut random = RandomStream::new(seed, "own-kinds", 0);
            kinds
                .extend((0..DRAWS).map(|_| EVERYDAY[random.below(EVERYDAY.len() as u64) as usize]));
        }
        kinds.sort();
        kinds.dedup();
        kinds
    }

    /// The scenario file of a seed, with faults of these kinds.
    pub fn draw_with(&self, seed: u64, kinds: &[FaultKind]) -> RandomScenario {
        let regions = &self.scenario.topology.regions;
        let names: Vec<&str> = regions.iter().map(|region| region.name.as_str()).collect();
        let faults = faults::draw(self.safety, seed, &names, regions[0].nodes as u64, kinds);
        let text = format!("{}\n{faults}", self.text);
        RandomScenario { kinds: kinds.to_vec(), text }
    }

    /// Parses a file that was drawn.
    pub fn parse(&self, drawn: &RandomScenario) -> Result<Scenario, ScenarioError> {
        Scenario::parse(&drawn.text, &self.path.display().to_string(), &folder_of(&self.path))
    }
}
