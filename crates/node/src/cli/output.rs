//! All writes to stdout go through this module. Results go to stdout and logs to stderr.

use std::{
    io::{self, Write},
    ops::Range,
    time::Duration,
};

use comfy_table::{CellAlignment, Row, Table, presets};
use indicatif::ProgressBar;
use serde::Serialize;
use tidegate_text::printable;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Writes and flushes one complete line, with its control characters escaped. A closed stdout is ignored.
pub(crate) fn line(text: &str) {
    let mut out = io::stdout().lock();
    if let Err(error) = writeln!(out, "{}", printable(text)).and_then(|()| out.flush()) {
        tracing::debug!(%error, "standard output is closed");
    }
}

/// Writes `value` as JSON on one line.
pub(crate) fn json(value: &impl Serialize) {
    line(&serde_json::to_string(value).expect("plain structures with text keys become JSON"));
}

/// Formats a table without borders. The columns in `numeric` are right-aligned.
pub(crate) fn table(
    header: &[&str],
    numeric: Range<usize>,
    rows: impl IntoIterator<Item: Into<Row>>,
) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(header).add_rows(rows);
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
        if numeric.contains(&column.index) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table.trim_fmt()
}

/// Progress on standard error: a spinner on a terminal, and plain lines in a log.
pub(crate) struct Spinner {
    spinner: ProgressBar,
    next_update: Duration,
}

impl Spinner {
    pub(crate) fn new() -> Self {
        Self { spinner: ProgressBar::new_spinner(), next_update: PROGRESS_INTERVAL }
    }

    /// Shows `message`, at most once per second. A quick command shows nothing.
    pub(crate) fn update(&mut self, message: String) {
        if self.spinner.elapsed() < self.next_update {
            return;
        }
        self.next_update = self.spinner.elapsed() + PROGRESS_INTERVAL;

        if self.spinner.is_hidden() {
            super::print_error(&message);
        } else {
            self.spinner.set_message(message);
            self.spinner.tick();
        }
    }
}
