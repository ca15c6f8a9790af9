//! The caller that a support command acts on.

use std::collections::{BTreeMap, BTreeSet};

use tidegate_core::{
    check::PlanError,
    ids::{Caller, LimitId, Secret},
    policy::{Attributes, Limit, Policy, PolicyExplanation, PolicySet, QuotaSource, attribute},
    time::Anchor,
};

use super::{CustomerDirectory, Profile, borrowed};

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
    /// The caller's running billing periods other than those in `profile`, unless a date has selected one.
    pub(crate) other_periods: BTreeSet<(LimitId, Anchor)>,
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
                profile.quotas.push((id, entry.applied.as_ref().map(|limit| limit.quota)));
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
                .map(|(name, value)| ((*name).into(), (**value).into()))
                .collect(),
            assumes_default_tier: !policy.tiers.is_empty() && !has_tier && uses_defaults,
            attributes: attributes
                .iter()
                .map(|&(name, value)| (name.into(), value.into()))
                .collect(),
            profile,
            stored: None,
            other_periods: BTreeSet::new(),
        }
    }

    /// Fills in what the caller's attributes leave open from the directory, its stored profile and its `running` billing periods.
    /// An invalid date is not replaced.
    pub(crate) fn complete(
        &mut self,
        stored: Profile,
        running: &BTreeSet<(LimitId, Anchor)>,
        policies: &PolicySet,
        directory: Option<&dyn CustomerDirectory>,
    ) {
        let described = stored.with_terms(directory, self.policy, &self.attributes);
        for limit in &self.policy.limits {
            let (quota, _) = stored.quota_in_force(policies, limit, &described);
            let mut anchor = self.anchor(limit);
            let is_date = |(name, _): &(String, String)| limit.anchor.as_deref() == Some(name);
            if anchor.is_none() && !self.attributes.iter().any(is_date) {
                anchor =
                    self.policy.anchor_of(limit, &borrowed(&described)).or(stored.anchor(limit));
                let is_other = |(id, other): &&(_, _)| *id == limit.id && Some(*other) != anchor;
                self.other_periods.extend(running.iter().filter(is_other));
            }
            self.profile.set_terms(limit, quota, anchor);
        }
        self.assumes_default_tier = false;
        self.attributes = described;
        self.stored = Some(stored);
    }

    /// Whether the store has the caller's labels, and the billing day that is selected for this limit.
    pub fn is_stored(&self, limit: &Limit) -> bool {
        self.stored.as_ref().is_some_and(|stored| stored.anchor(limit) == self.anchor(limit))
    }

    /// Whether these attributes give the billing day that is selected for this limit.
    pub fn has_period_of(&self, limit: &Limit, attributes: &Attributes<'_>) -> bool {
        self.policy.anchor_of(limit, attributes).is_none_or(|own| Some(own) == self.anchor(limit))
    }

    /// Selects the billing periods that dates among these attributes name. An invalid date selects none.
    pub fn select_periods(&mut self, attributes: &Attributes<'_>) {
        for limit in &self.policy.limits {
            if limit.anchor.as_ref().is_some_and(|name| attribute(attributes, name).is_some()) {
                let anchor = self.policy.anchor_of(limit, attributes);
                self.profile.set_terms(limit, self.quota(limit), anchor);
                self.other_periods.retain(|(id, _)| *id != limit.id);
            }
        }
    }

    /// Checks that the limit's current window is known.
    ///
    /// # Errors
    ///
    /// If the limit has `anchor`, and the caller's billing date was neither given nor stored.
    pub fn require_date(&self, limit: &Limit) -> Result<(), PlanError> {
        let is_known = limit.anchor.is_none() || self.anchor(limit).is_some();
        if is_known { Ok(()) } else { Err(PlanError::missing_date(limit)) }
    }

    /// Returns a date for each of the caller's running billing periods under a limit, that of its last request first.
    pub fn billing_dates(&self, limit: &Limit) -> Vec<String> {
        let others = self.other_periods.iter().filter(|(id, _)| *id == limit.id);
        let anchors = self.anchor(limit).into_iter().chain(others.map(|(_, anchor)| *anchor));
        // Only the day and the month matter, and this year has every date.
        anchors
            .map(Anchor::month_and_day)
            .map(|(month, day)| format!("2000-{month:02}-{day:02}"))
            .collect()
    }

    /// The attributes that were given, followed by the caller's labels.
    pub fn known_attributes(&self) -> Vec<(&str, &str)> {
        let given = self.attributes.iter().map(|(name, value)| (name, value));
        let stored = self.stored.iter().flat_map(|profile| &profile.labels);
        let all = given.chain(&self.labels).chain(stored.map(|(name, value)| (name, value)));
        all.map(|(name, value)| (name.as_str(), value.as_str())).collect()
    }

    pub(crate) fn anchor(&self, limit: &Limit) -> Option<Anchor> {
        self.profile.anchor(limit)
    }

    /// `None` if the caller is unlimited.
    pub(crate) fn quota(&self, limit: &Limit) -> Option<u64> {
        self.profile.quota(limit)
    }
}
