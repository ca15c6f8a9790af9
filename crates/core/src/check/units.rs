//! Per-unit costs: resolves each limit's cost and its slot in [`Amounts`].

use alloc::{
    string::{String, ToString},
    vec::Vec,
};

use super::{CheckLimits, PlanError, Reservation, plan::PlannedLimit, request::MAX_UNLIMITED_COST};
use crate::{
    amount::{Amounts, MAX_COUNT, MAX_UNITS},
    policy::{Algorithm, Costs, Limit, PolicySet, cost_in},
};

impl CheckLimits {
    /// Gives each limit with a unit its cost, and rejects costs that cannot be metered.
    #[inline]
    pub(super) fn with_costs(
        mut self,
        policies: &PolicySet,
        costs: &Costs<'_>,
    ) -> Result<Self, PlanError> {
        if policies.has_units() || !costs.is_empty() {
            self.set_costs(policies, costs)?;
        }

        self.planned.iter().try_for_each(|plan| check_cost(plan, plan.cost))?;
        Ok(self)
    }

    fn set_costs(&mut self, policies: &PolicySet, costs: &Costs<'_>) -> Result<(), PlanError> {
        costs.iter().try_for_each(|(unit, _)| check_unit(policies, unit))?;
        let mut with_unit = 0;
        for plan in &mut self.planned {
            plan.cost = plan.limit().cost_of(plan.cost, costs);
            with_unit += usize::from(plan.limit().unit.is_some());
        }
        while with_unit > MAX_UNITS && units_of(&self.planned).len() > MAX_UNITS {
            // A shadow limit must never fail a check.
            let may_go = |plan: &PlannedLimit| !plan.is_enforced() && plan.limit().unit.is_some();
            let last = self.planned.iter().rposition(may_go).ok_or(PlanError::TooManyUnits)?;
            self.planned.remove(last);
            with_unit -= 1;
        }
        Ok(())
    }
}

#[inline]
fn check_cost(plan: &PlannedLimit, cost: u64) -> Result<(), PlanError> {
    if cost > MAX_UNLIMITED_COST && !plan.limit().is_capped() && !plan.policy.shadow {
        return Err(PlanError::CostTooLarge { limit: plan.limit().name.clone() });
    }
    Ok(())
}

fn check_unit(policies: &PolicySet, unit: &str) -> Result<(), PlanError> {
    policies.check_unit(unit).map_err(|error| PlanError::WrongCosts(error.to_string().into()))
}

/// The units of a request's limits, in the order of their slots.
pub(crate) fn units_of(planned: &[PlannedLimit]) -> Vec<String> {
    let units = planned.iter().filter_map(|plan| plan.limit().unit.as_deref());
    let mut units: Vec<_> = units.map(String::from).collect();
    units.sort_unstable();
    units.dedup();
    units
}

/// Returns the 1-based position of the limit's unit in `units`, or 0 if it is not listed.
pub(crate) fn slot_of(units: &[String], limit: &Limit) -> usize {
    let position = units.iter().position(|unit| Some(unit.as_str()) == limit.unit.as_deref());
    position.map_or(0, |position| 1 + position)
}

impl PlannedLimit {
    /// How far a client without permission to report usage may exceed its estimate, if this limit bounds that.
    fn max_excess(&self) -> Option<u64> {
        let limit = self.base_limit();
        let can_deny = !self.policy.shadow && limit.is_capped();
        (can_deny && limit.algorithm != Algorithm::Concurrency).then(|| limit.max_per_window())
    }
}

impl Reservation {
    /// Returns the reserved amounts: the largest charge in each slot.
    pub fn reserved(&self) -> Amounts {
        Amounts::from_fn(|slot| {
            let charges = self.charged.iter().filter(|charge| charge.slot == slot);
            charges.map(|charge| charge.cost).max().unwrap_or(0).min(MAX_COUNT)
        })
    }

