//! Demand shares: how `eventual` limits a caller that bursts to all regions at once, window after window.
//!
//! Replication is too slow to catch such bursts, but every store knows the previous window's demand, both admitted and
//! denied. If that exceeded the quota, each store caps usage at its region's share:
//!
//! ```text
//! local usage ≤ (free units + usage of all regions in this window) × local demand / all demand
//! ```
//!
//! The cap is lifted shortly after its first denial, by which time the other regions' usage has arrived.

use super::{Entry, LimitKind, Operation, Record};
use crate::{
    algorithm::Rule,
    time::{Micros, StoreTime},
};

impl Record {
    /// Returns the wait for a charge that is within the limit but exceeds the region's share, or `None` if it may pass.
    /// `used` is the current usage.
    pub(super) fn share_wait(
        &mut self,
        operation: &Operation,
        cost: u64,
        used: u64,
        now: StoreTime,
    ) -> Option<Micros> {
        let has_begun = self.shares_end.0 > 0;
        if operation.demand_cap_duration == Micros::ZERO
            || operation.window_id != self.window_id
            || has_begun && self.shares_end <= now
        {
            return None;
        }
        let [current, previous] = self.local_entries();
        let of_regions = self.entries.of(previous.window_id).filter(|entry| entry.has_region());
        let before = || of_regions.clone().chain([&previous]);
        // Use floats to match the Lua script. They are exact below 2^53.
        let demand = |entry: &Entry| entry.counts.net() as f64 + entry.denied as f64;
        let all: f64 = before().map(demand).sum();
        // A burst lets a well-behaved caller exceed the quota, so for buckets only denials indicate excess demand.
        let may_be_burst = matches!(operation.limit_kind, LimitKind::Meter(Rule::Bucket(..)))
            && before().all(|entry| entry.denied == 0);
        if all <= operation.quota as f64 || may_be_burst {
            return None;
        }
        let local: f64 = before().filter(|entry| entry.is_local()).map(demand).sum();
        let headroom =
            operation.max_used.saturating_sub(used) as f64 + self.total(self.window_id) as f64;
        let in_window = self.entries.of(self.window_id).chain([&current]);
        let local_usage: u64 =
            in_window.filter(|entry| entry.is_local()).map(|entry| entry.counts.net()).sum();
        if (local_usage + cost.max(1)) as f64 <= headroom * local / all + 0.5 {
            return None;
        }
        // Setting the clock back must not prolong the cap.
        let latest = now + operation.demand_cap_duration;
        self.shares_end = if has_begun { self.shares_end.min(latest) } else { latest };
        Some(self.shares_end.since(now))
    }
}
