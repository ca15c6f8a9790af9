//! Reads the fields of a draft, and notes everything that is wrong with them.
//!
//! A derived deserializer stops at the first mistake, but operators want to see all of them. So a reader that finds a
//! mistake notes it and returns `None`, and reading goes on.

use alloc::{format, string::String, vec::Vec};
use core::fmt;

use super::{
    Draft, DraftTable, DraftValue, TextPosition,
    error::{ErrorCollector, QuotedText},
    suggest::choices,
};

/// One table of the file.
pub(super) struct Fields<'a> {
    pub(super) notes: &'a ErrorCollector,
    pub(super) table: &'a DraftTable,
    /// Where the table begins, for what is missing in it.
    pub(super) at: TextPosition,
    /// How people find it: `policy "public-api", limit "hourly"`; empty for the file.
    pub(super) location: String,
}

impl<'a> Fields<'a> {
    /// The field of this name, if it is there.
    pub(super) fn get(&self, name: &str) -> Option<Field<'a>> {
        let (key_at, draft) = self.table.get(name)?;
        if draft.value == DraftValue::Null {
            return None;
        }
        Some(Field { key_at: *key_at, ..Field::new(self.notes, self.field_location(name), draft) })
    }

    /// The names of all fields, sorted.
    pub(super) fn names(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        self.table.keys().map(|name| &**name)
    }

    /// A field that is true or false; false if it is left out or wrong.
    pub(super) fn flag(&self, name: &str) -> bool {
        self.get(name).and_then(|field| field.boolean()).unwrap_or(false)
    }

    /// The field of this name; noted if it is missing. `example` shows how to write it.
    pub(super) fn require(&self, name: &str, example: &str) -> Option<Field<'a>> {
        let field = self.get(name);
        if field.is_none() {
            let message = format_args!("is missing: write {example}");
            self.notes.add(self.at, &self.field_location(name), message);
        }
        field
    }

    /// Notes every field that is not known, and says which are.
    pub(super) fn allow(&self, known: &[&str]) {
        self.allow_with_removed(known, &[]);
    }

    /// Like [`Self::allow`], but reports each `(name, message)` in `removed` with its own message.
    pub(super) fn allow_with_removed(&self, known: &[&str], removed: &[(&str, &str)]) {
        for (name, (at, _)) in self.table.iter().filter(|(name, _)| !known.contains(&&***name)) {
            match removed.iter().find(|(removed, _)| *removed == &**name) {
                Some((_, message)) => self.notes.add(*at, &self.field_location(name), message),
                None => self.refuse_unknown(name, *at, known),
            }
        }
    }

    /// Notes a field that is not known, and says which are.
    pub(super) fn refuse_unknown(&self, name: &str, at: TextPosition, known: &[&str]) {
        let choices = choices(name, known);
        self.notes.add(at, &self.field_location(name), format_args!("unknown; {choices}"));
    }

    pub(super) fn field_location(&self, name: &str) -> String {
        let comma = if self.location.is_empty() { "" } else { ", " };
        format!("{}{comma}field {}", self.location, QuotedText(name))
    }
}

/// One value of the file.
#[derive(Clone)]
pub(super) struct Field<'a> {
    notes: &'a ErrorCollector,
    location: String,
    /// Where the key begins, or the value if it has none.
    key_at: TextPosition,
    /// Where the value begins.
    at: TextPosition,
    value: &'a DraftValue,
}

impl<'a> Field<'a> {
    /// A value without a name: a whole draft, or an element of a list.
    pub(super) fn new(notes: &'a ErrorCollector, location: String, draft: &'a Draft) -> Self {
        Self { notes, location, key_at: draft.at, at: draft.at, value: &draft.value }
    }

    /// Notes what is wrong with the value.
    pub(super) fn refuse<T>(&self, message: impl fmt::Display) -> Option<T> {
        self.notes.add(self.at, &self.location, message);
        None
    }

    /// The value of a result, whose error is noted.
    pub(super) fn accept<T>(&self, result: Result<T, impl fmt::Display>) -> Option<T> {
        result.map_or_else(|wrong| self.refuse(wrong), Some)
    }

    /// Notes what is wrong with the field standing here at all.
    pub(super) fn refuse_key<T>(&self, message: impl fmt::Display) -> Option<T> {
        self.notes.add(self.key_at, &self.location, message);
        None
    }

    fn wrong_type<T>(&self, wanted: &str) -> Option<T> {
        let is = match self.value {
            DraftValue::Bare(word) => {
                return self.refuse(format_args!("is {}, must be {wanted}", QuotedText(word)));
            }
            DraftValue::Text(_) => "a string",
            DraftValue::Integer(_) => "a whole number",
            DraftValue::Flag(_) => "true or false",
            DraftValue::Null => "empty",
            DraftValue::Unusable(kind) => kind,
            DraftValue::List(_) => "a list",
            DraftValue::Table(_) => "a table",
        };
        self.refuse(format_args!("is {is}, must be {wanted}"))
    }

