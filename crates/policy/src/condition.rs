//! Conditions of `match` tables: which values of an attribute a policy or an override applies to.

use alloc::boxed::Box;

use super::{
    Attributes, FoldedRoute, MatchBudget, Patterns, attribute, folding::Reading, matched_value,
};

/// One condition on one attribute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Condition {
    /// The attribute's name.
    pub attribute: Box<str>,
    /// Whether the value must match none of the patterns. A missing attribute satisfies a negated condition, because
    /// clients could otherwise bypass the policy by omitting a header.
    pub negated: bool,
    /// The patterns. Never empty.
    pub patterns: Patterns,
}

impl Condition {
    /// Whether a request satisfies the condition, with its route as it was sent.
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
        let value = value.map(|value| matched_value(&self.attribute, value));
        value.is_some_and(|value| self.patterns.matches(value, budget)) != self.negated
    }

    /// Whether a request satisfies the condition under one reading of its route. `None` is the route as it was sent.
    pub(super) fn applies_as(
        &self,
        attributes: &Attributes<'_>,
        reading: Option<Reading<'_>>,
        budget: &mut MatchBudget,
    ) -> bool {
        match reading.filter(|_| self.is_on_route()) {
            Some(reading) => self.patterns.matches_folded(reading, budget) != self.negated,
            None => self.applies_within(attributes, budget),
        }
    }

    /// Whether a request satisfies the condition with its route as it was sent, or under any folded reading.
    #[inline]
    pub(super) fn covers(
        &self,
        attributes: &Attributes<'_>,
        route: &FoldedRoute<'_>,
        budget: &mut MatchBudget,
    ) -> bool {
        let has_one_reading = route.is_unchanged() && self.patterns.folded().is_none();
        if has_one_reading || !self.is_on_route() || !route.is_path() {
            return self.applies_within(attributes, budget);
        }
        // Whatever matches a path also matches it in lower case, unless that has decoded something.
        let may_differ =
            self.negated || attribute(attributes, "route").is_some_and(|sent| sent.contains('%'));
        route.readings().any(|reading| self.applies_as(attributes, Some(reading), budget))
            || (may_differ && self.applies_within(attributes, budget))
    }

    pub(super) fn is_on_route(&self) -> bool {
        &*self.attribute == "route"
    }
}
