//! The attributes of a request, which policies match and count by.

use crate::credential::{API_KEY, split_credential};

/// The attributes of one request: names and values; each name occurs once.
pub type Attributes<'a> = [(&'a str, &'a str)];

/// The value of attribute `name`, if the request has it. A `route` is returned without its trailing slash.
pub fn attribute<'a>(attributes: &Attributes<'a>, name: &str) -> Option<&'a str> {
    attributes.iter().find(|(n, _)| *n == name).map(|(_, value)| canonical_value(name, value))
}

/// The part of a value that patterns are matched against: a credential loses its scheme.
#[inline]
pub(crate) fn matched_value<'a>(name: &str, value: &'a str) -> &'a str {
    if name == API_KEY { split_credential(value).1 } else { value }
}

/// Most frameworks serve `/login` and `/login/` alike, so a trailing slash must not let a request escape a policy.
pub(crate) fn canonical_value<'a>(name: &str, value: &'a str) -> &'a str {
    if name != "route" {
        return value;
    }
    // Routers that end their regular expressions with `$` also accept a trailing newline.
    let route = value.strip_suffix("%0A").or_else(|| value.strip_suffix("%0a")).unwrap_or(value);
    match route.trim_end_matches('/') {
        "" if !route.is_empty() => "/",
        trimmed => trimmed,
    }
}
