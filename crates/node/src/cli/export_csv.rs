//! The CSV format that exports write and imports read.

use std::io::Write;

use csv::QuoteStyle;

/// The columns that follow the usage in an exported CSV.
pub(super) const EXPORT_COLUMNS: [&str; 15] = [
    "window_start",
    "window_end",
    "id",
    "missing_regions",
    "window_id",
    "policy",
    "limit",
    "quota",
    "credit",
    "credits",
    "final",
    "reserved",
    "fingerprint",
    "incomplete",
    "overage",
];
/// The further columns of an export whose rows are split.
pub(super) const PART_COLUMNS: [&str; 2] = ["part_source", "day"];
/// Marks a column as a label, although another column has its name.
pub(super) const LABEL_PREFIX: &str = "label.";
/// Besides the comma, a spreadsheet may begin a cell after any of these, even within quotes.
const SEPARATORS: [char; 4] = [';', '\t', '\n', '\r'];

/// The heading for a label.
pub(super) fn label_column(name: &str) -> String {
    let lower = name.to_ascii_lowercase();
    let is_taken = lower == "used"
        || lower.starts_with("used_")
        || lower.starts_with(LABEL_PREFIX)
        || EXPORT_COLUMNS.iter().chain(&PART_COLUMNS).any(|column| *column == lower);
    if is_taken { format!("{LABEL_PREFIX}{name}") } else { name.into() }
}

/// Prevents CSV injection: names are caller-controlled, and spreadsheets evaluate any cell that looks like a formula.
pub(super) fn escape(name: &str) -> String {
    let parts = name.split_inclusive(SEPARATORS);
    parts.flat_map(|part| [if needs_escape(part) { "'" } else { "" }, part]).collect()
}

/// Reverses [`escape`].
pub(super) fn unescape(value: &str) -> String {
    let parts = value.split_inclusive(SEPARATORS);
    parts
        .map(|part| part.strip_prefix('\'').filter(|rest| needs_escape(rest)).unwrap_or(part))
        .collect()
}

/// A part that already looks escaped is escaped again, so that an import can restore it exactly.
fn needs_escape(part: &str) -> bool {
    part.trim_start_matches(['\'', '"', ' ']).starts_with(['=', '+', '-', '@', '\t', '\r'])
}

pub(super) fn write_csv(
    to: &mut impl Write,
    fields: impl Iterator<Item = String>,
) -> csv::Result<()> {
    // Quotes keep the columns in place if a spreadsheet splits at all separators.
    let fields: Vec<_> = fields.collect();
    let has_separator = fields.iter().any(|field| field.contains(SEPARATORS));
    let quotes = if has_separator { QuoteStyle::NonNumeric } else { QuoteStyle::Necessary };

    let mut line =
        csv::WriterBuilder::new().buffer_capacity(256).quote_style(quotes).from_writer(Vec::new());
    line.write_record(fields)?;
    Ok(to.write_all(&line.into_inner().map_err(csv::IntoInnerError::into_error)?)?)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn no_separator_reveals_a_formula_and_an_import_restores_the_name(name in "[a=+@;,'\" \t\r\n-]{0,12}") {
            let mut line = Vec::new();
            write_csv(&mut line, ["x".into(), escape(&name), "1".into()].into_iter()).unwrap();
            for delimiter in *b",;\t" {
                let reader = csv::ReaderBuilder::new().delimiter(delimiter).flexible(true).has_headers(false).from_reader(&*line);
                for row in reader.into_records().map(Result::unwrap) {
                    prop_assert!(!row.iter().any(|cell| cell.trim_start().starts_with(['=', '+', '-', '@'])), "{:?}", row);
                }
            }
            prop_assert_eq!(unescape(&escape(&name)), name);
        }
    }

    #[test]
    fn a_label_never_takes_the_name_of_another_column() {
        let columns = ["customer", "ID", "used", "used_by", "label.x"].map(label_column);
        assert_eq!(
            columns,
            ["customer", "label.ID", "label.used", "label.used_by", "label.label.x"]
        );
    }
}
