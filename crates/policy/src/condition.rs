//! Conditions of `match` tables: which values of an attribute a policy or an override applies to.

use alloc::{boxed::Box, vec::Vec};

use super::{Attributes, Glob, IpNetwork, MatchBudget, attribute, network::parse_address};

/// The steps of parsing an address and comparing it with a network.
const NETWORK_STEPS: usize = 4;

/// One condition on one attribute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Condition {
    /// The attribute's name.
    pub attribute: Box<str>,
    /// Whether the value must fit none of the patterns, instead of one. A request without the attribute fits then:
    /// otherwise a client could leave a header out to escape the policy.
    pub negated: bool,
    /// At least one.
    pub patterns: Vec<ValuePattern>,
}

/// A pattern for an attribute's value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ValuePattern {
    /// A text that the whole value must fit.
    Glob(Glob),
    /// A network that the value, an IP address, must be in.
    Network(IpNetwork),
}

impl Condition {
    /// Whether a request fits.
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
    /// Whether a value fits.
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
