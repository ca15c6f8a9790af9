//! What a policy derives from a request's route: the path segments that identify the caller, and the cost.

use alloc::{borrow::Cow, boxed::Box, vec::Vec};

use super::{
    API_KEY, Algorithm, Attributes, Condition, FoldedRoute, Limit, MatchBudget, Policy, attribute,
    credential::counted_credential,
    folding::{Reading, segments, without_parameters},
    glob::parameter_name,
};
use tidegate_model::amount::MAX_COUNT;

/// A path segment that a route pattern names, such as `{channel}`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PathParameter {
    pub(super) name: Box<str>,
    /// The number of slashes before it.
    pub(super) position: usize,
}

/// The cost of some of a policy's requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CostRule {
    /// The conditions that a request must all satisfy.
    pub matches: Vec<Condition>,
    /// The factor by which the request's own cost is multiplied.
    pub amount: u32,
}

impl Policy {
    /// The value of a name in `key` or `labels`. A path parameter takes precedence over an attribute, which a client
    /// might set through a header.
    #[inline]
    pub(super) fn value_of<'a>(&self, attributes: &Attributes<'a>, name: &str) -> Option<&'a str> {
        let parameter = self.parameters.iter().find(|parameter| *parameter.name == *name);
        parameter
            .and_then(|parameter| segments(attribute(attributes, "route")?).nth(parameter.position))
            // Middleware may send the route's template, with the value as an attribute.
            .filter(|segment| parameter_name(segment) != Some(name))
            .or_else(|| attribute(attributes, name))
    }

    /// The value by which a name in `key` identifies a caller: a route is folded, and a path parameter loses its `;`
    /// parameters. It keeps its case, since IDs often differ in nothing else.
    #[inline]
    pub(super) fn key_value<'a>(
        &self,
        attributes: &Attributes<'a>,
        name: &str,
    ) -> Option<Cow<'a, str>> {
        let value = self.value_of(attributes, name)?;
        Some(if self.has_path_parameter(name) {
            without_parameters(value).into()
        } else if name == "route" {
            FoldedRoute::new(value).into_path().unwrap_or(Cow::Borrowed(value))
        } else if name == API_KEY {
            counted_credential(value)
        } else {
            value.into()
        })
    }

    /// The values of the path parameters that `key` and `labels` use.
    pub fn path_values<'a>(&self, attributes: &Attributes<'a>) -> Vec<Cow<'a, str>> {
        self.parameters.iter().filter_map(|one| self.key_value(attributes, &one.name)).collect()
    }

    /// The amount of the first cost rule that matches a request, or 1. Of the readings of a folded route, the most
    /// expensive counts. Unreliable once the budget is spent.
    #[inline]
    pub fn cost_factor(&self, attributes: &Attributes<'_>, budget: &mut MatchBudget) -> u32 {
        if self.costs.is_empty() {
            return 1;
        }
        let route = FoldedRoute::within(attributes, budget);
        let mut conditions = self.costs.iter().flat_map(|rule| &rule.matches);
        let may_differ =
            !route.is_unchanged() || conditions.any(|one| one.patterns.folded().is_some());
        let mut amount = |reading: Option<Reading<'_>>| {
            let rule = self.costs.iter().find(|rule| {
                rule.matches.iter().all(|one| one.applies_as(attributes, reading, budget))
            });
            rule.map_or(1, |rule| rule.amount)
        };
        let as_sent = amount(None);
        route.readings().filter(|_| may_differ).map(Some).map(amount).fold(as_sent, u32::max)
    }
}

impl Limit {
    /// Applies a [cost factor](Policy::cost_factor). An expensive request takes no extra concurrency slots.
    #[inline]
    pub fn scaled_cost(&self, cost: u64, factor: u32) -> u64 {
        if factor == 1 || self.algorithm == Algorithm::Concurrency {
            return cost;
        }
        cost.saturating_mul(factor.into()).min(MAX_COUNT)
    }
}