    pub(super) fn text(&self) -> Option<&'a str> {
        self.text_or("a string")
    }

    /// A string; `wanted` says what else may stand here.
    pub(super) fn text_or(&self, wanted: &str) -> Option<&'a str> {
        self.as_text().or_else(|| self.wrong_type(wanted))
    }

    fn as_text(&self) -> Option<&'a str> {
        match self.value {
            DraftValue::Text(text) | DraftValue::Bare(text) => Some(text),
            _ => None,
        }
    }

    pub(super) fn boolean(&self) -> Option<bool> {
        let is_among =
            |word: &str, words: [&str; 4]| words.iter().any(|one| one.eq_ignore_ascii_case(word));
        match self.value {
            DraftValue::Flag(flag) => Some(*flag),
            // The words of YAML 1.1, which files for Envoy's tools may have.
            DraftValue::Bare(word) if is_among(word, ["true", "yes", "y", "on"]) => Some(true),
            DraftValue::Bare(word) if is_among(word, ["false", "no", "n", "off"]) => Some(false),
            _ => self.wrong_type("true or false"),
        }
    }

    /// A whole number within a range.
    pub(super) fn whole(&self, min: u64, max: u64) -> Option<u64> {
        let wanted = format!("a whole number from {min} to {max}");
        let value = match self.value {
            DraftValue::Integer(number) => *number,
            // After a leading zero, some readers of YAML take a number as octal.
            DraftValue::Bare(word) if word.len() == 1 || !word.starts_with('0') => {
                word.replace('_', "").parse().ok()
            }
            _ => return self.wrong_type(&wanted),
        };
        value
            .filter(|value| (min..=max).contains(value))
            .or_else(|| self.refuse(format_args!("must be {wanted}")))
    }

    /// A string that stands for one of a few values.
    pub(super) fn choice<T: Copy>(&self, known: &[(&str, T)]) -> Option<T> {
        let text = self.text()?;
        if let Some((_, value)) = known.iter().find(|(name, _)| *name == text) {
            return Some(*value);
        }
        self.refuse_value(text, &known.iter().map(|(name, _)| *name).collect::<Vec<_>>())
    }

    /// Notes that the value is none of the known words.
    pub(super) fn refuse_value<T>(&self, text: &str, known: &[&str]) -> Option<T> {
        self.refuse(format_args!("unknown value {}; {}", QuotedText(text), choices(text, known)))
    }

    /// The elements of a list, the first `max` of them; more are noted. `wanted` says of what.
    pub(super) fn list(&self, wanted: &str, max: usize) -> Option<Vec<Field<'a>>> {
        let DraftValue::List(elements) = self.value else { return self.wrong_type(wanted) };
        let element = |draft| Self::new(self.notes, self.location.clone(), draft);
        if let Some(excess) = elements.get(max) {
            element(excess).refuse::<()>(format_args!("has more than {max} elements"));
        }
        Some(elements.iter().take(max).map(element).collect())
    }

    /// Whether the value is a string.
    pub(super) fn is_text(&self) -> bool {
        self.as_text().is_some()
    }

    /// Whether the value is a table.
    pub(super) fn is_table(&self) -> bool {
        matches!(self.value, DraftValue::Table(_))
    }

    /// Whether the value is a list.
    pub(super) fn is_list(&self) -> bool {
        matches!(self.value, DraftValue::List(_))
    }

    /// The table that the value is, with its own place.
    pub(super) fn table(&self, location: String, wanted: &str) -> Option<Fields<'a>> {
        let DraftValue::Table(table) = self.value else { return self.wrong_type(wanted) };
        Some(Fields { notes: self.notes, table, at: self.at, location })
    }

    /// The place of a table that may have a name: `policy "public-api"`, or else `policy 3`.
    pub(super) fn named_location(&self, parent: &str, kind: &str, index: usize) -> String {
        let comma = if parent.is_empty() { "" } else { ", " };
        match self.text_in("name") {
            Some(name) => format!("{parent}{comma}{kind} {}", QuotedText(name)),
            None => format!("{parent}{comma}{kind} {}", index + 1),
        }
    }

    /// The string in a field of the table that the value is, if there is one. Notes no mistake.
    pub(super) fn text_in(&self, name: &str) -> Option<&'a str> {
        let DraftValue::Table(table) = self.value else { return None };
        Self::new(self.notes, String::new(), &table.get(name)?.1).as_text()
    }

    /// Where the value begins.
    pub(super) fn position(&self) -> TextPosition {
        self.at
    }
}
