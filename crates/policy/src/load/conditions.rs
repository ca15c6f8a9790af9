//! Validates `match` tables, and the named lists that they use.

use alloc::{format, string::String, vec::Vec};
use core::net::IpAddr;

use hashbrown::HashMap;
use toml::Spanned;

use super::{
    Text,
    diagnostics::{Errors, Invalid, invalid},
    foreign_syntax,
    tables::{Lists, MATCHER_SYNTAX, Map, Matcher, MatcherTable, OneOrMany},
    values,
};
use crate::{
    Condition, Glob, IpNetwork, IpNetworkError, MAX_ATTRIBUTES, Patterns, ValuePattern,
    error::QuotedText, suggest::choices,
};

/// Compiles the conditions of one file, and each of its lists once per attribute.
pub(super) struct ConditionCompiler<'a> {
    lists: &'a Lists,
    /// By list, attribute, and whether case is ignored.
    compiled: HashMap<(String, String, bool), Patterns>,
}

impl<'a> ConditionCompiler<'a> {
    pub(super) fn new(lists: &'a Lists) -> Self {
        Self { lists, compiled: HashMap::new() }
    }

    pub(super) fn compile(&mut self, table: &Map<Matcher>, errors: &mut Errors) -> Vec<Condition> {
        if table.get_ref().len() > MAX_ATTRIBUTES {
            errors.push(invalid(table, format!("names more than {MAX_ATTRIBUTES} attributes")));
            return Vec::new();
        }
        let condition = |(name, matcher): &(Text, Spanned<Matcher>)| {
            let attribute = errors.check(values::attribute(name));
            let operands = self.operands(name, matcher, errors);
            let (negated, patterns) = errors.check(operands)?;
            Some(Condition { attribute: attribute?, negated, patterns })
        };
        table.get_ref().iter().filter_map(condition).collect()
    }

    /// Whether the matcher is negated, and its patterns.
    fn operands(
        &mut self,
        attribute: &Text,
        matcher: &Spanned<Matcher>,
        errors: &mut Errors,
    ) -> Result<(bool, Patterns), Invalid> {
        let attribute = attribute.get_ref().as_str();
        let MatcherTable { r#in, not, in_list, not_in_list, ignore_case } = match matcher.get_ref()
        {
            Matcher::Table(table) => &**table,
            Matcher::Pattern(text) => {
                let patterns =
                    patterns(attribute, &[Text::new(matcher.span(), text.clone())], errors);
                return Ok((false, Patterns::for_attribute(attribute, patterns, false, None)));
            }
        };
        let patterns = match (r#in, not, in_list, not_in_list) {
            (Some(list), None, None, None) | (None, Some(list), None, None) => {
                let texts = OneOrMany::to_list(list);
                if texts.is_empty() {
                    return Err(invalid(list, "is an empty list: name at least one pattern"));
                }
                Patterns::for_attribute(
                    attribute,
                    patterns(attribute, &texts, errors),
                    *ignore_case,
                    None,
                )
            }
            (None, None, Some(name), None) | (None, None, None, Some(name)) => {
                self.list(name, attribute, *ignore_case, errors)?
            }
            (None, None, None, None) => {
                return Err(invalid(matcher, format!("is empty: write {MATCHER_SYNTAX}")));
            }
            _ => {
                let message = r#"can have only one of "in", "not", "in_list" and "not_in_list": remove the others"#;
                return Err(invalid(matcher, message));
            }
        };
        Ok((not.is_some() || not_in_list.is_some(), patterns))
    }

    fn list(
        &mut self,
        name: &Text,
        attribute: &str,
        ignore_case: bool,
        errors: &mut Errors,
    ) -> Result<Patterns, Invalid> {
        let Some(texts) = self.lists.get(name.get_ref()) else {
            let known: Vec<_> = self.lists.keys().map(String::as_str).collect();
            let hint = if known.is_empty() {
                "define it under [lists]".into()
            } else {
                choices(name.get_ref(), &known)
            };
            return Err(invalid(
                name,
                format!("this file has no list {}; {hint}", QuotedText(name.get_ref())),
            ));
        };
        if texts.get_ref().is_empty() {
            return Err(invalid(texts, "is an empty list: name at least one pattern"));
        }
        let compile = || {
            Patterns::for_attribute(
                attribute,
                patterns(attribute, texts.get_ref(), errors),
                ignore_case,
                Some(name.get_ref()),
            )
        };
        let key = (name.get_ref().clone(), attribute.into(), ignore_case);
        Ok(self.compiled.entry(key).or_insert_with(compile).clone())
    }
}

fn patterns(attribute: &str, texts: &[Text], errors: &mut Errors) -> Vec<ValuePattern> {
    texts.iter().filter_map(|text| errors.check(pattern(attribute, text))).collect()
}

fn pattern(attribute: &str, text: &Text) -> Result<ValuePattern, Invalid> {
    let written = text.get_ref().as_str();
    match written.parse::<IpNetwork>() {
        Ok(network) => Ok(ValuePattern::Network(network)),
        Err(error @ IpNetworkError::HostBits(_)) => Err(invalid(text, format!("is {error}"))),
        // A lone wildcard asks whether the request has an address at all.
        Err(IpNetworkError::Form) if attribute == "ip" && !matches!(written, "*" | "**") => {
            let address = written.parse::<IpAddr>().map_err(|_| {
                let message = format!(
                    "{} is not an address or a network: write it like \"192.0.2.1\", \"192.0.2.0/24\" or \"2001:db8::/32\"",
                    QuotedText(written)
                );
                invalid(text, message)
            })?;
            Ok(ValuePattern::Network(address.into()))
        }
        Err(IpNetworkError::Form) => {
            let glob =
                Glob::for_attribute(attribute, written).map_err(|error| invalid(text, error))?;
            if let Some(objection) = foreign_syntax::objection(attribute, written) {
                return Err(invalid(text, objection));
            }
            Ok(ValuePattern::Glob(glob))
        }
    }
}
