//! Units: a limit with `unit = "tokens"` is charged the tokens of a request, and not its cost.

use alloc::{boxed::Box, collections::BTreeSet, format, string::String, sync::Arc, vec::Vec};

use super::{Limit, Policy, PolicySet, error::QuotedText, suggest::choices};

/// The maximum number of units that an error lists.
const MAX_LISTED: usize = 8;

/// A request's costs by unit name. Names are unique.
pub type Costs<'a> = [(&'a str, u64)];

/// A request has a cost in a unit that no limit uses.
#[derive(Debug, thiserror::Error)]
#[error("no limit has the unit {}: {remedy}", QuotedText(.unit))]
pub struct UnknownUnit {
    unit: String,
    remedy: String,
}

/// The cost in a unit, if the request names it.
pub fn cost_in(costs: &Costs<'_>, unit: &str) -> Option<u64> {
    costs.iter().find(|(name, _)| *name == unit).map(|(_, cost)| *cost)
}

impl Limit {
    /// Returns the amount to charge: the cost in this limit's unit (0 if omitted), or `cost` if it has no unit.
    pub fn cost_of(&self, cost: u64, costs: &Costs<'_>) -> u64 {
        self.unit.as_deref().map_or(cost, |unit| cost_in(costs, unit).unwrap_or(0))
    }
}

impl PolicySet {
    /// Whether any limit has a unit.
    pub fn has_units(&self) -> bool {
        !self.units.is_empty()
    }

    /// Fails unless some limit has this unit. That limit need not apply to the request, since a gateway sends the same
    /// costs whatever the tier or the canary's cohort is.
    pub fn check_unit(&self, unit: &str) -> Result<(), UnknownUnit> {
        if self.units.contains(unit) {
            return Ok(());
        }
        let known: Vec<&str> = self.units.iter().take(MAX_LISTED).map(|known| &**known).collect();
        let shown = QuotedText(unit);
        let remedy = if known.is_empty() {
            format!("leave it out, or write unit = {shown} in a limit")
        } else {
            choices(unit, &known)
        };
        Err(UnknownUnit { unit: unit.into(), remedy })
    }
}

/// The units of all limits.
pub(super) fn of(policies: &[Arc<Policy>]) -> BTreeSet<Box<str>> {
    let limits = policies.iter().flat_map(|policy| &policy.limits);
    limits.filter_map(|limit| limit.unit.clone()).collect()
}
