//! A bounded map that can be scanned, swept and evicted from incrementally.
//!
//! Values live in a [`Slab`], indexed by a [`HashTable`]. A plain hash map moves its entries when it grows, so a scan
//! that releases the lock between pages could miss a count that a restore, a resync or a snapshot must copy.

use core::ops::{Index, IndexMut};

use hashbrown::HashTable;
use slab::Slab;

use crate::{
    ids::{Caller, Key, RequestId},
    sharding::mix,
    time::WindowId,
};

/// The number of slots that one eviction examines.
pub(crate) const EVICTION_SLOTS: u32 = 64;
/// The scanned range grows by this many slots at a time.
const SLOT_INCREMENT: u32 = 64;

/// Values by key. A value keeps its slot until it is removed, and slot order never depends on hashes.
#[derive(Debug, Clone)]
pub(crate) struct KeyTable<T, K = Key> {
    slab: Slab<(K, T)>,
    index: HashTable<u32>,
    max_entries: usize,
    slots: u32,
    sweep_cursor: u32,
    eviction_cursor: u32,
}

/// The key of a table. It contains a keyed fingerprint, so clients cannot provoke collisions and no random seed is needed.
pub trait TableKey: Copy + Eq {
    /// The key, folded into 128 bits.
    fn bits(&self) -> [u64; 2];
}

impl TableKey for Caller {
    fn bits(&self) -> [u64; 2] {
        self.0
    }
}

impl TableKey for RequestId {
    fn bits(&self) -> [u64; 2] {
        self.0
    }
}

impl TableKey for Key {
    fn bits(&self) -> [u64; 2] {
        let [first, second] = self.caller.0;
        [first, second ^ self.limit.0]
    }
}

impl TableKey for (Key, WindowId) {
    fn bits(&self) -> [u64; 2] {
        let (key, window_id) = self;
        let [first, second] = key.bits();
        [first ^ window_id.0, second]
    }
}

fn hash(key: &impl TableKey) -> u64 {
    let [first, second] = key.bits();
    let mixed = mix(first ^ mix(second));
    mixed ^ (mixed >> 32)
}

impl<T, K> Index<u32> for KeyTable<T, K> {
    type Output = T;

    fn index(&self, slot: u32) -> &T {
        &self.slab[slot as usize].1
    }
}

impl<T, K> IndexMut<u32> for KeyTable<T, K> {
    fn index_mut(&mut self, slot: u32) -> &mut T {
        &mut self.slab[slot as usize].1
    }
}

