//! The report of a single run.

use std::fmt;

use super::{
    Block, Page, Section, Tone,
    verdict::{self, Measure, percent},
};
use crate::report::RunReport;

impl Page {
    /// Builds the report of one run, which `command` reproduces.
    pub fn of_run(report: &RunReport, command: &str) -> Self {
        let RunReport { seed, events, trace_hash, .. } = report;
        let (headline, tone) = verdict::headline(&[report]);
        let rows = report.limits.iter().map(|limit| {
            [
                limit.name.clone().into(),
                verdict::consistency(limit).into(),
                Measure::OverAdmission.cell(limit),
                Measure::WrongfulDenials.cell(limit),
            ]
        });

        let mut summary = vec![
            Block::Text(Tone::Plain, format!("Seed {seed}, {events} events, trace {trace_hash}.")),
            Block::table(verdict::COLUMNS, rows),
        ];
        // Each row has only the denials of its own limit.
        if let Some(denied) = report.wrongful_denials_pct.filter(|_| report.limits.len() > 1) {
            let text = format!("Wrongful denials by all limits together: {}.", percent(denied));
            summary.push(Block::Text(Tone::Plain, text));
        }
        summary.push(verdict::definitions());
        summary.extend(verdict::failures(report).map(|text| Block::Text(Tone::Bad, text)));
        summary.extend(verdict::warnings(&[report]));

        let run = [(format!("seed {seed}"), report)];
        let details = vec![
            Section::new("Requests", vec![regions(report), groups(report)]),
            Section::new("Accuracy", vec![accuracy(report), health(report)]),
            Section::new("Cost per check", verdict::cost(run.into_iter())),
        ];
        Self {
            title: report.name.clone(),
            headline,
            tone,
            summary,
            charts: Vec::new(),
            details,
            explained_run: None,
            command: command.into(),
        }
    }
}

impl fmt::Display for RunReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Page::of_run(self, "").fmt(f)
    }
}

fn regions(report: &RunReport) -> Block {
    let regions = report.order.iter().map(|name| (name.clone(), report.regions[name]));
    let rows = regions.chain([("all".into(), report.total())]).map(|(name, region)| {
        [
            name,
            region.offered.to_string(),
            region.admitted.to_string(),
            region.denied.to_string(),
            region.without_store.to_string(),
            region.unanswered.to_string(),
        ]
    });
    Block::table(["region", "offered", "admitted", "denied", "without store", "unanswered"], rows)
}

pub(super) fn groups(report: &RunReport) -> Block {
    let rows = report.groups.iter().map(|group| {
        [
            group.name(),
            group.callers.to_string(),
            group.requests.offered.to_string(),
            group.requests.admitted.to_string(),
        ]
    });
    Block::table(["load", "callers", "offered", "admitted"], rows)
}

fn accuracy(report: &RunReport) -> Block {
    let charged = report.limits.iter().filter(|limit| limit.over_admission_pct.is_some());
    let rows = charged.map(|limit| {
        let accuracy = limit.accuracy;
        [
            limit.name.clone(),
            limit.charged.to_string(),
            format!("{}{}", accuracy.windows, if accuracy.cut_off > 0 { " cut off" } else { "" }),
            percent(accuracy.over.mean_pct),
            percent(accuracy.under.mean_pct),
            percent(accuracy.under.worst_pct),
        ]
    });
    Block::table(["limit", "charged", "windows", "over, mean", "under, mean", "under, worst"], rows)
}

fn health(report: &RunReport) -> Block {
    let convergence = match report.convergence_ms {
        _ if report.followed == Some(0) => None,
        Some(ms) => Some(format!("The stores converged {ms:.0} ms after the load ended.")),
        None => Some("The stores did not converge.".into()),
    };
    let p99_ms = report.latency.p99_ms;
    let sentences = [
        (p99_ms > 0.0).then(|| format!("The p99 latency was {p99_ms:.1} ms, including retries.")),
        convergence,
        report
            .normal_ms
            .map(|ms| format!("The cluster recovered {ms:.0} ms after the last fault.")),
        Some(format!(
            "Units lost: {}. Invariant violations: {}.",
            report.lost,
            report.violations()
        )),
        report.followed.map(|keys| format!("Invariants were checked for only {keys} keys.")),
    ];
    Block::Text(Tone::Plain, sentences.into_iter().flatten().collect::<Vec<_>>().join("\n"))
}
