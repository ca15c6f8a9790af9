//! An index of `match` tables, which finds the few that may apply to a request (an inverted index).
//!
//! A table is listed under the values of one of its conditions: whole values such as `acme`, prefixes such as `/api`
//! of `/api/**`, or networks. Patterns that share a prefix are told apart by a later segment, such as `keys` in
//! `/users/*/keys`. A table without such a condition is tried for every request.

use alloc::{boxed::Box, vec::Vec};

use hashbrown::HashMap;

use super::{
    Attributes, Condition, FoldedRoute, IpNetwork, ValuePattern, canonical_value, matched_value,
    network::NetworkMap, parse_address,
};

/// A longer list has an index of its own, and is tried for every request.
const MAX_TERMS: usize = 1_000;

/// Positions of `match` tables in their list, in ascending order.
type Positions = Vec<u32>;

/// The index of a list of `match` tables.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct MatchIndex {
    by_attribute: HashMap<Box<str>, ValueIndex>,
    /// The tables that are listed under no value.
    others: Positions,
}

/// The tables that are listed under the values of one attribute.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct ValueIndex {
    by_whole: HashMap<Box<str>, Positions>,
    by_prefix: HashMap<Box<str>, PrefixIndex>,
    by_network: NetworkMap<u32>,
    /// The lengths of all prefixes in bytes, in ascending order. A request costs one look-up for each.
    prefix_lengths: Vec<usize>,
}

/// The tables that are listed under one prefix.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct PrefixIndex {
    /// For each segment after the prefix, the tables that are listed under its text.
    by_segment: Vec<HashMap<Box<str>, Positions>>,
    others: Positions,
}

/// A key of the index: a pattern's exact value, its literal prefix, that and a numbered segment, or its network.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum IndexTerm<'a> {
    Whole(&'a str),
    Prefix(&'a str),
    Segment(&'a str, usize, Box<str>),
    Network(IpNetwork),
}

impl MatchIndex {
    /// Builds the index of these tables.
    pub(super) fn new<'a>(tables: impl Iterator<Item = &'a [Condition]> + Clone) -> Self {
        let mut uses: HashMap<(&str, IndexTerm<'_>), u32> = HashMap::new();
        for condition in tables.clone().flatten() {
            for term in terms(condition).into_iter().flatten().flatten() {
                *uses.entry((&condition.attribute, term)).or_default() += 1;
            }
        }

        // The rarest terms share their lists with the fewest tables.
        let rarest_terms = |condition: &'a Condition| {
            let with_uses =
                |term: IndexTerm<'a>| (uses[&(&*condition.attribute, term.clone())], term);
            let rarest = |choices: Vec<IndexTerm<'a>>| {
                choices.into_iter().map(with_uses).min_by_key(|(uses, _)| *uses)
            };
            let terms: Vec<_> = terms(condition)?.into_iter().filter_map(rarest).collect();
            Some((condition, terms))
        };
        let mut index = Self::default();
        for (position, conditions) in (0..).zip(tables) {
            let with_terms = conditions.iter().filter_map(rarest_terms);
            match with_terms.min_by_key(|(_, terms)| terms.iter().map(|(uses, _)| *uses).max()) {
                None => index.others.push(position),
                Some((condition, terms)) => {
                    let values = index.by_attribute.entry(condition.attribute.clone()).or_default();
                    terms.into_iter().for_each(|(_, term)| values.add(term, position));
                }
            }
        }
        index
    }

    /// Passes `visit` the lists of tables that may apply to a request, with its own route or one of `folded_paths`. Every
    /// table that applies is in at least one.
    #[inline]
    pub(super) fn visit<'a>(
        &self,
        attributes: &Attributes<'_>,
        folded_paths: impl IntoIterator<Item = &'a str>,
        mut visit: impl FnMut(&[u32]),
    ) {
        for (name, value) in attributes.iter().filter(|_| !self.by_attribute.is_empty()) {
            let Some(values) = self.by_attribute.get(*name) else { continue };
            values.visit(matched_value(name, canonical_value(name, value)), &mut visit);
        }
        for path in folded_paths {
            let Some(values) = self.by_attribute.get("route") else { break };
            values.visit(path, &mut visit);
        }
        visit(&self.others);
    }

    /// The largest total of the tables' `weights` that one request can have among its candidates.
    pub(super) fn largest_sum(&self, weights: &[u64]) -> u64 {
        let sum = |positions: &[u32]| positions.iter().map(|at| weights[*at as usize]).sum::<u64>();
        let of_attribute = |values: &ValueIndex| {
            let of_prefix = |index: &PrefixIndex| {
                let segments = index.by_segment.iter();
                let largest = segments.filter_map(|lists| lists.values().map(|it| sum(it)).max());
                sum(&index.others) + largest.sum::<u64>()
            };
            let by_prefix: HashMap<&str, u64> =
                values.by_prefix.iter().map(|(text, index)| (&**text, of_prefix(index))).collect();
            // A value finds its own list, and those of the prefixes that it begins with.
            let of_prefixes = |value: &str| {
                let lengths =
                    values.prefix_lengths.iter().take_while(|length| **length <= value.len());
                lengths.filter_map(|length| by_prefix.get(value.get(..*length)?)).sum::<u64>()
            };
            let whole = values
                .by_whole
                .iter()
                .map(|(value, positions)| sum(positions) + of_prefixes(value));
            let networks = values
                .by_network
                .networks()
                .map(|network| values.by_network.covering(network).map(sum).sum());
            whole
                .chain(networks)
                .chain(values.by_prefix.keys().map(|prefix| of_prefixes(prefix)))
                .max()
                .unwrap_or(0)
        };
        sum(&self.others) + self.by_attribute.values().map(of_attribute).sum::<u64>()
    }

    /// The tables that may apply to a request, each once and in ascending order.
    pub(super) fn candidates(
        &self,
        attributes: &Attributes<'_>,
        route: &FoldedRoute<'_>,
    ) -> Positions {
        let mut candidates = Positions::new();
        self.visit(attributes, route.other_paths(), |positions| {
            candidates.extend_from_slice(positions);
        });
        candidates.sort();
        candidates.dedup();
        candidates
    }
}

