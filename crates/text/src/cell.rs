//! Reads the cells that spreadsheets and databases write, as far as they have one meaning.

use std::borrow::Cow;

use jiff::civil::{Date, Time};

/// How databases, their clients and spreadsheets write that there is no value.
const NO_VALUE: [&str; 12] = [
    "NULL", "null", "\\N", "(null)", "[NULL]", "<null>", "#N/A", "#NV", "N/A", "n/a", "<NA>", "NaN",
];
/// The results of a spreadsheet's broken formulas.
const FORMULA_ERRORS: [&str; 7] =
    ["#REF!", "#VALUE!", "#NAME?", "#DIV/0!", "#NUM!", "#NULL!", "#ERROR!"];
/// Dates, with `/` for any of `/`, `-` and `.`.
const DATE_FORMATS: [&str; 11] = [
    "%Y/%m/%d",
    "%d/%m/%Y",
    "%m/%d/%Y",
    "%y/%m/%d",
    "%d/%m/%y",
    "%m/%d/%y",
    "%d/%b/%Y",
    "%d %b %Y",
    "%d %B %Y",
    "%b %d, %Y",
    "%B %d, %Y",
];

/// A cell without its padding. A mark for "no value" is empty.
pub fn value(cell: &str) -> &str {
    let text = cell.trim();
    if NO_VALUE.contains(&text) { "" } else { text }
}

/// Whether a value is the error of a formula.
pub fn is_formula_error(value: &str) -> bool {
    FORMULA_ERRORS.contains(&value)
}

/// Reads a whole number such as `412`, `412.00` or `5 000 000`.
///
/// `5.000` may be five or five thousand, and so may `5,000` unless `commas_group` says that commas are no decimal marks.
pub fn whole_number(value: &str, commas_group: bool) -> Option<u64> {
    if let Ok(number) = value.parse() {
        return Some(number);
    }

    let whole = match value.rsplit_once(['.', ',']) {
        Some((whole, zeros)) if zeros.len() != 3 && zeros.bytes().all(|digit| digit == b'0') => {
            whole
        }
        _ => value,
    };
    let Some(separator) = whole.chars().find(|it| !it.is_ascii_digit()) else {
        return whole.parse().ok();
    };

    let groups: Vec<_> = whole.split(separator).collect();
    let has_fraction = whole.len() < value.len();
    let is_separator = match separator {
        '.' | ',' if has_fraction => !value[whole.len()..].starts_with(separator),
        '.' | ',' => groups.len() > 2 || separator == ',' && commas_group,
        other => matches!(other, ' ' | '\u{a0}' | '\u{202f}' | '\'' | '’' | '_'),
    };
    let is_grouped =
        (1..=3).contains(&groups[0].len()) && groups[1..].iter().all(|group| group.len() == 3);
    groups.concat().parse().ok().filter(|_| is_separator && is_grouped)
}

/// Rewrites a date such as `2026/03/17` or `3/17/2026 9:30` as in RFC 3339. A time without a zone is in UTC.
///
/// Anything else is returned as it is, including `03/04/2026`, which is in March or in April.
pub fn date(value: &str) -> Cow<'_, str> {
    if matches!(value.as_bytes(), [_, _, _, _, b'-', _, _, b'-', _, _]) {
        return value.into();
    }

    let with_time = value.rsplit_once([' ', 'T']).and_then(|(day, time)| {
        let formats = ["%H:%M:%S%.f", "%H:%M"].into_iter();
        Some((day, formats.filter_map(|format| Time::strptime(format, time).ok()).next()?))
    });
    match (only_date(with_time.map_or(value, |(day, _)| day)), with_time) {
        (Some(day), Some((_, time))) => format!("{day}T{time}Z").into(),
        (Some(day), None) => day.to_string().into(),
        (None, _) => value.into(),
    }
}

/// The date that a text is in every format that fits it.
fn only_date(text: &str) -> Option<Date> {
    let slashed = text.replace(['-', '.'], "/");
    // No country puts the month first between dots.
    let formats =
        DATE_FORMATS.iter().filter(|format| !(text.contains('.') && format.starts_with("%m")));
    // A year of two digits would otherwise fit `%Y`.
    let mut dates = formats
        .filter_map(|format| Date::strptime(format, &slashed).ok())
        .filter(|it| it.year() >= 1900);
    let first = dates.next()?;
    dates.all(|other| other == first).then_some(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_is_read_only_if_it_has_one_meaning() {
        for text in
            ["5000", "5000.00", "5000,0", "5,000.00", "5.000,00", "5 000", "5\u{202f}000", "5'000"]
        {
            assert_eq!(whole_number(text, false), Some(5_000), "{text}");
        }
        for text in ["5,000,000", "5.000.000"] {
            assert_eq!(whole_number(text, false), Some(5_000_000), "{text}");
        }
        assert_eq!([true, false].map(|commas| whole_number("5,000", commas)), [Some(5_000), None]);
        for text in [
            "",
            "5.000",
            "5000.000",
            "5.5",
            "-1",
            "5k",
            "5E+06",
            "50,00,000",
            "5,000,00",
            "$5,000",
            ".00",
        ] {
            assert_eq!(whole_number(text, true), None, "{text}");
        }
    }

    #[test]
    fn a_date_is_rewritten_only_if_it_has_one_meaning() {
        for text in [
            "2026-03-17",
            "2026/03/17",
            "2026.3.17",
            "17.03.2026",
            "17/03/2026",
            "3/17/2026",
            "3/17/26",
            "17-Mar-2026",
            "17 March 2026",
            "Mar 17, 2026",
        ] {
            assert_eq!(date(text), "2026-03-17", "{text}");
        }
        assert_eq!(date("03.04.2026"), "2026-04-03");
        assert_eq!(date("4/4/2026"), "2026-04-04");
        for text in ["2026-03-17 09:30:00", "2026-03-17T09:30", "3/17/2026 9:30"] {
            assert_eq!(date(text), "2026-03-17T09:30:00Z", "{text}");
        }
        for text in [
            "03/04/2026",
            "17/03/26",
            "2026/02/30",
            "46098",
            "1773705600",
            "2026-03-17 09:30:00+01",
            "soon",
        ] {
            assert_eq!(date(text), text);
        }
    }
}
