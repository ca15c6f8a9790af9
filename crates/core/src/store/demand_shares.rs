//! Shares by demand: how `eventual` limits a caller who sends to all regions at once, window after window.
//!
//! No region learns of such requests in time. But all stores have the requests of the window before, admitted or not.
//! If those were more than the quota, each store keeps to its region's share of them:
//!
//! ```text
//! local use ≤ (free units + use of all regions in this window) × local demand / all demand
//! ```
//!
//! The shares end shortly after their first refusal. By then, the store has what the other regions admitted meanwhile.

use super::{Entry, LimitKind, Operation, Record};
use crate::{
    algorithm::Rule,
    time::{Micros, StoreTime},
};

impl Record {
    /// How long a charge that has room must wait because it exceeds the region's share; `None` if it may pass.
    /// `used` is what counts against the limit now.
    pub(super) fn share_wait(
        &mut self,
        operation: &Operation,
        cost: u64,
        used: u64,
        now: StoreTime,
    ) -> Option<Micros> {
        let has_begun = self.shares_end.0 > 0;
        if operation.shares_last == Micros::ZERO
            || operation.window_id != self.window_id
            || has_begun && self.shares_end <= now
        {
            return None;
        }
        let [current, previous] = self.local_entries();
        let before = || self.entries.of(previous.window_id).chain([&previous]);
        // The script has only these numbers. They are exact below 2^53.
        let demand = |entry: &Entry| entry.counts.net() as f64 + entry.denied as f64;
        let all: f64 = before().map(demand).sum();
        // A bucket's burst lets an honest caller use more than the quota, so only refusals show excess.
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
        // A clock that was set back must not prolong them.
        let latest = now + operation.shares_last;
        self.shares_end = if has_begun { self.shares_end.min(latest) } else { latest };
        Some(self.shares_end.since(now))
    }
}
