//! Per-caller request outcomes.
//!
//! A caller is *honest* if the central limiter denies at most 1% of its requests. Other callers are exceeding their
//! quota anyway, so including their denials would only obscure the wrongful denial rate.

use std::{collections::BTreeMap, ops::Range};

use serde::Serialize;
use tidegate_core::{check::Decision, ids::LimitId, time::Micros};

use crate::{
    queue::SimTime,
    scenario::{RunSchedule, Scenario},
    subjects::Subjects,
    timeline::{RequestCounts, STEPS},
};

/// The highest percentage of an honest caller's requests that the central limiter denies.
const MAX_HONEST_DENIALS: u64 = 1;

/// Request counts for a set of callers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct RequestTally {
    /// Requests offered.
    pub offered: u64,
    /// Requests that were admitted in the end.
    pub admitted: u64,
    /// How many more the central limiter admitted, summed up caller by caller.
    pub falsely_denied: u64,
}

impl RequestTally {
    fn of(requests: RequestCounts) -> Self {
        Self {
            offered: requests.offered.into(),
            admitted: requests.admitted.into(),
            falsely_denied: requests.central.saturating_sub(requests.admitted).into(),
        }
    }

    fn plus(self, more: Self) -> Self {
        Self {
            offered: self.offered + more.offered,
            admitted: self.admitted + more.admitted,
            falsely_denied: self.falsely_denied + more.falsely_denied,
        }
    }

    /// Returns wrongful denials as a percentage of all requests, or `None` if there were no requests.
    pub fn falsely_denied_pct(self) -> Option<f64> {
        (self.offered > 0).then(|| 100.0 * self.falsely_denied as f64 / self.offered as f64)
    }
}

/// The honest callers of a load, or its other callers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct CallerGroup {
    /// The name of the load.
    pub load: String,
    /// Whether its callers are honest.
    pub honest: bool,
    /// The number of callers that sent a measured request.
    pub callers: u64,
    /// Their requests.
    #[serde(flatten)]
    pub requests: RequestTally,
}

impl CallerGroup {
    /// Returns a display name.
    pub fn name(&self) -> String {
        format!("{}, {} the limit", self.load, if self.honest { "within" } else { "beyond" })
    }
}

/// The requests of all honest callers.
pub fn honest_requests(groups: &[CallerGroup]) -> RequestTally {
    let honest = groups.iter().filter(|group| group.honest);
    let each = honest.map(|group| group.requests);
    each.fold(RequestTally::default(), RequestTally::plus)
}

/// Measured requests by caller.
#[derive(Debug)]
pub(crate) struct CallerOutcomes {
    measured: Range<SimTime>,
    cells: Vec<RequestCounts>,
    /// Each subject's caller, and the requests of that caller in all its loads.
    caller_of: Vec<usize>,
    by_caller: Vec<RequestCounts>,
    /// The start and step length of the timeline, if one is recorded.
    steps: Option<(SimTime, Micros)>,
    /// By subject and step.
    step_cells: BTreeMap<(usize, usize), RequestCounts>,
    /// By subject and limit: requests that this limit allowed and another one denied.
    denied_by_others: BTreeMap<(usize, LimitId), u64>,
}

impl CallerOutcomes {
    /// Creates an empty tally.
    pub(crate) fn new(subjects: &Subjects, schedule: &RunSchedule) -> Self {
        Self {
            measured: schedule.measured_from..schedule.measured_to,
            cells: vec![RequestCounts::default(); subjects.all.len()],
            caller_of: subjects.callers(),
            by_caller: vec![RequestCounts::default(); subjects.all.len()],
            steps: None,
            step_cells: BTreeMap::new(),
            denied_by_others: BTreeMap::new(),
        }
    }

    /// Also counts requests by their time of arrival, in steps of `length` from `start`.
    pub(crate) fn record_steps(&mut self, start: SimTime, length: Micros) {
        self.steps = Some((start, length));
    }

    /// Sums the requests of some subjects in each step.
    pub(crate) fn by_step(&self, includes: impl Fn(usize) -> bool) -> Vec<RequestCounts> {
        let mut sums = vec![RequestCounts::default(); STEPS];
        for (&(_, step), cell) in self.step_cells.iter().filter(|(key, _)| includes(key.0)) {
            sums[step].offered += cell.offered;
            sums[step].central += cell.central;
            sums[step].admitted += cell.admitted;
        }
        sums
    }

    /// Whether a subject's caller is honest.
    pub(crate) fn stayed_within_limits(&self, subject: usize) -> bool {
        let RequestCounts { offered, central, .. } = self.by_caller[self.caller_of[subject]];
        100 * u64::from(offered - central) <= MAX_HONEST_DENIALS * u64::from(offered)
    }

