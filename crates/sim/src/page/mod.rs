//! A result for people who decide: the answer first, then tables and charts that prove it.
//!
//! A [`Page`] says what is shown. It is written as HTML, as CSV, or without its charts as Markdown.

use std::fmt::{self, Write as _};

use serde::Serialize;

use crate::{
    table::table,
    timeline::{FaultBand, TimeSeries},
};

mod advice;
mod charts;
mod customers;
mod runs;
mod words;

/// A whole page.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Page {
    title: String,
    parts: Vec<PagePart>,
    /// What was simulated, as pairs of a topic and a text.
    facts: Vec<(&'static str, String)>,
    /// The command that makes the same results again.
    command: String,
}

/// One answer and its evidence.
#[derive(Debug, Clone, PartialEq, Serialize)]
struct PagePart {
    /// What the answer is about; empty if that is the whole scenario.
    subject: String,
    headline: String,
    /// The words of the headline that stand out.
    emphasis: String,
    summary: String,
    cautions: Vec<Caution>,
    tables: Vec<PageTable>,
    figures: Vec<ChartFigure>,
}

/// What speaks against an answer, or has gone wrong.
#[derive(Debug, Clone, PartialEq, Serialize)]
struct Caution {
    title: String,
    text: String,
    is_failure: bool,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
struct PageTable {
    title: String,
    caption: String,
    /// The heading of the rows' names.
    first: &'static str,
    columns: Vec<PageColumn>,
    rows: Vec<PageRow>,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
struct PageColumn {
    title: String,
    /// The bars of columns with the same unit have the same scale.
    unit: &'static str,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
struct PageRow {
    name: String,
    note: String,
    is_chosen: bool,
    cells: Vec<PageCell>,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
struct PageCell {
    text: String,
    detail: String,
    /// `None` if there was nothing to measure.
    value: Option<f64>,
    /// The worst case, where `value` is a mean.
    worst: Option<f64>,
}

/// Charts that are compared, on one scale.
#[derive(Debug, Clone, PartialEq, Serialize)]
struct ChartFigure {
    title: String,
    caption: String,
    /// Written after the numbers of the axis.
    unit: &'static str,
    /// Whether series lie on top of each other, or are lines.
    is_stacked: bool,
    /// Whether series are regions, which always have the same colours.
    is_by_region: bool,
    /// Whether the first chart has the whole width.
    has_lead: bool,
    charts: Vec<Chart>,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
struct Chart {
    /// The variant; empty if there is only one.
    title: String,
    limit: Option<f64>,
    faults: Vec<FaultBand>,
    #[serde(flatten)]
    series: TimeSeries,
}

impl Page {
    /// One file of HTML, which loads nothing else.
    pub fn to_html(&self) -> String {
        let json =
            serde_json::to_string(self).expect("numbers and names can always be written as JSON");
        // Names come from files and logs. Without `<`, none can end the script element.
        let json = json.replace('<', "\\u003c");
        format!(
            "<!doctype html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n\
             <meta name=\"viewport\" content=\"width=device-width,initial-scale=1\">\n\
             <title>A simulation by Tidegate</title>\n<style>\n{}</style>\n</head>\n<body>\n\
             <noscript>This report draws itself with JavaScript. It loads nothing.</noscript>\n\
             <script type=\"application/json\" id=\"page\">{json}</script>\n\
             <script type=\"module\">\n{}\n{}</script>\n</body>\n</html>\n",
            include_str!("report.css"),
            include_str!("chart.js"),
            include_str!("report.js"),
        )
    }

    /// Every number of the tables and charts, one in each line. Only the points of charts have a `second`.
    pub fn to_csv(&self) -> String {
        let mut csv = String::from("subject,topic,variant,series,second,value\n");
        let mut line = |names: [&str; 4], second: Option<f64>, value: f64| {
            let names = names.map(csv_field).join(",");
            let second = second.map(|second| format!("{second:.3}")).unwrap_or_default();
            let _ = writeln!(csv, "{names},{second},{value:.4}");
        };
        for PagePart { subject, tables, figures, .. } in &self.parts {
            for PageTable { title, columns, rows, .. } in tables {
                for row in rows {
                    for (column, cell) in columns.iter().zip(&row.cells) {
                        let series = format!("{} ({})", column.title, column.unit);
                        let worst = format!("{}, worst ({})", column.title, column.unit);
                        for (series, value) in [(series, cell.value), (worst, cell.worst)] {
                            if let Some(value) = value {
                                line([subject, title, &row.name, &series], None, value);
                            }
                        }
                    }
                }
            }
            for figure in figures {
                for Chart { title, series, .. } in &figure.charts {
                    for (name, values) in series.names.iter().zip(&series.values) {
                        for (step, value) in values.iter().enumerate() {
                            let second = series.start_s + step as f64 * series.step_s;
                            line([subject, &figure.title, title, name], Some(second), *value);
                        }
                    }
                }
            }
        }
        csv
    }
}

/// Quotes a name. A spreadsheet would run one that begins like a formula, so that gets an apostrophe.
fn csv_field(name: &str) -> String {
    let guard = if name.starts_with(['=', '+', '-', '@']) { "'" } else { "" };
    format!("\"{guard}{}\"", name.replace('"', "\"\""))
}

impl fmt::Display for Page {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "# {}", self.title)?;
        for part in &self.parts {
            let subject =
                if part.subject.is_empty() { String::new() } else { format!("{}: ", part.subject) };
            writeln!(f, "\n## {subject}{}\n\n{}", part.headline, part.summary)?;
            for Caution { title, text, .. } in &part.cautions {
                writeln!(f, "\n**{title}.** {text}")?;
            }
            for shown in &part.tables {
                writeln!(f, "\n### {}\n\n{}\n", shown.title, shown.caption)?;
                let titles = shown.columns.iter().map(|column| column.title.as_str());
                let head: Vec<&str> = [shown.first].into_iter().chain(titles).collect();
                table(f, &head, shown.rows.iter().map(PageRow::texts))?;
            }
        }
        writeln!(f, "\n## What was simulated\n")?;
        self.facts.iter().try_for_each(|(topic, text)| writeln!(f, "- {topic}: {text}"))
    }
}

impl PageRow {
    fn texts(&self) -> Vec<String> {
        let text = |cell: &PageCell| match cell.detail.as_str() {
            "" => cell.text.clone(),
            detail => format!("{} ({detail})", cell.text),
        };
        [self.name.clone()].into_iter().chain(self.cells.iter().map(text)).collect()
    }
}