impl<T, K: TableKey> KeyTable<T, K> {
    pub(crate) const fn new(max_entries: usize) -> Self {
        Self {
            slab: Slab::new(),
            index: HashTable::new(),
            max_entries,
            slots: 0,
            sweep_cursor: 0,
            eviction_cursor: 0,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.slab.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.slab.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.len() >= self.max_entries
    }

    /// The number of slots, including free ones. A full scan covers `0..slots()`.
    pub(crate) const fn slots(&self) -> u32 {
        self.slots
    }

    pub(crate) fn at(&self, slot: u32) -> Option<&(K, T)> {
        self.slab.get(slot as usize)
    }

    /// Bytes allocated by the table itself.
    pub(crate) fn allocation_size(&self) -> usize {
        self.slab.capacity() * size_of::<Option<(K, T)>>() + self.index.allocation_size()
    }

    /// Bytes allocated by the table and its values.
    pub(crate) fn memory_bytes(&self, heap_bytes: impl Fn(&T) -> usize) -> usize {
        let owned: usize = self.slab.iter().map(|(_, (_, value))| heap_bytes(value)).sum();
        self.allocation_size() + owned
    }

    pub(crate) fn find(&self, key: &K) -> Option<u32> {
        self.index.find(hash(key), |&slot| self.slab[slot as usize].0 == *key).copied()
    }

    /// The slot that the next insertion will use.
    pub(crate) fn vacant_slot(&self) -> u32 {
        self.slab.vacant_key() as u32
    }

    pub(crate) fn get(&self, key: &K) -> Option<&T> {
        self.find(key).map(|slot| &self[slot])
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut T> {
        self.find(key).map(|slot| &mut self[slot])
    }

    /// Returns the value of `key`, inserting `new()` if it is absent, or `None` if the table is too full for that.
    pub(crate) fn entry(&mut self, key: &K, new: impl FnOnce() -> T) -> Option<&mut T> {
        match self.find(key) {
            Some(slot) => Some(&mut self[slot]),
            None if self.is_full() => None,
            None => Some(self.insert_unique(key, new())),
        }
    }

    /// Inserts a key. The caller has checked that it is absent and that there is capacity for it.
    pub(crate) fn insert_unique(&mut self, key: &K, value: T) -> &mut T {
        if self.len() == self.slab.capacity() {
            // These tables hold most of a node's memory and never shrink, so doubling would be wasteful.
            self.slab.reserve_exact((self.len() / 8).max(SLOT_INCREMENT as usize));
        }

        let slot = self.slab.insert((*key, value));
        self.index.insert_unique(hash(key), slot as u32, |&slot| hash(&self.slab[slot as usize].0));
        if slot as u32 == self.slots {
            self.slots += SLOT_INCREMENT;
        }
        &mut self.slab[slot].1
    }

    pub(crate) fn remove_at(&mut self, slot: u32) -> Option<(K, T)> {
        let (key, value) = self.slab.try_remove(slot as usize)?;
        if let Ok(entry) = self.index.find_entry(hash(&key), |&other| other == slot) {
            entry.remove();
        }
        Some((key, value))
    }

    /// Removes the value with the lowest `priority` in the next few slots, stopping early at priority 0.
    pub(crate) fn evict(&mut self, mut priority: impl FnMut(&mut T) -> u8) -> Option<T> {
        let mut victim = None;
        for _ in 0..EVICTION_SLOTS.min(self.slots) {
            let slot = self.eviction_cursor % self.slots;
            self.eviction_cursor = slot + 1;
            let Some((_, value)) = self.slab.get_mut(slot as usize) else { continue };

            let priority = priority(value);
            if victim.is_none_or(|(lowest, _)| priority <= lowest) {
                victim = Some((priority, slot));
            }
            if priority == 0 {
                break;
            }
        }

        let (_, slot) = victim?;
        self.remove_at(slot).map(|(_, value)| value)
    }

    /// The slots that one sweep examines: 1%, so that a full pass takes 10 s at ten sweeps per second.
    pub(crate) fn sweep_length(&self) -> u32 {
        (self.slots / 100).clamp(8, 4_096).min(self.slots)
    }

    /// Removes expired values from the next [`sweep_length`](Self::sweep_length) slots.
    pub(crate) fn sweep(&mut self, is_expired: impl FnMut(&mut T) -> bool) {
        self.sweep_slots(self.sweep_length(), is_expired);
    }

    /// Returns the next slot to sweep. The table must have at least one.
    pub(crate) const fn advance_sweep(&mut self) -> u32 {
        let slot = self.sweep_cursor % self.slots;
        self.sweep_cursor = slot + 1;
        slot
    }

    /// Removes expired values from the next `count` slots.
    pub(crate) fn sweep_slots(&mut self, count: u32, mut is_expired: impl FnMut(&mut T) -> bool) {
        for _ in 0..count.min(self.slots) {
            let slot = self.advance_sweep();
            if self.slab.get_mut(slot as usize).is_some_and(|(_, value)| is_expired(value)) {
                self.remove_at(slot);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::LimitId;

    #[test]
    fn slots_are_stable_as_the_table_grows() {
        let key = |n: u32| Key { caller: Caller([n.into(), 0]), limit: LimitId(1) };
        let mut table = KeyTable::new(1_000);
        for n in 0..100 {
            table.entry(&key(n), || n);
        }
        table.sweep_slots(100, |n| *n >= 50);
        for n in 100..2_000 {
            table.entry(&key(n), || n);
        }

        assert_eq!((0..table.slots()).filter_map(|slot| table.at(slot)).count(), 1_000);
        assert_eq!(table.index.len(), 1_000);
        for n in 0..50 {
            assert_eq!(table.at(n), Some(&(key(n), n)));
            assert_eq!(table.get(&key(n)), Some(&n));
            assert_eq!(table.get(&key(n + 50)), None);
        }
    }
}
