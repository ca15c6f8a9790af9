//! The fingerprint of a policy set. Equivalent policies have the same one regardless of formatting.

use alloc::{boxed::Box, collections::BTreeSet, format, sync::Arc};

use super::{
    Adjustment, Adjustments, Condition, Descriptors, Limit, Policy, PolicyDefinition, Until,
};
use tidegate_model::ids::{CallerHasher, Secret};

/// Hashes everything that affects decisions into 16 hex digits.
///
/// Lists are length-prefixed to keep the input unambiguous.
pub(super) fn of(
    policies: &[Arc<Policy>],
    descriptors: &Descriptors,
    discards: &BTreeSet<Box<str>>,
) -> Box<str> {
    let start = CallerHasher::new(&Secret([0; 16]));
    let mut hash = policies.iter().fold(start.count(policies.len()), policy);
    if !descriptors.is_empty() {
        hash = hash.number(descriptors.fingerprint());
    }
    hash = discards.iter().fold(hash, |hash, name| hash.part("discard").part(name));
    format!("{:016x}", hash.finish().0[0]).into()
}

fn policy(hash: CallerHasher, policy: &Arc<Policy>) -> CallerHasher {
    // Rows and run-time overrides are left out: nodes read them at different times, which would look like drift.
    let Policy { definition, parameters, ipv6_prefix, .. } = &**policy;
    let PolicyDefinition {
        name,
        id,
        matches,
        key,
        key_prefix,
        labels,
        costs,
        on_store_failure,
        shadow,
        max_reserve,
        cost_after_response,
        request_limits,
        limits,
        tiers,
        overrides,
    } = definition;
    let mut hash = hash.part(name).part(on_store_failure.as_str());
    hash = hash.part(if *shadow { "shadow" } else { "enforced" }).number(u64::from(*ipv6_prefix));
    hash = hash.number((*request_limits).into()).number(max_reserve.map_or(0, u64::from));
    if *cost_after_response {
        hash = hash.part("cost_after_response");
    }
    if id != name {
        hash = hash.part("id").part(id);
    }
    hash = labels.iter().fold(hash, |hash, name| hash.part("label").part(name));
    hash = parameters.iter().fold(hash, |hash, one| hash.part("parameter").part(&one.name));
    for rule in costs {
        hash = conditions(hash.part("cost"), &rule.matches).number(rule.amount.into());
    }
    if let Some(cohort) = policy.cohort() {
        hash = hash.part(if cohort.is_new { "new" } else { "old" }).number(cohort.share.into());
    }
    hash = conditions(hash, matches).part(&format!("{key_prefix}")).count(key.len());
    for attributes in key {
        hash = attributes.iter().fold(hash.count(attributes.len()), |hash, name| hash.part(name));
    }
    hash = limits.iter().fold(hash.count(limits.len()), limit).count(tiers.len());
    // A policy cache stores the hash, so a default must not change it.
    for limit in
        limits.iter().filter(|it| it.billed != policy.bills_by_default(it.algorithm, it.window))
    {
        hash = hash.part("billed").part(&limit.name);
    }
    for tier in tiers {
        hash = quotas(hash.part(&tier.name), policy, &tier.quotas);
        hash = tier.overage.iter().fold(hash, |hash, index| hash.part("overage").count(*index));
        hash = tier.on_store_failure.iter().fold(hash, |hash, mode| hash.part(mode.as_str()));
    }
    hash = hash.count(overrides.iter().len());
    for one in overrides.iter() {
        hash = quotas(conditions(hash, &one.matches), policy, &one.quotas);
        if one.until != Until::NEVER {
            hash = hash.part("until").number(one.until.0.into());
        }
    }
    hash
}

fn conditions(hash: CallerHasher, conditions: &[Condition]) -> CallerHasher {
    conditions.iter().fold(hash.count(conditions.len()), |hash, condition| {
        let Condition { attribute, negated, patterns } = condition;
        let hash = hash.part(attribute).part(if *negated { "not" } else { "in" });
        hash.number(patterns.fingerprint())
    })
}

/// Hashes how a tier or override adjusts each limit.
fn quotas(hash: CallerHasher, policy: &Policy, quotas: &Adjustments) -> CallerHasher {
    (0..policy.limits.len()).fold(hash, |hash, index| match quotas.of(index) {
        None => hash.part(""),
        Some(Adjustment::Unlimited) => hash.part("unlimited"),
        Some(Adjustment::Quota(adjusted)) => {
            let limit = policy.limit(adjusted as usize);
            hash.number(limit.quota).number(limit.capacity())
        }
    })
}

fn limit(hash: CallerHasher, limit: &Limit) -> CallerHasher {
    // The ID follows from the other fields, and the policy hashes `billed` and its tiers' overage.
    let Limit {
        name,
        explicit_id,
        quota,
        unit,
        window,
        anchor,
        algorithm,
        scope,
        consistency,
        wait,
        ban,
        notify,
        billed: _,
        keeps_days,
        free_statuses,
        headers,
        enforcement: _,
        id: _,
    } = limit;
    let mut hash = hash.part(name).number(*quota).part(&window.spec());
    hash = explicit_id.iter().fold(hash, |hash, id| hash.part("id").part(id));
    hash = unit.iter().fold(hash, |hash, unit| hash.part("unit").part(unit));
    if let Some((_, zone)) = window.unit() {
        // Releases may have different rules for the same zone name.
        hash = hash.number(zone.fingerprint());
    }
    if let Some(anchor) = anchor {
        hash = hash.part("anchor").part(anchor);
    }
    if *keeps_days {
        hash = hash.part("days");
    }
    hash = free_statuses.iter().fold(hash, |hash, it| hash.part(&format!("free {it}")));
    if !headers {
        hash = hash.part("no headers");
    }
    if wait.0 > 0 {
        hash = hash.part("wait").number(wait.0);
    }
    hash = ban.iter().fold(hash, |hash, ban| hash.part("ban").part(&ban.spec()));
    hash = notify.iter().fold(hash, |hash, part| hash.part("notify").number((*part).into()));
    hash.part(algorithm.as_str())
        .number(limit.capacity())
        .part(if limit.shapes() { "shaper" } else { "" })
        .part(scope.as_str())
        .part(consistency.as_str())
}
