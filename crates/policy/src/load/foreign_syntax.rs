//! Rejects patterns that are written for another tool, and would match only themselves.

use alloc::{format, string::String, vec::Vec};

use crate::{error::QuotedText, glob::is_parameter_name};

/// Says why a pattern cannot match what its author meant, and how to write it.
pub(super) fn objection(attribute: &str, text: &str) -> Option<String> {
    let shown = QuotedText(text);
    if attribute == "method" && text.contains(['|', ',']) {
        let names = text.split(|c: char| !c.is_ascii_alphabetic()).filter(|name| !name.is_empty());
        let names: Vec<_> = names.collect();
        return Some(format!("{shown} names several methods: write {{ in = {names:?} }}"));
    }

    // A service may also name its routes freely, as in `Orders[create]`.
    let is_path = attribute == "route" && text.starts_with(['/', '*', '^', '~']);
    if is_regex(text) || (is_path && is_path_regex(text)) {
        return Some(format!(
            "{shown} looks like a regular expression or a list: write `*` or {{name}} for one segment, `**` for \
             anything, and {{ in = [\"/a\", \"/b\"] }} for alternatives. Put `\\` before a character that is meant literally"
        ));
    }
    if is_path && text.split('/').any(|segment| corrected(segment).is_some()) {
        let correct = |segment: &str| corrected(segment).unwrap_or_else(|| segment.into());
        let correct = text.split('/').map(correct).collect::<Vec<_>>().join("/");
        return Some(format!(
            "{shown} has a parameter in another framework's syntax: write {}, or put `\\` before a character that is \
             meant literally",
            QuotedText(&correct)
        ));
    }

    let is_parameter = |rest: &str| rest.split_once('}').is_some_and(|it| is_parameter_name(it.0));
    if is_path && !without_escapes(text).split('{').skip(1).all(is_parameter) {
        return Some(format!(
            "{shown} has a brace that is no parameter: write {{name}} for one segment, `**` for anything, or `\\{{` \
             for the character"
        ));
    }
    None
}

/// Whether the text is a regular expression, whatever the attribute. Values such as `auth0|123` and `.*` are not.
fn is_regex(text: &str) -> bool {
    text.starts_with("(?i)")
        || (text.starts_with('^') && (text.ends_with('$') || text.contains(".*")))
        || (text.starts_with(".*") && text.len() > 4 && text.ends_with(".*"))
}

fn is_path_regex(text: &str) -> bool {
    const PARTS: [&str; 6] = ["(.*)", "(?:", "/.+", "|/", "[", "]+"];
    let segments = text.split('/').filter(|segment| parameter(segment).is_none());
    let text = segments.collect::<Vec<_>>().join("/");
    let plain = without_escapes(&text);
    let encloses = |open: char, separator: char, close: char| {
        let mut groups = plain.split(open).skip(1).filter_map(|rest| rest.split_once(close));
        groups.any(|(group, _)| group.contains(separator))
    };
    // `/.*` and `/**/.*` select hidden files, and `/favicon.*` any extension.
    let has_dot_star =
        plain.match_indices("/.*").any(|(at, _)| at > 0 && !plain[..at].ends_with('*'));
    plain.starts_with(['^', '~'])
        || plain.ends_with('$')
        || PARTS.iter().any(|part| plain.contains(part))
        || ["\\d", "\\w"].iter().any(|class| text.replace("\\\\", "").contains(class))
        || has_dot_star
        || encloses('(', '|', ')')
        || encloses('{', ',', '}')
}

/// Replaces each escaped character with one that means nothing in any syntax.
fn without_escapes(text: &str) -> String {
    let mut chars = text.chars();
    let next = || chars.next().map(|c| if c == '\\' { chars.next().map_or(c, |_| '_') } else { c });
    core::iter::from_fn(next).collect()
}

/// The correct form of a segment that has a foreign parameter, alone or as in `<id>.json`, `:id.json` and `:from-:to`.
fn corrected(segment: &str) -> Option<String> {
    let rest = |rest: &str| corrected(rest).unwrap_or_else(|| rest.into());
    if let Some((before, inner)) = segment.split_once('<')
        && let Some((inner, after)) = inner.split_once('>')
        && !before.ends_with('\\')
    {
        return Some(format!("{before}{}{}", parameter(&format!("<{inner}>"))?, rest(after)));
    }

    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    if let Some(body) = segment.strip_prefix(':')
        && let (name, after) = body.split_at(body.find(|c| !is_word(c)).unwrap_or(body.len()))
        && !name.is_empty()
        && (after.starts_with("-:") || (after.starts_with('.') && !after.ends_with('.')))
    {
        let (separator, after) = after.split_at(1);
        return Some(format!("{{{name}}}{separator}{}", rest(after)));
    }
    parameter(segment)
}

/// The correct form of a segment such as `<int:id>`, `:id`, `[id]`, `{id:int}` or `{*rest}`.
fn parameter(segment: &str) -> Option<String> {
    let inside = |open: char, close: char| segment.strip_prefix(open)?.strip_suffix(close);
    let (name, kind) = if let Some(inner) = inside('<', '>') {
        inner.split_once(':').map_or((inner, ""), |(kind, name)| (name, kind))
    } else if let Some(inner) = inside('{', '}') {
        let inner = Some(inner).filter(|inner| !is_parameter_name(inner))?;
        inner.split_once([':', '=']).unwrap_or((inner, ""))
    } else {
        // `[a-z]` is a character class.
        let bracketed = inside('[', ']').filter(|inner| !inner.contains('-'));
        segment
            .strip_prefix(':')
            .or(bracketed)
            .map(|name| name.split_once('(').unwrap_or((name, "")))?
    };
    let bare = name.trim_matches(['*', '+', '.', '?']);
    let is_rest = matches!(kind, "path" | "**" | ".*") || name.trim_end_matches('?') != bare;
    is_parameter_name(bare).then(|| if is_rest { "**".into() } else { format!("{{{bare}}}") })
}
