//! A bounded table of entries by key, which expire.

use crate::{ids::Key, index::Index, partition::key_hash, slab::Slab};

/// Slots that one eviction looks at.
const EVICTION_SLOTS: u32 = 64;

/// Entries by key. A sweep goes round and removes those that are over.
#[derive(Debug)]
pub(crate) struct KeyTable<T> {
    slab: Slab<(Key, T)>,
    index: Index,
    entries_max: usize,
    /// Where the next sweep begins.
    hand: u32,
    /// Where the next eviction begins.
    victim: u32,
}

impl<T> KeyTable<T> {
    /// An empty table.
    pub(crate) const fn new(entries_max: usize) -> Self {
        Self { slab: Slab::new(), index: Index::new(), entries_max, hand: 0, victim: 0 }
    }

    pub(crate) const fn len(&self) -> usize {
        self.slab.len()
    }

    /// The number of slots, free ones included: scans go from 0 to here.
    pub(crate) fn slots(&self) -> u32 {
        self.slab.slots()
    }

    /// The entry at a slot.
    pub(crate) fn at(&self, slot: u32) -> Option<&(Key, T)> {
        self.slab.get(slot)
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.slab.len() == 0
    }

    pub(crate) const fn is_full(&self) -> bool {
        self.slab.len() >= self.entries_max
    }

    /// Bytes held, with the heap bytes that each entry owns.
    pub(crate) fn memory_bytes(&self, of_entry: impl Fn(&T) -> usize) -> usize {
        let entries = (0..self.slab.slots()).filter_map(|at| self.slab.get(at));
        let owned: usize = entries.map(|(_, entry)| of_entry(entry)).sum();
        self.slab.memory_bytes() + self.index.memory_bytes() + owned
    }

    fn find(&self, key: &Key) -> Option<u32> {
        if self.is_empty() {
            return None;
        }
        self.index.find(key_hash(key), |at| self.slab.get(at).is_some_and(|(of, _)| of == key))
    }

    pub(crate) fn get(&self, key: &Key) -> Option<&T> {
        Some(&self.slab.get(self.find(key)?)?.1)
    }

    pub(crate) fn get_mut(&mut self, key: &Key) -> Option<&mut T> {
        Some(&mut self.slab.get_mut(self.find(key)?)?.1)
    }

    /// The entry of a key, which `new` makes if there is none. `None` if there is no room for it.
    pub(crate) fn entry(&mut self, key: &Key, new: impl FnOnce() -> T) -> Option<&mut T> {
        let at = match self.find(key) {
            Some(at) => at,
            None if self.is_full() => return None,
            None => {
                let at = self.slab.insert((*key, new()));
                self.index.insert(key_hash(key), at);
                at
            }
        };
        Some(&mut self.slab.get_mut(at)?.1)
    }

    /// Removes the next entry whose `worth` is 0, or else the least worth of the few that it was shown. Returns it.
    pub(crate) fn evict(&mut self, mut worth: impl FnMut(&mut T) -> u8) -> Option<T> {
        let (slots, mut least) = (self.slab.slots(), None);
        for _ in 0..EVICTION_SLOTS.min(slots) {
            let at = self.victim % slots;
            self.victim = at + 1;
            let Some((_, entry)) = self.slab.get_mut(at) else { continue };
            let worth = worth(entry);
            if least.is_none_or(|(least, _)| worth <= least) {
                least = Some((worth, at));
            }
            if worth == 0 {
                break;
            }
        }
        let (_, at) = least?;
        let (key, entry) = self.slab.remove(at)?;
        self.index.remove(key_hash(&key), at);
        Some(entry)
    }

    /// Removes the entries that are over from the next [part](Slab::sweep_length) of the table.
    pub(crate) fn sweep(&mut self, is_over: impl FnMut(&mut T) -> bool) {
        self.sweep_slots(self.slab.sweep_length(), is_over);
    }

    /// Removes the entries that are over from the next `count` slots.
    pub(crate) fn sweep_slots(&mut self, count: u32, mut is_over: impl FnMut(&mut T) -> bool) {
        let slots = self.slab.slots();
        for _ in 0..count.min(slots) {
            let at = self.hand % slots;
            self.hand = at + 1;
            if self.slab.get_mut(at).is_some_and(|(_, entry)| is_over(entry))
                && let Some((key, _)) = self.slab.remove(at)
            {
                self.index.remove(key_hash(&key), at);
            }
        }
    }
}
