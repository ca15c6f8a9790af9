//! Drafts: what a source of policies says, before it is validated.
//!
//! A reader turns one format into a [`Draft`], and knows nothing of policies. The validator reads drafts, and knows no
//! format. So every source has the same rules and the same error messages.

use alloc::{boxed::Box, collections::BTreeMap, vec::Vec};

mod toml;
mod yaml;

/// A position in a text. Both numbers count from 1, and are 0 if the source is no text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct TextPosition {
    /// The line.
    pub line: usize,
    /// The position within the line.
    pub column: usize,
}

impl TextPosition {
    /// The start of a text.
    pub const START: Self = Self { line: 1, column: 1 };
}

/// A value from a source of policies, and where it stands.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Draft {
    /// Where the value begins.
    pub at: TextPosition,
    /// The value.
    pub value: DraftValue,
}

/// The kinds of values that sources have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DraftValue {
    /// A string.
    Text(Box<str>),
    /// A whole number; `None` if it is negative or too large.
    Integer(Option<u64>),
    /// True or false.
    Flag(bool),
    /// YAML's scalar without quotes. It is a string, a number or a flag, whichever the field needs.
    Bare(Box<str>),
    /// No value. The field counts as left out.
    Null,
    /// A kind that no field has, with its description, such as "a date".
    Unusable(&'static str),
    /// Values in order.
    List(Vec<Draft>),
    /// Values by name.
    Table(DraftTable),
}

/// Values by name, each with the position of its name.
pub type DraftTable = BTreeMap<Box<str>, (TextPosition, Draft)>;

/// Constructors for sources that are no text.
impl Draft {
    /// A string.
    pub fn text(text: impl Into<Box<str>>) -> Self {
        DraftValue::Text(text.into()).into()
    }

    /// A whole number.
    pub fn integer(number: u64) -> Self {
        DraftValue::Integer(Some(number)).into()
    }

    /// True or false.
    pub fn flag(flag: bool) -> Self {
        DraftValue::Flag(flag).into()
    }

    /// Values in order.
    pub fn list(elements: Vec<Self>) -> Self {
        DraftValue::List(elements).into()
    }

    /// Values by name. Each name has the position of its value.
    pub fn table(fields: Vec<(&str, Self)>) -> Self {
        let entry = |(name, value): (&str, Self)| (name.into(), (value.at, value));
        DraftValue::Table(fields.into_iter().map(entry).collect()).into()
    }
}

impl From<DraftValue> for Draft {
    fn from(value: DraftValue) -> Self {
        Self { at: TextPosition::default(), value }
    }
}
