//! A caller's profile: its labels, quotas and billing dates.

use std::collections::BTreeMap;

use bincode::{Decode, Encode};
use tidegate_core::{
    ids::{Caller, Key, LimitId},
    policy::{Limit, Policy},
    time::Anchor,
};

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
    #[default]
    Unset,
    Import(u64),
    Request(u64),
}

/// A caller as described by one request or import.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub(crate) struct Profile {
    pub(crate) version: Version,
    /// The attributes of the policy's `labels`, with their values.
    pub(crate) labels: Vec<(String, String)>,
    /// Custom quotas by limit ID. `None` means unlimited.
    pub(crate) quotas: Vec<(u32, Option<u64>)>,
    /// Billing anchors by limit ID.
    pub(crate) anchors: Vec<(u32, Anchor)>,
}

impl Profile {
    /// Decodes a stored history and returns its latest profile, or `None` if it is empty or invalid.
    pub(crate) fn read(bytes: &[u8]) -> Option<Self> {
        ProfileHistory::decode(bytes).latest()
    }

    pub(crate) const fn is_imported(&self) -> bool {
        matches!(self.version, Version::Import(_))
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
        let own = self.quotas.iter().find(|(id, _)| *id == limit.id.0);
        own.map_or(Some(limit.quota), |(_, quota)| *quota)
    }

    /// The caller's billing anchor for a limit, or `None` if it uses calendar windows.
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
