//! Warnings about policies that are valid, and probably do not do what was meant.

use alloc::{
    format,
    string::{String, ToString},
    vec::Vec,
};

use super::{
    Algorithm, Condition, Limit, Policy, PolicySet, Scope, ValuePattern, error::QuotedText,
    suggest::nearest,
};
use crate::time::Micros;

/// Number of warnings that are reported; a generated file may repeat one for each of its overrides.
const WARNINGS_MAX: usize = 100;
/// Below this quantity, limits under rights refuse many requests that would fit.
const RIGHTS_QUANTITY: u64 = 100;
/// Global buckets and sliding windows that refill faster do so too.
const REFILL_MIN: Micros = Micros::from_millis(200);

/// The attributes that gateways send. Other names are allowed, since services may send any.
const USUAL_ATTRIBUTES: [&str; 7] = ["api_key", "ip", "method", "route", "tenant", "tier", "user"];
/// Names of other products, and what Tidegate calls them.
const OTHER_NAMES: [(&str, &str); 8] = [
    ("path", "route"),
    ("uri", "route"),
    ("url", "route"),
    ("client_ip", "ip"),
    ("remote_addr", "ip"),
    ("remote_address", "ip"),
    ("user_id", "user"),
    ("tenant_id", "tenant"),
];

impl PolicySet {
    /// Warnings, one line each: limits that work poorly if clocks may be off by `clock_error`, and conditions that
    /// probably never fit.
    pub fn warnings(&self, clock_error: Micros) -> Vec<String> {
        let mut warnings = Vec::new();
        for policy in &self.policies {
            let place = format!("policy \"{}\"", policy.name);
            warnings
                .extend(attribute_warnings(policy).map(|warning| format!("{place}, {warning}")));
            for limit in &policy.limits {
                let place = format!("{place}, limit \"{}\"", limit.name);
                warnings.extend(
                    global_warnings(limit, clock_error).map(|text| format!("{place}: {text}")),
                );
            }
        }
        let more = warnings.len().saturating_sub(WARNINGS_MAX);
        warnings.truncate(WARNINGS_MAX);
        warnings.extend((more > 0).then(|| format!("and {more} more warnings")));
        warnings
    }
}

fn global_warnings(limit: &Limit, clock_error: Micros) -> impl Iterator<Item = String> {
    let consistency = limit.consistency.as_str();
    let size = if limit.bucket().is_some() { "burst" } else { "quantity" };
    let is_small = limit.has_rights() && limit.capacity() < RIGHTS_QUANTITY;
    let is_short = limit.has_rights() && limit.term().usual_length() < clock_error.times(10);
    let small = is_small.then(|| format!(
        "{consistency} with a {size} below {RIGHTS_QUANTITY}: each region has so few units that requests may wait for a transfer; eventual refuses less, but may exceed the limit"
    ));
    let short = is_short.then(|| format!(
        "{consistency} with a window below ten times cluster.clock_error: regions may count the same moment in different windows"
    ));
    let is_shallow = limit.scope == Scope::Global
        && limit.algorithm != Algorithm::FixedWindow
        && limit.refill_time() < REFILL_MIN;
    let shallow = is_shallow.then(|| format!(
        "it refills within {} ms, about as fast as counts travel between regions, so it refuses requests that would fit: write a larger burst or a longer window",
        limit.refill_time().as_millis_ceil()
    ));
    small.into_iter().chain(short).chain(shallow)
}

/// Warnings about names of attributes and their patterns.
fn attribute_warnings(policy: &Policy) -> impl Iterator<Item = String> {
    let names = policy.key.iter().flatten();
    let in_key = names.filter_map(|name| Some(format!("field \"key\": {}", unusual(name)?)));
    let in_match = policy.matches.iter().filter_map(|condition| {
        let warning = unusual(&condition.attribute).or_else(|| never_fits(condition))?;
        Some(format!("field \"match\": {warning}"))
    });
    let overrides = policy.overrides.iter().enumerate().flat_map(|(place, one)| {
        one.matches.iter().filter_map(move |condition| {
            let warning = unusual(&condition.attribute).or_else(|| never_fits(condition))?;
            Some(format!("override {}, field \"match\": {warning}", place + 1))
        })
    });
    let all: Vec<_> = in_key.chain(in_match).chain(overrides).collect();
    all.into_iter()
}

/// What is odd about an attribute's name, if it looks like another one.
fn unusual(name: &str) -> Option<String> {
    if USUAL_ATTRIBUTES.contains(&name) {
        return None;
    }
    let other = OTHER_NAMES.iter().find(|(other, _)| *other == name).map(|(_, ours)| *ours);
    let meant = other.or_else(|| nearest(name, &USUAL_ATTRIBUTES))?;
    Some(format!("gateways send no attribute {}: did you mean \"{meant}\"?", QuotedText(name)))
}

/// Why no value that gateways send fits a condition, if so.
fn never_fits(condition: &Condition) -> Option<String> {
    let literal = |pattern: &ValuePattern| match pattern {
        ValuePattern::Glob(glob) => Some(glob.to_string()),
        ValuePattern::Network(_) => None,
    };
    let mut texts = condition.patterns.iter().filter_map(literal);
    match &*condition.attribute {
        "route" => texts.find_map(|text| {
            let shown = QuotedText(&text).to_string();
            if !text.starts_with(['/', '*', '?', '\\']) {
                return Some(format!("no route fits {shown}: routes begin with \"/\""));
            }
            let is_folder = text.len() > 1 && text.ends_with('/') && !text.contains(['*', '?']);
            is_folder.then(|| {
                format!("{shown} fits only this one route, not those below it: write \"{text}**\"")
            })
        }),
        "method" => texts.find_map(|text| {
            let upper = text.to_ascii_uppercase();
            (upper != text)
                .then(|| format!("no method fits {}: write \"{upper}\"", QuotedText(&text)))
        }),
        _ => None,
    }
}
