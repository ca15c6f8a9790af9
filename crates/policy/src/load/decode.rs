//! Decodes the text of a policy file into its [tables](super::tables).
//!
//! The parser's tree takes 5 kB for each override, fifty times its text. So the bodies of `[[policy.override]]` tables
//! are blanked out of the file, and parsed one at a time. All spans are those of the original text.

use alloc::{collections::BTreeMap, format, string::String, vec::Vec};
use core::{iter, ops::Range};

use serde::Deserialize as _;
use toml::{
    Spanned,
    de::{DeTable, DeValue, Deserializer, ValueDeserializer},
};

use super::{
    diagnostics::Source,
    nesting::{self, MAX_DEPTH, OVERRIDE_HEADER, too_deep, too_large},
    tables::FileTable,
};
use crate::PolicyError;

/// Returns the tables, and whether the file has the key `policy`.
pub(super) fn decode(source: &Source<'_>) -> Result<(FileTable, bool), PolicyError> {
    let text = source.text;
    if let Some(offset) = too_deep(text) {
        let message = format!("more than {MAX_DEPTH} nested brackets and dots");
        return Err(PolicyError::at(source.line_at(offset), message));
    }

    let bodies = override_bodies(text);
    let outline = blank_out(text, bodies.values());
    let mut root = parse(source, &outline, 0)?;
    let declares_policies = root.get_ref().contains_key("policy");
    let overrides = take_overrides(root.get_mut());
    let explain = |error| source.decoding_error(&error);
    let mut file = FileTable::deserialize(Deserializer::from(root)).map_err(explain)?;

    for (policy, tables) in file.policy.iter_mut().zip(overrides) {
        for mut table in tables {
            if let Some(body) = bodies.get(&table.span().start) {
                let fields = parse(source, &text[body.clone()], body.start)?.into_inner();
                *table.get_mut() = shift(DeValue::Table(fields), body.start);
            }
            let table = Spanned::deserialize(ValueDeserializer::from(table)).map_err(explain)?;
            policy.get_mut().r#override.push(table);
        }
    }
    Ok((file, declares_policies))
}

/// Parses a part of the source that begins at `offset`.
fn parse<'a>(
    source: &Source<'_>,
    part: &'a str,
    offset: usize,
) -> Result<Spanned<DeTable<'a>>, PolicyError> {
    if let Some(at) = too_large(part) {
        let message = format!(
            "too many values to parse within a node's memory: write each override as its own {OVERRIDE_HEADER} table, \
             or keep them in a customer directory"
        );
        return Err(PolicyError::at(source.line_at(offset + at), message));
    }
    DeTable::parse(part).map_err(|error| {
        let line = source.line_at(offset + error.span().unwrap_or_default().start);
        PolicyError::at(line, format!("not TOML: {}", error.message().replace('\n', " ")))
    })
}

/// The bodies of the overrides that no later table can add to, by the offset of their header.
fn override_bodies(text: &str) -> BTreeMap<usize, Range<usize>> {
    let headers = nesting::headers(text);
    let ends = headers.iter().skip(1).copied().chain([text.len()]);
    let line_at = |offset: usize| {
        text[offset..].lines().next().unwrap_or_default().trim_end_matches([' ', '\t'])
    };
    let is_whole = |(start, end): &(&usize, usize)| {
        line_at(**start) == OVERRIDE_HEADER
            && matches!(line_at(*end), OVERRIDE_HEADER | "[[policy]]" | "")
    };
    let whole = headers.iter().zip(ends).filter(is_whole);
    whole.map(|(start, end)| (*start, start + OVERRIDE_HEADER.len()..end)).collect()
}

/// Replaces each of some ascending ranges by a blank line of the same length.
fn blank_out<'a>(text: &str, ranges: impl Iterator<Item = &'a Range<usize>>) -> String {
    let mut outline = String::with_capacity(text.len());
    for range in ranges {
        outline += &text[outline.len()..range.start];
        outline.extend(iter::repeat_n(' ', range.len().saturating_sub(1)));
        outline.extend((!range.is_empty()).then_some('\n'));
    }
    outline += &text[outline.len()..];
    outline
}

