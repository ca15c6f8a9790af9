//! Validates `match` tables.

use alloc::{format, vec::Vec};

use toml::Spanned;

use super::{
    Text,
    diagnostics::{Errors, Invalid, invalid},
    tables::{MATCHER_SYNTAX, MAX_PATTERNS, Map, Matcher, OneOrMany},
    values,
};
use crate::{Condition, Glob, IpNetwork, IpNetworkError, MAX_ATTRIBUTES, ValuePattern};

pub(super) fn conditions(table: &Map<Matcher>, errors: &mut Errors) -> Vec<Condition> {
    if table.get_ref().len() > MAX_ATTRIBUTES {
        errors.push(invalid(table, format!("names more than {MAX_ATTRIBUTES} attributes")));
        return Vec::new();
    }
    table.get_ref().iter().filter_map(|(name, matcher)| condition(name, matcher, errors)).collect()
}

fn condition(name: &Text, matcher: &Spanned<Matcher>, errors: &mut Errors) -> Option<Condition> {
    let attribute = errors.check(values::attribute(name));
    let (negated, texts) = errors.check(operands(matcher))?;
    let texts = errors.at_most(MAX_PATTERNS, &texts);
    let patterns = texts.iter().filter_map(|text| errors.check(pattern(name, text))).collect();
    Some(Condition { attribute: attribute?, negated, patterns })
}

/// Whether the matcher is negated, and its patterns.
fn operands(matcher: &Spanned<Matcher>) -> Result<(bool, Vec<Text>), Invalid> {
    let table = match matcher.get_ref() {
        Matcher::Pattern(text) => {
            return Ok((false, [Text::new(matcher.span(), text.clone())].into()));
        }
        Matcher::Table(table) => table,
    };
    let list = match (&table.r#in, &table.not) {
        (Some(list), None) | (None, Some(list)) => list,
        (Some(_), Some(not)) => {
            return Err(invalid(not, "cannot be combined with \"in\": remove one of them"));
        }
        (None, None) => return Err(invalid(matcher, format!("is empty: write {MATCHER_SYNTAX}"))),
    };

    let patterns = OneOrMany::to_list(list);
    if patterns.is_empty() {
        return Err(invalid(list, "is an empty list: name at least one pattern"));
    }
    Ok((table.not.is_some(), patterns))
}

fn pattern(attribute: &Text, text: &Text) -> Result<ValuePattern, Invalid> {
    match text.get_ref().parse::<IpNetwork>() {
        Ok(network) => Ok(ValuePattern::Network(network)),
        Err(error @ IpNetworkError::HostBits(_)) => Err(invalid(text, format!("is {error}"))),
        Err(IpNetworkError::Form) => Glob::for_attribute(attribute.get_ref(), text.get_ref())
            .map(ValuePattern::Glob)
            .map_err(|error| invalid(text, error)),
    }
}