    /// Returns the amounts that the client asked to reserve, whether or not the store holds them.
    pub fn estimate(&self) -> Amounts {
        self.reserved().max(self.unheld.unwrap_or_default())
    }

    /// Returns the usage that a settlement declares through `actual` and `costs`.
    ///
    /// An omitted unit defaults to its estimate, so that a request limit keeps its charge of 1. A partial
    /// settlement leaves omitted units unchanged, and an `actual` of 0 without `costs` is a cancellation.
    ///
    /// # Errors
    ///
    /// Fails if `costs` names an unknown unit, or if usage without a cap is too large to meter.
    pub fn usage_of(
        &self,
        policies: &PolicySet,
        actual: Option<u64>,
        costs: &Costs<'_>,
        is_final: bool,
    ) -> Result<Amounts, PlanError> {
        let is_reserved = |name: &str| self.units.iter().any(|unit| unit == name);
        let mut foreign = costs.iter().filter(|(unit, _)| !is_reserved(unit));
        foreign.try_for_each(|(unit, _)| check_unit(policies, unit))?;
        let keeps_rest = is_final && !(actual == Some(0) && costs.is_empty());
        let estimate = self.estimate();
        let usage = Amounts::from_fn(|slot| match slot.checked_sub(1) {
            None => actual.unwrap_or(estimate.get(0)),
            Some(index) => {
                let stated = self.units.get(index).and_then(|unit| cost_in(costs, unit));
                stated.unwrap_or(if keeps_rest { estimate.get(slot) } else { 0 })
            }
        });

        if usage.0.iter().any(|amount| *amount > MAX_UNLIMITED_COST) {
            for plan in PlannedLimit::of_reservation(policies, self) {
                check_cost(&plan, usage.get(self.slot_of(plan.key)))?;
            }
        }
        Ok(usage)
    }

    /// Returns how much of `used` counts for a client without permission to report usage.
    ///
    /// Such a client may exceed its estimate by one window of a limit: enough to exhaust it, but not to run up many windows
    /// of debt. A unit without a billed limit is capped by its smallest limit. Any other counts in full, and needs
    /// [`caps_debt`](Self::caps_debt) to protect its unbilled limits.
    ///
    /// # Errors
    ///
    /// Returns the slot and its largest amount if that of a billed limit is exceeded, since a bill is never capped.
    pub fn bound_usage(
        &self,
        policies: &PolicySet,
        mut used: Amounts,
    ) -> Result<Amounts, (usize, u64)> {
        let estimate = self.estimate();
        if used.min(estimate) == used {
            return Ok(used);
        }

        let planned = PlannedLimit::of_reservation(policies, self);
        for (slot, amount) in used.0.iter_mut().enumerate() {
            let limits = planned.iter().filter(|plan| self.slot_of(plan.key) == slot);
            let is_billed = limits.clone().any(|plan| plan.limit().billed);
            let bounding = limits.filter(|plan| plan.limit().billed == is_billed);
            let Some(excess) = bounding.filter_map(PlannedLimit::max_excess).min() else {
                continue;
            };

            // What is settled already can always be repeated.
            let max = estimate.get(slot).saturating_add(excess).max(self.settled.get(slot));
            if is_billed && *amount > max {
                return Err((slot, max));
            }
            *amount = max.min(*amount);
        }
        Ok(used)
    }

    /// The most usage that the settlement in progress charges to a limit.
    pub(crate) fn max_charge(&self, plan: &PlannedLimit) -> u64 {
        let excess = plan.max_excess().filter(|_| self.caps_debt && !plan.limit().billed);
        excess.map_or(u64::MAX, |excess| {
            self.estimate().get(self.slot_of(plan.key)).saturating_add(excess)
        })
    }

    /// Amounts of this reservation, by the names of its units.
    pub fn by_unit(&self, amounts: Amounts) -> Vec<(String, u64)> {
        self.units.iter().cloned().zip(amounts.0.into_iter().skip(1)).collect()
    }
}
