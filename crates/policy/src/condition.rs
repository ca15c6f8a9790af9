//! Conditions of `match` tables: which values of an attribute a policy or an override applies to.

use alloc::{boxed::Box, vec::Vec};

use super::{Attributes, Glob, IpNetwork, MatchBudget, attribute, network::parse_address};

/// The cost in steps of parsing an address and comparing it with a network.
const NETWORK_STEPS: usize = 4;

/// One condition on one attribute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Condition {
    /// The attribute's name.
    pub attribute: Box<str>,
    /// Whether the value must match none of the patterns. A missing attribute satisfies a negated condition, because
    /// clients could otherwise bypass the policy by omitting a header.
    pub negated: bool,
    /// The patterns. Never empty.
    pub patterns: Vec<ValuePattern>,
}

/// A pattern for an attribute's value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ValuePattern {
    /// A glob that must match the whole value.
    Glob(Glob),
    /// A network that the value, an IP address, must be in.
    Network(IpNetwork),
}

impl Condition {
    /// Whether a request satisfies the condition.
    pub fn applies_to(&self, attributes: &Attributes<'_>) -> bool {
        self.applies_within(attributes, &mut MatchBudget::unlimited())
    }

    /// Like [`applies_to`](Self::applies_to), but it stops when the budget is spent.
    pub(super) fn applies_within(
        &self,
        attributes: &Attributes<'_>,
        budget: &mut MatchBudget,
    ) -> bool {
        let value = attribute(attributes, &self.attribute);
        let fits =
            value.is_some_and(|value| self.patterns.iter().any(|one| one.matches(value, budget)));
        fits != self.negated
    }
}

impl ValuePattern {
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
