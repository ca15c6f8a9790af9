//! What a region has transferred of its rights to a key in one window: a bounded counter, also called escrow (O'Neil,
//! "The Escrow Transactional Method", 1986; Balegas et al., "Extending Eventually Consistent Cloud Databases for
//! Enforcing Numeric Invariants", 2015).
//!
//! Each number only grows, so that two copies are merged by maximum. What may be spent is the region's base, plus what
//! it received, less what it gave. Only the store's atomic step spends or gives.

use super::RegionTotals;
use crate::{amount::COUNT_MAX, ids::RegionNumber};

/// Rights that were transferred, by region.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct RightsAccount {
    /// Units given to each region.
    pub given: RegionTotals,
    /// Units received from each region, as reported so far.
    pub received: RegionTotals,
}

impl RightsAccount {
    /// Whether nothing was transferred.
    pub const fn is_empty(&self) -> bool {
        self.given.is_empty() && self.received.is_empty()
    }

    /// Heap bytes that it owns.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.given.memory_bytes() + self.received.memory_bytes()
    }

    /// Merges another copy. Returns whether anything grew.
    pub fn merge(&mut self, other: &Self) -> bool {
        self.given.merge(&other.given) | self.received.merge(&other.received)
    }

    /// Units that a region holds: its own part `base`, plus received, less given.
    pub fn held(&self, base: u64) -> u64 {
        let sum = base.saturating_add(self.received.sum()).min(COUNT_MAX);
        sum.saturating_sub(self.given.sum())
    }

    /// Units received less units given.
    pub(crate) fn balance(&self) -> i64 {
        self.received.sum() as i64 - self.given.sum() as i64
    }

    /// What counts as used when a term with this account ends, and `used` units count in the region itself.
    ///
    /// Shares return to their regions then. A giver cannot know what was used of them, so it counts all of it as used.
    /// The receiver counts that much less.
    pub(crate) fn carried(&self, used: u64) -> u64 {
        used.saturating_add_signed(-self.balance()).min(COUNT_MAX)
    }

    /// Raises what a region was given to `total`, by at most `free`.
    pub fn give(&mut self, to: RegionNumber, total: u64, free: u64) {
        let more = total.saturating_sub(self.given.of(to));
        self.given.add(to, more.min(free));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: RegionNumber = RegionNumber(1);
    const B: RegionNumber = RegionNumber(2);

    /// INV-13: what was given is neither spent nor given again.
    #[test]
    fn what_was_given_can_no_longer_be_spent() {
        let mut account = RightsAccount::default();
        account.give(B, 5, 6);
        assert_eq!((account.given.of(B), account.held(10)), (5, 5));
        account.give(B, 5, 6);
        assert_eq!(account.held(10), 5, "a repeated request gives nothing more");
        account.give(B, 9, 1);
        assert_eq!(account.held(10), 4, "no more than is free");
    }

    /// INV-14, the receiver's side: a repeated message adds nothing.
    #[test]
    fn what_was_received_counts_once() {
        let reported = RightsAccount {
            received: RegionTotals::from_iter([(A, 4)]),
            ..RightsAccount::default()
        };
        let mut account = RightsAccount::default();
        assert!(account.merge(&reported) && !account.merge(&reported));
        assert_eq!(account.held(3), 7);
    }
}
