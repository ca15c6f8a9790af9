//! Moves allocations toward the caller while leaving a reserve in other regions.
//!
//! `balances.rs` divides units by each region's rate, but most callers have no steady rate: they send a burst, or a few
//! requests, to one region. This module adjusts the amounts for them.

use alloc::vec::Vec;
use core::cmp::Reverse;

use crate::{ids::RegionNumber, time::Micros};

/// For windows longer than this, a region borrows only what it expects to need within this horizon.
pub(crate) const HORIZON: Micros = Micros::from_secs(300);
/// The ratio of the horizon to the 5 s that [`CallerNeed::recent`] covers for such limits.
const RECENT_PER_HORIZON: f64 = 60.0;
/// A partition strands borrowed units, so borrowing under a long window is capped at the quota divided by this.
const BORROWED_PART: u64 = 50;
/// The cap rises to the caller's recent demand, up to this many units.
const BORROWED_UNITS: f64 = 1_000.0;
/// For large requests, the cap is the quota divided by this.
const LARGE_PART: u64 = 20;
/// Units for the next request are prefetched only if the quota covers this many such requests.
const MIN_REQUESTS: u64 = 5;

/// A caller's demand in the local region after a request.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct CallerNeed {
    /// The region's unspent units.
    pub(crate) unspent: u64,
    /// The cost of the request, 1 or more.
    pub(crate) cost: u64,
    /// The cost of a recent large request.
    pub(crate) unit: u64,
    /// Units this node denied in the last second, or 0 if it allowed this request.
    pub(crate) denied: u64,
    /// The number of nodes in the region.
    pub(crate) nodes: u64,
    /// Units the caller requested here in the last few seconds.
    pub(crate) recent: f64,
    /// The caller's quota.
    pub(crate) capacity: u64,
    /// Whether the limit takes longer than [`HORIZON`] to free its capacity.
    pub(crate) is_long: bool,
    /// Whether the limit frees at least 100 units per second.
    pub(crate) is_fast: bool,
}

/// A reachable remote region.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Giver {
    pub(crate) region: RegionNumber,
    /// The region's unspent units.
    pub(crate) unspent: u64,
    /// Whether the region has had no requests from the caller in the last few seconds.
    pub(crate) is_idle: bool,
    pub(crate) delay: Micros,
}

impl CallerNeed {
    /// The minimum number of unspent units the region should hold.
    fn least(&self) -> u64 {
        let fits = |times| self.cost == 1 || self.cost <= self.capacity / times;
        match self.denied {
            0 if fits(MIN_REQUESTS) => self.cost,
            // Assume each sibling denies as many. A node only asks again once its own denials have doubled.
            denied if fits(BORROWED_PART) => {
                let guessed = (self.capacity / BORROWED_PART).max(BORROWED_UNITS as u64);
                let max = if self.is_long { guessed.max(denied) } else { u64::MAX };
                denied.saturating_mul(2 * self.nodes).min(max)
            }
            denied => denied,
        }
    }

    /// Whether the region lacks units for the caller's denied requests or its next request.
    pub(crate) fn is_short(&self) -> bool {
        self.unspent < self.least()
    }

    /// Adjusts the `amounts` to request from each region. Returns whether any were increased.
    pub(crate) fn correct(&self, amounts: &mut Vec<(RegionNumber, u64)>, givers: &[Giver]) -> bool {
        if self.is_long {
            self.keep_reserve(amounts);
        }
        // Under a fast limit, the rates of a caller who uses several regions predict its need better.
        let has_rates = self.is_fast && givers.iter().any(|giver| !giver.is_idle);
        !has_rates && self.take_from_idle(amounts, givers)
    }

    fn keep_reserve(&self, amounts: &mut Vec<(RegionNumber, u64)>) {
        let max = ((self.capacity / BORROWED_PART) as f64).max(self.recent.min(BORROWED_UNITS));
        // Costs vary, and a large request may follow a small one.
        let large = self.unit.saturating_mul(2).min(self.capacity / LARGE_PART);
        let ahead = large.max((RECENT_PER_HORIZON * self.recent).min(max) as u64);
        if !self.is_short() && 2 * self.unspent > ahead {
            // Otherwise each request would cause a transfer.
            return amounts.clear();
        }
        let allowed = u128::from(ahead.max(self.least()).saturating_sub(self.unspent));
        let all: u128 = amounts.iter().map(|(_, amount)| u128::from(*amount)).sum();
        for (_, amount) in amounts.iter_mut().filter(|_| all > allowed) {
            *amount = (u128::from(*amount) * allowed).div_ceil(all) as u64;
        }
        amounts.retain(|(_, amount)| *amount > 0);
    }

