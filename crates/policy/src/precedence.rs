//! The precedence rule, applied per limit: any block, then run-time overrides, file overrides, the database row, the
//! tier and the default.

use alloc::vec::Vec;

use super::{Adjustment, Adjustments, Attributes, MatchBudget, Policy, QuotaSource, Tier};

/// Everything that may set a request's quotas under one policy.
pub(super) struct QuotaSources<'a> {
    policy: &'a Policy,
    /// The matching overrides, in order of precedence.
    overrides: Vec<(&'a Adjustments, QuotaSource<'a>)>,
    row: Option<&'a Adjustments>,
    pub(super) tier: Option<&'a Tier>,
    /// Whether the tier comes from a run-time override or a row, rather than from the request.
    is_tier_assigned: bool,
}

impl<'a> QuotaSources<'a> {
    /// Returns the index of the limit that applies in place of the one at `index`, or `None` if the request is
    /// unlimited, along with the source of its quota.
    #[inline]
    pub(super) fn resolve(&self, index: usize) -> (Option<usize>, QuotaSource<'a>) {
        let row = self.row.map(|row| (row, QuotaSource::Row));
        // A tier's quota of 0 is not a block: it leaves a feature out of a plan, and an override may grant it.
        let tier = || {
            self.tier.and_then(|tier| Some((tier.quotas.of(index)?, QuotaSource::Tier(&tier.name))))
        };
        let sources = self.overrides.iter().copied().chain(row);
        let changes = sources.filter_map(|(quotas, source)| Some((quotas.of(index)?, source)));
        // Among equal keys, the first wins.
        match changes.min_by_key(|(change, _)| !self.policy.is_block(*change)).or_else(tier) {
            None => (Some(index), QuotaSource::Limit),
            Some((Adjustment::Quota(adjusted), source)) => (Some(adjusted as usize), source),
            Some((Adjustment::Unlimited, source)) => (None, source),
        }
    }

    /// Whether the quota of the limit at `index` takes precedence over one that the request supplies.
    pub(super) fn outranks_request(&self, index: usize) -> bool {
        let (applied, source) = self.resolve(index);
        self.is_tier_assigned
            || !matches!(source, QuotaSource::Limit | QuotaSource::Tier(_))
            || applied.is_some_and(|applied| self.policy.limit(applied).quota == 0)
    }
}

impl Policy {
    /// Finds the sources of a request's quotas. Unreliable once the budget is spent.
    #[inline]
    pub(super) fn quota_sources(
        &self,
        attributes: &Attributes<'_>,
        budget: &mut MatchBudget,
    ) -> QuotaSources<'_> {
        let mut overrides = Vec::new();
        let mut assigned = None;
        for (entry, terms) in self.runtime_matches(attributes, budget) {
            overrides.push((&terms.quotas, QuotaSource::Runtime(entry)));
            assigned = assigned.or(terms.tier);
        }
        if !self.overrides.is_empty() {
            for (index, entry) in self.overrides.matching(attributes, budget) {
                overrides.push((&entry.quotas, QuotaSource::Override(index + 1)));
            }
        }

        let row = self.row_terms(attributes);
        let assigned = assigned.or_else(|| row?.tier);
        QuotaSources {
            policy: self,
            overrides,
            row: row.map(|row| &row.quotas),
            tier: assigned.map(|index| &self.tiers[index]).or_else(|| self.tier(attributes)),
            is_tier_assigned: assigned.is_some(),
        }
    }

    /// Returns the tier in force: a run-time override's, else the row's, else the request's if the policy defines it.
    pub fn applied_tier(&self, attributes: &Attributes<'_>) -> Option<&Tier> {
        self.quota_sources(attributes, &mut MatchBudget::unlimited()).tier
    }

    pub(super) fn is_block(&self, change: Adjustment) -> bool {
        matches!(change, Adjustment::Quota(index) if self.limit(index as usize).quota == 0)
    }
}
