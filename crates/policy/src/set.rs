//! A set of policies, and the lookups that it indexes.

use alloc::{boxed::Box, collections::BTreeSet, sync::Arc, vec::Vec};

use tidegate_model::ids::LimitId;

use super::{
    Attributes, Descriptors, FoldedRoute, Limit, MatchBudget, Policy, hash,
    match_index::MatchIndex, runtime::OverrideTable, units, unknown_tier, until,
};

/// Trying this many policies one by one is faster than a search of their index.
const MAX_UNINDEXED_POLICIES: usize = 8;

/// All policies of one file, checked as a whole.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicySet {
    /// The policies in file order. The other fields are derived from them, so build a [new](Self::new) set to change
    /// them.
    pub policies: Vec<Arc<Policy>>,
    /// Envoy descriptor trees, used only by the Envoy rate limit service.
    pub descriptors: Arc<Descriptors>,
    /// A fingerprint of everything that affects decisions, except rows and run-time overrides, as 16 hex digits.
    pub hash: Box<str>,
    /// The [names](super::BilledCount::name) of the billed counts that these policies give up.
    pub(crate) discards: Arc<BTreeSet<Box<str>>>,
    /// The position of each limit, sorted by ID, quota and capacity.
    pub(crate) positions: Box<[LimitPosition]>,
    /// The index of the policies' conditions.
    pub(crate) index: MatchIndex,
    /// The units of all limits.
    pub(crate) units: BTreeSet<Box<str>>,
    /// The tiers that any policy names.
    pub(crate) known_tiers: BTreeSet<Box<str>>,
    /// Set if there are run-time blocks without a policy. See [`global_blocks`](Self::global_blocks).
    pub(crate) blocks: Option<Arc<OverrideTable>>,
    /// The current time, which expires those blocks.
    pub(crate) time: until::PolicyTime,
}

/// Where one limit is in a [`PolicySet`], with the quota of the policy, a tier or an override.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LimitPosition {
    id: LimitId,
    quota: u64,
    /// As in [`Limit::ceiling`].
    capacity: u64,
    /// As in [`PolicySet::with_domains`].
    policy: usize,
    /// Which of that policy's [parts](Policy::parts).
    part: usize,
    /// As in [`Policy::limit`].
    limit: usize,
}

/// No policy at all: every request passes, unmatched.
impl Default for PolicySet {
    fn default() -> Self {
        Self::new(Vec::new())
    }
}

impl PolicySet {
    /// Builds a set of policies, in the order in which they apply.
    pub fn new(policies: Vec<Arc<Policy>>) -> Self {
        Self::with_parts(policies, Arc::default(), Arc::default())
    }

    /// Returns a copy with the descriptors replaced.
    #[must_use]
    pub fn with_descriptors(&self, descriptors: Arc<Descriptors>) -> Self {
        Self::with_parts(self.policies.clone(), descriptors, Arc::clone(&self.discards))
    }

    /// The policies, and then one for each domain of descriptors. Together they have every limit that is in force.
    pub fn with_domains(&self) -> impl Iterator<Item = &Arc<Policy>> {
        self.policies.iter().chain(self.descriptors.policies())
    }

    /// Returns a copy with the policies replaced.
    pub(crate) fn with_policies(&self, policies: Vec<Arc<Policy>>) -> Self {
        Self::with_parts(policies, Arc::clone(&self.descriptors), Arc::clone(&self.discards))
    }

    pub(crate) fn with_parts(
        policies: Vec<Arc<Policy>>,
        descriptors: Arc<Descriptors>,
        discards: Arc<BTreeSet<Box<str>>>,
    ) -> Self {
        let hash = hash::of(&policies, &descriptors, &discards);
        let mut positions = Vec::new();
        for (at, policy) in policies.iter().chain(descriptors.policies()).enumerate() {
            for (part, own) in policy.parts().enumerate() {
                for (limit, variant) in own.all_limits().enumerate() {
                    let (id, quota, capacity) = (variant.id, variant.quota, variant.ceiling());
                    positions.push(LimitPosition { id, quota, capacity, policy: at, part, limit });
                }
            }
        }
        positions.sort_unstable();
        let index = MatchIndex::new(policies.iter().map(|policy| &policy.matches[..]));
        let units = units::of(&policies);
        let known_tiers = unknown_tier::known_tiers(&policies);
        Self {
            policies,
            descriptors,
            hash,
            discards,
            positions: positions.into(),
            index,
            units,
            known_tiers,
            blocks: None,
            time: until::PolicyTime::default(),
        }
    }

    /// These policies, with callers counted by this many leading bits of their IPv6 address, 1 to 128.
    #[must_use]
    pub fn with_ipv6_prefix(self, prefix: u8) -> Self {
        if self.policies.iter().all(|policy| policy.ipv6_prefix == prefix) {
            return self;
        }
        let with_prefix = |policy: Arc<Policy>| {
            Arc::new(Policy { ipv6_prefix: prefix, ..Arc::unwrap_or_clone(policy) })
        };
        let policies = self.policies.into_iter().map(with_prefix).collect();
        Self::with_parts(policies, self.descriptors, self.discards)
    }

