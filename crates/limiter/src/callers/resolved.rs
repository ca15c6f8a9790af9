//! The caller that a support command acts on.

use std::collections::BTreeMap;

use tidegate_core::{
    ids::{Caller, Secret},
    policy::{Attributes, Limit, Policy, PolicyExplanation, PolicySet, QuotaSource, attribute},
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
    /// The attributes by which the caller was selected, if any.
    pub(crate) attributes: Vec<(String, String)>,
    /// The quotas in force, and the billing anchors.
    pub(crate) profile: Profile,
    /// The profile of the caller's last request, if it has been looked up and exists.
    pub(crate) stored: Option<Profile>,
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

        let has_tier = attribute(attributes, "tier").is_some() || explained.tier.is_some();
        let uses_defaults = profile.quotas.len() < policy.limits.len();
        Self {
            policy,
            id: policy.caller(secret, attributes),
            labels: explained
                .identity
                .iter()
                .map(|&(name, value)| (name.into(), value.into()))
                .collect(),
            assumes_default_tier: !policy.tiers.is_empty() && !has_tier && uses_defaults,
            attributes: attributes
                .iter()
                .map(|&(name, value)| (name.into(), value.into()))
                .collect(),
            profile,
            stored: None,
        }
    }

    /// Fills in what the caller's attributes leave open from its stored profile.
    pub(crate) fn complete(&mut self, stored: Profile, policies: &PolicySet) {
        for limit in &self.policy.limits {
            let (quota, _) = stored.quota_in_force(policies, limit, &self.attributes);
            let anchor = self.anchor(limit).or_else(|| stored.anchor(limit));
            self.profile.set_terms(limit, quota, anchor);
        }
        self.assumes_default_tier = false;
        self.stored = Some(stored);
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
