//! The report of a run: as JSON for programs, as a table for people (which is Markdown too).

use std::{collections::BTreeMap, fmt};

use serde::Serialize;

use crate::{
    customers::Answer,
    ledger::{Accuracy, AnswerLatency, Deviation},
    outcomes::CallerGroup,
    rare::RareState,
    story::StoryEnd,
    table::{percent, percent_if_any, table},
    timeline::Timeline,
};

/// The outcomes of one region's requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct RegionReport {
    /// Requests that came.
    pub offered: u64,
    /// Requests admitted.
    pub admitted: u64,
    /// Requests refused.
    pub refused: u64,
    /// Of these two: answered without the store.
    pub without_store: u64,
    /// Of these: because too many calls were waiting for it.
    pub shed: u64,
    /// Requests that found no living node.
    pub unanswered: u64,
}

/// One checker's line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct CheckerReport {
    /// Its name.
    pub name: &'static str,
    /// How often its property did not hold.
    pub violations: u64,
    /// The first few, for people.
    #[serde(skip)]
    pub messages: Vec<String>,
}

/// A threshold of `expect` that a run has not kept.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct MissedExpectation {
    /// Its key in `expect`.
    pub key: &'static str,
    /// What was measured, and which caller was affected most.
    pub message: String,
    /// The last decisions on that caller before `end`.
    pub story: Vec<String>,
    /// The event that shows the miss; `None` if no single event does.
    #[serde(skip)]
    pub(crate) end: Option<StoryEnd>,
}

impl fmt::Display for MissedExpectation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        self.story.iter().try_for_each(|decision| write!(f, "\n  - {decision}"))
    }
}

/// A whole run.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct RunReport {
    /// Of the scenario.
    #[serde(skip)]
    pub name: String,
    /// The seed of all randomness.
    pub seed: u64,
    /// Hash of the whole trace: 16 hex digits.
    pub trace_hash: String,
    /// Events handled.
    pub events: u64,
    /// Requests that came.
    pub offered: u64,
    /// Requests admitted.
    pub admitted: u64,
    /// Admitted beyond the quantity, per measured window and key.
    pub over: Deviation,
    /// Refused although the central limiter admitted it.
    pub under: Deviation,
    /// The part of [honest](crate::outcomes) callers' requests that was refused although the central limiter admitted
    /// it, in percent; null if no caller is honest.
    pub honest_refused_pct: Option<f64>,
    /// Measured requests by group of callers.
    pub groups: Vec<CallerGroup>,
    /// The difference between regions in the share of requests that they admitted, in percentage points.
    pub fairness_points: f64,
    /// How long requests took until their last answer.
    pub latency: AnswerLatency,
    /// By name.
    pub regions: BTreeMap<String, RegionReport>,
    /// How often circuit breakers of stores opened, by cause.
    pub breaker_opened: BTreeMap<&'static str, u64>,
    /// How often each rare state occurred; those that did not are left out.
    pub rare_states: BTreeMap<RareState, u64>,
    /// From the end of the load until all stores had equal totals; null if they never did.
    pub convergence_ms: Option<f64>,
    /// From the end of the last fault until everything was normal; null if there was no fault that ends, or that never
    /// came.
    pub normal_ms: Option<f64>,
    /// Units admitted beyond what the limit's mode allows, whatever fails.
    pub wrong_admits: u64,
    /// Units that nodes refunded of what they had admitted.
    pub refunded: u64,
    /// Requests that clients admitted by their leases.
    pub leased: u64,
    /// Steps that replaced servers carried out.
    pub by_replaced: u64,
    /// Units admitted in live windows that some store lacks at the end.
    pub lost: u64,
    /// The part of it that another store has.
    pub lost_though_known: u64,
    /// Units of quiet callers in live windows that busy regions have not replicated. They are not part of `lost`.
    pub held_back: u64,
    /// UDP payload between regions under load, per admitted request: frames and what QUIC adds to them.
    pub bytes_per_admitted: f64,
    /// UDP payload between regions in a month of 30 days, in units of 10^9 bytes.
    pub gb_per_month: f64,
    /// The scenario's expectations that the run has missed.
    pub missed: Vec<MissedExpectation>,
    /// The run over time, if it was recorded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeline: Option<Timeline>,
    /// The results of the checkers.
    pub checkers: Vec<CheckerReport>,
    /// Accuracy of each limit, in the order in which loads meet them.
    #[serde(skip)]
    pub limits: Vec<(String, Accuracy)>,
    /// How many keys were followed through every step, if not all.
    #[serde(skip)]
    pub followed: Option<usize>,
    /// Names in the scenario's order.
    #[serde(skip)]
    pub order: Vec<String>,
    /// Every answer, if the scenario records them.
    #[serde(skip)]
    pub answers: Vec<Answer>,
}

