//! The report of a run, rendered as JSON or Markdown.

use std::{collections::BTreeMap, fmt};

use serde::Serialize;
use tidegate_core::time::Micros;

use crate::{
    cost::CheckCost,
    ledger::{Accuracy, Deviation, ResponseLatency},
    outcomes::CallerGroup,
    rare::RareState,
    scenario::Expectations,
};

pub use crate::checker::flood::FloodReport;

/// The outcomes of one region's requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct RegionReport {
    /// Requests offered.
    pub offered: u64,
    /// Requests admitted.
    pub admitted: u64,
    /// Requests denied.
    pub denied: u64,
    /// Requests admitted or denied without the store.
    pub without_store: u64,
    /// The part of `without_store` that was shed because the store was too busy.
    pub shed: u64,
    /// Requests that found no live node.
    pub unanswered: u64,
}

/// The response to a scripted request or its retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScriptResponse {
    /// The request's time in its script.
    pub sent: Micros,
    /// The request's cost.
    pub cost: u64,
    /// Whether this is a retry after a denial.
    pub is_retry: bool,
    /// Whether it is admitted.
    pub allowed: bool,
    /// Whether the response gives a store failure as its reason.
    pub blames_store: bool,
}

/// One checker's result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct CheckerReport {
    /// The checker's name.
    pub name: &'static str,
    /// The number of violations.
    pub violations: u64,
    /// Descriptions of the first few violations.
    #[serde(skip)]
    pub messages: Vec<String>,
}

/// An `expect` threshold that a run did not meet.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct MissedExpectation {
    /// The key in `expect`.
    pub key: &'static str,
    /// The limit and its result, or why there is none.
    pub message: String,
}

impl fmt::Display for MissedExpectation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

/// The results of one limit, over all its tiers and overrides.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct LimitReport {
    /// `policy/limit`.
    pub name: String,
    /// The limit's `unit` setting.
    pub unit: Option<String>,
    /// `eventual` or `strict`; `None` for a regional limit.
    pub consistency: Option<&'static str>,
    /// Whether its policy is in shadow mode.
    pub shadow: bool,
    /// Units charged in the measured windows, before refunds.
    pub charged: u64,
    /// Whether any caller ran out of quota under the ideal limiter.
    pub reached_quota: bool,
    /// Whether it is global, and its quota ran out only before or after the run's partitions.
    pub misses_partitions: bool,
    /// Whether the quota was not reached because another limit denied its heaviest caller.
    pub hidden: bool,
    /// The caller with the highest over-admission, if there was any.
    pub most_over_admitted: Option<String>,
    /// The caller with the most wrongful denials, if there were any.
    pub most_denied: Option<String>,
    /// The worst window of any caller, in percent of the quota. `None` if nothing was charged.
    pub over_admission_pct: Option<f64>,
    /// Requests of [honest](crate::outcomes) callers that this limit was enforced on.
    pub honest_requests: u64,
    /// The number of honest requests that the ideal limiter admitted, but that this limit denied or that got no
    /// response.
    pub wrongful_denials: u64,
    /// Wrongful denials as a percentage of honest requests. `None` if there were no honest requests, or none was
    /// charged or denied.
    pub wrongful_denials_pct: Option<f64>,
    /// Deviations by window.
    #[serde(skip)]
    pub accuracy: Accuracy,
}

/// The results of a run.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct RunReport {
    /// The scenario's name.
    #[serde(skip)]
    pub name: String,
    /// The seed of all randomness.
    pub seed: u64,
    /// Hash of the whole trace: 16 hex digits.
    pub trace_hash: String,
    /// Events handled.
    pub events: u64,
    /// Requests offered.
    pub offered: u64,
    /// Requests admitted.
    pub admitted: u64,
    /// Admitted beyond the quota, per measured window and key.
    pub over: Deviation,
    /// Under-admission relative to the central limiter.
    pub under: Deviation,
    /// The percentage of [honest](crate::outcomes) callers' requests that were denied although the central limiter
    /// admitted them. Null if no caller is honest.
    pub wrongful_denials_pct: Option<f64>,
    /// Measured requests by group of callers.
    pub groups: Vec<CallerGroup>,
    /// The difference between regions in the share of requests that they admitted, in percentage points.
    pub fairness_points: f64,
    /// The time until each request's final response.
    pub latency: ResponseLatency,
    /// Request outcomes by region name.
    pub regions: BTreeMap<String, RegionReport>,
    /// How often store circuit breakers opened, by cause.
    pub breaker_opened: BTreeMap<&'static str, u64>,
    /// The effects of the scenario's flood, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub flood: Option<FloodReport>,
    /// How often each rare state occurred; those that did not are left out.
    pub rare_states: BTreeMap<RareState, u64>,
    /// The time from the end of the load until all stores had equal totals. Null if they never converged.
    pub convergence_ms: Option<f64>,
    /// The time from the end of the last fault to full recovery. Null if there was no transient fault or the cluster
    /// never recovered.
    pub normal_ms: Option<f64>,
    /// Units admitted beyond the bound that the limit's mode guarantees under any failure.
    pub wrong_admits: u64,
    /// Units admitted and later refunded.
    pub refunded: u64,
    /// Requests that clients admitted from their leases.
    pub leased: u64,
    /// Transactions executed by replaced servers.
    pub by_replaced: u64,
    /// Units admitted in live windows that some store lacks at the end.
    pub lost: u64,
    /// Lost units that another store still has.
    pub lost_though_known: u64,
    /// Units of quiet callers in live windows that busy regions have not replicated. They are not part of `lost`.
    pub held_back: u64,
    /// Cross-region UDP payload under load per admitted request, including QUIC overhead.
    pub bytes_per_admitted: f64,
    /// Store calls, merges and bytes per offered request.
    pub cost: CheckCost,
    /// The thresholds that the run was judged by.
    #[serde(skip)]
    pub expect: Expectations,
    /// The scenario's expectations that the run has missed.
    pub missed: Vec<MissedExpectation>,
    /// The results of the checkers.
    pub checkers: Vec<CheckerReport>,
    /// Every limit of the policy file, in file order.
    pub limits: Vec<LimitReport>,
    /// Warnings about the policies.
    pub warnings: Vec<String>,
    /// The number of keys that the checkers tracked, if not all.
    #[serde(skip)]
    pub followed: Option<usize>,
    /// Region names in scenario order.
    #[serde(skip)]
    pub order: Vec<String>,
    /// Every response, if the scenario records them.
    #[serde(skip)]
    pub responses: Vec<ScriptResponse>,
}

impl RunReport {
    /// Request outcomes summed over all regions.
    pub fn total(&self) -> RegionReport {
        let sum = |field: fn(&RegionReport) -> u64| self.regions.values().map(field).sum();
        RegionReport {
            offered: self.offered,
            admitted: self.admitted,
            denied: sum(|region| region.denied),
            without_store: sum(|region| region.without_store),
            shed: sum(|region| region.shed),
            unanswered: sum(|region| region.unanswered),
        }
    }

    /// The checkers that found a violation.
    pub fn failed_checkers(&self) -> impl Iterator<Item = &CheckerReport> {
        self.checkers.iter().filter(|checker| checker.violations > 0)
    }

    /// The violations that all checkers found.
    pub fn violations(&self) -> u64 {
        self.checkers.iter().map(|checker| checker.violations).sum()
    }

    /// Whether no checker found a violation, and every expectation is met.
    pub fn holds(&self) -> bool {
        self.violations() == 0 && self.missed.is_empty()
    }
}