/// Removes each policy's list of overrides. Whatever has another type stays, for serde to report.
fn take_overrides<'a>(root: &mut DeTable<'a>) -> Vec<Vec<Spanned<DeValue<'a>>>> {
    let Some(DeValue::Array(policies)) = root.get_mut("policy").map(Spanned::get_mut) else {
        return Vec::new();
    };
    let take = |policy: &mut Spanned<DeValue<'a>>| {
        let DeValue::Table(fields) = policy.get_mut() else { return None };
        fields.get("override")?.get_ref().as_array()?;
        let DeValue::Array(tables) = fields.remove("override")?.into_inner() else { return None };
        Some(tables.into_iter().collect())
    };
    policies.iter_mut().map(|policy| take(policy).unwrap_or_default()).collect()
}

/// Adds an offset to all spans within a value.
fn shift(value: DeValue<'_>, offset: usize) -> DeValue<'_> {
    let moved = |span: Range<usize>| span.start + offset..span.end + offset;
    let item =
        |item: Spanned<_>| Spanned::new(moved(item.span()), shift(item.into_inner(), offset));
    match value {
        DeValue::Array(items) => DeValue::Array(items.into_iter().map(item).collect()),
        DeValue::Table(fields) => {
            let key = |key: Spanned<_>| Spanned::new(moved(key.span()), key.into_inner());
            DeValue::Table(fields.into_iter().map(|(name, it)| (key(name), item(it))).collect())
        }
        scalar => scalar,
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, sample::select};

    use super::*;
    use crate::PolicySet;

    const POLICY: &str =
        "[[policy]]\nname = 'p'\nkey = []\nlimit = [{ name = 'l', quota = 1, window = '1s' }]\n";

    #[test]
    fn text_whose_tree_would_exhaust_memory_is_rejected_unparsed() {
        let inline = "{match.a='x',quota.l=2},\n".repeat(200_000);
        let (list, tables) = ("1,".repeat(4 << 20), "[[t]]\na=1\n".repeat(1 << 19));
        for text in [
            format!("override = [{inline}]"),
            format!("a = [{list}]"),
            tables,
            "\n".repeat(8 << 20),
        ] {
            let error = format!("{:?}", PolicySet::parse(&format!("{POLICY}{text}")).unwrap_err());
            assert!(error.contains("too many values to parse"), "{error}");
        }
    }

    #[test]
    fn overrides_in_their_own_tables_may_fill_a_file() {
        let table = "[[policy.override]]\nmatch.a='x'\nquota.l=2\n";
        let text = table.repeat(crate::syntax::MAX_FILE_BYTES / table.len());
        assert_eq!(too_large(&blank_out(&text, override_bodies(&text).values())), None);
    }

    const SECTIONS: &[&str] = &[
        "[[policy.override]]\nmatch.a = 'x'\nquota.l = 2\n",
        "  [[policy.override]] \r\nmatch = { a = 'é' }\r\nquota = { l = 3 } # ]\r\n",
        "[[policy.override]] # note\nmatch.a = 'y'\nquota.l = 4\n",
        "[[policy.override]]\nmatch.a.in = [\n'[[policy]]',\n]\n[policy.override.quota]\nl = 5\n",
        "[[policy.override]]\nmatch.a = '''\n[[policy]]\n'''\nquota.l = 6\n",
        "[policy.tier.gold]\nquota.l = 7\n",
        "[[policy.override]]\nmatch.a = 'z'\nquota.typo = 8\n",
        "[[policy.override]]\nmatch.a = 'z'\n",
    ];

    proptest! {
        #[test]
        fn bodies_read_the_same_apart_as_within_the_file(sections in vec(select(SECTIONS), 0..6)) {
            let apart = [POLICY, &sections.concat()].concat();
            let within = apart.replace(OVERRIDE_HEADER, "[[policy.'override']]");
            prop_assert!(override_bodies(&within).is_empty());
            prop_assert_eq!(PolicySet::parse(&apart), PolicySet::parse(&within));
        }
    }

    #[test]
    fn an_error_in_a_body_has_its_line_in_the_file() {
        for (body, expected) in [("match.a = ", "not TOML"), ("mach.a = 'x'", "unknown")] {
            let text = [POLICY, SECTIONS[0], OVERRIDE_HEADER, "\n", body, "\n"].concat();
            assert_eq!(override_bodies(&text).len(), 2);
            let error = PolicySet::parse(&text).expect_err("it is invalid").remove(0);
            assert!(error.line == 9 && error.message.contains(expected), "{error:?}");
        }
    }
}
