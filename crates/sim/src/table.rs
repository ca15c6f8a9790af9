//! Markdown tables with aligned columns.

use std::fmt;

use comfy_table::{CellAlignment, Table, presets};

/// A table whose columns are as wide as their widest cell, in Markdown.
pub fn table(
    f: &mut fmt::Formatter<'_>,
    head: &[&str],
    rows: impl Iterator<Item = Vec<String>>,
) -> fmt::Result {
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN).set_header(head).add_rows(rows);
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }

    // The preset's delimiter row lacks the colons that right-align every column but the first when rendered.
    let mut lines: Vec<_> = table.lines().collect();
    lines[1] = lines[1].replace("--|", ": |").replace("|-", "| ").replacen(':', "-", 1);
    writeln!(f, "{}", lines.join("\n"))
}

/// Formats a percentage with two decimals.
pub(crate) fn percent(value: f64) -> String {
    format!("{value:.2} %")
}
