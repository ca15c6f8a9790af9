//! The limits and keys that a request is counted under.

use tidegate_core::{
    check::{CheckLimits, CheckOptions, CheckSubject, PlanError},
    ids::{Key, Secret},
    policy::{Attributes, Limit, Policy, PolicySet},
};

use super::LoadCosts;

/// A fixed cluster secret, which keeps fingerprints reproducible.
pub(crate) const SECRET: Secret = Secret(*b"tidegate-sim-key");

/// The limits in a node's decision on a request, in order. Fails if a node would reject the request.
pub(crate) fn applicable_limits<'a>(
    policies: &'a PolicySet,
    attributes: &'a Attributes<'a>,
    costs: &LoadCosts,
) -> Result<Vec<(Key, &'a Policy, &'a Limit)>, PlanError> {
    let (cost, costs) = costs.request(1);
    let options = CheckOptions { costs: &costs, ..CheckOptions::default() };
    let plan =
        CheckLimits::find(policies, &SECRET, &[CheckSubject { attributes, cost }], &options)?;

    let mut limits = Vec::new();
    for policy in policies.matching(attributes) {
        for limit in policy.limits_for(attributes).map(|index| policy.limit(index)) {
            // A node skips the shadow limits that do not fit in the check.
            let key = plan.keys().find(|key| key.limit == limit.id);
            limits.extend(key.map(|key| (*key, &**policy, limit)));
        }
    }
    Ok(limits)
}
