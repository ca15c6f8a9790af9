//! The faults that a chaos test injects. The seed selects the region and shifts the timing.

use std::{fmt, ops::Range};

use clap::ValueEnum;
use serde::Serialize;
use tidegate_core::time::Micros;

use super::ChaosError;
use crate::{
    queue::SimTime,
    rng::RandomStream,
    scenario::{Restart, Scenario, StoreFate, StoreFault, StoreLoss},
};

/// The longest time that a crashed node or a lost store stays down.
const MAX_DOWNTIME: Micros = Micros::from_secs(30);
/// Nodes would barely notice a shorter fault.
const MIN_FAULT_DURATION: Micros = Micros::from_secs(1);

/// The failure in one run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Fault {
    /// Nothing fails.
    None,
    /// One region loses its links to all others.
    Partition,
    /// One node crashes and restarts.
    Crash,
    /// One region's store goes down and comes back empty.
    StoreLoss,
    /// The faults in the scenario file.
    Scripted,
}

impl Fault {
    /// The faults to test a scenario with. Injected faults could collide with scripted ones, so they are never mixed.
    pub(super) fn applicable(scenario: &Scenario) -> &'static [Self] {
        let faults = &scenario.faults;
        let is_scripted = faults.healed(&scenario.topology).is_some()
            || !faults.clocks.is_empty()
            || !faults.configs.is_empty();

        if is_scripted {
            &[Self::Scripted]
        } else if scenario.topology.regions.len() == 1 {
            &[Self::None, Self::Crash, Self::StoreLoss]
        } else {
            &[Self::None, Self::Partition, Self::Crash, Self::StoreLoss]
        }
    }

    /// Returns the corresponding `--fault` value.
    pub(super) fn argument(self) -> String {
        self.to_possible_value().expect("no variant is skipped").get_name().to_owned()
    }

    /// Adds the fault to a scenario, and describes what will happen.
    pub(super) fn inject(self, scenario: &mut Scenario, seed: u64) -> Result<String, ChaosError> {
        match self {
            Self::None => return Ok("nothing fails".into()),
            Self::Scripted => return Ok("the faults in the scenario file".into()),
            Self::Partition | Self::Crash | Self::StoreLoss => {}
        }

        // Consecutive seeds take turns, so that a few seeds cover every region.
        let region = (seed % scenario.topology.regions.len() as u64) as usize;
        let name = scenario.topology.regions[region].name.clone();
        let Range { start, end } = self.interval(scenario, seed)?;

        let event = if self == Self::Partition {
            scenario.topology.cut_off(region, start, end);
            format!("{name} is partitioned")
        } else if self == Self::Crash {
            crash_node(scenario, region, start..end);
            format!("node {name}-0 crashes and is down")
        } else {
            lose_store(scenario, region, start..end);
            format!("the store in {name} loses its data and is down")
        };

        let seconds = |at| scenario.schedule.seconds_of_load(at);
        Ok(format!("{event} from {:.1} s to {:.1} s", seconds(start), seconds(end)))
    }

    /// Schedules the fault to cover 48% to 64% of the measured time, which is when derived traffic exhausts its quotas.
    fn interval(self, scenario: &Scenario, seed: u64) -> Result<Range<SimTime>, ChaosError> {
        let schedule = &scenario.schedule;
        let measured = schedule.measured_to.since(schedule.measured_from);
        let (earliest_permille, mut duration) = match self {
            Self::Partition => (230, measured.divided_by(2)),
            _ => (440, measured.divided_by(5).min(MAX_DOWNTIME)),
        };
        let permille = earliest_permille + RandomStream::new(seed, "chaos", 0).below(40);
        let start = schedule.measured_from + measured.divided_by(1_000).times(permille);

        // The checkers can only verify recovery while there is still traffic.
        duration = duration.min(schedule.load_end.since(start + scenario.recover_within));
        if duration < MIN_FAULT_DURATION {
            return Err(ChaosError::TooShort);
        }
        Ok(start..start + duration)
    }
}

fn crash_node(scenario: &mut Scenario, region: usize, down: Range<SimTime>) {
    scenario.faults.restarts.push(Restart {
        node: scenario.topology.regions[..region].iter().map(|earlier| earlier.nodes).sum(),
        at: down.start,
        down: Some(down.end.since(down.start)),
        store: StoreFate::Kept,
        is_graceful: false,
        clock_back: Micros::ZERO,
    });
}

fn lose_store(scenario: &mut Scenario, region: usize, Range { start, end }: Range<SimTime>) {
    let faults = &mut scenario.faults;
    faults.store_faults.push(StoreFault { region, start, end, gone: 1.0, ..StoreFault::default() });
    faults.store_losses.push(StoreLoss { region, at: start, back: None, lingers: Micros::ZERO });
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::None => "no faults",
            Self::Partition => "partition",
            Self::Crash => "crash",
            Self::StoreLoss => "store loss",
            Self::Scripted => "scripted faults",
        })
    }
}
