//! Reads attributes from a URL query string.

use std::borrow::Cow;

use percent_encoding::percent_decode;
use tidegate_limiter::bounds::{COST_EXPECTED, MAX_ATTRIBUTES, is_cost, name_error, value_error};
use tidegate_listener::problem::{FieldErrors, HttpProblem};

use super::attributes::{AttributePairs, excerpt};

/// A parsed query.
pub(crate) struct Query<'a> {
    /// Attributes in the order given.
    pub(crate) attributes: AttributePairs<'a>,
    /// The value of `cost`, if it is there.
    pub(crate) cost: Option<u64>,
}

/// Reads `api_key=k&user_id=u&cost=1`: names are attribute names, `user_id` and `tenant_id` mean
/// `user` and `tenant`, and `cost` is not an attribute.
pub(crate) fn attributes(query: &str) -> Result<Query<'_>, HttpProblem> {
    let mut errors = FieldErrors::default();
    let mut read = Query { attributes: AttributePairs::new(), cost: None };
    let mut seen = 0_usize;
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let (Some(name), Some(value)) = (decoded(name), decoded(value)) else {
            errors.add(excerpt(name), "not UTF-8 after percent-decoding");
            continue;
        };
        if name == "cost" {
            if read.cost.is_some() {
                errors.add("cost", "given twice");
            }
            let cost = whole_number(&value).filter(|cost| is_cost(*cost));
            if cost.is_none() {
                errors.add("cost", COST_EXPECTED);
            }
            read.cost = cost.or(Some(1));
            continue;
        }
        seen += 1;
        if seen > MAX_ATTRIBUTES {
            continue;
        }
        let name = match &*name {
            "user_id" => Cow::Borrowed("user"),
            "tenant_id" => Cow::Borrowed("tenant"),
            _ => name,
        };
        if let Some(message) = name_error(&name).or_else(|| value_error(&value)) {
            errors.add(excerpt(&name), message);
        }
        if read.attributes.iter().any(|(known, _)| *known == name) {
            errors.add(excerpt(&name), "given twice");
        }
        read.attributes.push((name, value));
    }
    if seen > MAX_ATTRIBUTES {
        let message = format!("{seen} attributes, at most {MAX_ATTRIBUTES} are allowed");
        errors.add("attributes", message);
    }
    errors.or_else_ok(read)
}

/// Whether a query has a name, with or without a value. Names are compared as they are written.
pub(crate) fn has_name(query: &str, name: &str) -> bool {
    query.split('&').any(|pair| pair.split('=').next() == Some(name))
}

/// Digits only: `u64` would also take a plus sign.
fn whole_number(text: &str) -> Option<u64> {
    text.bytes().all(|b| b.is_ascii_digit()).then(|| text.parse().ok()).flatten()
}

/// Decodes `%41` to `A`, and `+` to a space. Invalid UTF-8 is an error: replacing it would merge several callers into
/// one.
fn decoded(text: &str) -> Option<Cow<'_, str>> {
    if !text.bytes().any(|b| matches!(b, b'%' | b'+')) {
        return Some(Cow::Borrowed(text));
    }
    let spaced = text.replace('+', " ");
    let bytes: Vec<u8> = percent_decode(spaced.as_bytes()).collect();
    String::from_utf8(bytes).ok().map(Cow::Owned)
}

#[cfg(test)]
mod tests {
    use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
    use proptest::{collection::btree_map, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn valid_queries_round_trip(
            values in btree_map("x\\PC{0,15}", "\\PC{0,100}", 0..=32),
        ) {
            let encode = |text| utf8_percent_encode(text, NON_ALPHANUMERIC).to_string();
            let query: Vec<_> =
                values.iter().map(|(n, v)| format!("{}={}", encode(n), encode(v))).collect();
            let query = query.join("&");
            let read = attributes(&query).unwrap();
            prop_assert_eq!(read.attributes.len(), values.len());
            for (name, value) in read.attributes {
                prop_assert_eq!(values.get(&*name).map(String::as_str), Some(&*value));
            }
        }
    }
}
