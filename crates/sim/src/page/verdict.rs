//! The parts of the verdict that `run` and `chaos` share.

use serde::Serialize;

use super::{Block, Cell, Tone};
use crate::{
    report::{LimitReport, RunReport},
    scenario::Expectations,
};

pub(super) const COLUMNS: [&str; 4] =
    ["limit", "consistency", "over-admission", "wrongful denials"];

/// One of the two ways in which a limit can be wrong.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Measure {
    OverAdmission,
    WrongfulDenials,
}

impl Measure {
    pub(super) const fn of(self, limit: &LimitReport) -> Option<f64> {
        match self {
            Self::OverAdmission => limit.over_admission_pct,
            Self::WrongfulDenials => limit.wrongful_denials_pct,
        }
    }

    /// The measurement, unless it is zero only because no caller reached the quota when that mattered.
    pub(super) fn tested(self, limit: &LimitReport) -> Option<f64> {
        let could_fail = limit.reached_quota && !limit.misses_partitions
            || matches!(self, Self::WrongfulDenials);
        self.of(limit).filter(|value| could_fail || *value > 0.0)
    }

    /// Formats the worst measurement of any limit that was tested, if there is one.
    pub(super) fn worst(self, reports: &[&RunReport]) -> Option<String> {
        let limits = reports.iter().flat_map(|report| &report.limits);
        limits.filter_map(|limit| self.tested(limit)).reduce(f64::max).map(percent)
    }

    /// Shows the measurement, or why there is none. A missing measurement must never look like zero.
    pub(super) fn cell(self, limit: &LimitReport) -> Cell {
        let (text, tone) = match self.of(limit) {
            Some(_) if self.tested(limit).is_none() && limit.misses_partitions => {
                ("not measured in the partition".into(), Tone::Warning)
            }
            Some(_) if self.tested(limit).is_none() => ("quota not reached".into(), Tone::Warning),
            Some(value) => (percent(value), Tone::Strong),
            None if limit.over_admission_pct.is_none() => ("never charged".into(), Tone::Warning),
            None if limit.shadow => ("not enforced".into(), Tone::Muted),
            None => ("no honest caller".into(), Tone::Warning),
        };
        Cell { text, tone, ..Cell::default() }
    }

    /// The figure that stands for several limits: the highest, or else that of the limit which says most.
    pub(crate) fn figure(self, limits: &[&LimitReport]) -> Option<Figure> {
        // A regional limit's 0% says nothing about what replication and its faults cost a global one beside it.
        // Of equals, one with a unit is the one that the page scales its traffic to.
        let rank = |limit: &LimitReport| {
            let value = self.tested(limit);
            let is_global = limit.consistency.is_some() && limit.charged > 0;
            let has_unit = limit.unit.is_some();
            (value.unwrap_or(0.0), is_global, value.is_some(), limit.reached_quota, has_unit)
        };
        let limit =
            limits.iter().reduce(|best, next| if rank(next) > rank(best) { next } else { best })?;
        Some(Figure {
            limit: limit.name.clone(),
            text: self.cell(limit).text,
            is_measured: self.tested(limit).is_some(),
        })
    }
}

/// One limit's measurement, as a report's table shows it.
#[derive(Debug, Serialize)]
pub(crate) struct Figure {
    /// `policy/limit`.
    pub limit: String,
    /// A percentage, or why there is none.
    pub text: String,
    pub is_measured: bool,
}

/// Formats a percentage without rounding a small one to zero.
pub(crate) fn percent(value: f64) -> String {
    if value > 0.0 && value < 0.01 {
        return "<0.01%".into();
    }
    let decimals = if value < 1.0 { 2 } else { 1 };
    format!("{}%", format!("{value:.decimals$}").trim_end_matches('0').trim_end_matches('.'))
}

pub(super) fn consistency(limit: &LimitReport) -> String {
    let shadow = if limit.shadow { ", shadow" } else { "" };
    format!("{}{shadow}", limit.consistency.unwrap_or("regional"))
}

pub(super) fn definitions() -> Block {
    let text = "Over-admission: usage above the quota, for the worst caller and window. Faster callers may get more.\n\
        Wrongful denials: the share of requests denied to callers who stay within their limits.";
    Block::Text(Tone::Muted, text.into())
}

pub(super) fn headline(reports: &[&RunReport]) -> (String, Tone) {
    let mut limits = reports.iter().flat_map(|report| &report.limits);
    let (verdict, tone) = if reports.iter().any(|report| report.violations() > 0) {
        ("Failed: an invariant was violated", Tone::Bad)
    } else if reports.iter().any(|report| !report.holds()) {
        ("Failed: an expectation was not met", Tone::Bad)
    } else if limits.clone().any(|limit| limit.over_admission_pct.is_none()) {
        ("Incomplete: a limit was never charged", Tone::Warning)
    } else if limits.any(|limit| !limit.reached_quota) {
        ("Incomplete: a quota was never reached", Tone::Warning)
    } else if let [report] = reports
        && report.limits.iter().any(|limit| limit.misses_partitions)
    {
        ("Incomplete: a quota did not run out during the partition", Tone::Warning)
    } else if reports.iter().any(|report| report.expect != Expectations::default()) {
        ("Passed: every expectation was met", Tone::Good)
    } else {
        return (trade_off(reports), Tone::Plain);
    };
    (verdict.into(), tone)
}

/// States the worst error in each direction.
pub(super) fn trade_off(reports: &[&RunReport]) -> String {
    let [over, denials] = [Measure::OverAdmission, Measure::WrongfulDenials]
        .map(|measure| measure.worst(reports).unwrap_or_else(|| "unmeasured".into()));
    format!("{over} over-admission, {denials} wrongful denials")
}

/// Lists the violations and missed expectations of a run.
pub(super) fn failures(report: &RunReport) -> impl Iterator<Item = String> {
    let violations = report.failed_checkers().flat_map(|checker| {
        checker.messages.iter().map(|message| format!("`{}`: {message}", checker.name))
    });
    violations.chain(report.missed.iter().map(|missed| missed.message.clone()))
}

/// Lists each distinct warning once.
pub(super) fn warnings(reports: &[&RunReport]) -> Vec<Block> {
    let warnings = distinct(reports.iter().flat_map(|report| &report.warnings));
    warnings.iter().map(|text| Block::Text(Tone::Warning, format!("Warning: {text}"))).collect()
}

/// Removes duplicates and keeps the order.
pub(super) fn distinct<T: PartialEq>(items: impl Iterator<Item = T>) -> Vec<T> {
    let mut seen = Vec::new();
    for item in items {
        if !seen.contains(&item) {
            seen.push(item);
        }
    }
    seen
}

/// Shows the cost of each labeled run.
pub(super) fn cost<'a>(runs: impl Iterator<Item = (String, &'a RunReport)>) -> Vec<Block> {
    let rows = runs.map(|(label, report)| {
        [
            label,
            format!("{:.2}", report.cost.store_calls),
            format!("{:.2}", report.cost.merges),
            format!("{:.1}", report.cost.bytes),
        ]
    });
    let note = "Background work is included, so heavier traffic costs less per check.";
    vec![
        Block::table(["run", "store calls", "merges", "cross-region bytes"], rows),
        Block::Text(Tone::Muted, note.into()),
    ]
}

#[cfg(test)]
mod tests {
    use super::percent;

    #[test]
    fn small_percentages_are_not_rounded_to_zero() {
        let expected = ["0%", "<0.01%", "0.25%", "2.3%", "100%"];
        assert_eq!([0.0, 0.001, 0.25, 2.34, 100.0].map(percent), expected);
    }
}
