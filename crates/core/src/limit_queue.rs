//! A queue that keeps one limit's backlog from delaying or displacing the work of other limits.

use alloc::collections::{BTreeMap, VecDeque};
use core::ops::Bound;

use crate::{ids::LimitId, memory};

/// One FIFO queue per limit, drained round robin. Its owner enforces a bound with [`evict_for`](Self::evict_for).
#[derive(Debug)]
pub(crate) struct LimitQueue<T> {
    /// No lane is empty, so a backlog's memory is released once it has drained.
    lanes: BTreeMap<LimitId, VecDeque<T>>,
    last_served: LimitId,
    len: usize,
}

impl<T> Default for LimitQueue<T> {
    fn default() -> Self {
        Self { lanes: BTreeMap::new(), last_served: LimitId(0), len: 0 }
    }
}

impl<T> LimitQueue<T> {
    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn len_of(&self, limit: LimitId) -> usize {
        self.lanes.get(&limit).map_or(0, VecDeque::len)
    }

    /// The limits that have items, in ascending order.
    pub(crate) fn limits(&self) -> impl Iterator<Item = LimitId> {
        self.lanes.keys().copied()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.lanes.values().flatten()
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.lanes.values().map(memory::of_queue).sum()
    }

    pub(crate) fn push_back(&mut self, limit: LimitId, item: T) {
        self.lanes.entry(limit).or_default().push_back(item);
        self.len += 1;
    }

    /// Queues an item ahead of the others of its limit.
    pub(crate) fn push_front(&mut self, limit: LimitId, item: T) {
        self.lanes.entry(limit).or_default().push_front(item);
        self.len += 1;
    }

    /// Removes the oldest item of the next limit.
    pub(crate) fn pop(&mut self) -> Option<T> {
        self.pop_among(|_| true)
    }

    /// Removes the oldest item of the next limit that is `wanted`.
    pub(crate) fn pop_among(&mut self, wanted: impl Fn(LimitId) -> bool) -> Option<T> {
        let later = self.lanes.range((Bound::Excluded(self.last_served), Bound::Unbounded));
        let (&lane, _) = later.chain(&self.lanes).find(|(limit, _)| wanted(**limit))?;
        self.last_served = lane;
        self.remove(lane, VecDeque::pop_front)
    }

    /// Makes space for an item of `limit` by removing the newest item of the limit that has the most. Returns `None` if
    /// `limit` would then have the most itself, in which case the new item is the one to drop.
    pub(crate) fn evict_for(&mut self, limit: LimitId) -> Option<T> {
        let queued = self.len_of(limit);
        let (&largest, items) = self.lanes.iter().max_by_key(|(_, items)| items.len())?;
        if items.len() <= queued + 1 {
            return None;
        }
        self.remove(largest, VecDeque::pop_back)
    }

    fn remove(&mut self, lane: LimitId, pop: fn(&mut VecDeque<T>) -> Option<T>) -> Option<T> {
        let items = self.lanes.get_mut(&lane)?;
        let item = pop(items)?;
        if items.is_empty() {
            self.lanes.remove(&lane);
        }
        self.len -= 1;
        Some(item)
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;

    const FLOODED: LimitId = LimitId(1);
    const QUIET: LimitId = LimitId(2);

    fn flooded_queue() -> LimitQueue<u32> {
        let mut queue = LimitQueue::default();
        (0..4).for_each(|item| queue.push_back(FLOODED, item));
        queue.push_back(QUIET, 10);
        queue
    }

    #[test]
    fn drains_round_robin() {
        let mut queue = flooded_queue();
        queue.push_front(QUIET, 9);

        let order: Vec<_> = core::iter::from_fn(|| queue.pop()).collect();
        assert_eq!(order, [0, 9, 1, 10, 2, 3]);
        assert_eq!((queue.len(), queue.memory_bytes()), (0, 0));
    }

    #[test]
    fn evicts_only_from_a_larger_limit() {
        let mut queue = flooded_queue();
        assert_eq!(queue.evict_for(FLOODED), None);
        assert_eq!(queue.evict_for(QUIET), Some(3));

        queue.push_back(QUIET, 11);
        assert_eq!(queue.evict_for(QUIET), None);
    }
}
