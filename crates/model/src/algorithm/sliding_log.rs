//! The sliding window log: the times and costs of all usage within one window's length. It is exact at every instant,
//! and costs an entry for each instant at which something was admitted.
//!
//! ```text
//! used := Σ cost of entries within (now - length, now]
//! ```

use alloc::vec::Vec;

use crate::time::{Micros, StoreTime};

/// The maximum quota of a sliding log, which also bounds its number of entries.
pub const MAX_QUOTA: u64 = 1_000;

/// Times and costs, the oldest first.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct SlidingLog(Vec<(StoreTime, u64)>);

impl SlidingLog {
    /// Times and costs, the oldest first.
    pub fn entries(&self) -> &[(StoreTime, u64)] {
        &self.0
    }

    /// Creates a log from entries sorted by time.
    pub fn from_entries(entries: Vec<(StoreTime, u64)>) -> Self {
        Self(entries)
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.0.capacity() * size_of::<(StoreTime, u64)>()
    }

    /// Drops entries that are a window old.
    pub(super) fn forget(&mut self, at: StoreTime, length: Micros) {
        let old = self.0.partition_point(|(used, _)| *used + length <= at);
        self.0.drain(..old);
    }

    /// Moves all entries back by a span.
    pub(super) fn move_back(&mut self, span: Micros) {
        self.0.iter_mut().for_each(|(used, _)| *used = *used - span);
    }

    /// Records `cost` at the given instant.
    pub(super) fn add(&mut self, at: StoreTime, cost: u64) {
        let index = self.0.partition_point(|(used, _)| *used < at);
        match self.0.get_mut(index) {
            Some((used, known)) if *used == at => *known = known.saturating_add(cost),
            _ => self.0.insert(index, (at, cost)),
        }
    }

    /// Records usage that may exceed the limit. A full log folds its oldest entry into the next, which is safe because
    /// the remaining entries alone exhaust any quota.
    pub(super) fn report(&mut self, at: StoreTime, cost: u64) {
        self.add(at, cost);
        if self.0.len() as u64 > MAX_QUOTA {
            let (_, oldest) = self.0.remove(0);
            self.0[0].1 += oldest;
        }
    }

    pub(super) fn sum(&self) -> u64 {
        self.0.iter().fold(0, |sum, (_, cost)| sum.saturating_add(*cost))
    }

    /// Refunds usage from an unknown time, starting with the oldest entries, which would expire soonest.
    pub(super) fn refund(&mut self, amount: u64) {
        take_from(self.0.iter_mut(), amount);
        self.0.retain(|(_, cost)| *cost > 0);
    }

    /// Refunds usage from a known time: its own entry first, then older ones. Later entries belong to other requests.
    pub(super) fn refund_at(&mut self, amount: u64, used_at: StoreTime) {
        take_from(self.0.iter_mut().rev().skip_while(|(used, _)| *used > used_at), amount);
        self.0.retain(|(_, cost)| *cost > 0);
    }

    pub(super) fn wait(&self, at: StoreTime, length: Micros, cost: u64, ceiling: u64) -> Micros {
        let mut over = self.sum().saturating_add(cost).saturating_sub(ceiling);
        if over == 0 {
            return Micros::ZERO;
        }
        let enough = self.0.iter().find(|(_, cost)| {
            over = over.saturating_sub(*cost);
            over == 0
        });
        enough.map_or(Micros::ZERO, |(used, _)| (*used + length).since(at))
    }

    pub(super) fn reset(&self, at: StoreTime, length: Micros) -> Micros {
        self.0.last().map_or(Micros::ZERO, |(used, _)| (*used + length).since(at))
    }
}

/// Subtracts a total of `amount` from the entries, in iteration order.
fn take_from<'a>(entries: impl Iterator<Item = &'a mut (StoreTime, u64)>, mut amount: u64) {
    for (_, cost) in entries {
        let less = amount.min(*cost);
        amount -= less;
        *cost -= less;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LENGTH: Micros = Micros(100);

    fn log(entries: &[(u64, u64)]) -> SlidingLog {
        let mut log = SlidingLog::default();
        entries.iter().for_each(|(at, cost)| log.add(StoreTime(*at), *cost));
        log
    }

    #[test]
    fn entries_expire_after_one_window() {
        let mut log = log(&[(10, 1), (20, 2), (20, 3), (30, 4)]);
        assert_eq!((log.entries().len(), log.sum()), (3, 10));
        log.forget(StoreTime(110), LENGTH);
        assert_eq!(log.sum(), 9);
        log.forget(StoreTime(119), LENGTH);
        assert_eq!(log.sum(), 9);
        log.forget(StoreTime(200), LENGTH);
        assert_eq!((log.sum(), log.reset(StoreTime(200), LENGTH)), (0, Micros::ZERO));
    }

    #[test]
    fn wait_ends_when_enough_entries_expire() {
        let log = log(&[(10, 1), (20, 5), (30, 4)]);
        let wait = |cost| log.wait(StoreTime(40), LENGTH, cost, 10);
        assert_eq!([1, 2, 6, 7, 10].map(wait), [70, 80, 80, 90, 90].map(Micros));
        assert_eq!(log.wait(StoreTime(40), LENGTH, 1, 11), Micros::ZERO);
        assert_eq!(log.reset(StoreTime(40), LENGTH), Micros(90));
    }

    #[test]
    fn refunds_oldest_entries_first() {
        let mut log = log(&[(10, 1), (20, 5), (30, 4)]);
        log.refund(3);
        assert_eq!(log.entries(), [(StoreTime(20), 3), (StoreTime(30), 4)]);
        log.refund(9);
        assert_eq!(log.entries(), []);
    }

    #[test]
    fn a_reservation_is_refunded_from_its_own_entry() {
        let mut log = log(&[(10, 5), (20, 5), (30, 4)]);
        log.refund_at(5, StoreTime(20));
        log.refund_at(5, StoreTime(10));
        assert_eq!(log.entries(), [(StoreTime(30), 4)], "in any order");
        log.refund_at(5, StoreTime(5));
        assert_eq!(log.entries(), [(StoreTime(30), 4)], "its entry has left the log");
    }
}
