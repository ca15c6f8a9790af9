//! What became of each caller's requests, and which callers are honest.
//!
//! A caller is *honest* if the central limiter refuses at most 1 % of its requests. Refusals of other callers cost
//! nothing that they were entitled to, so they would only blur the figure.

use serde::Serialize;

use crate::{
    queue::SimTime,
    scenario::{RunSchedule, Scenario},
    subjects::Subjects,
};

/// The central limiter refuses at most this many of an honest caller's 100 requests.
const HONEST_REFUSALS_MAX: u64 = 1;

/// The steps of a chart, at most.
pub const CHART_STEPS: usize = 60;

/// The measured time of a run, in steps of equal length.
#[derive(Debug, Clone, Copy)]
pub struct TimeSteps {
    from: SimTime,
    to: SimTime,
    /// How many steps there are.
    pub count: usize,
}

impl TimeSteps {
    /// Divides the measured time.
    pub const fn new(schedule: &RunSchedule, count: usize) -> Self {
        Self { from: schedule.measured_from, to: schedule.measured_to, count }
    }

    /// The steps of charts: whole seconds if possible, so that windows of a second cause no ripple.
    pub fn of_charts(schedule: &RunSchedule) -> Self {
        let length = schedule.measured_to.since(schedule.measured_from).0;
        let mut counts = (CHART_STEPS / 5..=CHART_STEPS).rev();
        let whole = counts.find(|count| length.is_multiple_of(*count as u64 * 1_000_000));
        Self::new(schedule, whole.unwrap_or(CHART_STEPS))
    }

    /// The step of an instant; `None` outside the measured time.
    pub fn of(self, at: SimTime) -> Option<usize> {
        let step = || at.since(self.from).0 * self.count as u64 / self.to.since(self.from).0;
        (self.from <= at && at < self.to).then(|| step() as usize)
    }

    /// The last instant of a step.
    pub fn last_of(self, step: usize) -> SimTime {
        let length = self.to.since(self.from).0 * (step as u64 + 1) / self.count as u64;
        SimTime(self.from.0 + length.saturating_sub(1))
    }

    /// The length of a step, in seconds.
    pub fn seconds(self) -> f64 {
        self.to.since(self.from).0 as f64 / 1e6 / self.count as f64
    }
}

/// One caller's requests of one step. A request that is retried counts once.
#[derive(Debug, Clone, Copy, Default)]
struct StepRequests {
    offered: u32,
    central: u32,
    admitted: u32,
}

/// Requests of some callers, and their answers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct RequestTally {
    /// Requests that came.
    pub offered: u64,
    /// Requests that were admitted in the end.
    pub admitted: u64,
    /// How many more the central limiter admitted, summed up caller by caller.
    pub falsely_refused: u64,
}

impl RequestTally {
    fn of(steps: &[StepRequests]) -> Self {
        let (admitted, central) =
            (sum(steps, |step| step.admitted), sum(steps, |step| step.central));
        let falsely_refused = central.saturating_sub(admitted);
        Self { offered: sum(steps, |step| step.offered), admitted, falsely_refused }
    }

    fn plus(self, more: Self) -> Self {
        Self {
            offered: self.offered + more.offered,
            admitted: self.admitted + more.admitted,
            falsely_refused: self.falsely_refused + more.falsely_refused,
        }
    }

    /// The false refusals in percent of all requests; `None` without requests.
    pub fn falsely_refused_pct(self) -> Option<f64> {
        (self.offered > 0).then(|| 100.0 * self.falsely_refused as f64 / self.offered as f64)
    }
}

fn sum(steps: &[StepRequests], field: fn(&StepRequests) -> u32) -> u64 {
    steps.iter().map(|step| u64::from(field(step))).sum()
}

