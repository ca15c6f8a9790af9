//! The pages of `run` and `compare`.

use super::{
    Caution, Page, PageCell, PageColumn, PagePart, PageRow, PageTable, charts,
    words::{self, number, percent},
};
use crate::{compare::VariantComparison, report::RunReport, scenario::Scenario};

/// The reports of the variants, with their names. A single run has an empty name.
type NamedReports<'a> = [(&'a str, &'a RunReport)];

impl Page {
    /// The page of one run. `command` repeats it.
    pub fn of_run(scenario: &Scenario, report: &RunReport, command: String) -> Self {
        let headline = match report.over.worst_pct {
            0.0 => "No limit was exceeded".to_owned(),
            worst => format!("A limit was exceeded by {} at most", percent(worst)),
        };
        let summary = format!(
            "{} The regions send each other {} GB a month.",
            words::honest_loss(report.honest_refused_pct),
            number(report.gb_per_month)
        );
        let (reports, emphasis) = ([("", report)], percent(report.over.worst_pct));
        let part = evidence(headline, emphasis, summary, limits_table(report), &reports);
        let facts = facts(scenario, &reports);
        Self { title: scenario.name.clone(), parts: vec![part], facts, command }
    }

    /// The page of several variants; `first` is the scenario of the first. `command` repeats them.
    pub fn of_comparison(
        first: &Scenario,
        comparison: &VariantComparison,
        command: String,
    ) -> Self {
        let reports: Vec<_> =
            comparison.variants.iter().map(|each| (each.variant.as_str(), &each.report)).collect();
        let (least_over, closest) = closest_to_limit(&reports);
        let headline = match least_over {
            0.0 => format!("Never over the limit: {closest}"),
            _ => format!("Closest to the limit: {closest}"),
        };
        let most_over = reports.iter().map(|(_, report)| report.over.worst_pct).fold(0.0, f64::max);
        let mut summary = format!(
            "In their worst window, the variants exceed a limit by {} to {}.",
            number(least_over),
            percent(most_over)
        );
        let refused =
            reports.iter().filter_map(|(name, report)| Some((report.honest_refused_pct?, name)));
        summary += &match refused.max_by(|(a, _), (b, _)| a.total_cmp(b)) {
            Some((most, name)) if most > 0.0 => {
                format!(
                    " Customers within their limit lose most with {name}: {} of their requests.",
                    percent(most)
                )
            }
            none => format!(" {}", words::honest_loss(none.map(|_| 0.0))),
        };
        let part = evidence(headline, closest, summary, variants_table(&reports), &reports);
        let facts = facts(first, &reports);
        Self { title: comparison.name.clone(), parts: vec![part], facts, command }
    }
}

/// The least over-admission in a variant's worst window, and the variants that have it.
fn closest_to_limit(reports: &NamedReports<'_>) -> (f64, String) {
    let least =
        reports.iter().map(|(_, report)| report.over.worst_pct).fold(f64::INFINITY, f64::min);
    let best = reports.iter().filter(|(_, report)| report.over.worst_pct == least);
    let names: Vec<_> = best.map(|(name, _)| *name).collect();
    (least, if names.len() == reports.len() { "every variant".into() } else { names.join(" and ") })
}

/// A part with its cautions and figures. `table` comes before that of the groups.
fn evidence(
    headline: String,
    emphasis: String,
    summary: String,
    table: PageTable,
    reports: &NamedReports<'_>,
) -> PagePart {
    let timelines = reports
        .iter()
        .filter_map(|(name, report)| Some(((*name).to_owned(), report.timeline.as_ref()?)));
    let timelines: Vec<_> = timelines.collect();
    let limits = timelines.first().into_iter().flat_map(|(_, timeline)| &timeline.limits);
    let usage = limits.filter_map(|usage| {
        let title = format!("{}: what the busiest caller got ({})", usage.limit, usage.caller);
        charts::usage(&title, &usage.limit, &timelines)
    });
    let others =
        [charts::groups(&timelines), charts::refusals(&timelines), charts::staleness(&timelines)];
    PagePart {
        subject: String::new(),
        headline,
        emphasis,
        summary,
        cautions: reports.iter().flat_map(|(name, report)| failures(name, report)).collect(),
        tables: vec![table, groups_table(reports)],
        figures: usage.chain(others.into_iter().flatten()).collect(),
    }
}

