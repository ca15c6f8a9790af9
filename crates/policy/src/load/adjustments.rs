//! Validates tiers and overrides: other quotas for some callers.

use alloc::{collections::BTreeSet, format, vec::Vec};

use hashbrown::HashMap;
use toml::{Spanned, Value};

use super::{
    Text,
    conditions::ConditionCompiler,
    diagnostics::{Errors, Invalid, invalid},
    tables::{MAX_OVERRIDES, MAX_TIERS, Map, OverrideTable, PolicyTable, TierTable},
    values,
};
use crate::{
    AdjustedLimit, Adjustment, Adjustments, Limit, MAX_QUOTA, OnStoreFailure, Override, Overrides,
    Policy, QuotaError, Tier, Until,
    suggest::{choices, unknown_value},
};

/// Adds tiers and overrides to a policy that already has its limits.
pub(super) fn apply(
    table: &PolicyTable,
    policy: &mut Policy,
    conditions: &mut ConditionCompiler<'_>,
    errors: &mut Errors,
) {
    let mut builder = Builder { policy, positions: HashMap::new() };
    if let Some(tiers) = &table.tier {
        builder.add_tiers(tiers, errors);
    }

    let tables = errors.at_most(MAX_OVERRIDES, &table.r#override);
    let overrides = tables.iter().map(|table| builder.build_override(table, conditions, errors));
    builder.policy.definition.overrides = Overrides::new(overrides.collect());
}

/// Builds each adjusted limit once, however many overrides have the same quota.
struct Builder<'a> {
    policy: &'a mut Policy,
    /// The positions of adjusted limits, by tier, limit, quota and burst.
    positions: HashMap<(&'a str, usize, u64, Option<u64>), u32>,
}

impl<'a> Builder<'a> {
    fn add_tiers(&mut self, tiers: &'a Map<TierTable>, errors: &mut Errors) {
        if tiers.get_ref().len() > MAX_TIERS {
            return errors.push(invalid(tiers, format!("has more than {MAX_TIERS} tiers")));
        }
        // The map is sorted by name, as the binary search for a tier requires.
        for (name, table) in tiers.get_ref().iter() {
            let name = name.get_ref().as_str();
            let quotas = match &table.get_ref().quota {
                Some(table) => Adjustments::new(self.quotas(table, name, errors)),
                // An empty tier only keeps its name from being reported as unknown.
                None => Adjustments::default(),
            };
            let names = table.get_ref().overage.iter().flat_map(Spanned::get_ref);
            let overage: BTreeSet<_> =
                names.filter_map(|name| errors.check(self.overage_index(name, &quotas))).collect();
            let overage = overage.into_iter().collect();
            let mode = table.get_ref().on_store_failure.as_ref();
            let on_store_failure =
                mode.and_then(|text| errors.check(failure_mode(self.policy, text)));
            self.policy.has_failure_tiers |= on_store_failure.is_some();
            self.policy.definition.tiers.push(Tier {
                name: name.into(),
                quotas,
                overage,
                on_store_failure,
            });
        }
    }

    /// The position of a limit that the callers of a tier with these quotas may exceed.
    fn overage_index(&self, name: &Text, quotas: &Adjustments) -> Result<usize, Invalid> {
        let index = self.limit_index(name)?;
        let limit = &self.policy.limits[index];
        let problem = if limit.is_strict() {
            "is strict, so it never exceeds its quota: remove `consistency` from it, or remove it from `overage`"
        } else if !limit.can_exceed_quota() {
            "cannot count beyond its quota: make it a fixed-window or sliding-window limit, or remove it from `overage`"
        } else if quotas.of(index) == Some(Adjustment::Unlimited) {
            "is unlimited in this tier: set its quota to the included units, or remove it from `overage`"
        } else {
            return Ok(index);
        };
        Err(invalid(name, format!("limit \"{}\" {problem}", limit.name)))
    }

    fn build_override(
        &mut self,
        spanned: &Spanned<OverrideTable>,
        conditions: &mut ConditionCompiler<'_>,
        errors: &mut Errors,
    ) -> Override {
        let table = spanned.get_ref();
        let matches = conditions.compile(&table.r#match, errors);
        if table.quota.is_none() && table.burst.as_ref().is_none_or(|all| all.get_ref().is_empty())
        {
            errors.push(invalid(
                spanned,
                "changes nothing: write quota = { hourly = 50_000 }, or a `burst`",
            ));
        }
        let mut changes =
            table.quota.as_ref().map_or_else(Vec::new, |table| self.quotas(table, "", errors));
        for (name, burst) in table.burst.iter().flat_map(|all| all.get_ref().iter()) {
            errors.check(self.set_burst(&mut changes, name, burst));
        }
        let quotas = Adjustments::new(changes);
        let until = table.until.as_ref().and_then(|value| errors.check(until(value)));

        // A caller's bucket is one record, so each request with the smaller size would truncate its usage.
        let mut attributes = matches.iter().map(|condition| &*condition.attribute);
        if let Some(attribute) = attributes.find(|name| matches!(*name, "route" | "method"))
            && let Some(Limit { name, .. }) = self.resized_bucket(&quotas)
        {
            let message = format!(
                "names \"{attribute}\", but limit \"{name}\" is a bucket, which has one size for all requests of a caller: use a separate policy for these requests"
            );
            errors.push(invalid(&table.r#match, message));
        }
        Override { matches, quotas, until: until.unwrap_or(Until::NEVER) }
    }

    fn resized_bucket(&self, quotas: &Adjustments) -> Option<&Limit> {
        (0..self.policy.limits.len()).find_map(|index| {
            let Adjustment::Quota(position) = quotas.of(index)? else { return None };
            let limit = self.policy.limit(position as usize);
            (limit.bucket().is_some() && limit.quota > 0).then_some(limit)
        })
    }

    fn quotas(
        &mut self,
        table: &Map<Value>,
        tier: &'a str,
        errors: &mut Errors,
    ) -> Vec<(u8, Adjustment)> {
        if table.get_ref().is_empty() {
            errors.push(invalid(table, "is empty: write quota = { hourly = 50_000 }"));
        }
        let changes = table.get_ref().iter().filter_map(|(name, value)| {
            let index = errors.check(self.limit_index(name))?;
            Some((index as u8, errors.check(self.adjustment(value, index, tier))?))
        });
        changes.collect()
    }

    fn set_burst(
        &mut self,
        changes: &mut Vec<(u8, Adjustment)>,
        name: &Text,
        burst: &Spanned<u64>,
    ) -> Result<(), Invalid> {
        let index = self.limit_index(name)?;
        let changed = changes.iter().position(|(other, _)| usize::from(*other) == index);
        let limit = match changed.map(|at| changes.remove(at).1) {
            None => Some(self.policy.limit(index)),
            Some(Adjustment::Quota(position)) => Some(self.policy.limit(position as usize)),
            Some(Adjustment::Unlimited) => None,
        };
        let Some(limit) = limit.filter(|limit| limit.bucket().is_some() && limit.quota > 0) else {
            return Err(invalid(
                name,
                "has no burst: it must be a bucket, and neither blocked nor unlimited",
            ));
        };
        let adjusted = self.add_limit("", index, limit.quota, Some(values::quota(burst)?));
        changes.push((index as u8, adjusted.map_err(|error| invalid(burst, error))?));
        Ok(())
    }

    fn limit_index(&self, name: &Text) -> Result<usize, Invalid> {
        let names = self.policy.limits.iter().map(|limit| &*limit.name);
        names.clone().position(|known| known == name.get_ref()).ok_or_else(|| {
            let known = choices(name.get_ref(), &names.collect::<Vec<_>>());
            invalid(name, format!("is not a limit in this policy; {known}"))
        })
    }

    fn adjustment(
        &mut self,
        value: &Spanned<Value>,
        index: usize,
        tier: &'a str,
    ) -> Result<Adjustment, Invalid> {
        let quota = match value.get_ref() {
            Value::String(text) if text == "unlimited" => return Ok(Adjustment::Unlimited),
            Value::String(text) => return Err(invalid(value, unknown_value(text, &["unlimited"]))),
            other => other.as_integer().and_then(|number| u64::try_from(number).ok()),
        };
        let Some(quota @ ..=MAX_QUOTA) = quota else {
            return Err(invalid(value, format!("must be a whole number from 0 to {MAX_QUOTA}")));
        };
        self.add_limit(tier, index, quota, None).map_err(|error| invalid(value, error))
    }

    fn add_limit(
        &mut self,
        tier: &'a str,
        index: usize,
        quota: u64,
        burst: Option<u64>,
    ) -> Result<Adjustment, QuotaError> {
        if let Some(position) = self.positions.get(&(tier, index, quota, burst)) {
            return Ok(Adjustment::Quota(*position));
        }

        let (limits, adjusted) = (&self.policy.definition.limits, &mut self.policy.adjusted);
        let limit = limits[index].with_quota_and_burst(quota, burst)?;
        let position = (limits.len() + adjusted.len()) as u32;
        adjusted.push(AdjustedLimit { limit, tier: tier.into() });
        self.positions.insert((tier, index, quota, burst), position);
        Ok(Adjustment::Quota(position))
    }
}

/// Reads an `on_store_failure` for the limits of `policy`.
pub(super) fn failure_mode(policy: &Policy, text: &Text) -> Result<OnStoreFailure, Invalid> {
    let mode = values::on_store_failure(Some(text))?;
    match policy.limits.iter().find(|limit| limit.is_strict()) {
        Some(Limit { name, .. }) if mode == OnStoreFailure::Open => {
            let message = format!(
                "must not be \"open\": limit \"{name}\" is strict, and could be exceeded without the store; write \"closed\""
            );
            Err(invalid(text, message))
        }
        _ => Ok(mode),
    }
}

fn until(value: &Spanned<Value>) -> Result<Until, Invalid> {
    let Value::String(text) = value.get_ref() else {
        return Err(invalid(value, "must be a time in quotes, such as \"2027-03-01T00:00:00Z\""));
    };
    text.parse().map_err(|error| invalid(value, error))
}