impl RunReport {
    /// The requests of all regions together.
    pub fn total(&self) -> RegionReport {
        let sum = |field: fn(&RegionReport) -> u64| self.regions.values().map(field).sum();
        RegionReport {
            offered: self.offered,
            admitted: self.admitted,
            refused: sum(|region| region.refused),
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

impl fmt::Display for RunReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "# {}\n", self.name)?;
        writeln!(f, "Seed {}, {} events, trace {}.\n", self.seed, self.events, self.trace_hash)?;

        let total = self.total();
        let regions = self.order.iter().map(|name| (name.as_str(), self.regions[name]));
        let rows = regions.chain([("all", total)]).map(|(name, r)| {
            let numbers = [r.offered, r.admitted, r.refused, r.without_store, r.unanswered];
            [name.to_owned()].into_iter().chain(numbers.map(|n| n.to_string())).collect()
        });
        let head = ["region", "offered", "admitted", "refused", "without store", "unanswered"];
        table(f, &head, rows)?;

        let limits = self.limits.iter().map(|(name, a)| {
            let windows = match (a.windows, a.cut_off) {
                (windows, 0) => windows.to_string(),
                (windows, _) => format!("{windows} cut off"),
            };
            let measured = |value| if a.windows == 0 { "-".to_owned() } else { percent(value) };
            vec![
                name.clone(),
                windows,
                measured(a.over.mean_pct),
                measured(a.over.worst_pct),
                measured(a.under.mean_pct),
                measured(a.under.worst_pct),
            ]
        });
        writeln!(f)?;
        let head = ["limit", "windows", "over, mean", "over, worst", "under, mean", "under, worst"];
        table(f, &head, limits)?;

        let groups = self.groups.iter().map(|group| {
            let requests = group.requests;
            let numbers =
                [group.callers, requests.offered, requests.admitted].map(|n| n.to_string());
            let refused = percent_if_any(requests.falsely_refused_pct());
            [group.name()].into_iter().chain(numbers).chain([refused]).collect()
        });
        writeln!(f)?;
        let head = ["group", "callers", "offered", "admitted", "falsely refused"];
        table(f, &head, groups)?;

        writeln!(f)?;
        match self.convergence_ms {
            _ if self.followed == Some(0) => {}
            Some(ms) => {
                writeln!(f, "After the load all stores had equal totals within {ms:.0} ms.")?;
            }
            None => writeln!(
                f,
                "After the load all stores should have had equal totals in time, and did NOT."
            )?,
        }
        if let Some(ms) = self.normal_ms {
            writeln!(f, "After the last fault everything worked again within {ms:.0} ms.")?;
        }
        let AnswerLatency { p50_ms, p99_ms, max_ms } = self.latency;
        if max_ms > 0.0 {
            writeln!(
                f,
                "The last answer to a request came after {p50_ms:.1} ms (median), {p99_ms:.1} ms (p99), {max_ms:.1} ms at most."
            )?;
        }
        if let Some(followed @ 1..) = self.followed {
            writeln!(
                f,
                "This run is large, so only its first {followed} keys were followed through every step."
            )?;
        }
        if self.refunded > 0 {
            writeln!(f, "Refunded: {} units.", self.refunded)?;
        }
        if self.leased > 0 {
            writeln!(f, "Admitted by clients, from leases: {} requests.", self.leased)?;
        }
        if self.by_replaced > 0 {
            writeln!(f, "Commands carried out by replaced servers: {}.", self.by_replaced)?;
        }
        let causes = self.breaker_opened.iter().filter(|(_, times)| **times > 0);
        let causes: Vec<_> = causes.map(|(cause, times)| format!("{cause} {times}")).collect();
        if !causes.is_empty() {
            writeln!(f, "Circuit breakers opened: {}.", causes.join(", "))?;
        }
        if total.shed > 0 {
            writeln!(f, "Shed, since too many calls waited for a store: {}.", total.shed)?;
        }
        writeln!(
            f,
            "Admitted above the bound: {}. Missing in some store at the end: {}, of which another store has {}.",
            self.wrong_admits, self.lost, self.lost_though_known
        )?;
        if self.held_back > 0 {
            writeln!(f, "Usage of quiet callers that stayed in its region: {}.", self.held_back)?;
        }
        writeln!(
            f,
            "Regions differ by {:.1} points in the share of requests that they admitted.",
            self.fairness_points
        )?;
        writeln!(
            f,
            "Between regions {:.2} bytes of UDP payload were sent per admitted request, or {:.1} GB a month.\n",
            self.bytes_per_admitted, self.gb_per_month
        )?;

        let checkers =
            self.checkers.iter().map(|c| vec![c.name.to_owned(), c.violations.to_string()]);
        table(f, &["checker", "violations"], checkers)?;
        for checker in self.failed_checkers() {
            writeln!(f, "\n{}:", checker.name)?;
            checker.messages.iter().try_for_each(|message| writeln!(f, "- {message}"))?;
        }
        self.missed.iter().try_for_each(|missed| writeln!(f, "\n- {missed}"))
    }
}