fn failures(variant: &str, report: &RunReport) -> Vec<Caution> {
    let with = if variant.is_empty() { String::new() } else { format!(" with {variant}") };
    let failure = |title, text| Caution { title, text, is_failure: true };
    let missed = report
        .missed
        .iter()
        .map(|missed| failure(format!("An expectation is missed{with}"), missed.message.clone()));
    let violations = report.checkers.iter().filter_map(|checker| {
        let text = format!("`{}`: {}", checker.name, checker.messages.first()?);
        Some(failure(format!("A checker found a violation{with}"), text))
    });
    missed.chain(violations).collect()
}

fn row(name: &str, note: String, cells: Vec<PageCell>) -> PageRow {
    PageRow { name: name.into(), note, is_chosen: false, cells }
}

fn limits_table(report: &RunReport) -> PageTable {
    let rows = report.limits.iter().map(|(name, accuracy)| {
        let cells = [accuracy.over, accuracy.under].map(PageCell::deviation);
        row(name, String::new(), cells.into())
    });
    PageTable {
        title: "How accurate each limit was".into(),
        caption: "Compared with one central limiter, which sees every request at once. The bar is the mean of all callers and windows, and the thin line the worst window.".into(),
        first: "Limit",
        columns: vec![PageColumn::new("Admitted above the limit", "%"), PageColumn::new("Admitted less than the central limiter", "%")],
        rows: rows.collect(),
    }
}

fn variants_table(reports: &NamedReports<'_>) -> PageTable {
    let rows = reports.iter().map(|(name, report)| {
        let cells = vec![
            PageCell::deviation(report.over),
            PageCell::part(report.honest_refused_pct),
            PageCell::amount(report.gb_per_month, "GB"),
        ];
        row(name, String::new(), cells)
    });
    PageTable {
        title: "The variants side by side".into(),
        caption: "All receive the same requests. The first bar is the mean of all callers and windows, and its thin line the worst window.".into(),
        first: "Variant",
        columns: vec![
            PageColumn::new("Admitted above the limit", "% of the limit"),
            PageColumn::new("Customers within their limit, refused", "% of requests"),
            PageColumn::new("Between regions, a month", "GB"),
        ],
        rows: rows.collect(),
    }
}

/// Every variant has the same groups, unless its limits differ.
fn groups_table(reports: &NamedReports<'_>) -> PageTable {
    let mut rows: Vec<PageRow> = Vec::new();
    for (column, (_, report)) in reports.iter().enumerate() {
        for group in &report.groups {
            let (name, requests) = (group.name(), group.requests);
            let known = rows.iter().position(|row| row.name == name);
            if known.is_none() {
                let offered = number(requests.offered as f64);
                let note = format!("{}, {offered} requests", words::count(group.callers, "caller"));
                rows.push(row(&name, note, vec![PageCell::part(None); reports.len()]));
            }
            let (at, admitted) = (known.unwrap_or(rows.len() - 1), requests.admitted as f64);
            rows[at].cells[column] = PageCell {
                detail: format!("{} admitted", number(admitted)),
                ..PageCell::part(requests.falsely_refused_pct())
            };
        }
    }
    let column = |(name, _): &(&str, _)| {
        PageColumn::new(if name.is_empty() { "Refused" } else { name }, "%")
    };
    PageTable {
        title: "False refusals by group of customers".into(),
        caption: "The part of a group's requests that was refused although one central limiter would have admitted it.".into(),
        first: "Group",
        columns: reports.iter().map(column).collect(),
        rows,
    }
}

fn facts(scenario: &Scenario, reports: &NamedReports<'_>) -> Vec<(&'static str, String)> {
    let (schedule, first) = (&scenario.schedule, reports[0].1);
    let [from, to] = [schedule.measured_from, schedule.measured_to]
        .map(|at| number(schedule.seconds_of_load(at)));
    let faults = first.timeline.iter().flat_map(|timeline| &timeline.faults).take(8);
    let faults: Vec<_> = faults
        .map(|band| match band.end_s - band.start_s {
            0.0 => format!("{} at {} s", band.what, number(band.start_s)),
            length => {
                format!("{} at {} s, for {} s", band.what, number(band.start_s), number(length))
            }
        })
        .collect();
    let violations: u64 = reports.iter().map(|(_, report)| report.violations()).sum();
    let found =
        if violations == 0 { "no violation".into() } else { format!("{violations} violations") };
    vec![
        ("Regions", words::regions(&scenario.topology)),
        (
            "Traffic",
            format!("{} requests; measured from {from} s to {to} s", number(first.offered as f64)),
        ),
        ("Faults", if faults.is_empty() { "none".into() } else { faults.join("; ") }),
        ("Checks", format!("{} checkers watched the run and found {found}", first.checkers.len())),
    ]
}
