//! Reads `match` tables: attributes, and the patterns that their values must fit.

use alloc::{format, vec::Vec};

use super::{ATTRIBUTES_MAX, attribute_name};
use crate::policy::{
    Condition, Glob, IpNetwork, IpNetworkError, ValuePattern,
    fields::{Field, Fields},
};

/// The most patterns of one attribute.
const PATTERNS_MAX: usize = 1_000;

const PATTERN: &str =
    "a pattern such as \"/api/**\", { in = [\"GET\", \"HEAD\"] } or { not = \"OPTIONS\" }";

/// The conditions of a `match` table. `parent` is where it stands.
pub(super) fn conditions(field: &Field<'_>, parent: &Fields<'_>) -> Option<Vec<Condition>> {
    const WANTED: &str = "a table of attributes and patterns, such as { route = \"/api/**\" }";
    let fields = field.table(format!("{}, field \"match\"", parent.location), WANTED)?;
    if fields.table.len() > ATTRIBUTES_MAX {
        return field.refuse(format_args!("names more than {ATTRIBUTES_MAX} attributes"));
    }
    let conditions: Vec<_> = fields.names().map(|name| condition(name, &fields)).collect();
    // All of them are read first, so that all mistakes are noted.
    conditions.into_iter().collect()
}

fn condition(name: &str, fields: &Fields<'_>) -> Option<Condition> {
    let field = fields.get(name)?;
    let attribute = attribute_name(&field, name);
    let (negated, patterns) = if field.is_table() {
        let location = format!("{}, field \"{name}\"", fields.location);
        let table = field.table(location, PATTERN)?;
        table.allow(&["in", "not"]);
        match (table.get("in"), table.get("not")) {
            (Some(values), None) => (false, patterns(name, &values)),
            (None, Some(values)) => (true, patterns(name, &values)),
            (Some(_), Some(values)) => {
                return values.refuse_key("cannot stand beside \"in\": leave one of them out");
            }
            (None, None) => return field.refuse(format_args!("is empty: write {PATTERN}")),
        }
    } else {
        (false, pattern(name, &field).map(|pattern| [pattern].into()))
    };
    Some(Condition { attribute: attribute?, negated, patterns: patterns? })
}

/// One pattern, or a list of them.
fn patterns(attribute: &str, field: &Field<'_>) -> Option<Vec<ValuePattern>> {
    if !field.is_list() {
        return Some(Vec::from([pattern(attribute, field)?]));
    }
    let elements = field.list("a list of patterns, such as [\"GET\", \"HEAD\"]", PATTERNS_MAX)?;
    if elements.is_empty() {
        return field.refuse("is an empty list: name at least one pattern");
    }
    let patterns: Vec<_> = elements.iter().map(|element| pattern(attribute, element)).collect();
    patterns.into_iter().collect()
}

fn pattern(attribute: &str, field: &Field<'_>) -> Option<ValuePattern> {
    let text = field.text_or(PATTERN)?;
    match text.parse::<IpNetwork>() {
        Ok(network) => Some(ValuePattern::Network(network)),
        Err(error @ IpNetworkError::HostBits(_)) => field.refuse(format_args!("is {error}")),
        Err(IpNetworkError::Form) => {
            field.accept(Glob::for_attribute(attribute, text)).map(ValuePattern::Glob)
        }
    }
}
