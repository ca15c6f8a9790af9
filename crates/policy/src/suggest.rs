//! Spelling suggestions for mistyped names.

use alloc::{format, string::String, vec::Vec};

use crate::error::QuotedText;

/// The error for a value that is not one of `known`.
pub(super) fn unknown_value(given: &str, known: &[&str]) -> String {
    format!("unknown value {}; {}", QuotedText(given), choices(given, known))
}

/// Names in quotes, with commas.
pub(super) fn quoted(names: &[&str]) -> String {
    names.iter().map(|name| format!("\"{name}\"")).collect::<Vec<_>>().join(", ")
}

/// The names to write instead of `given`, with the nearest first if one is near.
pub(super) fn choices(given: &str, known: &[&str]) -> String {
    let known_are = if let [only] = known {
        format!("only \"{only}\" is known")
    } else {
        format!("expected one of {}", quoted(known))
    };
    match nearest(given, known) {
        Some(name) => format!("did you mean \"{name}\"? {known_are}"),
        None => known_are,
    }
}

/// Names in quotes, the last after an "or".
pub(super) fn any_of(names: &[&str]) -> String {
    match names {
        [names @ .., last] if !names.is_empty() => format!("{} or \"{last}\"", quoted(names)),
        names => quoted(names),
    }
}

/// The maximum number of names that `similar` suggests.
const MAX_SIMILAR: usize = 3;

/// Returns the closest matches among path-like names such as time zones, best first. Compares both the whole name and
/// its last segment, ignoring case and separators.
#[cfg(feature = "parse")]
pub(super) fn similar<'n>(given: &str, known: &[&'n str]) -> Vec<&'n str> {
    if given.len() > MAX_BYTES {
        return Vec::new();
    }
    let plain = |name: &str| {
        let name = name.trim().chars().map(|c| if matches!(c, ' ' | '-') { '_' } else { c });
        name.collect::<String>().to_ascii_lowercase()
    };
    let given = plain(given);
    let last = given.rsplit('/').next().unwrap_or_default();
    let distance = |name: &str| {
        let name = plain(name);
        let last_part = name.rsplit('/').next().unwrap_or_default();
        let whole = strsim::levenshtein(&given, &name);
        // The city alone, or in another part of the world.
        let of_city =
            if name.contains('/') { 1 + strsim::levenshtein(last, last_part) } else { whole };
        let near = |distance: usize, length: usize| (distance * 3 <= length).then_some(distance);
        near(whole, given.len().max(name.len())).into_iter().chain(near(of_city, last.len())).min()
    };
    let mut near: Vec<_> = known.iter().filter_map(|name| Some((distance(name)?, *name))).collect();
    near.sort_unstable();
    // Names much further away than the nearest are not worth suggesting.
    let nearest = near.first().map_or(0, |(distance, _)| *distance);
    let near = near.into_iter().take_while(|(distance, _)| *distance <= nearest + 1);
    near.take(MAX_SIMILAR).map(|(_, name)| name).collect()
}

/// Longer names get no suggestions.
const MAX_BYTES: usize = 64;

/// The name that `given` was most likely meant to be: at most every third character mistyped.
#[cfg(feature = "parse")]
pub(super) fn nearest<'n>(given: &str, known: &[&'n str]) -> Option<&'n str> {
    if given.len() > MAX_BYTES {
        return None;
    }
    let with_distance = known.iter().map(|name| (strsim::levenshtein(given, name), *name));
    let (distance, name) = with_distance.min_by_key(|(distance, _)| *distance)?;
    (distance * 3 <= given.len().max(name.len())).then_some(name)
}

/// `strsim` needs `std`, so there are no suggestions without it.
#[cfg(not(feature = "parse"))]
pub(super) const fn nearest<'n>(_given: &str, _known: &[&'n str]) -> Option<&'n str> {
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_only_close_matches() {
        let known = ["window", "quota", "scope"];
        assert_eq!(nearest("windows", &known), Some("window"));
        assert_eq!(nearest("quata", &known), Some("quota"));
        assert_eq!(nearest("colour", &known), None);
        assert_eq!(nearest(&"w".repeat(10_000), &known), None);
    }

    #[test]
    fn similar_names_are_the_nearest_few() {
        let known = ["America/New_York", "Asia/Tokyo", "Europe/Berlin", "Europe/Zurich", "UTC"];
        for (given, meant) in [
            ("Europe/Zürich", &["Europe/Zurich"][..]),
            ("europe/zurich", &["Europe/Zurich"]),
            ("Zurich", &["Europe/Zurich"]),
            ("Swiss/Zurich", &["Europe/Zurich"]),
            ("New York", &["America/New_York"]),
            ("utc", &["UTC"]),
            ("Moon/Tranquility", &[]),
            ("", &[]),
        ] {
            assert_eq!(similar(given, &known), meant, "{given:?}");
        }
        assert!(similar(&"w".repeat(10_000), &known).is_empty());
        assert_eq!(any_of(&["a", "b", "c"]), "\"a\", \"b\" or \"c\"");
        assert_eq!(any_of(&["a"]), "\"a\"");
    }
}
