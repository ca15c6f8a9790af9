//! Rejects combinations of policies and traffic that a run would measure incorrectly.

use std::collections::BTreeMap;

use tidegate_core::{
    ids::Key,
    policy::{Limit, Policy, PolicySet, Until},
    time::ClusterTime,
};

use crate::{
    scenario::ScenarioLoad,
    workload::{applicable_limits, borrowed},
};

/// Checks every caller of every load. Returns the keys that they are counted under, or the first error.
pub(crate) fn check_loads(
    loads: &[ScenarioLoad],
    policies: &PolicySet,
) -> Result<Vec<Key>, String> {
    let mut keys = Vec::new();
    let mut quotas = BTreeMap::new();
    for (number, load) in (1..).zip(loads).filter(|(_, load)| load.prior_usage_of.is_none()) {
        for caller in 0..load.callers.count() {
            let attributes = load.attributes_of(caller);
            let attributes = borrowed(&attributes);
            let limits = applicable_limits(policies, &attributes, &load.costs)
                .map_err(|error| format!("load {number}: {error}"))?;

            for (key, policy, limit) in limits {
                let error =
                    |message| format!("load {number}: {}/{} {message}", policy.name, limit.name);
                check_limit(load, policy, limit).map_err(error)?;

                // Over-admission is only defined for a counter with a single quota and window.
                let quota = (limit.quantity, policy.anchor_of(limit, &attributes));
                if *quotas.entry(key).or_insert(quota) != quota {
                    let message = "has different quotas or anchors for the same caller, which cannot be simulated; give each tier, override and anchor its own callers";
                    return Err(error(message.to_owned()));
                }
                keys.push(key);
            }
        }
    }
    Ok(keys)
}

/// A run resolves each caller's limits once, so a reload must not add or lift any.
pub(super) fn check_reload(
    loads: &[ScenarioLoad],
    old: &PolicySet,
    new: &PolicySet,
) -> Result<(), String> {
    if check_loads(loads, old)? != check_loads(loads, new)? {
        return Err(
            "reload: a change to or from \"unlimited\" cannot be simulated; use a large quota"
                .to_owned(),
        );
    }
    Ok(())
}

fn check_limit(load: &ScenarioLoad, policy: &Policy, limit: &Limit) -> Result<(), String> {
    if let Some(unit) = &limit.unit
        && load.costs.request(1).1.iter().all(|(name, _)| **name != **unit)
    {
        return Err(format!(
            "has the unit \"{unit}\", which this load never charges; add `unit = \"{unit}\"` if its `cost` is in that unit, or `costs = {{ {unit} = 100 }}`"
        ));
    }

    let reserves = load.reserve > 0.0
        || load.leases.is_some()
        || load.streams.is_some_and(|streams| streams.reserve.is_some());
    if reserves && policy.reserve_max.is_some() {
        return Err("has `reserve_max`, which cannot be simulated; remove it, or the load's `reserve` or `leases`".to_owned());
    }
    Ok(())
}

/// Quotas are resolved once, at `date`, so no override may expire between then and `end`.
pub(super) fn check_overrides(
    policies: &PolicySet,
    date: ClusterTime,
    end: ClusterTime,
) -> Result<(), String> {
    for policy in &policies.policies {
        for until in policy.overrides.iter().map(|entry| entry.until) {
            let expiry = ClusterTime(u64::from(until.0) * 1_000_000);
            if until != Until::NEVER && date < expiry && expiry <= end {
                return Err(format!(
                    "policy \"{}\": an override expires at {until}, before the run ends, which cannot be simulated; remove its `until`, or set another `date`",
                    policy.name
                ));
            }
        }
    }
    Ok(())
}
