//! The event queue, ordered by virtual time and then by insertion.

use std::{cmp::Reverse, collections::BinaryHeap, ops::Add};

use slab::Slab;
use tidegate_core::time::Micros;

/// Microseconds since the simulation began. This is true time, which nodes see only through their own clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct SimTime(pub u64);

impl SimTime {
    /// The time since `earlier`, zero if that is later.
    pub const fn since(self, earlier: Self) -> Micros {
        Micros(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Micros> for SimTime {
    type Output = Self;
    fn add(self, span: Micros) -> Self {
        Self(self.0.saturating_add(span.0))
    }
}

/// Events and when they are due.
#[derive(Debug)]
pub(crate) struct EventQueue<E> {
    /// Each event's due time, sequence number and key in `events`.
    heap: BinaryHeap<Reverse<(SimTime, u64, usize)>>,
    events: Slab<E>,
    /// The time of the event handled last.
    now: SimTime,
    sequence: u64,
}

impl<E> EventQueue<E> {
    /// An empty queue at the beginning of time.
    pub(crate) fn new() -> Self {
        Self { heap: BinaryHeap::new(), events: Slab::new(), now: SimTime(0), sequence: 0 }
    }

    /// Schedules `event` for `at`, or for now if `at` is in the past. Simultaneous events run in insertion order.
    pub(crate) fn push(&mut self, at: SimTime, event: E) {
        let due = (at.max(self.now), self.sequence, self.events.insert(event));
        self.sequence += 1;
        self.heap.push(Reverse(due));
    }

    /// Pops the next event if it is due before `end`, and advances time to it.
    pub(crate) fn pop_before(&mut self, end: SimTime) -> Option<(SimTime, E)> {
        let &Reverse((at, _, key)) = self.heap.peek().filter(|Reverse((at, ..))| *at < end)?;
        self.heap.pop();
        self.now = at;
        Some((at, self.events.remove(key)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orders_by_time_then_insertion() {
        let mut queue = EventQueue::new();
        for (at, event) in [(5, "c"), (1, "a"), (5, "d"), (3, "b")] {
            queue.push(SimTime(at), event);
        }
        let order: Vec<_> =
            std::iter::from_fn(|| queue.pop_before(SimTime(9))).map(|(at, e)| (at.0, e)).collect();
        assert_eq!(order, [(1, "a"), (3, "b"), (5, "c"), (5, "d")]);
    }

    #[test]
    fn past_event_fires_immediately() {
        let mut queue = EventQueue::new();
        queue.push(SimTime(10), 1);
        queue.pop_before(SimTime(20));
        queue.push(SimTime(2), 2);
        assert_eq!(queue.pop_before(SimTime(20)), Some((SimTime(10), 2)));
    }

    #[test]
    fn end_is_exclusive() {
        let mut queue = EventQueue::new();
        queue.push(SimTime(10), ());
        assert_eq!(queue.pop_before(SimTime(10)), None);
        assert_eq!(queue.pop_before(SimTime(11)), Some((SimTime(10), ())));
    }
}
