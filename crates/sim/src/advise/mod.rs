//! Chooses a consistency for each global limit.
//!
//! Each limit is simulated alone, in every consistency and every [`Situation`], twice. The user's traffic shows what
//! honest customers lose, and what is sent between regions. A greedy customer shows how far the limit can be exceeded.
//! Further runs show what each of the [customers](crate::customers) gets, with and without `wait`.

use serde::Serialize;
use tidegate_core::policy::Scope;

pub use runs::{CUT, MEASURED, OUTAGE, Situation};

use crate::{
    customers::{Customer, Outcome},
    ledger::{Deviation, TooManyWindowsError},
    parallel::run_all,
    report::RunReport,
    scenario::{AdviceInput, Expectations, Scenario},
    timeline::Timeline,
};
use runs::LimitRuns;

mod alone;
mod runs;

/// Without `expect.over_worst`: how far a limit may be over on average while nothing fails, in percent.
pub const CALM_OVER_MAX: f64 = 2.0;
/// Without `expect.honest_refused`: what honest customers may lose while nothing fails, in percent.
pub const CALM_REFUSED_MAX: f64 = 0.5;

/// The figures of one consistency in one situation.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct SituationFigures {
    /// The situation.
    pub situation: Situation,
    /// How far the greedy customer was over the limit, or the user's own traffic where that was more.
    pub over: Deviation,
    /// The greedy customer's worst window, in units above the limit; null if the user's traffic was further over.
    pub over_units: Option<u64>,
    /// What the greedy customer got, in percent of what one central limiter admits.
    pub greedy_admitted_pct: f64,
    /// The part of honest customers' requests that was refused, in percent; null if none is honest.
    pub honest_refused_pct: Option<f64>,
    /// The 99th percentile of the time until a request's last answer.
    pub p99_ms: f64,
    /// Traffic between regions.
    pub gb_per_month: f64,
    /// The checkers' descriptions of violations.
    pub violations: Vec<String>,
    /// The run of the greedy customer.
    pub greedy_timeline: Option<Timeline>,
    /// The run of the user's traffic.
    pub timeline: Option<Timeline>,
}

/// One consistency of a limit.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Candidate {
    /// As in a policy file.
    pub consistency: &'static str,
    /// Whether it keeps the threshold for over-admission.
    pub keeps_over: bool,
    /// Whether it keeps the threshold for honest customers.
    pub keeps_honest: bool,
    /// In the order of [`Situation::ALL`].
    pub situations: Vec<SituationFigures>,
    /// What each customer gets without `wait`.
    pub customers: Vec<Outcome>,
    /// What each gets with it; empty unless the consistency can have a `wait`.
    pub customers_with_wait: Vec<Outcome>,
    /// The checkers' descriptions of violations in the customers' runs.
    pub customer_violations: Vec<String>,
}

/// The advice for one limit.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct LimitAdvice {
    /// Policy and limit, as `policy/limit`.
    pub limit: String,
    /// Its quantity for the greedy customer.
    pub quantity: u64,
    /// Its window, as in the policy file.
    pub window: String,
    /// Whether it counts in fixed windows, so that an interval across a window's end may hold twice the quantity.
    pub has_fixed_windows: bool,
    /// The consistency to take.
    pub take: &'static str,
    /// The `wait` to take with it, if that gets a customer more.
    pub take_wait: Option<String>,
    /// The requests of the usual cost that the quantity has room for.
    pub requests: u64,
    /// Requests per second of the greedy customer, from all regions together.
    pub greedy_per_second: f64,
    /// Its demand as a multiple of the limit's rate.
    pub greedy_multiple: f64,
    /// Whether its quota runs out during the faults, instead of in every window.
    pub runs_out_once: bool,
    /// Requests per second of the user's traffic.
    pub per_second: f64,
    /// The consistencies that the limit can have, the preferred ones first.
    pub candidates: Vec<Candidate>,
    /// The other consistencies, each with the reason.
    pub impossible: Vec<String>,
    /// The whole units of a `strict` limit that the region which is cut off has by its weight.
    pub cut_share: u64,
}

