//! Policy file errors and their locations.

use alloc::{format, string::String, vec::Vec};
use core::fmt;

/// Further errors are only counted.
const MAX_ERRORS: usize = 200;

/// An error in a policy file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyError {
    /// The 1-based line number, or 0 if the source is not text.
    pub line: usize,
    /// Where: `policy "public-api", limit "hourly", field "window"`; empty for the file as a whole.
    pub location: String,
    /// A description of the problem, the expected input, and the fix.
    pub message: String,
}

impl PolicyError {
    /// Creates an error that is not tied to a field.
    pub(super) const fn at(line: usize, message: String) -> Self {
        Self { line, location: String::new(), message }
    }

    /// Formats the error on one line, prefixed with the name of its source.
    pub fn in_source(&self, source: impl fmt::Display) -> String {
        match (self.line, &*self.location) {
            (0, "") => format!("{source}: {}", self.message),
            (0, location) => format!("{source}: {location}: {}", self.message),
            _ => format!("{source}:{self}"),
        }
    }
}

/// `12: policy "public-api", limit "hourly", field "window": …`, on one line.
impl fmt::Display for PolicyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { line, location, message } = self;
        if location.is_empty() {
            write!(f, "{line}: {message}")
        } else {
            write!(f, "{line}: {location}: {message}")
        }
    }
}

impl core::error::Error for PolicyError {}

/// A bounded list of the errors in one file.
pub(super) struct ErrorList<E> {
    errors: Vec<E>,
    omitted: usize,
}

impl<E> Default for ErrorList<E> {
    fn default() -> Self {
        Self { errors: Vec::new(), omitted: 0 }
    }
}

impl<E> ErrorList<E> {
    pub(super) fn count(&self) -> usize {
        self.errors.len() + self.omitted
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &E> {
        self.errors.iter()
    }

    pub(super) fn push(&mut self, error: E) {
        if self.errors.len() < MAX_ERRORS {
            self.errors.push(error);
        } else {
            self.omitted += 1;
        }
    }

    /// Returns the errors in line order, followed by the number of omitted ones.
    pub(super) fn finish(self, convert: impl FnMut(E) -> PolicyError) -> Vec<PolicyError> {
        let mut errors: Vec<_> = self.errors.into_iter().map(convert).collect();
        errors.sort_by_key(|error| error.line);
        if let (Some(last), 1..) = (errors.last(), self.omitted) {
            errors.push(PolicyError::at(last.line, format!("and {} more errors", self.omitted)));
        }
        errors
    }
}

/// Displays user-supplied text quoted, escaped and truncated.
pub(super) struct QuotedText<'a>(pub(super) &'a str);

impl fmt::Display for QuotedText<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const MAX_CHARS: usize = 80;
        match self.0.char_indices().nth(MAX_CHARS) {
            Some((cut, _)) => write!(f, "\"{}…\"", self.0[..cut].escape_debug()),
            None => write!(f, "\"{}\"", self.0.escape_debug()),
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use super::*;

    #[test]
    fn quoted_text_is_escaped_and_truncated() {
        assert_eq!(QuotedText("a\n\"b\"").to_string(), r#""a\n\"b\"""#);
        assert_eq!(QuotedText(&"x".repeat(1_000)).to_string().chars().count(), 83);
    }

    #[test]
    fn error_shows_source_line_and_location() {
        let text = |line, location: &str| {
            PolicyError { line, location: location.into(), message: "wrong".into() }.in_source("p")
        };
        assert_eq!([text(12, "key"), text(12, "")], ["p:12: key: wrong", "p:12: wrong"]);
        assert_eq!([text(0, "key"), text(0, "")], ["p: key: wrong", "p: wrong"]);
    }

    #[test]
    fn excess_errors_are_only_counted() {
        let mut list = ErrorList::default();
        for _ in 0..MAX_ERRORS + 7 {
            list.push(PolicyError::at(1, "wrong".into()));
        }
        let errors = list.finish(|error| error);
        assert_eq!(errors.len(), MAX_ERRORS + 1);
        assert_eq!(errors[MAX_ERRORS].to_string(), "1: and 7 more errors");
    }
}
