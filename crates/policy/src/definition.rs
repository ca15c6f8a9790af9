//! A policy as its author has written it.

use alloc::{boxed::Box, vec::Vec};

use super::{Condition, CostRule, KeyPrefix, Limit, OnStoreFailure, Overrides, Tier};

/// A rule that selects requests by their attributes, identifies the caller and applies limits.
///
/// These are the settings of one `[[policy]]` table. Checks use the [`Policy`](super::Policy) that is compiled from them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyDefinition {
    /// Unique within the file.
    pub name: Box<str>,
    /// The identity under which its usage is stored. Defaults to the name.
    pub id: Box<str>,
    /// The conditions that a request must all satisfy.
    pub matches: Vec<Condition>,
    /// Alternatives; the first whose attributes are all present names the caller.
    pub key: Vec<Vec<Box<str>>>,
    /// By how much of an address `ip` in the key identifies a caller.
    pub key_prefix: KeyPrefix,
    /// The attributes by which lists, exports and events name a caller. If there are none, no name is stored.
    pub labels: Vec<Box<str>>,
    /// The costs of specific requests. The first match applies.
    pub costs: Vec<CostRule>,
    /// How checks are decided while the store is unavailable.
    pub on_store_failure: OnStoreFailure,
    /// Whether to count and log decisions without enforcing them.
    pub shadow: bool,
    /// The most that a caller's reservations may hold in one region, in millionths of each limit's capacity.
    pub max_reserve: Option<u32>,
    /// Whether the cost of a call from Envoy is recorded even if the call is denied.
    pub cost_after_response: bool,
    /// Whether requests may supply their own limits.
    pub request_limits: bool,
    /// The limits in file order. May be empty only with `request_limits`.
    pub limits: Vec<Limit>,
    /// Quotas selected by the `tier` attribute, sorted by name.
    pub tiers: Vec<Tier>,
    /// Quotas for specific requests. Overrides take precedence over tiers.
    pub overrides: Overrides,
}

impl PolicyDefinition {
    /// A policy with these limits, for all requests, which are counted together.
    pub fn new(name: &str, limits: Vec<Limit>) -> Self {
        Self {
            name: name.into(),
            id: name.into(),
            matches: Vec::new(),
            key: Vec::new(),
            key_prefix: KeyPrefix::DEFAULT,
            labels: Vec::new(),
            costs: Vec::new(),
            on_store_failure: OnStoreFailure::Degrade,
            shadow: false,
            max_reserve: None,
            cost_after_response: false,
            request_limits: false,
            limits,
            tiers: Vec::new(),
            overrides: Overrides::default(),
        }
    }

    /// A definition with this one's name and `id`, default settings, and the given limits.
    #[must_use]
    pub fn namesake(&self, limits: Vec<Limit>) -> Self {
        Self { id: self.id.clone(), ..Self::new(&self.name, limits) }
    }
}
