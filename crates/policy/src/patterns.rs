//! The patterns of one condition. A long list is indexed, so that its length does not matter to a request.

use alloc::{boxed::Box, format, string::String, sync::Arc, vec::Vec};
use core::{fmt, ops::Deref};

use aho_corasick::AhoCorasick;
use hashbrown::{HashMap, HashSet};
use ipnet::IpNet;
use prefix_trie::joint::JointPrefixSet;
use tidegate_model::ids::{CallerHasher, Secret};

use crate::{
    API_KEY, Glob, IpNetwork, MatchBudget,
    folding::{Reading, fold_case},
    host::normal_pattern,
    network::parse_address,
    split_credential,
};

/// Trying this many patterns one by one is faster than an index.
const MAX_UNINDEXED: usize = 4;
/// The cost in steps of parsing an address and comparing it with a network.
const NETWORK_STEPS: usize = 4;
/// The cost in steps of the lookups in an index, besides one step for each byte of the value.
const INDEX_STEPS: usize = 20;
/// The length of a short value.
const SHORT_BYTES: usize = 50;
/// Comparing two lists takes quadratic time, so [`Patterns::includes`] tries only this many wildcards.
const MAX_COMPARED: usize = 64;

/// A pattern for an attribute's value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ValuePattern {
    /// A glob that must match the whole value.
    Glob(Glob),
    /// A network that the value, an IP address, must be in.
    Network(IpNetwork),
}

impl ValuePattern {
    /// The glob, unless this is a network.
    pub const fn glob(&self) -> Option<&Glob> {
        match self {
            Self::Glob(glob) => Some(glob),
            Self::Network(_) => None,
        }
    }

    fn matches(&self, value: &str, budget: &mut MatchBudget) -> bool {
        match self {
            Self::Glob(glob) => glob.matches_within(value, budget),
            Self::Network(network) => {
                budget.spend(NETWORK_STEPS)
                    && parse_address(value).is_some_and(|address| network.contains(address))
            }
        }
    }
}

/// Patterns of which a value must match at least one. Clones share them.
#[derive(Clone)]
pub struct Patterns(Arc<PatternList>);

struct PatternList {
    all: Vec<ValuePattern>,
    ignores_case: bool,
    /// The name under `[lists]`, if they come from there.
    name: Option<Box<str>>,
    fingerprint: u64,
    index: Option<Box<PatternIndex>>,
    short_value_steps: u64,
    /// Set for route patterns that do not suit folded paths as they are.
    folded: Option<FoldedPatterns>,
}

/// Route patterns in lower case.
struct FoldedPatterns {
    all: Patterns,
    /// Those that contain `;`.
    with_parameters: Vec<Glob>,
}

impl FoldedPatterns {
    fn new(patterns: &[ValuePattern]) -> Option<Self> {
        let globs = || patterns.iter().filter_map(ValuePattern::glob);
        let folded: Vec<_> = globs().map(Glob::for_folded_routes).collect();
        let with_parameters: Vec<_> =
            folded.iter().filter(|glob| glob.as_str().contains(';')).cloned().collect();
        if with_parameters.is_empty() && globs().eq(&folded) {
            return None;
        }
        let all = Patterns::new(folded.into_iter().map(ValuePattern::Glob).collect(), false, None);
        Some(Self { all, with_parameters })
    }
}

/// The patterns of a long list, by kind.
#[derive(Default)]
struct PatternIndex {
    networks: JointPrefixSet<IpNet>,
    literals: HashSet<Box<str>>,
    /// Those of the form `**text**`, as in lists of crawlers.
    substrings: Option<AhoCorasick>,
    /// All others, which are tried one by one.
    globs: Vec<Glob>,
}

impl Patterns {
    /// Compiles patterns. `name` is that of the list that they come from, if any.
    pub fn new(all: Vec<ValuePattern>, ignores_case: bool, name: Option<&str>) -> Self {
        Self::for_attribute("", all, ignores_case, name)
    }

