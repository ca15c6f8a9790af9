//! Limits that count without denying: for a tier with `overage`, and for unlimited callers.
//!
//! Each is a variant of an ordinary limit with the same ID, so a caller keeps its count when its tier changes.

use alloc::{borrow::Cow, boxed::Box, sync::Arc, vec::Vec};

use super::{Algorithm, Attributes, Consistency, Limit, Origin, Policy};
use tidegate_model::{amount::MAX_COUNT, ids::LimitId, time::Micros};

/// The quota that records have while none is enforced. A larger one would keep them off the script's fast path, and
/// 0 would hide them from anti-entropy.
const UNENFORCED_QUOTA: u64 = u32::MAX as u64;

/// How a limit handles usage beyond its quota, from the strictest to the most lenient.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Enforcement {
    /// Denies it.
    Deny,
    /// Allows it. The quota still applies to thresholds, rankings and exports.
    Overage,
    /// There is no quota. Responses omit the limit.
    Unlimited,
    /// Like `Unlimited`, but the usage is kept in the limit's [second counter](Limit::second_counter).
    UnlimitedApart,
}

/// A limit of a policy, with another enforcement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Variant {
    /// The index of the limit that it stands in for.
    pub(super) of: usize,
    pub(super) limit: Limit,
}

impl Limit {
    /// Whether it denies requests beyond its capacity.
    #[inline]
    pub const fn is_capped(&self) -> bool {
        matches!(self.enforcement, Enforcement::Deny)
    }

    /// Whether it allows usage beyond its quota, to be billed as overage.
    #[inline]
    pub const fn allows_overage(&self) -> bool {
        matches!(self.enforcement, Enforcement::Overage)
    }

    /// Whether it only counts an unlimited caller.
    #[inline]
    pub const fn is_unlimited(&self) -> bool {
        matches!(self.enforcement, Enforcement::Unlimited | Enforcement::UnlimitedApart)
    }

    /// The usage beyond which requests do not pass: the capacity, or else the largest count.
    #[inline]
    pub const fn ceiling(&self) -> u64 {
        if self.is_capped() { self.capacity() } else { MAX_COUNT }
    }

    /// The quota that records and frames carry.
    #[inline]
    pub const fn stored_quota(&self) -> u64 {
        if self.is_capped() { self.quota } else { UNENFORCED_QUOTA }
    }

    /// The ID of the limit in the policy file, even if this is its second counter.
    pub const fn configured_id(&self) -> LimitId {
        match self.enforcement {
            Enforcement::UnlimitedApart => self.id.unlimited(),
            Enforcement::Deny | Enforcement::Overage | Enforcement::Unlimited => self.id,
        }
    }

    /// Whether its own record can count beyond the quota.
    ///
    /// A bucket would carry the excess as debt into later windows, and a log has no room for it. Under `strict`, the
    /// other regions would keep allocations that the excess has already used up.
    pub fn can_exceed_quota(&self) -> bool {
        self.algorithm.is_window_counter() && !self.is_strict()
    }

    /// A fixed window with this limit's windows, under the [complemented ID](LimitId::unlimited).
    ///
    /// It counts the unlimited callers of a limit that [cannot](Self::can_exceed_quota). Release 0.5 used it for every
    /// limit.
    #[must_use]
    pub fn second_counter(&self) -> Self {
        Self {
            algorithm: Algorithm::FixedWindow,
            consistency: Consistency::Eventual,
            id: self.id.unlimited(),
            ..self.without_quota(Enforcement::UnlimitedApart)
        }
    }

    /// The limit that counts the unlimited callers of this one.
    fn unlimited(&self) -> Self {
        if self.can_exceed_quota() {
            self.without_quota(Enforcement::Unlimited)
        } else {
            self.second_counter()
        }
    }

    fn without_quota(&self, enforcement: Enforcement) -> Self {
        Self { quota: UNENFORCED_QUOTA, notify: Box::default(), enforcement, ..self.with_overage() }
    }

    fn with_overage(&self) -> Self {
        self.clone().into_overage()
    }

    pub(super) fn into_overage(self) -> Self {
        Self { enforcement: Enforcement::Overage, wait: Micros::ZERO, ban: None, ..self }
    }
}

impl Policy {
    /// Whether the limit at an index can deny a request or make it fail.
    #[inline]
    pub fn enforces(&self, index: usize) -> bool {
        !self.shadow && !self.limit(index).is_unlimited()
    }

    /// Whether responses omit the limit at an index: it is a ban's bucket, or only counts an unlimited caller.
    #[inline]
    pub fn hides(&self, index: usize) -> bool {
        self.is_ban() || self.limit(index).is_unlimited()
    }

    /// Whether the limit at an index has a quota from a tier, an override, a contract or a request.
    pub fn is_adjusted(&self, index: usize) -> bool {
        self.without_variant(index) >= self.limits.len()
            || self.of_request().is_some()
            || matches!(self.origin, Origin::Contract(_))
    }

    /// A policy with only one limit, as it applies to a caller with this quota. `None` means unlimited.
    pub fn only(&self, limit: &Limit, quota: Option<u64>) -> Self {
        self.only_for(limit, quota, &[])
    }

