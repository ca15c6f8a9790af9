//! The precedence rule, applied per limit: any block, then run-time overrides, file overrides, the client's row,
//! the customer's contract, the tier and the default. A raise then lifts the result to at least its own quota. The tier's `overage` applies
//! to whichever quota wins, except a block.
//!
//! Each reading of a [folded route](super::folding) is resolved on its own, and the smallest quota applies.

use alloc::{borrow::Cow, vec::Vec};

use super::{
    Adjustment, Adjustments, AppliedLimit, Attributes, Enforcement, FoldedRoute, Limit, MAX_QUOTA,
    MatchBudget, OnStoreFailure, Policy, QuotaSource, Tier, Until,
    contract::{Contract, Contracts},
    folding::Reading,
};

/// How many overrides that end one after another a retry time allows for.
const MAX_ENDS: usize = 4;

/// Everything that may set a request's quotas under one policy.
pub(super) struct QuotaSources<'a> {
    policy: &'a Policy,
    /// The matching overrides, in order of precedence.
    overrides: Vec<(&'a Adjustments, QuotaSource<'a>)>,
    /// The quotas of the client's row in the table.
    row: Option<&'a Adjustments>,
    contracts: Contracts,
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

/// The limit that applies to a request, or `None` if it is unlimited, and the source of its quota.
type Resolution<'a> = (Option<AppliedLimit>, QuotaSource<'a>);

/// How `quotas` change the limit at `index`, if they do.
#[inline]
fn change_by<'a>(
    quotas: &Adjustments,
    index: usize,
    source: QuotaSource<'a>,
) -> Option<Resolution<'a>> {
    Some(match quotas.of(index)? {
        Adjustment::Quota(adjusted) => (Some((adjusted as usize).into()), source),
        Adjustment::Unlimited => (None, source),
    })
}

impl<'a> QuotaSources<'a> {
    /// Resolves the limit at `index`.
    #[inline]
    pub(super) fn resolve(&self, index: usize) -> Resolution<'a> {
        let as_sent = self.resolve_reading(index);
        if self.folded.is_empty() {
            return as_sent;
        }
        let size = |applied: Option<AppliedLimit>| {
            let limit = applied.map(|applied| self.policy.applied(applied));
            limit.map_or((u64::MAX, u64::MAX), |limit| (limit.ceiling(), limit.quota))
        };
        let folded = self.folded.iter().map(|sources| sources.resolve_reading(index));
        folded
            .fold(as_sent, |least, other| if size(other.0) < size(least.0) { other } else { least })
    }

    #[inline]
    fn resolve_reading(&self, index: usize) -> Resolution<'a> {
        let (applied, source) = self.resolve_quota(index);
        // A plan may include no units at all.
        let is_of_plan = matches!(source, QuotaSource::Limit | QuotaSource::Tier(_));
        let Some(capped) = applied
            .filter(|_| self.allows_overage(index) && (is_of_plan || !self.is_zero(applied)))
        else {
            return (applied, source);
        };

        let enforcement = Enforcement::Overage;
        let overage = match capped.contract {
            Some(contract) => Some(AppliedLimit {
                contract: Some(Contract { enforcement, ..contract }),
                ..capped
            }),
            None => self.policy.variant(capped.index, enforcement).map(AppliedLimit::from),
        };
        (overage.or(applied), source)
    }

    #[inline]
    fn is_zero(&self, applied: Option<AppliedLimit>) -> bool {
        applied.is_some_and(|applied| self.policy.quota_of(applied) == 0)
    }

    /// Whether the tier lets its callers exceed the limit at `index`.
    #[inline]
    pub(super) fn allows_overage(&self, index: usize) -> bool {
        self.tier.is_some_and(|tier| tier.overage.contains(&index))
    }

    #[inline]
    fn resolve_quota(&self, index: usize) -> Resolution<'a> {
        let (applied, source) = self.resolve_without_raises(index);
        let is_blocked = || self.is_zero(applied) && !matches!(source, QuotaSource::Tier(_));
        let raise = self.raise(index).filter(|_| !is_blocked());
        let Some((usual, raise)) = applied.zip(raise) else { return (applied, source) };

        // A bucket's burst scales with a raise, and may then be smaller than one that an override has set.
        let limit = self.policy.applied(usual);
        let is_larger =
            raise.0.map(|raised| self.policy.limit(raised.index)).is_none_or(|raised| {
                raised.quota > limit.quota && raised.capacity() >= limit.capacity()
            });
        if is_larger { raise } else { (applied, source) }
    }

    /// The largest raise of the limit at `index`, among those that no newer quota has superseded.
    #[inline]
    fn raise(&self, index: usize) -> Option<Resolution<'a>> {
        let changes =
            self.overrides.iter().filter_map(|(quotas, source)| change_by(quotas, index, *source));
        let raises = changes.take_while(|(_, source)| is_raise(*source));
        raises.max_by_key(|(raised, _)| raised.map_or(u64::MAX, |it| self.policy.quota_of(it)))
    }

    /// The least quota that a raise grants under the limit at `index`: 0 without one, and above every quota if it is
    /// unlimited.
    pub(super) fn least_quota(&self, index: usize) -> u64 {
        self.raise(index)
            .map_or(0, |(raised, _)| raised.map_or(MAX_QUOTA + 1, |it| self.policy.quota_of(it)))
    }

    #[inline]
    fn resolve_without_raises(&self, index: usize) -> Resolution<'a> {
        let overrides = self.overrides.iter().filter(|(_, source)| !is_raise(*source));
        let of_overrides =
            overrides.filter_map(|(quotas, source)| change_by(quotas, index, *source));
        let of_row = self.row.and_then(|row| change_by(row, index, QuotaSource::Row));
        let contract = self.contracts.iter().find(|(of, _)| *of == index);
        let of_contract = contract.map(|(_, applied)| (*applied, QuotaSource::Directory));
        // A tier's quota of 0 is not a block: it leaves a feature out of a plan, and an override may grant it.
        let of_tier = || {
            self.tier.and_then(|tier| change_by(&tier.quotas, index, QuotaSource::Tier(&tier.name)))
        };

        // Among equal keys, the first wins.
        let changes = of_overrides.chain(of_row).chain(of_contract);
        let first = changes.min_by_key(|(applied, _)| !self.is_zero(*applied));
        first.or_else(of_tier).unwrap_or((Some(index.into()), QuotaSource::Limit))
    }

    /// Whether the quota of the limit at `index` takes precedence over one that the request supplies.
    pub(super) fn outranks_request(&self, index: usize) -> bool {
        let (applied, source) = self.resolve_without_raises(index);
        self.is_tier_assigned
            || self.resolve(index).0 != self.resolve_reading(index).0
            || self.least_quota(index) > MAX_QUOTA
            || !matches!(source, QuotaSource::Limit | QuotaSource::Tier(_))
            || self.is_zero(applied)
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
            row: row.map(|row| &row.quotas),
            contracts: self.contracts(attributes),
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
    ) -> Vec<(Until, Option<Cow<'_, Limit>>)> {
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
            upcoming.push((end, sources.resolve(index).0.map(|applied| self.applied(applied))));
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