    /// The cells that count a request. There are none outside the measured period.
    fn cells_of(
        &mut self,
        subject: usize,
        arrived: SimTime,
    ) -> impl Iterator<Item = &mut RequestCounts> {
        let total = self.cells.get_mut(subject).filter(|_| self.measured.contains(&arrived));
        let in_step = self.steps.filter(|_| total.is_some()).map(|(start, length)| {
            let step = (arrived.since(start).0 / length.0.max(1)) as usize;
            self.step_cells.entry((subject, step.min(STEPS - 1))).or_default()
        });
        let of_caller = total.is_some().then(|| &mut self.by_caller[self.caller_of[subject]]);
        total.into_iter().chain(in_step).chain(of_caller)
    }

    /// Records a request and the central limiter's decision.
    pub(crate) fn record_request(
        &mut self,
        subject: usize,
        arrived: SimTime,
        is_central_admitted: bool,
    ) {
        for cell in self.cells_of(subject, arrived) {
            cell.offered = cell.offered.saturating_add(1);
            cell.central = cell.central.saturating_add(is_central_admitted.into());
        }
    }

    /// Records that a request was admitted.
    pub(crate) fn record_admission(&mut self, subject: usize, arrived: SimTime) {
        for cell in self.cells_of(subject, arrived) {
            cell.admitted = cell.admitted.saturating_add(1);
        }
    }

    /// Records the last decision on a measured request, so that a denial is attributed to the right limits.
    pub(crate) fn record_final_decision(&mut self, subject: usize, decision: &Decision) {
        if decision.limits.iter().all(|verdict| verdict.allowed || verdict.policy.shadow) {
            return;
        }
        let allowing = decision.limits.iter().filter(|verdict| verdict.allowed);
        self.record_denial(subject, allowing.map(|verdict| verdict.limit().id));
    }

    /// Records a denied request by the limits that would have allowed it.
    pub(crate) fn record_denial(
        &mut self,
        subject: usize,
        allowing: impl Iterator<Item = LimitId>,
    ) {
        for limit in allowing {
            *self.denied_by_others.entry((subject, limit)).or_default() += 1;
        }
    }

    /// The requests of honest callers under an enforced limit. An unanswered request counts against all its limits.
    /// Also returns the subject with the most wrongful denials.
    pub(crate) fn honest_under(
        &self,
        subjects: &Subjects,
        limit: LimitId,
    ) -> (RequestTally, Option<usize>) {
        let mut worst = (0, None);
        let mut total = RequestTally::default();
        for (subject, requests) in
            self.callers().filter(|(subject, _)| self.stayed_within_limits(*subject))
        {
            let mut keys = subjects.keys_of(subject, 0).map(|key| &subjects.keys[key]);
            if keys.any(|key| key.enforced && key.key.limit == limit) {
                let mut tally = RequestTally::of(requests);
                let by_others = self.denied_by_others.get(&(subject, limit)).unwrap_or(&0);
                let denied = tally.offered.saturating_sub(tally.admitted + by_others);
                tally.falsely_denied = tally.falsely_denied.min(denied);
                if tally.falsely_denied > worst.0 {
                    worst = (tally.falsely_denied, Some(subject));
                }
                total = total.plus(tally);
            }
        }
        (total, worst.1)
    }

    /// Each subject that sent a measured request, and its requests.
    fn callers(&self) -> impl Iterator<Item = (usize, RequestCounts)> {
        let all = self.cells.iter().copied().enumerate();
        all.filter(|(_, requests)| requests.offered > 0)
    }

    /// The groups that have callers: load by load, the honest ones first.
    pub(crate) fn groups(&self, scenario: &Scenario, subjects: &Subjects) -> Vec<CallerGroup> {
        let empty = scenario.loads.iter().flat_map(|load| {
            [true, false].map(|honest| CallerGroup {
                load: load.name.clone(),
                honest,
                callers: 0,
                requests: RequestTally::default(),
            })
        });
        let mut groups: Vec<CallerGroup> = empty.collect();
        for (subject, requests) in self.callers() {
            let group = &mut groups
                [2 * subjects.load_of(subject) + usize::from(!self.stayed_within_limits(subject))];
            group.callers += 1;
            group.requests = group.requests.plus(RequestTally::of(requests));
        }
        groups.retain(|group| group.callers > 0);
        groups
    }

    /// The honest subject with the largest share of wrongful denials, or else the subject with the most denials.
    pub(crate) fn most_denied(&self) -> Option<usize> {
        let worst = self.callers().max_by_key(|&(subject, requests)| {
            let tally = RequestTally::of(requests);
            let wrongful =
                if self.stayed_within_limits(subject) { tally.falsely_denied } else { 0 };
            let wrongful_ppm = (wrongful * 1_000_000).div_ceil(tally.offered);
            (wrongful_ppm, tally.offered.saturating_sub(tally.admitted))
        });
        worst.map(|(subject, _)| subject)
    }
}