    /// Like [`new`](Self::new), but patterns for `route` also get their percent-encoded and folded forms, those
    /// for `host` their normal form, and those for a credential lose their scheme.
    pub(super) fn for_attribute(
        attribute: &str,
        mut all: Vec<ValuePattern>,
        ignores_case: bool,
        name: Option<&str>,
    ) -> Self {
        let mut folded = None;
        if attribute == "route" {
            let encoded = all.iter().filter_map(|pattern| pattern.glob()?.percent_encoded());
            let encoded: Vec<_> = encoded.map(ValuePattern::Glob).collect();
            all.extend(encoded);
            folded = FoldedPatterns::new(&all);
        } else if attribute == "host" {
            let normal = all.iter().filter_map(|pattern| normal_pattern(pattern.glob()?));
            let normal: Vec<_> = normal.map(ValuePattern::Glob).collect();
            all.extend(normal);
        } else if attribute == API_KEY {
            for pattern in &mut all {
                if let Some((Some(_), key)) = pattern.glob().map(|it| split_credential(it.as_str()))
                    && let Ok(glob) = Glob::parse(key)
                {
                    *pattern = ValuePattern::Glob(glob);
                }
            }
        }

        let mut hasher = CallerHasher::new(&Secret([0; 16])).number(ignores_case.into());
        for pattern in &mut all {
            match pattern {
                ValuePattern::Glob(glob) if ignores_case => glob.fold_case(),
                _ => {}
            }
            hasher = match pattern {
                ValuePattern::Glob(glob) => hasher.part(glob.as_str()),
                ValuePattern::Network(network) => hasher.part(&format!("{network}")),
            };
        }

        let index = (all.len() > MAX_UNINDEXED).then(|| Box::new(PatternIndex::new(&all)));
        let short_value_steps = match &index {
            Some(index) => (INDEX_STEPS + SHORT_BYTES) as u64 + steps_of(&index.globs),
            None => {
                let networks = all.iter().filter(|pattern| pattern.glob().is_none()).count();
                (networks * NETWORK_STEPS) as u64
                    + steps_of(all.iter().filter_map(ValuePattern::glob))
            }
        };
        let (name, fingerprint) = (name.map(Box::from), hasher.finish().0[0]);
        Self(Arc::new(PatternList {
            all,
            ignores_case,
            name,
            fingerprint,
            index,
            short_value_steps,
            folded,
        }))
    }

    /// Whether upper and lower case match each other.
    pub fn ignores_case(&self) -> bool {
        self.0.ignores_case
    }

    /// The name of the list under `[lists]` that the patterns come from.
    pub fn name(&self) -> Option<&str> {
        self.0.name.as_deref()
    }

    /// A hash of the patterns, in their order.
    pub fn fingerprint(&self) -> u64 {
        self.0.fingerprint
    }

    /// An estimate of the most steps that matching takes for a value of about 50 bytes.
    pub(super) fn short_value_steps(&self) -> u64 {
        self.0.short_value_steps
    }

    /// Whether any pattern matches. Unreliable once the budget is spent.
    #[inline]
    pub(super) fn matches(&self, value: &str, budget: &mut MatchBudget) -> bool {
        let folded: String;
        let value = if self.0.ignores_case {
            budget.spend(value.len() / 2);
            folded = value.chars().map(fold_case).collect();
            &folded
        } else {
            value
        };
        match &self.0.index {
            Some(index) => index.matches(value, budget),
            None => self.iter().any(|pattern| pattern.matches(value, budget)),
        }
    }

    /// The patterns for folded paths, unless these serve for them too.
    #[inline]
    pub(super) fn folded(&self) -> Option<&Self> {
        self.0.folded.as_ref().map(|folded| &folded.all)
    }

    /// Whether any pattern matches a folded path. Unreliable once the budget is spent.
    pub(super) fn matches_folded(&self, reading: Reading<'_>, budget: &mut MatchBudget) -> bool {
        let Some(folded) = &self.0.folded else { return self.matches(reading.path, budget) };
        folded.all.matches(reading.path, budget)
            || reading.with_parameters.is_some_and(|path| {
                folded.with_parameters.iter().any(|glob| glob.matches_within(path, budget))
            })
    }

