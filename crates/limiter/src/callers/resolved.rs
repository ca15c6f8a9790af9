//! The caller that a support command acts on.

use std::collections::BTreeMap;

use tidegate_core::{
    ids::{Caller, Secret},
    policy::{Attributes, Limit, Policy, PolicyExplanation, QuotaSource, attribute},
    time::Anchor,
};

use super::Profile;

/// A caller under one policy, with its quotas and billing anchors as far as they are known.
#[derive(Debug, Clone)]
pub struct ResolvedCaller<'a> {
    /// The policy that counts the caller.
    pub policy: &'a Policy,
    /// The caller's fingerprint.
    pub id: Caller,
    /// Its key attributes, or its `labels` attributes if it was found in the store.
    pub labels: BTreeMap<String, String>,
    /// Whether the policy has tiers and the caller's tier is unknown.
    pub assumes_default_tier: bool,
    /// Whether an override depends on an attribute that was not given.
    pub(crate) may_have_override: bool,
    pub(crate) profile: Profile,
    pub(crate) is_stored: bool,
}

impl<'a> ResolvedCaller<'a> {
    /// Resolves a caller from request attributes, whether or not they satisfy the policy's `match`.
    pub fn from_request(
        explained: &PolicyExplanation<'a>,
        attributes: &Attributes<'_>,
        secret: &Secret,
    ) -> Self {
        let policy = explained.policy;
        let mut profile = Profile::default();
        for entry in &explained.limits {
            let id = entry.limit.id.0;
            profile
                .anchors
                .extend(policy.anchor_of(entry.limit, attributes).map(|anchor| (id, anchor)));
            if entry.source != QuotaSource::Limit {
                profile.quotas.push((id, entry.applied.map(|limit| limit.quota)));
            }
        }

        let has_tier = attribute(attributes, "tier").is_some()
            || explained.limits.iter().any(|entry| matches!(entry.source, QuotaSource::Tier(_)));
        let uses_defaults = profile.quotas.len() < policy.limits.len();
        let mut conditions = policy.overrides.iter().flat_map(|entry| &entry.matches);
        let may_have_override =
            conditions.any(|condition| attribute(attributes, &condition.attribute).is_none());
        Self {
            policy,
            id: policy.caller(secret, attributes),
            labels: explained
                .identity
                .iter()
                .map(|&(name, value)| (name.into(), value.into()))
                .collect(),
            assumes_default_tier: !policy.tiers.is_empty() && !has_tier && uses_defaults,
            may_have_override,
            profile,
            is_stored: false,
        }
    }

    /// The attribute that must be supplied before the limit's current window is known, if any.
    pub fn missing_anchor<'l>(&self, limit: &'l Limit) -> Option<&'l str> {
        limit.anchor.as_deref().filter(|_| self.anchor(limit).is_none())
    }

    pub(crate) fn anchor(&self, limit: &Limit) -> Option<Anchor> {
        self.profile.anchor(limit)
    }

    /// `None` if the caller is unlimited.
    pub(crate) fn quota(&self, limit: &Limit) -> Option<u64> {
        self.profile.quota(limit)
    }
}