    /// Like [`only`](Self::only), but with the burst and the overage that requests with these attributes get.
    pub fn only_for(&self, limit: &Limit, quota: Option<u64>, attributes: &Attributes<'_>) -> Self {
        let Some(quota) = quota else { return self.derive([limit.unlimited()].into()) };
        let mut applying = self.applied_limits(attributes).into_iter();
        let applied = applying.find(|applied| (applied.id, applied.quota) == (limit.id, quota));
        let own = applied.map(Cow::into_owned).or_else(|| limit.with_quota(quota).ok());
        self.derive([own.unwrap_or_else(|| limit.clone())].into())
    }

    /// Allows overage under the policy of a [request limit](super::RequestLimit).
    pub fn with_overage(self: Arc<Self>) -> Arc<Self> {
        let limits = self.limits.iter().map(Limit::with_overage).collect();
        let mut policy = Arc::unwrap_or_clone(self);
        policy.definition.limits = limits;
        Arc::new(policy)
    }

    /// Returns the policy and index of a limit with the quota and [ceiling](Limit::ceiling) that a reservation was made
    /// under, even if they are no longer configured. Only a limit that is billed or was uncapped is rebuilt, because only
    /// its settlement would suffer under another plan.
    pub fn as_reserved(
        self: &Arc<Self>,
        index: usize,
        quota: u64,
        ceiling: u64,
    ) -> (Arc<Self>, usize) {
        let limit = self.limit(index);
        let was_uncapped = limit.can_exceed_quota() && ceiling > quota;
        let is_unchanged = (limit.quota, limit.ceiling()) == (quota, ceiling)
            || limit.enforcement == Enforcement::UnlimitedApart;
        if is_unchanged || !(limit.billed || was_uncapped) {
            return (Arc::clone(self), index);
        }

        // Both kinds are window counters, so nothing else depends on the quota.
        let capped = Limit { quota, enforcement: Enforcement::Deny, ..limit.clone() };
        let rebuilt = match (was_uncapped, quota) {
            (false, _) => capped,
            (true, UNENFORCED_QUOTA) => capped.unlimited(),
            (true, _) => capped.with_overage(),
        };
        (Arc::new(self.with_limit(rebuilt)), 0)
    }

    /// Returns the indices of the limits that count a request under those from which it is exempt.
    pub fn unlimited_for(&self, attributes: &Attributes<'_>) -> Vec<usize> {
        if self.labels.is_empty() {
            return Vec::new();
        }
        let applying: Vec<_> =
            self.limits_for(attributes).map(|index| self.limit(index).id).collect();
        let lifted = (0..self.limits.len()).filter(|at| !applying.contains(&self.limits[*at].id));
        let counter = |index| {
            self.variant(index, Enforcement::Unlimited)
                .or_else(|| self.variant(index, Enforcement::UnlimitedApart))
        };
        lifted.filter_map(counter).collect()
    }

    /// The second counters of its limits.
    pub(super) fn second_counters(&self) -> impl Iterator<Item = &Limit> {
        let limits = self.variants.iter().map(|variant| &variant.limit);
        limits.filter(|limit| limit.enforcement == Enforcement::UnlimitedApart)
    }

    /// Rebuilds the variants. Call this after adding adjusted limits.
    pub(super) fn with_variants(mut self) -> Self {
        let overage = self.tiers.iter().flat_map(|tier| &tier.overage);
        let with_overage: Vec<_> = overage.map(|index| self.limits[*index].id).collect();

        let mut variants = Vec::new();
        for of in 0..self.first_variant() {
            let limit = self.limit(of);
            // Without `labels`, nobody could read an unlimited caller's usage. A concurrency limit has no counts.
            let counts_unlimited = of < self.limits.len()
                && !self.labels.is_empty()
                && limit.algorithm != Algorithm::Concurrency;
            let own = [
                with_overage.contains(&limit.id).then(|| limit.with_overage()),
                (counts_unlimited && limit.can_exceed_quota()).then(|| limit.unlimited()),
                counts_unlimited.then(|| limit.second_counter()),
            ];
            variants.extend(own.into_iter().flatten().map(|limit| Variant { of, limit }));
        }
        self.variants = variants;
        self
    }

    /// The index of the variant of the limit at `index`, if it has one with this enforcement.
    pub(super) fn variant(&self, index: usize, enforcement: Enforcement) -> Option<usize> {
        let key = |variant: &Variant| (variant.of, variant.limit.enforcement);
        let position = self.variants.binary_search_by_key(&(index, enforcement), key).ok()?;
        Some(self.first_variant() + position)
    }

    /// The index of the limit that the variant at `index` stands in for, or else `index`.
    pub(super) fn without_variant(&self, index: usize) -> usize {
        let variant = index.checked_sub(self.first_variant()).and_then(|at| self.variants.get(at));
        variant.map_or(index, |variant| variant.of)
    }

    #[inline]
    pub(super) const fn first_variant(&self) -> usize {
        self.definition.limits.len() + self.adjusted.len()
    }
}
