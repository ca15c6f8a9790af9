//! Chart data: the usage of one caller per limit over time, and the faults.
//!
//! Times are seconds since the load began, as in a scenario file.

use std::collections::BTreeMap;

use serde::Serialize;

pub use faults::FaultBand;
pub(crate) use faults::bands as fault_bands;

use crate::{queue::SimTime, scenario::Scenario, subjects::Subjects};

mod faults;

/// The number of equal steps into which a timeline divides the measured time.
pub const STEPS: usize = 60;

/// A run over time.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Timeline {
    /// The end of the warm-up, whose usage is not included.
    pub start_s: f64,
    /// The measured time, in seconds.
    pub duration_s: f64,
    /// One entry per charged limit, except concurrency limits.
    pub limits: Vec<LimitUsage>,
    /// The faults, by start time.
    pub faults: Vec<FaultBand>,
}

/// The cumulative usage of a limit's busiest caller: units after each step, net of refunds.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct LimitUsage {
    /// Policy and limit, as `policy/limit`.
    pub limit: String,
    /// The caller.
    pub caller: String,
    /// Units admitted by each region, in the scenario's order.
    pub regions: Vec<Vec<f64>>,
    /// Units admitted by the central limiter.
    pub central: Vec<f64>,
}

/// Collects a [`Timeline`] during a run.
#[derive(Debug)]
pub(crate) struct TimelineRecorder {
    start: SimTime,
    end: SimTime,
    /// Units by key, region and step. The central limiter has no region.
    units: BTreeMap<(usize, Option<usize>, usize), f64>,
}

impl TimelineRecorder {
    pub(crate) const fn new(scenario: &Scenario) -> Self {
        let schedule = &scenario.schedule;
        Self { start: schedule.measured_from, end: schedule.measured_to, units: BTreeMap::new() }
    }

    /// Records units admitted by a region, or by the central limiter if `region` is `None`. Refunds are negative.
    pub(crate) fn record(&mut self, now: SimTime, region: Option<usize>, key: usize, units: f64) {
        let step = if (self.start..self.end).contains(&now) {
            (now.since(self.start).0 * STEPS as u64 / self.end.since(self.start).0) as usize
        } else {
            // Warm-up usage is not charted, but it counts when choosing the busiest caller.
            STEPS
        };
        *self.units.entry((key, region, step)).or_default() += units;
    }

    pub(crate) fn finish(self, scenario: &Scenario, subjects: &Subjects) -> Timeline {
        let usage = |key: usize| LimitUsage {
            limit: subjects.keys[key].limit.clone(),
            caller: subjects.keys[key].caller.clone(),
            regions: (0..scenario.topology.regions.len())
                .map(|region| self.cumulative(key, Some(region)))
                .collect(),
            central: self.cumulative(key, None),
        };
        Timeline {
            start_s: scenario.schedule.seconds_of_load(self.start),
            duration_s: self.end.since(self.start).0 as f64 / 1e6,
            limits: self.busiest_keys(subjects).into_iter().map(usage).collect(),
            faults: fault_bands(scenario),
        }
    }

    /// Returns the key of each limit with the highest usage relative to its quota.
    fn busiest_keys(&self, subjects: &Subjects) -> Vec<usize> {
        let mut busiest = BTreeMap::new();
        for (key, facts) in subjects.keys.iter().enumerate().filter(|(_, key)| key.has_counts()) {
            let admitted = self.units.range((key, Some(0), 0)..(key + 1, None, 0));
            let used = admitted.map(|(_, units)| units).sum::<f64>() / facts.quantity.max(1) as f64;
            if used > busiest.get(&facts.limit).map_or(0.0, |(_, highest)| *highest) {
                busiest.insert(&facts.limit, (key, used));
            }
        }
        busiest.into_values().map(|(key, _)| key).collect()
    }

    fn cumulative(&self, key: usize, region: Option<usize>) -> Vec<f64> {
        let mut total = 0.0;
        let totals = (0..STEPS).map(|step| {
            total += self.units.get(&(key, region, step)).unwrap_or(&0.0);
            total
        });
        totals.collect()
    }
}
