//! Usage admitted without the store, summed by key and window until it can be written.

use alloc::{collections::VecDeque, vec::Vec};

use hashbrown::HashMap;

use super::RecordWindow;
use crate::{
    ids::Key,
    memory,
    policy::{Counting, LimitSpec},
    time::{ClusterTime, Micros, WindowId},
};

/// The `empty_at` of a bucket's units that no longer raise its level, but still belong in their window's count.
const DRAINED: ClusterTime = ClusterTime(0);
/// Stands in for the window in the table key of a bucket's level.
const LEVEL_SLOT: WindowId = WindowId(0);

/// Usage of one key in one window that has yet to be written to the store.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UnwrittenSum {
    pub(crate) key: Key,
    pub(crate) spec: LimitSpec,
    pub(crate) window_id: WindowId,
    pub(crate) units: u64,
    /// For a token bucket, when these units will have drained at this node's share of the rate.
    pub(crate) empty_at: ClusterTime,
    /// Nodes of the region that share a bucket's rate.
    pub(crate) nodes: u64,
}

impl UnwrittenSum {
    /// Whether the store still keeps the counts of its window.
    pub(crate) fn is_retained(&self, now: ClusterTime) -> bool {
        self.window_id.next() >= self.spec.window.latest().id_at(now)
    }

    pub(crate) const fn is_bucket(&self) -> bool {
        matches!(self.spec.counting, Counting::Bucket { .. })
    }

    /// Whether it tracks the level of a bucket, which has one such sum for all windows.
    pub(crate) fn has_level(&self) -> bool {
        self.is_bucket() && self.empty_at != DRAINED
    }

    /// The units that are still in the bucket; 0 for other algorithms.
    pub(crate) fn level(&self, now: ClusterTime) -> u64 {
        if !self.is_bucket() {
            return 0;
        }
        let per_unit = self.drain_time(1.0).max(f64::MIN_POSITIVE);
        let left = libm::ceil(self.empty_at.since(now).0 as f64 / per_unit);
        self.units.min(left as u64)
    }

    /// Removes and returns the units that have drained from a bucket.
    fn split_drained(&mut self, now: ClusterTime) -> Option<Self> {
        let units = if self.has_level() { self.units - self.level(now) } else { 0 };
        self.units -= units;
        (units > 0).then_some(Self { units, empty_at: DRAINED, ..*self })
    }

    /// Returns the time for `units` to drain from the bucket, in µs.
    fn drain_time(&self, units: f64) -> f64 {
        let rate = self.spec.quota.max(1) as f64 / self.nodes.max(1) as f64;
        units * self.spec.window.nominal_length().0 as f64 / rate
    }

    pub(crate) const fn record(&self) -> RecordWindow {
        RecordWindow { key: self.key, spec: self.spec, window_id: self.window_id }
    }

    /// Its key in the table.
    fn slot(&self) -> (Key, WindowId) {
        (self.key, if self.has_level() { LEVEL_SLOT } else { self.window_id })
    }
}

#[derive(Debug)]
struct OpenSum {
    /// Units not yet assigned to a batch.
    waiting: UnwrittenSum,
    /// Units in batches that are in flight.
    sending: u64,
}

/// A bounded table of sums.
#[derive(Debug, Default)]
pub(crate) struct UnwrittenSums {
    sums: HashMap<(Key, WindowId), OpenSum>,
    /// The sums with waiting units, the oldest first.
    order: VecDeque<(Key, WindowId)>,
    max_sums: usize,
}

impl UnwrittenSums {
    pub(super) fn new(max_sums: usize) -> Self {
        Self { max_sums, ..Self::default() }
    }

    pub(crate) fn len(&self) -> usize {
        self.sums.len()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.sums.allocation_size() + memory::of_queue(&self.order)
    }

    /// Returns a key's usage in a window that may be missing from the store.
    pub(crate) fn units(
        &self,
        key: Key,
        spec: &LimitSpec,
        window_id: WindowId,
        now: ClusterTime,
    ) -> u64 {
        if self.sums.is_empty() {
            return 0;
        }
        let is_bucket = matches!(spec.counting, Counting::Bucket { .. });
        self.sums.get(&(key, if is_bucket { LEVEL_SLOT } else { window_id })).map_or(0, |open| {
            let waiting = if is_bucket { open.waiting.level(now) } else { open.waiting.units };
            waiting.saturating_add(open.sending)
        })
    }

    /// All sums, including their units in flight.
    pub(crate) fn iter(&self) -> impl Iterator<Item = UnwrittenSum> {
        self.sums.values().map(|OpenSum { waiting, sending }| UnwrittenSum {
            units: waiting.units.saturating_add(*sending),
            ..*waiting
        })
    }