    /// Whether every value that matches `narrow` certainly matches one of these patterns.
    pub(super) fn includes(&self, narrow: &ValuePattern) -> bool {
        let includes = |wide: &Glob| wide.as_str() == "**" || Some(wide) == narrow.glob();
        match (&self.0.index, narrow) {
            (Some(index), ValuePattern::Network(narrow))
                if index.networks.is_covered(&narrow.net()) =>
            {
                true
            }
            (Some(index), _) => index.globs.iter().take(MAX_COMPARED).any(includes),
            (None, _) => self.iter().any(|wide| match (wide, narrow) {
                (ValuePattern::Glob(wide), _) => includes(wide),
                (ValuePattern::Network(wide), ValuePattern::Network(narrow)) => {
                    wide.includes(*narrow)
                }
                (ValuePattern::Network(_), ValuePattern::Glob(_)) => false,
            }),
        }
    }
}

/// The steps that these globs take for a short value that begins with the most expensive of their prefixes.
fn steps_of<'a>(globs: impl IntoIterator<Item = &'a Glob>) -> u64 {
    let mut count = 0;
    let mut by_prefix = HashMap::<&str, u64>::new();
    for glob in globs {
        count += 1;
        *by_prefix.entry(glob.prefix()).or_default() += glob.short_value_steps();
    }
    let unprefixed = by_prefix.remove("").unwrap_or(0);
    count + unprefixed + by_prefix.into_values().max().unwrap_or(0)
}

impl PatternIndex {
    fn new(patterns: &[ValuePattern]) -> Self {
        let mut index = Self::default();
        let mut substrings = Vec::new();
        for pattern in patterns {
            match pattern {
                ValuePattern::Network(network) => _ = index.networks.insert(network.net()),
                ValuePattern::Glob(glob) => match (glob.literal(), glob.substring()) {
                    (Some(value), _) => _ = index.literals.insert(value.into()),
                    (_, Some(text)) => substrings.push(text),
                    (None, None) => index.globs.push(glob.clone()),
                },
            }
        }
        let automaton =
            || AhoCorasick::new(&substrings).expect("a file is far below the automaton's limits");
        index.substrings = (!substrings.is_empty()).then(automaton);
        index
    }

    fn matches(&self, value: &str, budget: &mut MatchBudget) -> bool {
        let is_in_network = || {
            parse_address(value).is_some_and(|address| self.networks.is_covered(&address.into()))
        };
        budget.spend(INDEX_STEPS + value.len())
            && ((!self.networks.is_empty() && is_in_network())
                || self.literals.contains(value)
                || self.substrings.as_ref().is_some_and(|any| any.is_match(value))
                || self.globs.iter().any(|glob| glob.matches_within(value, budget)))
    }
}

impl Deref for Patterns {
    type Target = [ValuePattern];

    fn deref(&self) -> &[ValuePattern] {
        &self.0.all
    }
}

impl PartialEq for Patterns {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
            || (self.fingerprint() == other.fingerprint() && **self == **other)
    }
}

impl Eq for Patterns {}

impl fmt::Debug for Patterns {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn pattern(text: &str) -> ValuePattern {
        let glob = |_| ValuePattern::Glob(Glob::parse(text).unwrap());
        text.parse().map_or_else(glob, ValuePattern::Network)
    }

    proptest! {
        #[test]
        fn the_index_agrees_with_each_pattern_alone(
            texts in vec(r"[aAéÉ/]{1,2}|\*\*[aAéÉ/]{1,2}\*\*|[aA]?\*[aA?]?|10\.[01]\.0\.0/(16|24)|[12]::/(16|64)", 1..12),
            value in r"[aAéÉ/]{0,4}|10\.[012]\.[01]\.7|[123]:[01]::1|::ffff:10\.0\.0\.1",
            ignores_case in any::<bool>(),
        ) {
            let fold = |text: &str| if ignores_case { text.to_lowercase() } else { text.into() };
            let budget = &mut MatchBudget::unlimited();
            let expected = texts.iter().any(|text| pattern(&fold(text)).matches(&fold(&value), budget));
            let all = Patterns::new(texts.iter().map(|text| pattern(text)).collect(), ignores_case, None);
            prop_assert_eq!(all.matches(&value, budget), expected);
        }
    }
}
