//! Finds policies with so many patterns that ordinary requests would exhaust their [`MatchBudget`].

use alloc::{format, string::String, sync::Arc, vec::Vec};

use super::{Condition, MatchBudget, Policy, PolicySet};

fn steps_of(conditions: &[Condition]) -> u64 {
    conditions.iter().map(|condition| condition.patterns.short_value_steps()).sum()
}

impl Policy {
    /// An estimate of the most steps that a request with short values takes under this policy.
    fn short_value_steps(&self) -> u64 {
        let costs: u64 = self.costs.iter().map(|rule| steps_of(&rule.matches)).sum();
        let overrides: Vec<_> = self.overrides.iter().map(|one| steps_of(&one.matches)).collect();
        let index = self.overrides.index.as_ref();
        steps_of(&self.matches) + costs + index.map_or(0, |index| index.largest_sum(&overrides))
    }
}

impl PolicySet {
    /// Returns the most expensive policy and an error message, if requests with short values could spend more than half
    /// of their budget. The other half is left for longer values, and for the second version in a canary.
    pub fn excessive_matching(&self) -> Option<(&Arc<Policy>, String)> {
        [(false, MatchBudget::ENFORCED), (true, MatchBudget::SHADOW)].into_iter().find_map(|(shadow, budget)| {
            let steps = |policy: &Arc<Policy>| if policy.shadow == shadow { policy.short_value_steps() } else { 0 };
            let steps: Vec<_> = self.policies.iter().map(steps).collect();
            let (total, allowed) = (self.index.largest_sum(&steps), budget.steps() / 2);
            let (policy, _) = self.policies.iter().zip(steps).max_by_key(|(_, steps)| *steps)?;
            (total > allowed).then(|| {
                let message = format!(
                    "matching one request could take {total} steps, where {allowed} are allowed, and this policy takes \
                     the most: put addresses, whole values and \"**text**\" patterns into a few long lists, or give \
                     other patterns distinct prefixes"
                );
                (policy, message)
            })
        })
    }
}
