//! Mistakes in a policy file, with line and location.

use alloc::{
    format,
    string::{String, ToString},
    vec::Vec,
};
use core::{
    cell::{Cell, RefCell},
    fmt,
};

use super::TextPosition;

/// Number of mistakes that are reported; further ones are only counted.
const MISTAKES_MAX: usize = 200;

/// One thing wrong in a policy file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyError {
    /// Line in the file, from 1; 0 if the source is no text.
    pub line: usize,
    /// Where: `policy "public-api", limit "hourly", field "window"`; empty for the file as a whole.
    pub location: String,
    /// What is wrong, what was expected, and how to fix it.
    pub message: String,
}

impl PolicyError {
    /// A mistake that belongs to no field.
    pub(super) const fn at(position: TextPosition, message: String) -> Self {
        Self { line: position.line, location: String::new(), message }
    }

    /// The mistake on one line, after the name of its file or other source.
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

/// The mistakes found so far in one draft.
#[derive(Default)]
pub(super) struct ErrorCollector {
    found: RefCell<Vec<(TextPosition, PolicyError)>>,
    unreported: Cell<usize>,
}

impl ErrorCollector {
    /// How many mistakes were found so far.
    pub(super) fn count(&self) -> usize {
        self.found.borrow().len() + self.unreported.get()
    }

    /// Notes a mistake.
    pub(super) fn add(&self, at: TextPosition, location: &str, message: impl fmt::Display) {
        let mut found = self.found.borrow_mut();
        if found.len() == MISTAKES_MAX {
            self.unreported.set(self.unreported.get() + 1);
            return;
        }
        let mistake =
            PolicyError { line: at.line, location: location.into(), message: message.to_string() };
        found.push((at, mistake));
    }

    /// All that was noted, in the order of the text.
    pub(super) fn into_errors(self) -> Vec<PolicyError> {
        let mut found = self.found.into_inner();
        found.sort_by_key(|(at, _)| *at);
        let mut mistakes: Vec<_> = found.into_iter().map(|(_, mistake)| mistake).collect();
        let unreported = self.unreported.into_inner();
        if let (Some(last), 1..) = (mistakes.last(), unreported) {
            let message = format!("and {unreported} more mistakes");
            mistakes.push(PolicyError { line: last.line, location: String::new(), message });
        }
        mistakes
    }
}

/// Text from the file, quoted, on one line, and not longer than a line should be.
pub(super) struct QuotedText<'a>(pub(super) &'a str);

impl fmt::Display for QuotedText<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const CHARS_MAX: usize = 80;
        match self.0.char_indices().nth(CHARS_MAX) {
            Some((cut, _)) => write!(f, "\"{}…\"", self.0[..cut].escape_debug()),
            None => write!(f, "\"{}\"", self.0.escape_debug()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_from_the_file_stays_on_one_short_line() {
        assert_eq!(QuotedText("a\n\"b\"").to_string(), r#""a\n\"b\"""#);
        assert_eq!(QuotedText(&"x".repeat(1_000)).to_string().chars().count(), 83);
    }

    #[test]
    fn a_mistake_names_source_line_and_place() {
        let text = |line, location: &str| {
            PolicyError { line, location: location.into(), message: "wrong".into() }.in_source("p")
        };
        assert_eq!([text(12, "key"), text(12, "")], ["p:12: key: wrong", "p:12: wrong"]);
        assert_eq!([text(0, "key"), text(0, "")], ["p: key: wrong", "p: wrong"]);
    }

    #[test]
    fn a_flood_of_mistakes_is_counted_only() {
        let notes = ErrorCollector::default();
        for _ in 0..MISTAKES_MAX + 7 {
            notes.add(TextPosition::START, "", "wrong");
        }
        let mistakes = notes.into_errors();
        assert_eq!(mistakes.len(), MISTAKES_MAX + 1);
        assert_eq!(mistakes[MISTAKES_MAX].to_string(), "1: and 7 more mistakes");
    }
}
