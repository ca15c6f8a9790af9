//! Collects one caller's decisions during a run.

use std::collections::{BTreeMap, BTreeSet};

use tidegate_core::{check::Decision, time::WindowId};

use super::{
    CallerDecision, Cause, DecisionGroup, Explanation, LimitState, MAX_DECISIONS_PER_CAUSE,
};
use crate::{queue::SimTime, scenario::Scenario};

/// Decisions are grouped by window if the load lasts for at most this many windows.
const MAX_SEPARATE_WINDOWS: u64 = 5;

/// Identifies a [`DecisionGroup`]. No field grows with traffic, which bounds the number of groups.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct GroupKey {
    /// The number of times that a fault has begun or ended.
    phase: usize,
    region: String,
    cause: Cause,
    limit: Option<String>,
    window: Option<WindowId>,
}

pub(crate) struct CallerRecorder<'a> {
    scenario: &'a Scenario,
    pub subjects: BTreeSet<usize>,
    /// Net usage by key and window. Unlike the ledger, it covers the warm-up and the last, partial window.
    pub totals: BTreeMap<(usize, WindowId), f64>,
    /// The usage that the latest decision reported, by key and region.
    pub last_known: BTreeMap<(usize, usize), u64>,
    groups: BTreeMap<GroupKey, DecisionGroup>,
    counts: BTreeMap<Cause, u64>,
    explanation: Explanation,
}

impl<'a> CallerRecorder<'a> {
    pub(crate) fn new(scenario: &'a Scenario, subjects: BTreeSet<usize>) -> Self {
        Self {
            scenario,
            subjects,
            totals: BTreeMap::new(),
            last_known: BTreeMap::new(),
            groups: BTreeMap::new(),
            counts: BTreeMap::new(),
            explanation: Explanation {
                faults: super::faults::bands(scenario),
                ..Explanation::default()
            },
        }
    }

    pub(crate) fn follows(&self, subject: usize) -> bool {
        self.subjects.contains(&subject)
    }

    /// Records a node's decision. `limits` parallels `decision.limits`.
    pub(crate) fn record_decision(
        &mut self,
        now: SimTime,
        region: usize,
        decision: &Decision,
        mut limits: Vec<LimitState>,
    ) {
        let (cause, decisive) = Cause::classify(decision, &limits);
        if let Some(front) = limits.get_mut(..=decisive) {
            front.rotate_right(1);
        }

        let schedule = &self.scenario.schedule;
        let min_length =
            schedule.load_end.since(schedule.load_start).divided_by(MAX_SEPARATE_WINDOWS);
        let verdict = decision.limits.get(decisive);
        let window = verdict.filter(|it| it.window_length() >= min_length).map(|it| it.window_id);
        let entry =
            CallerDecision { allowed: decision.allowed, limits, ..self.entry(now, region, cause) };
        self.push(entry, window);
    }

    /// Records a request for which no node checked a limit.
    pub(crate) fn record_unchecked(&mut self, now: SimTime, region: usize, cause: Cause) {
        self.push(self.entry(now, region, cause), None);
    }

    fn entry(&self, now: SimTime, region: usize, cause: Cause) -> CallerDecision {
        CallerDecision {
            at_s: self.scenario.schedule.seconds_of_load(now),
            region: self.scenario.topology.regions[region].name.as_str().to_owned(),
            allowed: cause != Cause::NO_RESPONSE,
            cause,
            limits: Vec::new(),
        }
    }

    fn push(&mut self, decision: CallerDecision, window: Option<WindowId>) {
        self.add_to_group(&decision, window);

        let count = self.counts.entry(decision.cause).or_default();
        *count += 1;
        if *count <= MAX_DECISIONS_PER_CAUSE {
            self.explanation.decisions.push(decision);
        } else {
            self.explanation.omitted += 1;
        }
    }

    fn add_to_group(&mut self, decision: &CallerDecision, window: Option<WindowId>) {
        let edges = self.explanation.faults.iter().flat_map(|fault| [fault.start_s, fault.end_s]);
        let key = GroupKey {
            phase: edges.filter(|edge| *edge <= decision.at_s).count(),
            region: decision.region.clone(),
            cause: decision.cause,
            limit: decision.limits.first().map(|state| state.limit.clone()),
            window,
        };
        let group = self.groups.entry(key).or_insert_with(|| DecisionGroup {
            start_s: decision.at_s,
            end_s: decision.at_s,
            count: 0,
            example: decision.clone(),
        });
        group.count += 1;
        group.end_s = decision.at_s;

        let total = |of: &CallerDecision| of.limits.first().map(|state| state.true_total);
        if decision.allowed && total(decision) > total(&group.example) {
            group.example.clone_from(decision);
        }
    }

    pub(crate) fn finish(self) -> Explanation {
        let mut groups: Vec<_> = self.groups.into_values().collect();
        groups.sort_by(|a, b| a.start_s.total_cmp(&b.start_s));
        Explanation { groups, ..self.explanation }
    }
}
