//! Bans: a caller who exceeds a limit with `ban` is denied for a fixed time.
//!
//! A ban is modeled as a one-token bucket that must be empty for a check to pass. Exceeding the limit fills it, beyond
//! capacity if necessary, to a level that takes the ban's length to drain. Stores and replication can therefore treat
//! bans like any other bucket. The buckets belong to a hidden companion policy.

use alloc::{sync::Arc, vec::Vec};

use super::{
    Algorithm, Consistency, Enforcement, Limit, OnStoreFailure, Origin, Policy, PolicyDefinition,
    PolicySet,
};
use tidegate_model::{
    algorithm::Bucket,
    ids::LimitId,
    time::{Micros, Window},
};

/// The shortest ban. It may take a second to reach other regions.
pub(super) const MIN_BAN: Micros = Micros::from_secs(1);

/// The time in which one token drains. It is the same for all bans, so that a stored level denotes the same end under
/// every version of the policy.
const DRAIN_PERIOD: Micros = Micros::from_secs(3_600);

impl Policy {
    /// Whether this is a companion policy that holds another policy's bans.
    pub const fn is_ban(&self) -> bool {
        matches!(self.origin, Origin::Bans)
    }

    /// The policy with a bucket for each limit that has `ban`. A bucket has the name and the `ban` of its limit.
    pub const fn bans(&self) -> Option<&Arc<Self>> {
        self.bans.as_ref()
    }

    /// The policy and the index of the bucket for the limit at an index.
    #[inline]
    pub fn ban_of(&self, index: usize) -> Option<(&Arc<Self>, usize)> {
        let bans = self.bans.as_ref().filter(|_| self.limit(index).ban.is_some())?;
        Some((bans, bans.limits.iter().position(|ban| ban.name == self.limit(index).name)?))
    }

    /// The length of new bans, if `limit` is a ban's bucket. Labels and rankings must last that long, whatever the
    /// bucket's window is.
    pub fn ban_length(&self, limit: &Limit) -> Option<Window> {
        limit.ban.filter(|_| self.is_ban())
    }

    /// Adds the policy of its bans, if it has any.
    pub(super) fn with_bans(self) -> Self {
        let limits: Vec<_> = self.limits.iter().filter_map(|one| one.ban_bucket(&self)).collect();
        let bans = (!limits.is_empty()).then(|| {
            let definition = PolicyDefinition {
                labels: self.labels.clone(),
                shadow: self.shadow,
                on_store_failure: self.on_store_failure.for_bans(),
                ..self.namesake(limits)
            };
            Self { origin: Origin::Bans, ..definition.into() }
        });
        Self { bans: bans.map(Arc::new), ..self }
    }
}

impl OnStoreFailure {
    /// The mode for the bans of limits with this one. With `closed`, the limit itself already denies the request.
    #[must_use]
    pub const fn for_bans(self) -> Self {
        match self {
            Self::Open => Self::Open,
            Self::Degrade | Self::Closed => Self::Degrade,
        }
    }
}

impl PolicySet {
    /// Whether `id` is a ban's bucket.
    pub fn is_ban(&self, id: LimitId) -> bool {
        self.limit(id).is_some_and(|(policy, _)| policy.is_ban())
    }

    /// The bucket of a limit's bans, if any version of the limit has `ban`. Resetting it keeps the limit's usage.
    pub fn ban_of(&self, id: LimitId) -> Option<&Limit> {
        self.versions_of_limit(id).find(|limit| self.is_ban(limit.id))
    }
}

impl Limit {
    fn ban_bucket(&self, policy: &Policy) -> Option<Self> {
        let length = self.ban?;
        let window = Window::new(DRAIN_PERIOD)?;
        // Bans recorded in shadow mode must not deny anyone once the policy is enforced.
        let kind = if policy.shadow { "shadow ban" } else { "ban" };
        Some(Self {
            name: self.name.clone(),
            explicit_id: self.explicit_id.clone(),
            quota: 1,
            unit: None,
            window,
            anchor: None,
            algorithm: Algorithm::TokenBucket(Bucket::new(1, window, 1)?),
            scope: self.scope,
            consistency: Consistency::Eventual,
            wait: Micros::ZERO,
            ban: Some(length),
            notify: [].into(),
            billed: false,
            headers: true,
            keeps_days: false,
            free_statuses: [].into(),
            enforcement: Enforcement::Deny,
            id: if self.id.is_ad_hoc() {
                LimitId::AD_HOC_BAN
            } else {
                LimitId::of(&[&policy.id, self.stable_id(), kind, self.scope.as_str()])
                    .in_policy(&policy.id)
            },
        })
    }
}