impl ValueIndex {
    /// Passes `visit` the lists that a value finds.
    #[inline]
    fn visit(&self, value: &str, visit: &mut impl FnMut(&[u32])) {
        for length in self.prefix_lengths.iter().take_while(|length| **length <= value.len()) {
            let Some((prefix, rest)) = value.split_at_checked(*length) else { continue };
            let Some(index) = self.by_prefix.get(prefix) else { continue };
            visit(&index.others);
            for (lists, segment) in index.by_segment.iter().zip(rest.split('/')) {
                lists.get(segment).into_iter().for_each(|positions| visit(positions));
            }
        }
        self.by_whole.get(value).into_iter().for_each(|positions| visit(positions));
        if !self.by_network.is_empty()
            && let Some(address) = parse_address(value)
        {
            self.by_network.covering(address.into()).for_each(visit);
        }
    }

    /// Lists a table under a term. Tables are added in ascending order.
    fn add(&mut self, term: IndexTerm<'_>, position: u32) {
        let positions = match term {
            IndexTerm::Whole(value) => self.by_whole.entry(value.into()).or_default(),
            IndexTerm::Network(network) => self.by_network.list_mut(network),
            IndexTerm::Prefix(prefix) => &mut self.under_prefix(prefix).others,
            IndexTerm::Segment(prefix, number, text) => {
                let segments = &mut self.under_prefix(prefix).by_segment;
                segments.resize_with(segments.len().max(number + 1), HashMap::new);
                segments[number].entry(text).or_default()
            }
        };
        if positions.last() != Some(&position) {
            positions.push(position);
        }
    }

    fn under_prefix(&mut self, prefix: &str) -> &mut PrefixIndex {
        if let Err(at) = self.prefix_lengths.binary_search(&prefix.len()) {
            self.prefix_lengths.insert(at, prefix.len());
        }
        self.by_prefix.entry(prefix.into()).or_default()
    }
}

/// For each pattern and each folded pattern, the terms of which any one finds it. `None` if the condition cannot be
/// indexed.
fn terms<'a>(condition: &'a Condition) -> Option<Vec<Vec<IndexTerm<'a>>>> {
    if condition.negated
        || condition.patterns.ignores_case()
        || condition.patterns.len() > MAX_TERMS
    {
        return None;
    }
    let choices = |pattern: &'a ValuePattern| match pattern {
        ValuePattern::Glob(glob) => match (glob.literal(), glob.prefix()) {
            (Some(value), _) => Some([IndexTerm::Whole(value)].into()),
            (None, "") => None,
            (None, prefix) => {
                let segments = glob.segments().into_iter();
                let segments = segments.map(|(at, text)| IndexTerm::Segment(prefix, at, text));
                Some([IndexTerm::Prefix(prefix)].into_iter().chain(segments).collect())
            }
        },
        ValuePattern::Network(network) => Some([IndexTerm::Network(*network)].into()),
    };
    let folded = condition.patterns.folded().map_or(&[][..], |folded| folded);
    condition.patterns.iter().chain(folded).map(choices).collect()
}

#[cfg(test)]
mod tests {
    use alloc::{format, string::String};

    use proptest::{collection::vec, prelude::*};

    use super::*;
    use crate::{Glob, Patterns, PolicySet};

