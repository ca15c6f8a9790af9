//! What a node has admitted without its store: sums by key and window, until the store has them.

use alloc::{collections::VecDeque, vec::Vec};

use hashbrown::HashMap;

use super::RecordWindow;
use crate::{
    ids::Key,
    memory,
    policy::{Counting, LimitShape},
    time::{ClusterTime, Micros, WindowId},
};

/// Units of one key and window that are on their way to the store.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UnwrittenSum {
    pub(crate) key: Key,
    pub(crate) shape: LimitShape,
    pub(crate) window_id: WindowId,
    pub(crate) units: u64,
    /// Of a bucket: when these units have drained, at this node's part of the rate.
    pub(crate) empty_at: ClusterTime,
    /// Nodes of the region that share a bucket's rate.
    pub(crate) nodes: u64,
}

impl UnwrittenSum {
    /// The units that still count, and the window to write them in. A minute's sum in a window of a second would lock
    /// the caller out.
    pub(crate) fn still_counting(&self, now: ClusterTime) -> (WindowId, u64) {
        let current = self.shape.window.id_at(now);
        if !matches!(self.shape.counting, Counting::Bucket { .. }) {
            let counts = self.window_id >= self.shape.oldest_at(now);
            return (self.window_id, if counts { self.units } else { 0 });
        }
        let per_unit = self.drain_time(1.0).max(f64::MIN_POSITIVE);
        let left = libm::ceil(self.empty_at.since(now).0 as f64 / per_unit);
        (current, self.units.min(left as u64))
    }

    /// The µs in which units of a bucket drain.
    fn drain_time(&self, units: f64) -> f64 {
        let rate = self.shape.quantity.max(1) as f64 / self.nodes.max(1) as f64;
        units * self.shape.window.usual_length().0 as f64 / rate
    }

    pub(crate) const fn record(&self) -> RecordWindow {
        RecordWindow { key: self.key, shape: self.shape, window_id: self.window_id }
    }

    /// Its key in the table. A bucket has one sum for all windows.
    const fn slot(&self) -> (Key, WindowId) {
        slot(self.key, &self.shape, self.window_id)
    }
}

const fn slot(key: Key, shape: &LimitShape, window_id: WindowId) -> (Key, WindowId) {
    (key, if matches!(shape.counting, Counting::Bucket { .. }) { WindowId(0) } else { window_id })
}

#[derive(Debug)]
struct OpenSum {
    /// The units that no batch has yet.
    waiting: UnwrittenSum,
    /// Units in batches that the store has not answered.
    sending: u64,
}

/// A bounded table of sums.
#[derive(Debug, Default)]
pub(crate) struct UnwrittenSums {
    sums: HashMap<(Key, WindowId), OpenSum>,
    /// The sums with waiting units, the oldest first.
    order: VecDeque<(Key, WindowId)>,
    sums_max: usize,
}

impl UnwrittenSums {
    pub(super) fn new(sums_max: usize) -> Self {
        Self { sums_max, ..Self::default() }
    }

    pub(crate) fn len(&self) -> usize {
        self.sums.len()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.sums.allocation_size() + memory::of_queue(&self.order)
    }

    /// Units of a key that count in a window, and that the store may lack.
    pub(crate) fn units(
        &self,
        key: Key,
        shape: &LimitShape,
        window_id: WindowId,
        now: ClusterTime,
    ) -> u64 {
        let open =
            (!self.sums.is_empty()).then(|| self.sums.get(&slot(key, shape, window_id))).flatten();
        open.map_or(0, |open| open.waiting.still_counting(now).1.saturating_add(open.sending))
    }

    /// Adds admitted units. With `is_sending`, they are in a batch already. Returns false if there is no room.
    pub(crate) fn add(
        &mut self,
        sum: &mut UnwrittenSum,
        is_sending: bool,
        now: ClusterTime,
    ) -> bool {
        if self.sums.len() >= self.sums_max
            && !self.sums.contains_key(&sum.slot())
            && !self.make_room(now)
        {
            return false;
        }
        let lasts = Micros(libm::ceil(sum.drain_time(sum.units as f64)) as u64);
        sum.empty_at = now + lasts;
        let empty = UnwrittenSum { units: 0, empty_at: now, ..*sum };
        let open = self.sums.entry(sum.slot()).or_insert(OpenSum { waiting: empty, sending: 0 });
        if is_sending {
            open.sending = open.sending.saturating_add(sum.units);
            return true;
        }
        if open.waiting.units == 0 {
            self.order.push_back(sum.slot());
            open.waiting = empty;
        }
        let units = open.waiting.units.saturating_add(sum.units);
        open.waiting =
            UnwrittenSum { units, empty_at: open.waiting.empty_at.max(now) + lasts, ..*sum };
        true
    }

    /// Drops one of the oldest sums that no longer counts. Those that count go to the back, so that a monthly sum does
    /// not hide the seconds behind it.
    fn make_room(&mut self, now: ClusterTime) -> bool {
        for _ in 0..self.order.len().min(16) {
            let Some(oldest) = self.order.pop_front() else { break };
            let is_over =
                |open: &OpenSum| open.sending == 0 && open.waiting.still_counting(now).1 == 0;
            if self.sums.get(&oldest).is_none_or(is_over) {
                self.sums.remove(&oldest);
                return true;
            }
            self.order.push_back(oldest);
        }
        false
    }

    /// Moves waiting sums to `out`, until that has `full`. Each must be [finished](Self::finish).
    pub(crate) fn take(&mut self, full: usize, out: &mut Vec<UnwrittenSum>) {
        while out.len() < full
            && let Some(oldest) = self.order.pop_front()
        {
            let Some(open) = self.sums.get_mut(&oldest) else { continue };
            out.push(open.waiting);
            open.sending = open.sending.saturating_add(open.waiting.units);
            open.waiting.units = 0;
        }
    }

    /// Forgets units that the store has now, or never will.
    pub(crate) fn finish(&mut self, sum: &UnwrittenSum) {
        let Some(open) = self.sums.get_mut(&sum.slot()) else { return };
        open.sending = open.sending.saturating_sub(sum.units);
        if open.sending == 0 && open.waiting.units == 0 {
            self.sums.remove(&sum.slot());
        }
        if self.sums.is_empty() {
            // A table keeps its capacity, and an outage with a million callers has taken hundreds of MiB.
            *self = Self::new(self.sums_max);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        ids::{Caller, LimitId},
        policy::Scope,
        time::Window,
    };

    #[test]
    fn its_memory_is_freed_when_the_last_sum_is_written() {
        let window = Window::new(Micros::from_secs(60)).expect("in range");
        let (limit, counting, now) = (LimitId(1), Counting::FixedWindow, ClusterTime(0));
        let shape = LimitShape { limit, window, scope: Scope::Global, quantity: 9, counting };
        let (mut table, mut batch, window_id) = (UnwrittenSums::new(100), Vec::new(), WindowId(0));
        for caller in 0..100 {
            let key = Key { caller: Caller([caller, 0]), limit };
            let mut sum = UnwrittenSum { key, shape, window_id, units: 1, empty_at: now, nodes: 1 };
            assert!(table.add(&mut sum, false, now));
        }
        table.take(100, &mut batch);
        let last = batch.pop().expect("there are sums");
        for sum in &batch {
            table.finish(sum);
        }
        assert_eq!(table.units(last.key, &shape, window_id, now), 1);
        table.finish(&last);
        assert_eq!(table.memory_bytes(), 0);
    }
}