    /// Adds admitted units, which are already in flight if `is_sending` is set. Returns false if the table is full.
    ///
    /// For a bucket, `stored_empty_at` is when the level in the store reaches zero. The units start to drain only then,
    /// or the bucket would refill at twice its rate.
    pub(crate) fn add(
        &mut self,
        sum: &mut UnwrittenSum,
        is_sending: bool,
        stored_empty_at: ClusterTime,
        now: ClusterTime,
    ) -> bool {
        let is_in_table = |open: &OpenSum| open.waiting.window_id == sum.window_id;
        if self.is_full(sum.key) && !self.sums.get(&sum.slot()).is_some_and(is_in_table) {
            return false;
        }
        self.insert(sum, is_sending, stored_empty_at.max(now), now);
        true
    }

    fn is_full(&self, key: Key) -> bool {
        self.sums.len() >= key.limit.share_of(self.max_sums)
    }

    fn insert(
        &mut self,
        sum: &mut UnwrittenSum,
        is_sending: bool,
        drains_from: ClusterTime,
        now: ClusterTime,
    ) {
        let drain_time = Micros(libm::ceil(sum.drain_time(sum.units as f64)) as u64);
        if sum.has_level() {
            sum.empty_at = drains_from + drain_time;
        }
        let empty = UnwrittenSum { units: 0, empty_at: now, ..*sum };
        let open = self.sums.entry(sum.slot()).or_insert(OpenSum { waiting: empty, sending: 0 });
        if is_sending {
            open.sending = open.sending.saturating_add(sum.units);
            return;
        }

        let mut earlier = open.waiting;
        if earlier.units == 0 {
            self.order.push_back(sum.slot());
        }
        // Only a bucket's level carries over into the next window.
        let drained =
            if earlier.window_id == sum.window_id { None } else { earlier.split_drained(now) };
        open.waiting = UnwrittenSum { units: earlier.units.saturating_add(sum.units), ..*sum };
        if sum.has_level() {
            // Postponing a sum that is already draining would bring its drained units back.
            let start = if earlier.units == 0 { drains_from } else { now };
            open.waiting.empty_at = earlier.empty_at.max(start) + drain_time;
        }
        if let Some(mut drained) = drained {
            self.insert(&mut drained, false, now, now);
        }
    }

    /// If the table is too full for `key`, evicts an old sum that can no longer be written. Live sums are rotated to
    /// the back, so that a monthly window cannot block expired short ones behind it.
    pub(crate) fn evict_if_full(&mut self, key: Key, now: ClusterTime) -> Option<UnwrittenSum> {
        if !self.is_full(key) {
            return None;
        }
        let is_expired = |OpenSum { waiting, sending }: &OpenSum| {
            *sending == 0 && !waiting.is_retained(now) && waiting.level(now) == 0
        };
        for _ in 0..self.order.len().min(16) {
            let oldest = self.order.pop_front()?;
            if self.sums.get(&oldest).is_none_or(is_expired) {
                return self.sums.remove(&oldest).map(|open| open.waiting);
            }
            self.order.push_back(oldest);
        }
        None
    }

    /// Moves waiting sums to `out` until it has `full` items. Each must be [finished](Self::finish).
    pub(crate) fn take(&mut self, full: usize, now: ClusterTime, out: &mut Vec<UnwrittenSum>) {
        while out.len() < full
            && let Some(oldest) = self.order.pop_front()
        {
            let Some(open) = self.sums.get_mut(&oldest) else { continue };
            let mut sum = open.waiting;
            let drained = sum.split_drained(now);
            open.sending = open.sending.saturating_add(sum.units);
            open.waiting.units = 0;

            if let Some(mut drained) = drained {
                self.insert(&mut drained, false, now, now);
            }
            out.push(sum);
        }
    }

    /// Removes in-flight units that have been written or abandoned.
    pub(crate) fn finish(&mut self, sum: &UnwrittenSum) {
        let Some(open) = self.sums.get_mut(&sum.slot()) else { return };
        open.sending = open.sending.saturating_sub(sum.units);
        if open.sending == 0 && open.waiting.units == 0 {
            self.sums.remove(&sum.slot());
        }
        if self.sums.is_empty() {
            // Release the capacity: an outage with a million callers can take hundreds of MiB.
            *self = Self::new(self.max_sums);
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
    fn frees_memory_after_the_last_write() {
        let window = Window::new(Micros::from_secs(60)).expect("in range");
        let limit = LimitId(1);
        let counting = Counting::FixedWindow;
        let now = ClusterTime(0);
        let spec = LimitSpec { limit, window, scope: Scope::Global, quota: 9, counting };
        let mut table = UnwrittenSums::new(100);
        let mut batch = Vec::new();
        let window_id = WindowId(0);
        for caller in 0..100 {
            let key = Key { caller: Caller([caller, 0]), limit };
            let mut sum = UnwrittenSum { key, spec, window_id, units: 1, empty_at: now, nodes: 1 };
            assert!(table.add(&mut sum, false, now, now));
        }
        table.take(100, now, &mut batch);
        let last = batch.pop().expect("there are sums");
        for sum in &batch {
            table.finish(sum);
        }
        assert_eq!(table.units(last.key, &spec, window_id, now), 1);
        table.finish(&last);
        assert_eq!(table.memory_bytes(), 0);
    }
}
