//! Usage query results.

use std::collections::BTreeMap;

use serde::Deserialize;

/// The response to [`Client::usage`](crate::Client::usage).
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Usage {
    /// The region of the node.
    pub region: String,
    /// The policies that apply, in the order of the policy file.
    pub policies: Vec<PolicyUsage>,
}

/// A caller's usage of one policy.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct PolicyUsage {
    /// The name of the policy.
    pub policy: String,
    /// The usage of each of the policy's limits.
    pub limits: Vec<LimitUsage>,
}

/// A caller's usage of one limit.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct LimitUsage {
    /// The name of the limit.
    pub name: String,
    /// How many units the limit allows in one window.
    pub quota: u64,
    /// How many units are used, less refunds. Reservations and leases count in full until they are settled.
    pub used: u64,
    /// How many units are left now.
    pub remaining: u64,
    /// Whether a billed limit merely counts this caller.
    #[serde(default)]
    pub unlimited: bool,
    /// Milliseconds until the fixed window ends or, for other algorithms, until usage returns to zero.
    pub reset_after_ms: u64,
    /// The usage in each region, by its name.
    pub regions: BTreeMap<String, RegionUsage>,
}

/// A caller's usage of one limit in one region.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct RegionUsage {
    /// How many units were charged.
    pub used: u64,
    /// How many of these were refunded.
    pub refunded: u64,
    /// The age of these counts, in milliseconds. `None` if the region has never sent any.
    pub staleness_ms: Option<u64>,
}
