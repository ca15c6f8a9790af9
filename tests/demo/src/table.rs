//! The table that compares limits.

/// What one limit did in several windows, added up.
#[derive(Debug, Default)]
pub(crate) struct Row {
    pub(crate) name: &'static str,
    /// Requests that were sent.
    pub(crate) requests: u64,
    /// Requests that the windows allow.
    pub(crate) limit: u64,
    pub(crate) admitted: u64,
    /// Requests admitted above the limit.
    pub(crate) over: u64,
    /// Requests refused although their window still had room for them when it ended.
    pub(crate) needless: u64,
}

/// The table as text.
pub(crate) fn render(rows: &[Row]) -> String {
    let width = rows.iter().map(|row| row.name.len()).max().unwrap_or(0);
    let mut text = format!(
        "   {:width$}  requests  limit  admitted  over the limit  refused needlessly\n   {}",
        "",
        "-".repeat(width + 63)
    );
    for Row { name, requests, limit, admitted, over, needless } in rows {
        let (over, needless) = (percent(*over, *limit), percent(*needless, *limit));
        text.push_str(&format!(
            "\n   {name:width$}  {requests:>8}  {limit:>5}  {admitted:>8}  {over:>14}  {needless:>18}"
        ));
    }
    text
}

fn percent(part: u64, whole: u64) -> String {
    format!("{:.1} %", part as f64 * 100.0 / whole as f64)
}
