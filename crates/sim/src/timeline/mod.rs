//! A run over time, for charts: what the busiest caller of each limit got, refusals, staleness, and faults.
//!
//! Times are seconds since the load began, as in a scenario file.

use serde::Serialize;
use tidegate_core::{check::Decision, time::WindowId};

pub use faults::FaultBand;
pub use usage::{LimitUsage, UsageScale};

use crate::{
    outcomes::{CallerGroup, TimeSteps, honest_requests},
    queue::SimTime,
    scenario::Scenario,
    subjects::Subjects,
};
use usage::UsageRecorder;

mod faults;
mod usage;

/// Some series of numbers over the same steps.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct TimeSeries {
    /// When the first step begins.
    pub start_s: f64,
    /// The length of a step.
    pub step_s: f64,
    /// The name of each series.
    pub names: Vec<String>,
    /// By series, then by step.
    pub values: Vec<Vec<f64>>,
}

/// The measured time of a run.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Timeline {
    /// For each limit, the admissions of its busiest caller, by region.
    pub limits: Vec<LimitUsage>,
    /// Admitted requests per second, by group of callers.
    pub admitted: TimeSeries,
    /// The part of honest callers' requests that was refused, in percent.
    pub honest_refused_pct: TimeSeries,
    /// By region: the age of the oldest counts of another region by which it decided, in seconds.
    pub staleness_s: TimeSeries,
    /// The faults.
    pub faults: Vec<FaultBand>,
}

/// Collects a [`Timeline`] during a run.
#[derive(Debug)]
pub(crate) struct TimelineRecorder {
    steps: TimeSteps,
    limits: Vec<UsageRecorder>,
    staleness_s: Vec<Vec<f64>>,
}

impl TimelineRecorder {
    /// A recorder for the run of a seed.
    pub(crate) fn new(scenario: &Scenario, subjects: &Subjects, seed: u64) -> Self {
        let steps = TimeSteps::of_charts(&scenario.schedule);
        Self {
            steps,
            limits: UsageRecorder::of_busiest_keys(scenario, subjects, seed, steps),
            staleness_s: vec![vec![0.0; steps.count]; scenario.topology.regions.len()],
        }
    }

    /// Records units that a region has admitted, or refunded if they are negative.
    pub(crate) fn record_units(
        &mut self,
        now: SimTime,
        region: usize,
        at: (usize, WindowId),
        units: f64,
    ) {
        let (key, window_id) = at;
        if let Some(limit) = self.limits.iter_mut().find(|limit| limit.key == key) {
            limit.record(now, region, window_id, units);
        }
    }

    /// Records how old the counts behind a decision were.
    pub(crate) fn record_staleness(&mut self, now: SimTime, region: usize, decision: &Decision) {
        let oldest = decision.limits.iter().filter_map(|verdict| verdict.staleness).max();
        if let (Some(step), Some(age)) = (self.steps.of(now), oldest) {
            let seconds = &mut self.staleness_s[region][step];
            *seconds = seconds.max(age.0 as f64 / 1e6);
        }
    }

    /// The timeline of a run that has ended.
    pub(crate) fn finish(
        self,
        scenario: &Scenario,
        subjects: &Subjects,
        groups: &[CallerGroup],
    ) -> Timeline {
        let step_s = self.steps.seconds();
        let start_s = scenario.schedule.seconds_of_load(scenario.schedule.measured_from);
        let series = |names, values| TimeSeries { start_s, step_s, names, values };
        let per_second = |group: &CallerGroup| {
            group.steps.iter().map(|step| step.admitted as f64 / step_s).collect()
        };
        let refused = |step| honest_requests(groups, Some(step)).falsely_refused_pct();
        let regions = scenario.topology.region_names();
        let usage = |limit: &UsageRecorder| limit.finish(scenario, &subjects.keys[limit.key]);
        Timeline {
            limits: self.limits.iter().map(usage).collect(),
            admitted: series(
                groups.iter().map(CallerGroup::name).collect(),
                groups.iter().map(per_second).collect(),
            ),
            honest_refused_pct: series(
                vec!["refused".into()],
                vec![(0..self.steps.count).map(|step| refused(step).unwrap_or(0.0)).collect()],
            ),
            staleness_s: series(regions, self.staleness_s),
            faults: faults::bands(scenario),
        }
    }
}
