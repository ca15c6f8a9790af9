//! Measures how a flood affects its stores and all other traffic. The scenario's expectations judge the results.

use std::{collections::BTreeSet, ops::Range};

use serde::Serialize;
use tidegate_core::{ids::LimitId, time::Micros};

use super::{
    History,
    liveness::{UndeliveredCount, find_uninformed, newest_counts},
};
use crate::{queue::SimTime, scenario::Scenario, subjects::Subjects, workload::RequestSource};

/// The effects of a flood.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct FloodReport {
    /// The checks that the flooded stores decided during the flood, in percent of their capacity if that is finite.
    pub goodput_pct: Option<f64>,
    /// The highest percentage of any other load's checks that the flooded regions decided without their stores.
    pub others_degraded_pct: Option<f64>,
    /// The longest time that usage under other limits took to reach all stores, during or after the flood.
    pub replication_ms: u64,
    /// The time from the end of the flood until no node had unwritten usage. Null if one still had at the end.
    pub drain_ms: Option<u64>,
}

/// The decisions on one load's requests.
#[derive(Debug, Clone, Copy, Default)]
struct Decisions {
    total: u64,
    degraded: u64,
}

/// The measurements of a run with a flood.
#[derive(Debug)]
pub(crate) struct FloodMeter {
    /// The index of the flood's load.
    load: usize,
    period: Range<SimTime>,
    regions: Vec<usize>,
    limits: BTreeSet<LimitId>,
    /// By load: the decisions in the flooded regions during the flood.
    decisions: Vec<Decisions>,
    /// Counts of other limits that some store lacks, and when they were sampled, oldest first.
    undelivered: Vec<(SimTime, UndeliveredCount)>,
    max_replication_lag: Micros,
    /// Since when no node has had unwritten usage.
    drained_at: Option<SimTime>,
}

impl FloodMeter {
    /// Returns a meter for the scenario's first flood, if it has one.
    pub(crate) fn new(scenario: &Scenario, subjects: &Subjects) -> Option<Self> {
        let (load, traffic) =
            scenario.loads.iter().enumerate().find_map(|(at, load)| match &load.requests {
                RequestSource::Random(traffic) if traffic.is_flood => Some((at, traffic)),
                _ => None,
            })?;
        let schedule = &scenario.schedule;
        let start = schedule.load_start + scenario.loads[load].start;
        let end =
            scenario.loads[load].end.map_or(schedule.load_end, |end| schedule.load_start + end);
        let keys = subjects.keys_of(subjects.first_of_load[load], 0);

        Some(Self {
            load,
            period: start..end,
            regions: (0..traffic.shape.regions()).filter(|at| traffic.shape.reaches(*at)).collect(),
            limits: keys.map(|key| subjects.keys[key].key.limit).collect(),
            decisions: vec![Decisions::default(); scenario.loads.len()],
            undelivered: Vec::new(),
            max_replication_lag: Micros::ZERO,
            drained_at: None,
        })
    }

    pub(crate) fn record_decision(
        &mut self,
        now: SimTime,
        region: usize,
        load: usize,
        is_degraded: bool,
    ) {
        if self.period.contains(&now) && self.regions.contains(&region) {
            self.decisions[load].total += 1;
            self.decisions[load].degraded += u64::from(is_degraded);
        }
    }

    /// Samples the replication lag, and whether any node still `has_unwritten` usage.
    pub(crate) fn sample(&mut self, history: &History, now: SimTime, has_unwritten: bool) {
        self.drained_at = self.drained_at.or(Some(now)).filter(|_| !has_unwritten);

        if let Some((oldest, _)) = self.undelivered.first() {
            self.max_replication_lag = self.max_replication_lag.max(now.since(*oldest));
        }
        if (self.period.start..history.metadata.schedule.load_end).contains(&now) {
            let others = history
                .windows()
                .filter(|window| !self.limits.contains(&history.keys[window.key].key.limit));
            let counts = others.flat_map(|window| newest_counts(history, window));
            self.undelivered.extend(counts.map(|count| (now, count)));
        }
        self.undelivered.retain(|(_, count)| find_uninformed(history, now, count).is_some());
    }

    pub(crate) fn report(&self, scenario: &Scenario) -> FloodReport {
        let decided: u64 = self.decisions.iter().map(|load| load.total - load.degraded).sum();
        let seconds = self.period.end.since(self.period.start).0 as f64 / 1e6;
        let goodput = decided as f64 / seconds / self.regions.len() as f64;

        let loads = self.decisions.iter().enumerate();
        let others = loads.filter(|(at, load)| *at != self.load && load.total > 0);
        let degraded = others.map(|(_, load)| 100.0 * load.degraded as f64 / load.total as f64);
        FloodReport {
            goodput_pct: scenario
                .store
                .per_second
                .map(|capacity| 100.0 * goodput / f64::from(capacity)),
            others_degraded_pct: degraded.reduce(f64::max),
            replication_ms: self.max_replication_lag.as_millis(),
            drain_ms: self.drained_at.map(|at| at.since(self.period.end).as_millis()),
        }
    }
}