    /// The text of a `match` table with random conditions on `a` and `b`.
    fn match_table() -> impl Strategy<Value = String> {
        let value = r"[xé/]{0,2}(|\*|\?|/\*\*|\\\*)x?".prop_filter("empty", |v| !v.is_empty());
        let condition = prop_oneof![
            6 => value.clone().prop_map(|value| format!("'{value}'")),
            1 => value.clone().prop_map(|value| format!("{{ not = '{value}' }}")),
            2 => [value.clone(), value].prop_map(|[a, b]| format!("{{ in = ['{a}', '{b}'] }}")),
        ];
        (condition.clone(), proptest::option::of(condition)).prop_map(|(a, b)| {
            let b = b.map(|b| format!(", b = {b}")).unwrap_or_default();
            format!("match = {{ a = {a}{b} }}")
        })
    }

    fn policy(number: usize, match_table: &str) -> String {
        let limit = "limit = [{ name = 'l', quota = 1, window = '1s' }]";
        format!("[[policy]]\nname = 'p{number}'\nkey = []\n{match_table}\n{limit}\n")
    }

    proptest! {
        #[test]
        fn index_agrees_with_linear_scan(
            tables in vec(match_table(), 1..40),
            requests in vec(vec(("[ab]", "[xé/*]{0,3}"), 0..3), 20),
        ) {
            let mut text: String = tables.iter().enumerate().map(|(at, one)| policy(at, one)).collect();
            for table in &tables {
                text += &format!("[[policy.override]]\n{table}\nquota = {{ l = 5 }}\n");
            }
            text += &policy(tables.len(), "");
            let set = PolicySet::parse(&text).expect("a policy file");
            let overrides = &set.policies[tables.len() - 1].overrides;
            for request in &requests {
                let attributes: Vec<_> = request.iter().map(|(name, value)| (&**name, &**value)).collect();
                let applying = set.policies.iter().filter(|policy| policy.applies_to(&attributes));
                prop_assert!(set.matching(&attributes).eq(applying), "{attributes:?}");
                // The overrides have the tables of the policies, but for the last policy, which has none.
                let first = set.policies[..tables.len()].iter().position(|policy| policy.applies_to(&attributes));
                prop_assert_eq!(overrides.find(&attributes).map(|(position, _)| position), first);
            }
        }

        #[test]
        fn index_of_segments_agrees_with_linear_scan(
            routes in vec(r"/a(/(\*|\*|\*x|\?|\*\*|x|y|Y)){1,4}", 9..40),
            requests in vec(r"/a(/(|x|y|Y|yx|x;1)){1,5}", 50),
        ) {
            let table = |(at, route)| policy(at, &format!("match = {{ route = '{route}' }}"));
            let text: String = routes.iter().enumerate().map(table).collect();
            let (set, _) = PolicySet::parse_for_start(&text).expect("a policy file");
            for request in &requests {
                let attributes = [("route", request.as_str())];
                let applying = set.policies.iter().filter(|policy| policy.applies_to(&attributes));
                prop_assert!(set.matching(&attributes).eq(applying), "{request}");
            }
        }
    }

    #[test]
    fn routes_that_share_a_prefix_are_told_apart_by_a_later_segment() {
        let table = |at| policy(at, &format!("match.route = '/v1/orgs/*/projects/*/x{at}/**'"));
        let set = PolicySet::parse(&(0..1_000).map(table).collect::<String>()).expect("a file");
        let request = [("route", "/v1/orgs/acme/projects/7/x42/items")];
        assert_eq!(set.index.candidates(&request, &FoldedRoute::of(&request)), [42]);
    }

    #[test]
    fn a_request_has_few_candidates_among_a_thousand_routes_and_tenants() {
        let condition = |attribute: &str, value: &str| Condition {
            attribute: attribute.into(),
            negated: false,
            patterns: Patterns::new(
                [ValuePattern::Glob(Glob::parse(value).expect("a glob"))].into(),
                false,
                None,
            ),
        };
        let table = |number: u32| match number {
            0 => [condition("method", "*"), condition("route", "**.png")],
            1..500 => [condition("method", "GET"), condition("route", &format!("/v{number}/**"))],
            _ => [condition("route", "/v42/**"), condition("tenant", &format!("t{number}"))],
        };
        let tables: Vec<_> = (0..1_000).map(table).collect();
        let index = MatchIndex::new(tables.iter().map(|table| &table[..]));
        let request = [("method", "GET"), ("route", "/v17/orders"), ("tenant", "t700")];
        // Table 42 is listed under its method, since more tables have its route. `/v1` is a prefix of `/v17`.
        assert_eq!(index.candidates(&request, &FoldedRoute::of(&request)), [0, 1, 17, 42, 700]);
    }
}
