//! Turns errors with a byte range into errors with a line, a location and a suggestion.

use alloc::{
    format,
    string::{String, ToString},
    vec::Vec,
};
use core::{fmt::Display, ops::Range};

use hashbrown::HashMap;
use toml::{
    Spanned,
    de::{DeTable, DeValue},
};

use super::nesting::too_large;
use crate::{
    PolicyError,
    error::{ErrorList, QuotedText},
    suggest::{choices, nearest},
};

/// How to write a field that is missing or has the wrong type.
const EXAMPLES: &[(&str, &str)] = &[
    ("policy", "each policy under its own [[policy]]"),
    ("limit", "each limit under its own [[policy.limit]]"),
    ("tier", "each tier under its own [policy.tier.NAME]"),
    ("override", "each override under its own [[policy.override]]"),
    ("name", r#"name = "my-name""#),
    ("match", r#"match = { tenant = "acme" }"#),
    ("key", r#"key = ["api_key", "ip"], or key = [] to count all requests together"#),
    ("labels", r#"labels = ["customer"]"#),
    ("quota", "quota = 5000 in a limit, or quota = { hourly = 5000 } elsewhere"),
    ("window", r#"window = "1h""#),
    ("free_statuses", r#"free_statuses = ["5xx", "429"]"#),
    ("notify", r#"notify = ["80%", "100%"]"#),
];

/// A validation error, and the bytes of the file that it is about.
#[derive(Debug)]
pub(super) struct Invalid {
    pub(super) span: Range<usize>,
    pub(super) message: String,
}

pub(super) fn invalid<T>(value: &Spanned<T>, message: impl Display) -> Invalid {
    Invalid { span: value.span(), message: message.to_string() }
}

pub(super) type Errors = ErrorList<Invalid>;

impl Errors {
    /// Returns the value, or records the error.
    pub(super) fn check<T>(&mut self, result: Result<T, Invalid>) -> Option<T> {
        result.map_err(|error| self.push(error)).ok()
    }

    /// Returns the first `max` elements, and records an error if there are more.
    pub(super) fn at_most<'a, T>(
        &mut self,
        max: usize,
        list: &'a [Spanned<T>],
    ) -> &'a [Spanned<T>] {
        let Some(excess) = list.get(max) else { return list };
        self.push(invalid(excess, format_args!("the list has more than {max} elements")));
        &list[..max]
    }
}

/// The text of a file, indexed by line.
pub(super) struct Source<'a> {
    pub(super) text: &'a str,
    newlines: Vec<usize>,
}

/// Locations such as `policy "api", field "key"`, by the span of a key or value.
type Locations = HashMap<Range<usize>, String>;

impl<'a> Source<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        Self { text, newlines: text.match_indices('\n').map(|(offset, _)| offset).collect() }
    }

    pub(super) fn line_at(&self, offset: usize) -> usize {
        1 + self.newlines.partition_point(|newline| *newline < offset)
    }

    pub(super) fn line_of<T>(&self, value: &Spanned<T>) -> usize {
        self.line_at(value.span().start)
    }

    /// Gives each error its line and location.
    pub(super) fn locate(&self, errors: Errors) -> Vec<PolicyError> {
        let locations = self.locations(errors.iter().map(|error| error.span.clone()));
        errors.finish(|Invalid { span, message }| PolicyError {
            line: self.line_at(span.start),
            location: locations[&span].clone(),
            message,
        })
    }

    /// Adds a suggestion to an error from serde. The TOML crate exposes those only as text.
    pub(super) fn decoding_error(&self, error: &toml::de::Error) -> PolicyError {
        let span = error.span().unwrap_or_default();
        let line = self.line_at(span.start);
        let mut location = self.locations([span.clone()]).remove(&span).unwrap_or_default();

        if let Some((field, known)) = unknown_field(error.message()) {
            let message = match field {
                "discard" => "belongs at the top of the file, above the first table".into(),
                _ => format!("unknown; {}", choices(field, &known)),
            };
            return PolicyError { line, location, message };
        }

        let mut message = if let Some(field) = error.message().strip_prefix("missing field ") {
            location = append(&location, "field", QuotedText(field.trim_matches('`')));
            "is missing".into()
        } else {
            error.message().replace("expected u64", "expected a positive whole number")
        };
        // Only the outermost field is ours. Those inside it are names of attributes or limits.
        let field = location.split_once("field ").map(|(_, field)| field.trim_matches('"'));
        if let Some((_, example)) = EXAMPLES.iter().find(|(name, _)| Some(*name) == field) {
            message.extend([": write ", example]);
        }
        PolicyError { line, location, message }
    }

    /// Parses the text again, so that valid files pay nothing for locations.
    fn locations(&self, spans: impl IntoIterator<Item = Range<usize>>) -> Locations {
        let mut locations = spans.into_iter().map(|span| (span, String::new())).collect();
        if too_large(self.text).is_none()
            && let Ok(root) = DeTable::parse(self.text)
        {
            locate_fields(root.get_ref(), "", "field", &mut locations);
        }
        locations
    }
}

fn locate_fields(table: &DeTable<'_>, parent: &str, kind: &str, found: &mut Locations) {
    for (key, value) in table {
        let name = &**key.get_ref();
        let location = append(parent, kind, QuotedText(name));
        record(key.span(), &location, found);
        record(value.span(), &location, found);

        // An attribute in `match` may have any of these names too.
        let is_section = kind == "field" && !parent.contains("field \"");
        match (name, value.get_ref()) {
            ("policy" | "limit" | "override", DeValue::Array(tables)) if is_section => {
                for (number, table) in (1_usize..).zip(tables) {
                    let own_name =
                        table.get_ref().get("name").and_then(|name| name.get_ref().as_str());
                    let location = match own_name {
                        Some(own_name) => append(parent, name, QuotedText(own_name)),
                        None => append(parent, name, number),
                    };
                    locate_value(table, &location, found);
                }
            }
            ("tier", DeValue::Table(tiers)) if is_section => {
                locate_fields(tiers, parent, "tier", found);
            }
            _ => locate_value(value, &location, found),
        }
    }
}

fn locate_value(value: &Spanned<DeValue<'_>>, location: &str, found: &mut Locations) {
    record(value.span(), location, found);
    match value.get_ref() {
        DeValue::Table(table) => locate_fields(table, location, "field", found),
        DeValue::Array(list) => list.iter().for_each(|item| locate_value(item, location, found)),
        _ => {}
    }
}

fn record(span: Range<usize>, location: &str, found: &mut Locations) {
    found.entry(span).and_modify(|slot| *slot = location.into());
}

fn append(parent: &str, kind: &str, name: impl Display) -> String {
    let comma = if parent.is_empty() { "" } else { ", " };
    format!("{parent}{comma}{kind} {name}")
}

/// Suggests a fix if `message` is serde's error for an unknown field, and the field was misspelled.
pub fn unknown_field_hint(message: &str) -> Option<String> {
    let (field, known) = unknown_field(message)?;
    Some(format!("did you mean \"{}\"?", nearest(field, &known)?))
}

/// Extracts the unknown field and the known ones from serde's message.
fn unknown_field(message: &str) -> Option<(&str, Vec<&str>)> {
    let (field, known) = message.strip_prefix("unknown field `")?.rsplit_once("`, expected ")?;
    Some((field, known.split('`').skip(1).step_by(2).collect()))
}