/// The advice for all limits of a scenario.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Advice {
    /// The scenario's name.
    pub name: String,
    /// The seed of all randomness.
    pub seed: u64,
    /// The region that is cut off.
    pub cut_region: String,
    /// The region that loses its store.
    pub store_region: String,
    /// Each global limit that some load meets.
    pub limits: Vec<LimitAdvice>,
    /// The other limits, each with the reason.
    pub left_out: Vec<String>,
    /// The scenario's thresholds.
    #[serde(skip)]
    pub expect: Expectations,
}

/// Why there is no advice.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AdviceError {
    /// A run is too large.
    #[error(transparent)]
    TooManyWindows(#[from] TooManyWindowsError),
    /// There is no choice to make; the text has the limits that were left out.
    #[error("no load meets a global limit, so there is nothing to choose: {0}")]
    NothingToChoose(String),
}

/// Simulates every choice. `threads` runs go on at a time, and `progress` receives how much is done, in percent.
pub fn advise(
    input: &AdviceInput,
    seed: u64,
    threads: usize,
    progress: impl Fn(usize) + Sync,
) -> Result<Advice, AdviceError> {
    let base = &input.scenario;
    let (mut plans, mut left_out) = (Vec::new(), Vec::new());
    for alone in alone::limits(&input.policies) {
        let name = alone.name();
        if alone.limit.scope != Scope::Global {
            left_out.push(format!("{name} is regional, and exact in each region"));
            continue;
        }
        match LimitRuns::new(base, &alone) {
            Some(plan) => plans.push(plan),
            None => left_out.push(format!("{name} applies to no load")),
        }
    }
    if plans.is_empty() {
        return Err(AdviceError::NothingToChoose(left_out.join("; ")));
    }
    let scenarios: Vec<&Scenario> = plans.iter().flat_map(LimitRuns::scenarios).collect();
    let mut reports = run_all(&scenarios, seed, threads, progress)?.into_iter();
    let regions = base.topology.region_names();
    Ok(Advice {
        name: base.name.clone(),
        seed,
        cut_region: regions[runs::farthest_region(&base.topology)].clone(),
        store_region: regions[runs::STORE_REGION].clone(),
        limits: plans.iter().map(|plan| judge(plan, &mut reports, base.expect)).collect(),
        left_out,
        expect: base.expect,
    })
}

/// Takes the reports of a limit's runs, and chooses.
fn judge(
    plan: &LimitRuns,
    reports: &mut impl Iterator<Item = RunReport>,
    expect: Expectations,
) -> LimitAdvice {
    let mut candidates = Vec::new();
    for choice in &plan.choices {
        let mut next = || reports.next().expect("every scenario has a report");
        let situations = Situation::ALL
            .map(|situation| SituationFigures::new(situation, plan.capacity, next(), next()));
        let runs: Vec<_> = choice.customers.iter().map(|_| next()).collect();
        let played = plan.scripts.iter().cycle().zip(&runs);
        let mut customers: Vec<_> =
            played.map(|(script, run)| script.outcome(&run.answers)).collect();
        let customers_with_wait = customers.split_off(plan.scripts.len());
        let spray = customers.iter().find(|outcome| outcome.customer == Customer::Sprays);
        let sprayed_over =
            spray.map_or(0.0, |got| 100.0 * got.admitted[0] as f64 / got.due as f64 - 100.0);
        let calm = &situations[0];
        let keeps_over = match expect.over_worst {
            None if plan.must_resist_spray => calm.over.mean_pct.max(sprayed_over) <= CALM_OVER_MAX,
            None => calm.over.mean_pct <= CALM_OVER_MAX,
            // Others may have been lucky. Only `strict` promises it.
            Some(0.0) => choice.consistency == "strict",
            Some(most) => {
                sprayed_over <= most
                    && situations.iter().all(|figures| figures.over.worst_pct <= most)
            }
        };
        let keeps_honest = match expect.honest_refused {
            None => calm.honest_refused_pct.is_none_or(|part| part <= CALM_REFUSED_MAX),
            Some(most) => situations
                .iter()
                .all(|figures| figures.honest_refused_pct.is_some_and(|part| part <= most)),
        };
        candidates.push(Candidate {
            consistency: choice.consistency,
            keeps_over,
            keeps_honest,
            situations: situations.into(),
            customers,
            customers_with_wait,
            customer_violations: runs.iter().flat_map(violations).collect(),
        });
    }
    // If none keeps both thresholds, one that the user has set counts more than a default.
    let honest_comes_first = expect.honest_refused.is_some() && expect.over_worst.is_none();
    let misses = |candidate: &&Candidate| {
        let (over, honest) = (!candidate.keeps_over, !candidate.keeps_honest);
        if honest_comes_first { (honest, over) } else { (over, honest) }
    };
    let best = candidates.iter().min_by_key(misses).expect("a limit can have its own consistency");
    LimitAdvice {
        limit: plan.name.clone(),
        quantity: plan.quantity,
        window: plan.window.clone(),
        has_fixed_windows: plan.has_fixed_windows,
        take: best.consistency,
        take_wait: best.gains_by_wait().then(|| plan.wait.clone()),
        requests: plan.requests,
        greedy_per_second: plan.greedy.per_second,
        greedy_multiple: plan.greedy.multiple,
        runs_out_once: plan.greedy.runs_out_once,
        per_second: plan.per_second,
        candidates,
        impossible: plan.impossible.clone(),
        cut_share: plan.cut_share,
    }
}

