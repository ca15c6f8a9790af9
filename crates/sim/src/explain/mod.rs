//! One caller's timeline: each decision and its cause, what the deciding region knew, the true total, and the faults.
//!
//! Runs are deterministic, so [`crate::explain()`] replays the seed, and ordinary runs record nothing.

use std::collections::BTreeSet;

use serde::Serialize;

pub use cause::Cause;
pub(crate) use recorder::CallerRecorder;

pub use faults::FaultBand;

use crate::{
    ledger::TooManyWindowsError, scenario::Scenario, subjects::Subjects, timeline::Timeline,
};

mod cause;
mod faults;
mod recorder;
mod text;

/// The bound on [`Explanation::decisions`]. It applies per cause, so routine decisions cannot crowd out rare ones.
pub const MAX_DECISIONS_PER_CAUSE: u64 = 5_000;

/// An error lists this many callers of each load.
const MAX_LISTED_CALLERS: usize = 3;

/// The timeline of one caller in one run. Times are seconds since the load began.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct Explanation {
    /// The caller, in a form that [`crate::explain()`] accepts.
    pub caller: String,
    /// The seed of the run.
    pub seed: u64,
    /// The faults of the run.
    pub faults: Vec<FaultBand>,
    /// A summary of all decisions, including omitted ones, ordered by start time.
    pub groups: Vec<DecisionGroup>,
    /// Individual decisions in time order, including retries and the warm-up.
    pub decisions: Vec<CallerDecision>,
    /// The number of decisions beyond [`MAX_DECISIONS_PER_CAUSE`].
    pub omitted: u64,
    /// The series for charts.
    #[serde(skip)]
    pub timeline: Timeline,
}

/// The outcome of one request.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct CallerDecision {
    /// When it was decided.
    pub at_s: f64,
    /// The region that received it.
    pub region: String,
    /// Whether it was admitted.
    pub allowed: bool,
    /// Why it was admitted or denied.
    pub cause: Cause,
    /// The limits that applied, the decisive one first. Empty if no node checked any.
    pub limits: Vec<LimitState>,
}

/// One limit just after a decision, so usage includes the request if it was admitted.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct LimitState {
    /// The limit, as `policy/limit`.
    pub limit: String,
    /// The cost of the request, in the limit's unit.
    pub cost: u64,
    /// The quota, or the burst of a bucket.
    pub quota: u64,
    /// The usage that the deciding region knew of.
    pub known: u64,
    /// The usage really admitted, net of refunds. It is fractional where usage drains over time.
    pub true_total: f64,
    /// The age of the oldest data from another region. `None` for a regional limit, or before first contact.
    pub staleness_ms: Option<u64>,
}

/// A region's decisions with the same cause and decisive limit, during which no fault began or ended.
/// If the run spans only a few windows of that limit, each window has its own groups.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct DecisionGroup {
    /// The time of the first decision.
    pub start_s: f64,
    /// The time of the last decision.
    pub end_s: f64,
    /// The number of decisions.
    pub count: u64,
    /// The first denial, or the admission with the highest true total.
    pub example: CallerDecision,
}

/// The reason a caller could not be explained.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ExplainError {
    /// No load has this caller.
    #[error("unknown caller `{caller}`; pass one of these to --explain:\n  {}", .valid.join("\n  "))]
    UnknownCaller {
        /// The requested name.
        caller: String,
        /// The first callers of each load.
        valid: Vec<String>,
    },
    /// The scenario is too large to run.
    #[error(transparent)]
    TooManyWindows(#[from] TooManyWindowsError),
}

/// Checks, without a run, that `caller` is a policy's key (`user=alice` or `alice`), all attributes of a request, or
/// the name of a load with a single caller. The error lists valid callers.
pub fn check_caller(scenario: &Scenario, caller: &str) -> Result<(), ExplainError> {
    find_subjects(scenario, caller).map(drop)
}

/// Finds the subjects that send a caller's requests. There are several if loads share a key.
pub(crate) fn find_subjects(
    scenario: &Scenario,
    caller: &str,
) -> Result<BTreeSet<usize>, ExplainError> {
    let subjects = Subjects::new(&scenario.policies, &scenario.loads, 1);
    let wanted = terms(caller);
    let is_wanted = |name: &str| {
        terms(name) == wanted || name.split_once('=').is_some_and(|(_, value)| value == caller)
    };
    let is_match = |&subject: &usize| {
        let load = &scenario.loads[subjects.load_of(subject)];
        (load.name == caller && load.callers.count() == 1)
            || is_wanted(&subject_name(&subjects, subject))
            || subjects.keys_of(subject, 0).any(|key| is_wanted(&subjects.keys[key].caller))
    };

    let found: BTreeSet<_> = (0..subjects.all.len()).filter(is_match).collect();
    if found.is_empty() {
        let valid = list_callers(scenario, &subjects);
        return Err(ExplainError::UnknownCaller { caller: caller.to_owned(), valid });
    }
    Ok(found)
}

fn terms(name: &str) -> BTreeSet<&str> {
    name.split([',', ' ']).filter(|term| !term.is_empty()).collect()
}

fn list_callers(scenario: &Scenario, subjects: &Subjects) -> Vec<String> {
    let mut lines = Vec::new();
    for (load, &first) in scenario.loads.iter().zip(&subjects.first_of_load) {
        let count = load.callers.count() as usize;
        let listed = count.min(MAX_LISTED_CALLERS);
        lines.extend((first..first + listed).map(|subject| subject_name(subjects, subject)));
        if count > listed {
            lines.push(format!("... and {} more in load `{}`", count - listed, load.name));
        }
    }

    let mut seen = BTreeSet::new();
    lines.retain(|line| seen.insert(line.clone()));
    lines
}

/// Names a subject by all of its attributes.
pub(crate) fn subject_name(subjects: &Subjects, subject: usize) -> String {
    let attributes = subjects.all[subject].attributes.iter();
    let pairs: Vec<_> = attributes.map(|(name, value)| format!("{name}={value}")).collect();
    if pairs.is_empty() { "everyone".to_owned() } else { pairs.join(",") }
}
