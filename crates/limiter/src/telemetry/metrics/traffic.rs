//! Counts of requests by policy, for the console.
//!
//! The exported metrics count the verdict of each limit. They do not show how many requests a policy has admitted.

use bincode::{Decode, Encode};
use prometheus_client::metrics::counter::Counter;
use serde::Serialize;
use tidegate_core::policy::Policy;

use super::Metrics;

/// How many requests were admitted and refused since the node's start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Encode, Decode)]
pub struct RequestCounts {
    /// Admitted requests.
    pub allowed: u64,
    /// Refused requests. A policy counts only those that one of its own limits had no room for.
    pub denied: u64,
}

/// How full a limit was for the requests since the node's start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Encode, Decode)]
pub struct LimitTraffic {
    /// The limit's name.
    pub name: String,
    /// All requests that it applied to.
    pub checks: u64,
    /// Admitted requests after which at least 80 % of it was used.
    pub near: u64,
    /// Requests that it had no room for, also in shadow mode.
    pub exceeded: u64,
}

/// The counters behind [`RequestCounts`]. Clones share them.
#[derive(Debug, Clone, Default)]
pub(super) struct RequestCounters {
    pub(super) allowed: Counter,
    pub(super) denied: Counter,
}

impl RequestCounters {
    fn get(&self) -> RequestCounts {
        RequestCounts { allowed: self.allowed.get(), denied: self.denied.get() }
    }
}

impl Metrics {
    /// All requests that this node has decided, also those without a policy.
    pub fn all_requests(&self) -> RequestCounts {
        self.all_requests.get()
    }

    /// The requests of a policy in force.
    pub fn requests_of(&self, policy: &Policy) -> RequestCounts {
        let limits = self.limits.load();
        let counters = policy.limits.first().and_then(|limit| limits.get(&limit.id));
        counters.map(|counters| counters.of_policy.get()).unwrap_or_default()
    }

    /// The requests of each limit of a policy in force.
    pub fn limits_of(&self, policy: &Policy) -> Vec<LimitTraffic> {
        let limits = self.limits.load();
        let traffic = policy.limits.iter().filter_map(|limit| {
            let counters = limits.get(&limit.id)?;
            let verdicts = counters.by_tier.iter().flat_map(|(_, verdicts)| verdicts);
            Some(LimitTraffic {
                name: limit.name.to_string(),
                checks: verdicts.map(Counter::get).sum(),
                near: counters.near_limit.get(),
                exceeded: counters.exceeded.get(),
            })
        });
        traffic.collect()
    }
}
