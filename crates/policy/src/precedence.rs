//! The precedence rule, applied per limit: any block, then run-time overrides, file overrides, the client's rows,
//! the tier and the default. A raise then lifts the result to at least its own quota. The tier's `overage` applies
//! to whichever quota wins, except a block.
//!
//! Each reading of a [folded route](super::folding) is resolved on its own, and the smallest quota applies.

use alloc::vec::Vec;

use super::{
    Adjustment, Adjustments, Attributes, Enforcement, FoldedRoute, Limit, MAX_QUOTA, MatchBudget,
    OnStoreFailure, Policy, QuotaSource, Tier, Until, folding::Reading,
};

/// How many overrides that end one after another a retry time allows for.
const MAX_ENDS: usize = 4;

/// Everything that may set a request's quotas under one policy.
pub(super) struct QuotaSources<'a> {
    policy: &'a Policy,
    /// The matching overrides, in order of precedence.
    overrides: Vec<(&'a Adjustments, QuotaSource<'a>)>,
    /// The quotas of the client's row in the table, and then in the customer directory.
    rows: [Option<&'a Adjustments>; 2],
    pub(super) tier: Option<&'a Tier>,
    /// Whether the tier comes from a run-time override or a row, rather than from the request.
    is_tier_assigned: bool,
    /// When the first of these sources ends.
    first_end: Until,
    /// The sources under each folded reading of the route, if overrides could tell them apart.
    folded: Vec<Self>,
}

const fn is_raise(source: QuotaSource<'_>) -> bool {
    matches!(source, QuotaSource::Runtime(entry) if entry.is_raise)
}

impl<'a> QuotaSources<'a> {
    /// Returns the index of the limit that applies in place of the one at `index`, or `None` if the request is
    /// unlimited, along with the source of its quota.
    #[inline]
    pub(super) fn resolve(&self, index: usize) -> (Option<usize>, QuotaSource<'a>) {
        let as_sent = self.resolve_reading(index);
        if self.folded.is_empty() {
            return as_sent;
        }
        let size = |applied: Option<usize>| {
            let limit = applied.map(|at| self.policy.limit(at));
            limit.map_or((u64::MAX, u64::MAX), |limit| (limit.ceiling(), limit.quota))
        };
        let folded = self.folded.iter().map(|sources| sources.resolve_reading(index));
        folded
            .fold(as_sent, |least, other| if size(other.0) < size(least.0) { other } else { least })
    }

    #[inline]
    fn resolve_reading(&self, index: usize) -> (Option<usize>, QuotaSource<'a>) {
        let (applied, source) = self.resolve_quota(index);
        let Some(at) = applied.filter(|_| self.allows_overage(index)) else {
            return (applied, source);
        };
        // A plan may include no units at all.
        let is_of_plan = matches!(source, QuotaSource::Limit | QuotaSource::Tier(_));
        let is_blocked = self.policy.limit(at).quota == 0 && !is_of_plan;
        let overage = self.policy.variant(at, Enforcement::Overage).filter(|_| !is_blocked);
        (overage.or(applied), source)
    }

    /// Whether the tier lets its callers exceed the limit at `index`.
    #[inline]
    pub(super) fn allows_overage(&self, index: usize) -> bool {
        self.tier.is_some_and(|tier| tier.overage.contains(&index))
    }

    #[inline]
    fn resolve_quota(&self, index: usize) -> (Option<usize>, QuotaSource<'a>) {
        let (applied, source) = self.resolve_without_raises(index);
        let Some(limit) = applied.map(|at| self.policy.limit(at)) else { return (None, source) };
        let is_blocked = limit.quota == 0 && !matches!(source, QuotaSource::Tier(_));
        // A bucket's burst scales with a raise, and may then be smaller than one that an override has set.
        let is_larger =
            |raised: &Limit| raised.quota > limit.quota && raised.capacity() >= limit.capacity();
        match self.raise(index).filter(|_| !is_blocked) {
            Some((raised, source)) if raised.is_none_or(|at| is_larger(self.policy.limit(at))) => {
                (raised, source)
            }
            _ => (applied, source),
        }
    }

    /// The largest raise of the limit at `index`, among those that no newer quota has superseded.
    #[inline]
    fn raise(&self, index: usize) -> Option<(Option<usize>, QuotaSource<'a>)> {
        let changes =
            self.overrides.iter().filter_map(|(quotas, source)| Some((quotas.of(index)?, *source)));
        let raises =
            changes.take_while(|(_, source)| is_raise(*source)).map(
                |(change, source)| match change {
                    Adjustment::Quota(raised) => (Some(raised as usize), source),
                    Adjustment::Unlimited => (None, source),
                },
            );
        raises.max_by_key(|(raised, _)| raised.map_or(u64::MAX, |at| self.policy.limit(at).quota))
    }

    /// The least quota that a raise grants under the limit at `index`: 0 without one, and above every quota if it is
    /// unlimited.
    pub(super) fn least_quota(&self, index: usize) -> u64 {
        self.raise(index)
            .map_or(0, |(raised, _)| raised.map_or(MAX_QUOTA + 1, |at| self.policy.limit(at).quota))
    }