/// The first violation that each checker found in a run.
fn violations(run: &RunReport) -> impl Iterator<Item = String> {
    run.checkers
        .iter()
        .filter_map(|checker| Some(format!("{}: {}", checker.name, checker.messages.first()?)))
}

impl SituationFigures {
    fn new(situation: Situation, capacity: u64, traffic: RunReport, greedy: RunReport) -> Self {
        let over_units = libm::round(greedy.over.worst_pct * capacity as f64 / 100.0) as u64;
        Self {
            situation,
            over: Deviation {
                mean_pct: greedy.over.mean_pct.max(traffic.over.mean_pct),
                worst_pct: greedy.over.worst_pct.max(traffic.over.worst_pct),
            },
            over_units: (greedy.over.worst_pct >= traffic.over.worst_pct).then_some(over_units),
            greedy_admitted_pct: 100.0 + greedy.over.mean_pct - greedy.under.mean_pct,
            honest_refused_pct: traffic.honest_refused_pct,
            p99_ms: traffic.latency.p99_ms,
            gb_per_month: traffic.gb_per_month,
            violations: violations(&traffic).chain(violations(&greedy)).collect(),
            greedy_timeline: greedy.timeline,
            timeline: traffic.timeline,
        }
    }
}

impl Candidate {
    /// Whether `wait` gets a customer more of its requests at the first try.
    fn gains_by_wait(&self) -> bool {
        let at_once = |outcome: &Outcome| outcome.admitted[0] - outcome.retried;
        self.customers.iter().zip(&self.customers_with_wait).any(|(without, with)| {
            matches!(without.customer, Customer::Bursts | Customer::LogsIn)
                && at_once(with) > at_once(without)
        })
    }

    /// Its figures in a situation.
    pub fn when(&self, situation: Situation) -> &SituationFigures {
        &self.situations[situation as usize]
    }
}

impl LimitAdvice {
    /// The candidate of a consistency, if the limit can have it.
    pub fn candidate(&self, consistency: &str) -> Option<&Candidate> {
        self.candidates.iter().find(|candidate| candidate.consistency == consistency)
    }

    /// The candidate to take.
    pub fn chosen(&self) -> &Candidate {
        self.candidate(self.take).expect("the choice is a candidate")
    }
}

impl Advice {
    /// What the checkers found, each with its limit and consistency.
    pub fn violations(&self) -> Vec<String> {
        let mut all = Vec::new();
        for limit in &self.limits {
            for candidate in &limit.candidates {
                let found = candidate.situations.iter().flat_map(|figures| &figures.violations);
                let found = found.chain(&candidate.customer_violations);
                all.extend(
                    found.map(|text| format!("{}, {}, {text}", limit.limit, candidate.consistency)),
                );
            }
        }
        all
    }

    /// Whether every choice keeps the scenario's `expect`, and no checker found a violation.
    pub fn holds(&self) -> bool {
        let keeps = |chosen: &Candidate| {
            (chosen.keeps_over || self.expect.over_worst.is_none())
                && (chosen.keeps_honest || self.expect.honest_refused.is_none())
        };
        self.limits.iter().map(LimitAdvice::chosen).all(keeps) && self.violations().is_empty()
    }
}
