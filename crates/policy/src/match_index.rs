//! An index of `match` tables, which finds the few that may apply to a request (an inverted index).
//!
//! A table is listed under the values of one of its conditions: whole values such as `acme`, prefixes such as `/api`
//! of `/api/**`, or networks. A table without such a condition is tried for every request.

use alloc::{boxed::Box, vec::Vec};

use hashbrown::HashMap;

use super::{
    Attributes, Condition, FoldedRoute, IpNetwork, ValuePattern, canonical_value,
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
    by_prefix: HashMap<Box<str>, Positions>,
    by_network: NetworkMap<u32>,
    /// The lengths of all prefixes in bytes, in ascending order. A request costs one look-up for each.
    prefix_lengths: Vec<usize>,
}

/// A key of the index: a pattern's exact value, its literal prefix, or its network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum IndexTerm<'a> {
    Whole(&'a str),
    Prefix(&'a str),
    Network(IpNetwork),
}

impl MatchIndex {
    /// Builds the index of these tables.
    pub(super) fn new<'a>(tables: impl Iterator<Item = &'a [Condition]> + Clone) -> Self {
        let mut uses: HashMap<(&str, IndexTerm<'_>), u32> = HashMap::new();
        for condition in tables.clone().flatten() {
            for term in terms(condition).unwrap_or_default() {
                *uses.entry((&condition.attribute, term)).or_default() += 1;
            }
        }
        let mut index = Self::default();
        for (position, conditions) in (0..).zip(tables) {
            let with_terms = conditions.iter().filter_map(|one| Some((one, terms(one)?)));
            // The condition with the rarest terms shares its lists with the fewest tables.
            let rarest = with_terms.min_by_key(|(condition, terms)| {
                terms.iter().map(|term| uses[&(&*condition.attribute, *term)]).max()
            });
            match rarest {
                None => index.others.push(position),
                Some((condition, terms)) => {
                    let values = index.by_attribute.entry(condition.attribute.clone()).or_default();
                    terms.into_iter().for_each(|term| values.add(term, position));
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
            values.visit(canonical_value(name, value), &mut visit);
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
            // A value finds its own list, and those of the prefixes that it begins with.
            let of_prefixes = |value: &str| {
                let lengths =
                    values.prefix_lengths.iter().take_while(|length| **length <= value.len());
                lengths
                    .filter_map(|length| values.by_prefix.get(value.get(..*length)?))
                    .map(|positions| sum(positions))
                    .sum::<u64>()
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
        let lengths = self.prefix_lengths.iter().take_while(|length| **length <= value.len());
        let by_prefix = lengths.filter_map(|length| self.by_prefix.get(value.get(..*length)?));
        by_prefix.chain(self.by_whole.get(value)).for_each(|positions| visit(positions));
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
            IndexTerm::Prefix(prefix) => {
                if let Err(at) = self.prefix_lengths.binary_search(&prefix.len()) {
                    self.prefix_lengths.insert(at, prefix.len());
                }
                self.by_prefix.entry(prefix.into()).or_default()
            }
        };
        if positions.last() != Some(&position) {
            positions.push(position);
        }
    }
}

/// Returns one term per pattern and per folded pattern, or `None` if the condition cannot be indexed.
fn terms<'a>(condition: &'a Condition) -> Option<Vec<IndexTerm<'a>>> {
    if condition.negated
        || condition.patterns.ignores_case()
        || condition.patterns.len() > MAX_TERMS
    {
        return None;
    }
    let term = |pattern: &'a ValuePattern| match pattern {
        ValuePattern::Glob(glob) => match (glob.literal(), glob.prefix()) {
            (Some(value), _) => Some(IndexTerm::Whole(value)),
            (None, "") => None,
            (None, prefix) => Some(IndexTerm::Prefix(prefix)),
        },
        ValuePattern::Network(network) => Some(IndexTerm::Network(*network)),
    };
    let folded = condition.patterns.folded().map_or(&[][..], |folded| folded);
    condition.patterns.iter().chain(folded).map(term).collect()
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