    /// Returns the limit with this ID and its policy, with the default quota rather than a tier's or override's.
    ///
    /// This and the next two lookups are O(log n), which matters because callers hold a shard lock.
    pub fn limit(&self, id: LimitId) -> Option<(&Policy, &Limit)> {
        let (policy, largest) = self.largest_limit(id)?;
        // A second counter is not among the policy's own limits, and has only one quota.
        Some((policy, policy.limits.iter().find(|limit| limit.id == id).unwrap_or(largest)))
    }

    /// Returns the limit with this ID, with the largest quota that any request can get.
    pub fn largest_limit(&self, id: LimitId) -> Option<(&Policy, &Limit)> {
        let after = self.positions.partition_point(|at| at.id <= id);
        self.at(self.positions[..after].last().filter(|at| at.id == id)?)
    }

    /// Returns the limit with this ID and quota, if that combination is configured.
    ///
    /// Records do not have a bucket's burst, so this takes the largest one. A smaller one would truncate
    /// the caller's usage.
    pub fn limit_with_quota(&self, id: LimitId, quota: u64) -> Option<(&Policy, &Limit)> {
        self.at(self.position_of(id, quota)?)
    }

    /// Returns the policy and index of the limit with this ID, quota and [ceiling](Limit::ceiling). Falls back to the
    /// largest ceiling, then to a contract with this quota, and then to the default limit.
    pub fn find(
        &self,
        id: LimitId,
        quota: u64,
        capacity: Option<u64>,
    ) -> Option<(Arc<Policy>, usize)> {
        let exact = |quota, capacity| {
            self.positions
                .binary_search_by_key(&(id, quota, capacity), |at| (at.id, at.quota, at.capacity))
                .ok()
                .map(|at| &self.positions[at])
        };
        let usual = || self.limit(id).and_then(|(_, limit)| exact(limit.quota, limit.ceiling()));
        let position = capacity.and_then(|capacity| exact(quota, capacity));
        let configured = position.or_else(|| self.position_of(id, quota));
        let position = configured.or_else(usual)?;

        let policy = self.policy_at(position)?;
        let may_be_contract = configured.is_none() && policy.takes_contracts();
        let contract = policy.contract(position.limit, quota).filter(|_| may_be_contract);
        Some(match contract.and_then(|contract| policy.for_contract(contract)) {
            Some(own) => (own, 0),
            None => (Arc::clone(policy), position.limit),
        })
    }

    fn position_of(&self, id: LimitId, quota: u64) -> Option<&LimitPosition> {
        let after = self.positions.partition_point(|at| (at.id, at.quota) <= (id, quota));
        self.positions[..after].last().filter(|at| (at.id, at.quota) == (id, quota))
    }

    fn at(&self, position: &LimitPosition) -> Option<(&Policy, &Limit)> {
        let policy = self.policy_at(position)?;
        Some((policy, policy.limit(position.limit)))
    }

    fn policy_at(&self, position: &LimitPosition) -> Option<&Arc<Policy>> {
        let of_domain = || self.descriptors.policy(position.policy - self.policies.len());
        let policy = self.policies.get(position.policy).or_else(of_domain)?;
        policy.parts().nth(position.part)
    }

    /// The policies that apply to a request, in file order. Those in shadow mode have a budget, as in a check.
    #[inline]
    pub fn matching<'a>(
        &'a self,
        attributes: &'a Attributes<'_>,
    ) -> impl Iterator<Item = &'a Arc<Policy>> {
        let candidates = self.candidates(attributes).map(move |index| &self.policies[index]);
        let (route, mut budget) = (FoldedRoute::of(attributes), MatchBudget::SHADOW);
        candidates.filter(move |policy| {
            if !policy.shadow {
                return policy.applies_within(attributes, &route, &mut MatchBudget::unlimited());
            }
            let applies = policy.applies_within(attributes, &route, &mut budget);
            if applies {
                // Callers go on to find the overrides, without a budget.
                policy.quota_sources(attributes, &mut budget);
            }
            applies && !budget.is_spent()
        })
    }

    /// The indices of the [policies](Self::policies) that may apply to a request, in ascending order.
    #[inline]
    pub fn candidates(&self, attributes: &Attributes<'_>) -> impl Iterator<Item = usize> + use<> {
        let (few, indexed) = match self.policies.len() {
            few @ ..=MAX_UNINDEXED_POLICIES => (few, Vec::new()),
            _ => (0, self.index.candidates(attributes, &FoldedRoute::of(attributes))),
        };
        (0..few).chain(indexed.into_iter().map(|index| index as usize))
    }
}
