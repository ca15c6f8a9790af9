//! Tables for people: Markdown with aligned columns.

use std::fmt;

/// A table whose columns are as wide as their widest cell, in Markdown.
pub fn table(
    f: &mut fmt::Formatter<'_>,
    head: &[&str],
    rows: impl Iterator<Item = Vec<String>>,
) -> fmt::Result {
    let head = head.iter().map(ToString::to_string).collect();
    let mut rows: Vec<Vec<String>> = [head].into_iter().chain(rows).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max();
    let widths: Vec<usize> = (0..rows[0].len()).filter_map(width).collect();
    // Names are aligned to the left, and numbers to the right.
    let rules = widths[1..].iter().map(|width| "-".repeat(width - 1) + ":");
    rows.insert(1, ["-".repeat(widths[0])].into_iter().chain(rules).collect());
    for row in &rows {
        write!(f, "| {:<width$} |", row[0], width = widths[0])?;
        for (cell, width) in row.iter().zip(&widths).skip(1) {
            write!(f, " {cell:>width$} |")?;
        }
        writeln!(f)?;
    }
    Ok(())
}

/// A number of percent, as people read it.
pub(crate) fn percent(value: f64) -> String {
    format!("{value:.2} %")
}
