//! The event queue: events in the order of virtual time; of equal times the first pushed comes first.

use std::{cmp::Reverse, collections::BinaryHeap, ops::Add};

use tidegate_core::time::Micros;

/// An instant of the simulated world, in microseconds since it began. This is true time: nodes see it only through
/// their own clocks.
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

/// An entry of the heap; `E` takes no part in the order.
#[derive(Debug)]
struct QueuedEvent<E> {
    at: SimTime,
    sequence: u64,
    event: E,
}

impl<E> PartialEq for QueuedEvent<E> {
    fn eq(&self, other: &Self) -> bool {
        (self.at, self.sequence) == (other.at, other.sequence)
    }
}
impl<E> Eq for QueuedEvent<E> {}
impl<E> PartialOrd for QueuedEvent<E> {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl<E> Ord for QueuedEvent<E> {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.sequence).cmp(&(other.at, other.sequence))
    }
}

/// Events and when they are due.
#[derive(Debug)]
pub(crate) struct EventQueue<E> {
    heap: BinaryHeap<Reverse<QueuedEvent<E>>>,
    /// The time of the event handled last.
    now: SimTime,
    sequence: u64,
}

impl<E> EventQueue<E> {
    /// An empty queue at the beginning of time.
    pub(crate) fn new() -> Self {
        Self { heap: BinaryHeap::new(), now: SimTime(0), sequence: 0 }
    }

    /// Schedules `event` at `at`, or now if that is past. Of two events due at one instant the one that was pushed
    /// first comes first.
    pub(crate) fn push(&mut self, at: SimTime, event: E) {
        let due = QueuedEvent { at: at.max(self.now), sequence: self.sequence, event };
        self.sequence += 1;
        self.heap.push(Reverse(due));
    }

    /// The next event, if it is due before `end`; time moves to it.
    pub(crate) fn pop_before(&mut self, end: SimTime) -> Option<(SimTime, E)> {
        if self.heap.peek()?.0.at >= end {
            return None;
        }
        let Reverse(due) = self.heap.pop()?;
        self.now = due.at;
        Some((due.at, due.event))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_come_by_time_and_ties_in_the_order_of_asking() {
        let mut queue = EventQueue::new();
        for (at, event) in [(5, "c"), (1, "a"), (5, "d"), (3, "b")] {
            queue.push(SimTime(at), event);
        }
        let order: Vec<_> =
            std::iter::from_fn(|| queue.pop_before(SimTime(9))).map(|(at, e)| (at.0, e)).collect();
        assert_eq!(order, [(1, "a"), (3, "b"), (5, "c"), (5, "d")]);
    }

    #[test]
    fn what_is_asked_for_in_the_past_comes_now() {
        let mut queue = EventQueue::new();
        queue.push(SimTime(10), 1);
        queue.pop_before(SimTime(20));
        queue.push(SimTime(2), 2);
        assert_eq!(queue.pop_before(SimTime(20)), Some((SimTime(10), 2)));
    }

    #[test]
    fn nothing_at_or_after_the_end_comes() {
        let mut queue = EventQueue::new();
        queue.push(SimTime(10), ());
        assert_eq!(queue.pop_before(SimTime(10)), None);
        assert_eq!(queue.pop_before(SimTime(11)), Some((SimTime(10), ())));
    }
}
