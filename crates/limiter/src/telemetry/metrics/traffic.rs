//! Counts of requests by policy, for the console.
//!
//! The exported metrics count the verdict of each limit. They do not show how many requests a policy has admitted.

use bincode::{Decode, Encode};
use prometheus_client::metrics::counter::Counter;
use serde::Serialize;
use tidegate_core::policy::Policy;

use super::{Metrics, counted_limits};

/// Requests allowed and denied since startup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Encode, Decode)]
pub struct RequestCounts {
    /// Admitted requests.
    pub allowed: u64,
    /// Denied requests. A policy counts only those denied by its own limits.
    pub denied: u64,
}

/// Request counts for one limit since startup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Encode, Decode)]
pub struct LimitTraffic {
    /// The limit's name.
    pub name: String,
    /// All requests that it applied to.
    pub checks: u64,
    /// Admitted requests after which at least 80 % of it was used.
    pub near: u64,
    /// Requests that exceeded the limit, including in shadow mode.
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
    /// Returns this node's total request counts, including requests that matched no policy.
    pub fn all_requests(&self) -> RequestCounts {
        self.all_requests.get()
    }

    /// Returns the request counts for an active policy.
    pub fn requests_of(&self, policy: &Policy) -> RequestCounts {
        let limits = self.limits.load();
        let counters = counted_limits(policy).next().and_then(|(id, _)| limits.get(&id));
        counters.map(|counters| counters.of_policy.get()).unwrap_or_default()
    }

    /// Returns the request counts for each limit in an active policy.
    pub fn limits_of(&self, policy: &Policy) -> Vec<LimitTraffic> {
        let limits = self.limits.load();
        let traffic = counted_limits(policy).filter_map(|(id, name)| {
            let counters = limits.get(&id)?;
            let verdicts = counters.by_tier.iter().flat_map(|(_, verdicts)| verdicts);
            Some(LimitTraffic {
                name: name.to_owned(),
                checks: verdicts.map(Counter::get).sum(),
                near: counters.near_limit.get(),
                exceeded: counters.exceeded.get(),
            })
        });
        traffic.collect()
    }
}