    fn take_from_idle(&self, amounts: &mut Vec<(RegionNumber, u64)>, givers: &[Giver]) -> bool {
        let held = amounts.iter().fold(self.unspent, |held, (_, amount)| held + amount);
        let mut missing = self.least().saturating_sub(held);
        let spare = |giver: &Giver| {
            let requested = amounts.iter().find(|(region, _)| *region == giver.region);
            let unspent = giver.unspent.saturating_sub(requested.map_or(0, |(_, amount)| *amount));
            (giver.is_idle && unspent > 0).then_some(Giver { unspent, ..*giver })
        };
        let mut idle: Vec<_> = givers.iter().filter_map(spare).collect();
        // A transfer that cannot cover one request is useless.
        let is_useful = held + idle.iter().map(|giver| giver.unspent).sum::<u64>() >= self.cost;
        if missing == 0 || idle.is_empty() || !is_useful {
            return false;
        }
        // The richest gives first, so that each region keeps units as long as possible.
        idle.sort_unstable_by_key(|giver| (Reverse(giver.unspent), giver.delay, giver.region));
        for giver in idle {
            let more = giver.unspent.min(missing);
            missing -= more;
            match amounts.iter_mut().find(|(region, _)| *region == giver.region) {
                Some((_, amount)) => *amount += more,
                None => amounts.extend((more > 0).then_some((giver.region, more))),
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEAR: RegionNumber = RegionNumber(1);
    const FAR: RegionNumber = RegionNumber(2);
    const EMPTY: CallerNeed = CallerNeed {
        unspent: 0,
        cost: 1,
        unit: 1,
        denied: 0,
        nodes: 2,
        recent: 1.0,
        capacity: 60,
        is_long: false,
        is_fast: false,
    };

    /// The corrected amounts, if both other regions have `unspent` units.
    fn corrected(
        need: CallerNeed,
        by_rates: u64,
        unspent: u64,
        is_idle: bool,
    ) -> Vec<(RegionNumber, u64)> {
        let givers = [(FAR, 90), (NEAR, 40)].map(|(region, ms)| Giver {
            region,
            unspent,
            is_idle,
            delay: Micros::from_millis(ms),
        });
        let mut amounts = Vec::from_iter((by_rates > 0).then_some((NEAR, by_rates)));
        need.correct(&mut amounts, &givers);
        amounts
    }

    #[test]
    fn prefetches_next_request_from_idle_region() {
        assert_eq!(corrected(EMPTY, 0, 20, true), [(NEAR, 1)]);
        assert_eq!(corrected(EMPTY, 0, 20, false), []);
        assert_eq!(corrected(CallerNeed { unspent: 1, ..EMPTY }, 0, 20, true), []);
        assert_eq!(
            corrected(CallerNeed { cost: 12, ..EMPTY }, 0, 10, true),
            [(NEAR, 10), (FAR, 2)]
        );
        assert_eq!(
            corrected(CallerNeed { cost: 12, ..EMPTY }, 0, 5, true),
            [],
            "all is too little"
        );
        assert_eq!(
            corrected(CallerNeed { cost: 13, ..EMPTY }, 0, 20, true),
            [],
            "too large to guess"
        );
    }

    #[test]
    fn denied_burst_also_fetches_for_siblings() {
        assert_eq!(
            corrected(CallerNeed { denied: 8, ..EMPTY }, 0, 20, true),
            [(NEAR, 20), (FAR, 12)]
        );
        assert_eq!(
            corrected(CallerNeed { denied: 15, cost: 15, ..EMPTY }, 0, 20, true),
            [(NEAR, 15)]
        );
    }

    #[test]
    fn long_window_borrows_only_up_to_horizon() {
        let steady =
            CallerNeed { recent: 25.0, capacity: 1_000_000, is_long: true, unspent: 1, ..EMPTY };
        let borrowed = |need| corrected(need, 333_333, 333_333, true);
        assert_eq!(borrowed(steady), [(NEAR, 1_499)]);
        assert_eq!(borrowed(CallerNeed { unspent: 800, ..steady }), []);
        assert_eq!(borrowed(CallerNeed { recent: 300_000.0, ..steady }), [(NEAR, 19_999)]);
        let large = CallerNeed { cost: 100_000, denied: 100_000, ..steady };
        assert_eq!(borrowed(large), [(NEAR, 99_999)]);
        let among_siblings = CallerNeed { cost: 20_000, denied: 20_000, nodes: 8, ..steady };
        assert_eq!(borrowed(among_siblings), [(NEAR, 19_999)]);
        assert_eq!(borrowed(CallerNeed { unit: 30_000, ..steady }), [(NEAR, 49_999)]);
    }
}