/// The honest callers of a load, or its other callers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct CallerGroup {
    /// The name of the load.
    pub load: String,
    /// Whether its callers are honest.
    pub honest: bool,
    /// Its callers that sent a measured request.
    pub callers: u64,
    /// Their requests.
    #[serde(flatten)]
    pub requests: RequestTally,
    /// Their requests in each step.
    #[serde(skip)]
    pub steps: Vec<RequestTally>,
}

impl CallerGroup {
    /// Its name for people.
    pub fn name(&self) -> String {
        format!("{}, {} the limit", self.load, if self.honest { "within" } else { "beyond" })
    }
}

/// The requests of all honest callers, in all steps or in one.
pub fn honest_requests(groups: &[CallerGroup], step: Option<usize>) -> RequestTally {
    let honest = groups.iter().filter(|group| group.honest);
    let each = honest.map(|group| step.map_or(group.requests, |step| group.steps[step]));
    each.fold(RequestTally::default(), RequestTally::plus)
}

/// Measured requests by caller and by the step of their arrival.
#[derive(Debug)]
pub(crate) struct CallerOutcomes {
    steps: TimeSteps,
    cells: Vec<StepRequests>,
}

impl CallerOutcomes {
    /// No requests yet.
    pub(crate) fn new(subjects: &Subjects, steps: TimeSteps) -> Self {
        Self { steps, cells: vec![StepRequests::default(); subjects.all.len() * steps.count] }
    }

    fn cell(&mut self, subject: usize, arrived: SimTime) -> Option<&mut StepRequests> {
        self.cells.get_mut(subject * self.steps.count + self.steps.of(arrived)?)
    }

    /// Records a request, and the answer of the central limiter.
    pub(crate) fn record_request(
        &mut self,
        subject: usize,
        arrived: SimTime,
        is_central_admitted: bool,
    ) {
        if let Some(cell) = self.cell(subject, arrived) {
            cell.offered = cell.offered.saturating_add(1);
            cell.central = cell.central.saturating_add(is_central_admitted.into());
        }
    }

    /// Records that a request was admitted.
    pub(crate) fn record_admission(&mut self, subject: usize, arrived: SimTime) {
        if let Some(cell) = self.cell(subject, arrived) {
            cell.admitted = cell.admitted.saturating_add(1);
        }
    }

    /// Each subject that sent a measured request, and its steps.
    fn callers(&self) -> impl Iterator<Item = (usize, &[StepRequests])> {
        let all = self.cells.chunks(self.steps.count).enumerate();
        all.filter(|(_, steps)| steps.iter().any(|step| step.offered > 0))
    }

    /// The groups that have callers: load by load, the honest ones first.
    pub(crate) fn groups(&self, scenario: &Scenario, subjects: &Subjects) -> Vec<CallerGroup> {
        let empty = scenario.loads.iter().flat_map(|load| {
            [true, false].map(|honest| CallerGroup {
                load: load.name.clone(),
                honest,
                callers: 0,
                requests: RequestTally::default(),
                steps: vec![RequestTally::default(); self.steps.count],
            })
        });
        let mut groups: Vec<CallerGroup> = empty.collect();
        for (subject, steps) in self.callers() {
            let group = &mut groups[2 * subjects.load_of(subject) + usize::from(!is_honest(steps))];
            group.callers += 1;
            group.requests = group.requests.plus(RequestTally::of(steps));
            for (tally, step) in group.steps.iter_mut().zip(steps.chunks(1)) {
                *tally = tally.plus(RequestTally::of(step));
            }
        }
        groups.retain(|group| group.callers > 0);
        groups
    }

    /// The honest subject with the most false refusals.
    pub(crate) fn most_refused(&self) -> Option<usize> {
        let honest = self.callers().filter(|(_, steps)| is_honest(steps));
        honest.max_by_key(|(_, steps)| RequestTally::of(steps).falsely_refused).map(|(at, _)| at)
    }
}

fn is_honest(steps: &[StepRequests]) -> bool {
    let offered = sum(steps, |step| step.offered);
    100 * (offered - sum(steps, |step| step.central)) <= HONEST_REFUSALS_MAX * offered
}
