//! The admissions of one key over time, by region.

use std::collections::BTreeMap;

use serde::Serialize;
use tidegate_core::time::WindowId;

use super::TimeSeries;
use crate::{
    ledger::measured_windows,
    outcomes::{CHART_STEPS, TimeSteps},
    queue::SimTime,
    scenario::Scenario,
    subjects::{CountedKey, Subjects},
    workload::ArrivalSource,
};

/// With fewer windows than this, a chart shows what happens within each.
const MANY_WINDOWS: u64 = 13;
/// Limits that get a chart, at most.
const LIMITS_MAX: usize = 8;

/// What the values of a [`LimitUsage`] are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum UsageScale {
    /// Units in a window, as the mean of each step's windows.
    PerWindow,
    /// Units per second. This is for buckets and sliding windows, if the run has few windows.
    PerSecond,
    /// Units so far in the current window, without those of the warm-up.
    RunningTotal,
}

/// The admissions of a limit's busiest caller, less refunds.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct LimitUsage {
    /// Policy and limit, as `policy/limit`.
    pub limit: String,
    /// The caller.
    pub caller: String,
    /// What the values are.
    pub scale: UsageScale,
    /// What the limit allows, on the same scale.
    pub allowed: f64,
    /// One series for each region.
    #[serde(flatten)]
    pub series: TimeSeries,
}

/// Collects the admissions of one key.
#[derive(Debug)]
pub(super) struct UsageRecorder {
    pub(super) key: usize,
    steps: TimeSteps,
    /// Units by window, step and region. Outside the measured time there is no step.
    units: BTreeMap<(WindowId, Option<usize>, usize), f64>,
}

impl UsageRecorder {
    /// One recorder for each limit. It follows the key with the highest demand in proportion to its quantity.
    ///
    /// Requests do not depend on answers, so this draws all of them once before the run.
    pub(super) fn of_busiest_keys(
        scenario: &Scenario,
        subjects: &Subjects,
        seed: u64,
        steps: TimeSteps,
    ) -> Vec<Self> {
        let schedule = &scenario.schedule;
        let length = schedule.load_end.since(schedule.load_start);
        let mut demand = vec![0.0; subjects.keys.len()];
        for mut source in ArrivalSource::all(&scenario.loads, &subjects.first_of_load, seed, length)
        {
            while source.next(schedule.load_start).is_some_and(|at| at < schedule.load_end) {
                let request = source.arrival();
                for key in subjects.keys_of(request.subject, request.region) {
                    demand[key] += request.cost as f64 / subjects.keys[key].quantity.max(1) as f64;
                }
            }
        }
        let mut busiest: Vec<usize> = Vec::new();
        for (key, facts) in subjects.keys.iter().enumerate().filter(|(_, key)| key.has_counts()) {
            match busiest.iter_mut().find(|other| subjects.keys[**other].limit == facts.limit) {
                Some(other) if demand[key] > demand[*other] => *other = key,
                Some(_) => {}
                None => busiest.push(key),
            }
        }
        let recorder = |key| Self { key, steps, units: BTreeMap::new() };
        busiest.into_iter().take(LIMITS_MAX).map(recorder).collect()
    }

    pub(super) fn record(&mut self, now: SimTime, region: usize, window_id: WindowId, units: f64) {
        *self.units.entry((window_id, self.steps.of(now), region)).or_default() += units;
    }

    pub(super) fn finish(&self, scenario: &Scenario, facts: &CountedKey) -> LimitUsage {
        let (schedule, window) = (&scenario.schedule, facts.window);
        let measured = measured_windows(window, schedule);
        let window_s = window.usual_length().0 as f64 / 1e6;
        let names = scenario.topology.region_names();
        let mut series = TimeSeries {
            start_s: schedule.seconds_of_load(schedule.measured_from),
            step_s: self.steps.seconds(),
            values: vec![vec![0.0; self.steps.count]; names.len()],
            names,
        };
        let mut allowed = facts.quantity as f64;
        let scale = if measured.count >= MANY_WINDOWS {
            let per_step = measured.count.div_ceil(CHART_STEPS as u64);
            let first = window.start(measured.first);
            series.start_s = first.since(schedule.cluster_time(schedule.load_start)).0 as f64 / 1e6;
            series.step_s = window_s * per_step as f64;
            series
                .values
                .iter_mut()
                .for_each(|row| row.resize((measured.count / per_step) as usize, 0.0));
            for ((window_id, _, region), units) in self.units.range((measured.first, None, 0)..) {
                let step = (window_id.0 - measured.first.0) / per_step;
                if let Some(value) = series.values[*region].get_mut(step as usize) {
                    *value += units / per_step as f64;
                }
            }
            UsageScale::PerWindow
        } else if facts.is_fixed() {
            let window_of = |step| window.id_at(schedule.cluster_time(self.steps.last_of(step)));
            let is_one_window = window_of(0) == window_of(self.steps.count - 1);
            for ((window_id, step, region), units) in &self.units {
                match *step {
                    Some(step) => (step..self.steps.count)
                        .filter(|later| window_of(*later) == *window_id)
                        .for_each(|later| series.values[*region][later] += units),
                    None if is_one_window && schedule.measured_from > schedule.load_start => {
                        allowed -= if *window_id == window_of(0) { *units } else { 0.0 };
                    }
                    None => {}
                }
            }
            UsageScale::RunningTotal
        } else {
            for ((_, step, region), units) in &self.units {
                if let Some(step) = step {
                    series.values[*region][*step] += units / series.step_s;
                }
            }
            allowed /= window_s;
            UsageScale::PerSecond
        };
        LimitUsage {
            limit: facts.limit.clone(),
            caller: facts.caller.clone(),
            scale,
            allowed,
            series,
        }
    }
}
