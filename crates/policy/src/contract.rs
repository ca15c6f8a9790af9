//! Contracts: the quotas that the customer directory gives single customers.
//!
//! They arrive as `quota.LIMIT` attributes. Each check derives its own limit from them, so policies do not grow with the
//! number of customers.

use alloc::{borrow::Cow, sync::Arc, vec::Vec};

use super::{
    Attributes, Limit, MatchBudget, Origin, Policy, QUOTA_PREFIX, enforcement::Enforcement,
};

/// The limit that applies to a request in place of one of its policy's own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AppliedLimit {
    /// As in [`Policy::limit`].
    pub index: usize,
    /// Changes the limit at that index.
    pub(super) contract: Option<Contract>,
}

/// A customer's own quota, which its limit can count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Contract {
    pub(super) quota: u64,
    pub(super) enforcement: Enforcement,
}

/// The quotas among a request's attributes, by the index of their limit. `None` means unlimited.
pub(super) type Contracts = Vec<(usize, Option<AppliedLimit>)>;

impl From<usize> for AppliedLimit {
    fn from(index: usize) -> Self {
        Self { index, contract: None }
    }
}

impl Policy {
    /// Whether the customer directory has a column for one of its limits.
    #[inline]
    pub(super) fn takes_contracts(&self) -> bool {
        self.directory.as_ref().is_some_and(|directory| directory.has_contracts)
    }

    /// Reads a request's quotas. One that a limit cannot count leaves it as it is.
    #[inline]
    pub(super) fn contracts(&self, attributes: &Attributes<'_>) -> Contracts {
        let read = |(name, value): &(&str, &str)| {
            let name = name.strip_prefix(QUOTA_PREFIX)?;
            let index = self.limits.iter().position(|limit| limit.is_known_as(name))?;
            match *value {
                "unlimited" => Some((index, None)),
                units => Some((index, Some(self.contract(index, units.parse().ok()?)?))),
            }
        };
        if self.takes_contracts() {
            attributes.iter().filter_map(read).collect()
        } else {
            Vec::new()
        }
    }

    /// The limit at `index` with another quota, if it can count that.
    pub(super) fn contract(&self, index: usize, quota: u64) -> Option<AppliedLimit> {
        self.limit(index).algorithm_for(quota, None).ok()?;
        let contract = Contract { quota, enforcement: Enforcement::Deny };
        Some(AppliedLimit { index, contract: Some(contract) })
    }

    /// The quota of an applied limit.
    #[inline]
    pub(super) fn quota_of(&self, applied: AppliedLimit) -> u64 {
        applied.contract.map_or_else(|| self.limit(applied.index).quota, |contract| contract.quota)
    }

    /// The settings of an applied limit.
    pub fn applied(&self, AppliedLimit { index, contract }: AppliedLimit) -> Cow<'_, Limit> {
        let limit = self.limit(index);
        let Some(Contract { quota, enforcement }) = contract else { return Cow::Borrowed(limit) };
        let own = limit.with_quota(quota).expect("a contract has been validated");
        Cow::Owned(if enforcement == Enforcement::Overage { own.into_overage() } else { own })
    }

    /// The limits that apply to a request, with the quotas of its tier, its overrides and its contract.
    pub fn applied_limits(&self, attributes: &Attributes<'_>) -> Vec<Cow<'_, Limit>> {
        let limits = self.limits_within(attributes, &mut MatchBudget::unlimited());
        limits.map(|applied| self.applied(applied)).collect()
    }

    /// If the limit has a contract, returns a policy that has only that limit.
    #[inline]
    pub fn for_contract(self: &Arc<Self>, applied: AppliedLimit) -> Option<Arc<Self>> {
        applied.contract?;
        let own = self.with_limit(self.applied(applied).into_owned());
        Some(Arc::new(Self { origin: Origin::Contract(Arc::clone(self)), ..own }))
    }

    /// The policy that this one was derived from for a contract or a credit, or else this one.
    #[inline]
    pub fn underlying(&self) -> &Self {
        let uncredited = self.uncredited();
        match &uncredited.origin {
            Origin::Contract(policy) => policy,
            _ => uncredited,
        }
    }
}
