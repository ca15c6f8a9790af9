//! A caller's profile: its labels, quotas and billing dates.

use std::collections::BTreeMap;

use bincode::{Decode, Encode};
use tidegate_core::{
    ids::{Caller, Key, LimitId},
    policy::{Adjustment, Attributes, Limit, Policy, PolicySet, QuotaSource, attribute},
    time::Anchor,
};
use tidegate_store::Catalog;

use super::ProfileHistory;

/// Returns the ID under which a policy's profiles are stored.
pub(crate) fn names_of(policy_id: &str) -> LimitId {
    LimitId::of(&["names", policy_id])
}

/// The key of a caller's profile under a policy.
pub(crate) fn name_key(policy_id: &str, caller: Caller) -> Key {
    Key { caller, limit: names_of(policy_id) }
}

/// Orders profiles by their source, and then by cluster time in microseconds. The greatest wins.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub(crate) enum Version {
    /// Any other profile outranks it. That of a report that carries only the caller's key.
    #[default]
    Unset,
    Credit(u64),
    Import(u64),
    Request(u64),
}

/// A caller as described by one request, import or credit.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub(crate) struct Profile {
    pub(crate) version: Version,
    /// The attributes of the policy's `labels`, with their values.
    pub(crate) labels: Vec<(String, String)>,
    /// Custom quotas by limit ID. `None` means unlimited.
    pub(crate) quotas: Vec<(u64, Option<u64>)>,
    /// Billing anchors by limit ID.
    pub(crate) anchors: Vec<(u64, Anchor)>,
}

impl Profile {
    /// Returns the latest profile of a stored history, for work that can go on without it. An unreadable one is reported.
    pub(crate) fn read(catalog: Catalog<'_>, key: Key, bytes: &[u8]) -> Option<Self> {
        ProfileHistory::from_store(catalog, key, bytes).ok()?.latest()
    }

    pub(crate) const fn is_imported(&self) -> bool {
        matches!(self.version, Version::Import(_))
    }

    /// The label `tier`, or an empty string.
    pub(crate) fn tier(&self) -> &str {
        self.labels.iter().find(|(name, _)| name == "tier").map_or("", |(_, tier)| tier)
    }

    /// Replaces the caller's quota and anchor under one limit.
    pub(crate) fn set_terms(&mut self, limit: &Limit, quota: Option<u64>, anchor: Option<Anchor>) {
        self.quotas.retain(|(id, _)| *id != limit.id.0);
        self.quotas.extend((quota != Some(limit.quota)).then_some((limit.id.0, quota)));
        self.anchors.retain(|(id, _)| *id != limit.id.0);
        self.anchors.extend(anchor.map(|anchor| (limit.id.0, anchor)));
    }

    /// The caller's quota under a limit; `None` if it is unlimited.
    pub(crate) fn quota(&self, limit: &Limit) -> Option<u64> {
        self.custom_quota(limit).unwrap_or(Some(limit.quota))
    }

    /// Like [`quota`](Self::quota), but `None` if the caller has the limit's default.
    #[expect(clippy::option_option, reason = "the inner one is a quota")]
    pub(super) fn custom_quota(&self, limit: &Limit) -> Option<Option<u64>> {
        self.quotas.iter().find(|(id, _)| *id == limit.id.0).map(|(_, quota)| *quota)
    }

    /// Returns the quota that the current policies give the caller (`None` if unlimited), and describes its source.
    ///
    /// The caller is described by the `given` attributes, and then by its labels. The stored quota is only used if it
    /// may depend on an attribute that neither provides.
    pub(crate) fn quota_in_force(
        &self,
        policies: &PolicySet,
        limit: &Limit,
        given: &[(String, String)],
    ) -> (Option<u64>, String) {
        let labels =
            self.labels.iter().filter(|(name, _)| given.iter().all(|(other, _)| other != name));
        let attributes: Vec<_> = given
            .iter()
            .chain(labels)
            .map(|(name, value)| (name.as_str(), value.as_str()))
            .collect();
        let stored = self.quota(limit);

        for explained in policies.explain(&attributes) {
            let mut limits = explained.limits.iter().enumerate();
            let Some((index, entry)) = limits.find(|(_, entry)| entry.limit.id == limit.id) else {
                continue;
            };

            let quota = entry.applied.as_ref().map(|applied| applied.quota);
            // A contract may happen to equal the default, and still outranks the tier. But an import describes only one
            // limit, and leaves the others at their defaults.
            let may_be_contract = explained.policy.may_lack_row(&attributes) && !self.is_imported();
            let is_custom = stored != quota && (stored != Some(limit.quota) || may_be_contract);
            let prefers_stored = is_custom
                && matches!(entry.source, QuotaSource::Limit | QuotaSource::Tier(_))
                && (self.is_imported() && explained.tier.is_none()
                    || may_have_quota(explained.policy, index, &attributes, stored));
            if !prefers_stored {
                return (quota, entry.source.to_string());
            }
        }
        (stored, if self.is_imported() { "import" } else { "last request" }.to_owned())
    }

    /// The caller's billing anchor for a limit, or `None` if the limit has no `anchor` or the date is unknown.
    pub(crate) fn anchor(&self, limit: &Limit) -> Option<Anchor> {
        self.anchors.iter().find(|(id, _)| *id == limit.id.0).map(|(_, anchor)| *anchor)
    }

    /// Returns the labels that are still listed in the policy.
    pub(crate) fn shown_by(&self, policy: &Policy) -> BTreeMap<String, String> {
        let is_shown =
            |(name, _): &&(String, String)| policy.labels.iter().any(|one| **one == **name);
        self.labels.iter().filter(is_shown).cloned().collect()
    }
}

/// Whether an attribute that is missing from `known` could give a caller `quota` under the limit at `index`.
fn may_have_quota(
    policy: &Policy,
    index: usize,
    known: &Attributes<'_>,
    quota: Option<u64>,
) -> bool {
    // Rows and run-time overrides for the caller's key cannot be found without that key.
    if policy.is_anonymous(known) || policy.may_lack_row(known) {
        return true;
    }

    let is_missing = |name: &str| attribute(known, name).is_none();
    let lacks_tier = is_missing("tier") && policy.applied_tier(known).is_none();
    let tiers = policy.tiers.iter().filter(|_| lacks_tier);
    // The unknown tier's quota may have changed since, but the old one is a better guess than the default.
    if quota != Some(0) && tiers.clone().any(|tier| tier.quotas.of(index).is_some()) {
        return true;
    }

    // A block on another attribute, such as one of a customer's API keys, does not block the caller.
    let overrides = policy.overrides.iter().filter(|entry| {
        let mut conditions = entry.matches.iter();
        quota != Some(0)
            && conditions.clone().any(|condition| is_missing(&condition.attribute))
            && conditions
                .all(|condition| is_missing(&condition.attribute) || condition.applies_to(known))
    });

    let mut candidates = tiers.map(|tier| &tier.quotas).chain(overrides.map(|entry| &entry.quotas));
    candidates.any(|quotas| match quotas.of(index) {
        Some(Adjustment::Quota(adjusted)) => quota == Some(policy.limit(adjusted as usize).quota),
        Some(Adjustment::Unlimited) => quota.is_none(),
        None => false,
    })
}
