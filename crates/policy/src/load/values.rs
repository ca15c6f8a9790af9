//! Validates single values.

use alloc::{boxed::Box, format, vec::Vec};

use tidegate_model::time::Micros;
use toml::Spanned;

use super::{
    Text,
    diagnostics::{Invalid, invalid},
};
use crate::{
    Consistency, MAX_ATTRIBUTE_BYTES, MAX_QUOTA, OnStoreFailure, Scope, StatusPattern,
    error::QuotedText,
    suggest::unknown_value,
    syntax::{check_name, parse_millionths, parse_percent},
};

pub(super) const SCOPES: [Scope; 2] = [Scope::Region, Scope::Global];
pub(super) const CONSISTENCIES: [Consistency; 2] = [Consistency::Eventual, Consistency::Strict];
pub(super) const FAILURE_MODES: [OnStoreFailure; 3] =
    [OnStoreFailure::Degrade, OnStoreFailure::Open, OnStoreFailure::Closed];

pub(super) fn name(text: &Text) -> Result<Box<str>, Invalid> {
    check_name(text.get_ref()).map_err(|error| invalid(text, error))?;
    Ok(text.get_ref().as_str().into())
}

pub(super) fn attribute(text: &Text) -> Result<Box<str>, Invalid> {
    let name = text.get_ref().as_str();
    if name.starts_with("ip/") {
        return Err(invalid(text, "only `key` can give \"ip\" a prefix length: write \"ip\""));
    }
    if (1..=MAX_ATTRIBUTE_BYTES).contains(&name.len()) {
        return Ok(name.into());
    }
    let message = format!(
        "{} is not the name of an attribute: it has {} bytes, not 1 to {MAX_ATTRIBUTE_BYTES}",
        QuotedText(name),
        name.len()
    );
    Err(invalid(text, message))
}

pub(super) fn quota(number: &Spanned<u64>) -> Result<u64, Invalid> {
    match *number.get_ref() {
        quota @ 1..=MAX_QUOTA => Ok(quota),
        _ => Err(invalid(number, format!("must be a whole number from 1 to {MAX_QUOTA}"))),
    }
}

pub(super) fn percent(text: &Text) -> Result<u32, Invalid> {
    parse_percent(text.get_ref()).map_err(|error| invalid(text, error))
}

pub(super) fn threshold(text: &Text) -> Result<u32, Invalid> {
    const MAX_THRESHOLD: u32 = 100_000_000;
    let parsed = parse_millionths(text.get_ref()).filter(|it| (1..=MAX_THRESHOLD).contains(it));
    let shown = QuotedText(text.get_ref());
    let message =
        || format!("{shown} is not a percentage from \"0.0001%\" to \"10000%\", such as \"80%\"");
    parsed.ok_or_else(|| invalid(text, message()))
}

pub(super) fn status(text: &Text) -> Result<StatusPattern, Invalid> {
    let shown = QuotedText(text.get_ref());
    text.get_ref().parse().map_err(|error| invalid(text, format!("{shown} is {error}")))
}

pub(super) fn duration(text: &Text) -> Result<Micros, Invalid> {
    let shown = QuotedText(text.get_ref());
    text.get_ref().parse().map_err(|error| invalid(text, format!("{shown} is {error}")))
}

/// Looks up one of `known` by its name.
pub(super) fn choice<T: Copy>(
    text: &Text,
    known: &[T],
    name: fn(T) -> &'static str,
) -> Result<T, Invalid> {
    known.iter().copied().find(|value| name(*value) == text.get_ref()).ok_or_else(|| {
        let names: Vec<_> = known.iter().copied().map(name).collect();
        invalid(text, unknown_value(text.get_ref(), &names))
    })
}

pub(super) fn on_store_failure(text: Option<&Text>) -> Result<OnStoreFailure, Invalid> {
    let Some(text) = text else { return Ok(OnStoreFailure::Degrade) };
    choice(text, &FAILURE_MODES, OnStoreFailure::as_str)
}

pub(super) fn scope(text: Option<&Text>, default: Scope) -> Result<Scope, Invalid> {
    text.map_or(Ok(default), |text| choice(text, &SCOPES, Scope::as_str))
}

pub(super) fn consistency(text: Option<&Text>, scope: Scope) -> Result<Consistency, Invalid> {
    let Some(text) = text else { return Ok(Consistency::Eventual) };
    if scope == Scope::Region {
        let message = "only applies to global limits: leave it out of a regional one, which is exact, or write scope = \"global\"";
        return Err(invalid(text, message));
    }
    choice(text, &CONSISTENCIES, Consistency::as_str)
}