    #[inline]
    fn resolve_without_raises(&self, index: usize) -> (Option<usize>, QuotaSource<'a>) {
        let [of_table, of_directory] = self.rows;
        let of_table = of_table.map(|row| (row, QuotaSource::Row));
        let of_directory = of_directory.map(|row| (row, QuotaSource::Directory));
        // A tier's quota of 0 is not a block: it leaves a feature out of a plan, and an override may grant it.
        let tier = || {
            self.tier.and_then(|tier| Some((tier.quotas.of(index)?, QuotaSource::Tier(&tier.name))))
        };
        let sources = self
            .overrides
            .iter()
            .copied()
            .filter(|(_, source)| !is_raise(*source))
            .chain(of_table)
            .chain(of_directory);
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
        let (applied, source) = self.resolve_without_raises(index);
        self.is_tier_assigned
            || self.resolve(index).0 != self.resolve_reading(index).0
            || self.least_quota(index) > MAX_QUOTA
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
        self.quota_sources_at(attributes, self.overrides.time.now(), budget)
    }

    #[inline]
    fn quota_sources_at(
        &self,
        attributes: &Attributes<'_>,
        now: Until,
        budget: &mut MatchBudget,
    ) -> QuotaSources<'_> {
        let mut sources = self.sources_of_reading(attributes, None, now, budget);
        if self.overrides.select_routes || self.has_runtime_override_on_path() {
            let route = FoldedRoute::within(attributes, budget);
            let may_differ = !route.is_unchanged() || self.overrides.have_folded_patterns;
            for reading in route.readings().filter(|_| may_differ) {
                let folded = self.sources_of_reading(attributes, Some(reading), now, budget);
                sources.first_end = sources.first_end.min(folded.first_end);
                sources.folded.push(folded);
            }
        }
        sources
    }

    #[inline]
    fn sources_of_reading(
        &self,
        attributes: &Attributes<'_>,
        reading: Option<Reading<'_>>,
        now: Until,
        budget: &mut MatchBudget,
    ) -> QuotaSources<'_> {
        let mut overrides = Vec::new();
        let mut assigned = None;
        let mut first_end = Until::NEVER;
        for (entry, terms) in
            self.runtime_matches(attributes, reading.map(|it| it.path), now, budget)
        {
            overrides.push((&terms.quotas, QuotaSource::Runtime(entry)));
            assigned = assigned.or(terms.tier);
            first_end = first_end.min(entry.until);
        }
        if !self.overrides.is_empty() {
            for (index, entry) in self.overrides.matching(attributes, reading, now, budget) {
                overrides.push((&entry.quotas, QuotaSource::Override(index + 1)));
                first_end = first_end.min(entry.until);
            }
        }

        let (row, row_end) = self.row_terms(attributes, now).unzip();
        let assigned = assigned.or_else(|| row?.tier);
        QuotaSources {
            policy: self,
            overrides,
            rows: [row.map(|row| &row.quotas), self.contract(attributes)],
            tier: assigned.map(|index| &self.tiers[index]).or_else(|| self.tier(attributes)),
            is_tier_assigned: assigned.is_some(),
            first_end: row_end.map_or(first_end, |end| end.min(first_end)),
            folded: Vec::new(),
        }
    }

    /// The next times at which one of a request's overrides ends, each with the version of `limit` that applies from
    /// then on. `None` means unlimited.
    pub fn upcoming_limits(
        &self,
        attributes: &Attributes<'_>,
        limit: &Limit,
    ) -> Vec<(Until, Option<&Limit>)> {
        let has_overrides =
            self.runtime.is_some() || self.rows.is_some() || !self.overrides.is_empty();
        let Some(index) = self.limits.iter().position(|own| has_overrides && own.id == limit.id)
        else {
            return Vec::new();
        };
        let budget = &mut MatchBudget::unlimited();
        let mut end = self.quota_sources(attributes, budget).first_end;
        let mut upcoming = Vec::new();
        while end != Until::NEVER && upcoming.len() < MAX_ENDS {
            let sources = self.quota_sources_at(attributes, end, budget);
            upcoming.push((end, sources.resolve(index).0.map(|at| self.limit(at))));
            end = sources.first_end;
        }
        upcoming
    }

    /// Returns the tier in force: a run-time override's, else the row's, else the request's if the policy defines it.
    pub fn applied_tier(&self, attributes: &Attributes<'_>) -> Option<&Tier> {
        self.quota_sources(attributes, &mut MatchBudget::unlimited()).tier
    }

    /// How a request is decided while the store is unavailable: as its tier says, or else as the policy does.
    #[inline]
    pub fn on_store_failure_for(&self, attributes: &Attributes<'_>) -> OnStoreFailure {
        let of_tier = || self.applied_tier(attributes)?.on_store_failure;
        self.has_failure_tiers.then(of_tier).flatten().unwrap_or(self.on_store_failure)
    }

    pub(super) fn is_block(&self, change: Adjustment) -> bool {
        matches!(change, Adjustment::Quota(index) if self.limit(index as usize).quota == 0)
    }
}
