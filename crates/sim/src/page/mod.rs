//! Text and HTML reports: the verdict first, then the details.

use std::fmt;

pub(crate) use charts::{chart_data, play_html};
pub(crate) use verdict::{Figure, Measure};

use crate::{explain::Explanation, report::RunReport, table::table};

mod chaos;
mod charts;
mod html;
mod run;
mod verdict;

/// A report. It displays as Markdown, and [`Page::to_html`] collapses the details.
#[derive(Debug)]
pub struct Page {
    title: String,
    headline: String,
    tone: Tone,
    summary: Vec<Block>,
    /// The runs that HTML shows side by side.
    charts: Vec<serde_json::Value>,
    details: Vec<Section>,
    /// The variant and fault that `--explain` replays in a chaos test.
    explained_run: Option<String>,
    /// The command that reproduces the report.
    command: String,
}

#[derive(Debug)]
struct Section {
    title: String,
    blocks: Vec<Block>,
    /// Text cannot collapse, so it omits the longest sections.
    is_html_only: bool,
    is_expanded: bool,
}

#[derive(Debug)]
enum Block {
    Text(Tone, String),
    Command(String),
    Preformatted(String),
    Table(Vec<&'static str>, Vec<Vec<Cell>>),
}

#[derive(Debug, Default)]
struct Cell {
    text: String,
    note: String,
    tone: Tone,
}

#[derive(Debug, Clone, Copy, Default)]
enum Tone {
    #[default]
    Plain,
    Muted,
    Strong,
    Good,
    Warning,
    Bad,
}

impl Page {
    /// Adds one caller's timeline.
    #[must_use]
    pub fn with_explanation(mut self, explanation: &Explanation) -> Self {
        let blocks = vec![Block::Preformatted(explanation.to_string())];
        let run = self.explained_run.as_ref().map(|run| format!(" ({run})")).unwrap_or_default();
        let section = Section::new(&format!("Decisions for {}{run}", explanation.caller), blocks);
        self.details.push(Section { is_expanded: true, ..section });
        self
    }

    /// Adds the charts of one run to the HTML report, beside any earlier ones.
    pub fn add_charts(&mut self, title: &str, report: &RunReport, explanation: &Explanation) {
        self.charts.push(chart_data(title, report, explanation));
    }
}

impl Section {
    fn new(title: &str, blocks: Vec<Block>) -> Self {
        Self { title: title.into(), blocks, is_html_only: false, is_expanded: false }
    }

    fn html_only(title: &str, blocks: Vec<Block>) -> Self {
        Self { is_html_only: true, ..Self::new(title, blocks) }
    }
}

impl Block {
    fn table<const N: usize>(
        head: [&'static str; N],
        rows: impl IntoIterator<Item = [impl Into<Cell>; N]>,
    ) -> Self {
        Self::Table(head.into(), rows.into_iter().map(|row| row.map(Into::into).into()).collect())
    }
}

impl From<String> for Cell {
    fn from(text: String) -> Self {
        Self { text, ..Self::default() }
    }
}

impl fmt::Display for Page {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "# {}\n\n{}.", self.title, self.headline)?;
        self.summary.iter().try_for_each(|block| write!(f, "\n{block}"))?;

        for section in self.details.iter().filter(|section| !section.is_html_only) {
            writeln!(f, "\n## {}", section.title)?;
            section.blocks.iter().try_for_each(|block| write!(f, "\n{block}"))?;
        }
        Ok(())
    }
}

impl fmt::Display for Block {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(_, text) => writeln!(f, "{text}"),
            Self::Command(command) => writeln!(f, "    {command}"),
            Self::Preformatted(text) => writeln!(f, "```text\n{}\n```", text.trim_end()),
            Self::Table(head, rows) => {
                table(f, head, rows.iter().map(|row| row.iter().map(Cell::to_string).collect()))
            }
        }
    }
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)?;
        if self.note.is_empty() { Ok(()) } else { write!(f, " ({})", self.note) }
    }
}
