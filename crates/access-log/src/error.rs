//! The ways in which a log can be unreadable.

/// A log format is invalid, or a log does not match it. Messages name neither the file nor a value,
/// which may be an API key.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum LogError {
    #[error("the column at `{0}` is unterminated")]
    UnterminatedColumn(String),
    #[error("nothing separates the column `{0}` from the next")]
    AdjacentColumns(String),
    #[error(
        "`{0}` has no columns; use auto, nginx, envoy, json, or a custom format with $variables or %OPERATORS%"
    )]
    NoColumns(String),
    #[error("does not match the format: expected `{0}` at the start")]
    MissingPrefix(String),
    #[error("does not match the format: expected `{expected}` after the column `{column}`")]
    MissingSeparator { expected: String, column: String },
    #[error(
        "not in the common or combined format, which begins like 203.0.113.7 - - [28/Mar/2027:10:00:00 +0000] \"GET /"
    )]
    NotCommon,
    #[error(
        "not in a known format: give yours as the format, with nginx's $variables or Envoy's %OPERATORS%"
    )]
    UnknownFormat,
    #[error("more than {0} bytes")]
    LineTooLong(usize),
    #[error("invalid bytes; logs must be UTF-8, and plain or compressed with gzip")]
    NotText,
    #[error("a carriage return within the line; lines must end with a line feed")]
    CarriageReturn,
    #[error("not a JSON object")]
    NotJson,
    #[error("unknown column `{name}`; available columns: {known}")]
    UnknownColumn { name: String, known: String },
    #[error("no known column has the time: name one of these as `time`: {known}")]
    NoTime { known: String },
    #[error(
        "its time is not a timestamp such as 2027-03-28T10:00:00Z, 28/Mar/2027:10:00:00 +0000 or 1806228000.250"
    )]
    InvalidTime,
    #[error("{first}. No other line can be read either")]
    NoReadableLines { first: String },
    #[error("skipped {skipped} of {total} lines as unreadable. The first is {first}")]
    SkippedLines { skipped: usize, total: usize, first: String },
}
