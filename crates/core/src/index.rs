//! A hash index: finds the slots of a slab's values by their hashes.
//!
//! An entry has the hash beside the slot, so a look-up reads no other values and mostly waits for memory once. Growing
//! reads no values at all. Hashes that differ only in their three lowest bits are neighbours, mostly in the same cache
//! line.

use alloc::{vec, vec::Vec};
use core::mem;

use crate::{
    memory,
    prefetch::{PrefetchStep, prefetch},
};

/// Entries of a cache line.
const LINE: usize = 8;
/// The slot that marks a free entry. No slab grows so large.
const NONE: u32 = u32::MAX;
const FREE: IndexEntry = IndexEntry { hash: 0, slot: NONE };

#[derive(Debug, Clone, Copy)]
struct IndexEntry {
    hash: u32,
    slot: u32,
}

/// A hash table with linear probing, in which several slots may have the same hash. An entry is in its hash's line or
/// behind it, with no free entry in between.
#[derive(Debug, Clone, Default)]
pub(crate) struct Index {
    entries: Vec<IndexEntry>,
    len: usize,
}

impl Index {
    /// Number of hashes that are neighbours.
    pub(crate) const NEIGHBOURS: u64 = LINE as u64;

    pub(crate) const fn new() -> Self {
        Self { entries: Vec::new(), len: 0 }
    }

    /// The hash of one of several neighbours. `of` is common to them and already well mixed; the lowest bits of `which`
    /// distinguish them.
    pub(crate) const fn neighbour(of: u64, which: u64) -> u32 {
        ((of & !(Self::NEIGHBOURS - 1)) | (which & (Self::NEIGHBOURS - 1))) as u32
    }

    /// Bytes held.
    pub(crate) fn memory_bytes(&self) -> usize {
        memory::of_vec(&self.entries)
    }

    /// The slot with this hash that `is_it` accepts, if there is one.
    pub(crate) fn find(&self, hash: u32, is_it: impl Fn(u32) -> bool) -> Option<u32> {
        let at = self.position(hash, is_it)?;
        Some(self.entries[at].slot)
    }

    /// Prefetches one step of a look-up. `of_entry` prefetches the entry at a slot.
    #[inline]
    pub(crate) fn prefetch(&self, hash: u32, step: PrefetchStep, of_entry: impl FnOnce(u32)) {
        match step {
            PrefetchStep::Index => self.entries.get(self.home(hash)).map(prefetch),
            // Comparing keys would wait for the entry. Another key seldom has the same hash.
            PrefetchStep::Entry => self.find(hash, |_| true).map(of_entry),
        };
    }

    /// Adds a slot that is not there yet.
    pub(crate) fn insert(&mut self, hash: u32, slot: u32) {
        // Three quarters full at most: searches are short, and there is a free entry to end each.
        if (self.len + 1) * 4 > self.entries.len() * 3 {
            self.grow();
        }
        self.put(IndexEntry { hash, slot });
        self.len += 1;
    }

    /// Removes a slot, if it is there.
    pub(crate) fn remove(&mut self, hash: u32, slot: u32) {
        let Some(mut hole) = self.position(hash, |found| found == slot) else { return };
        self.len -= 1;
        // An entry that a search would no longer reach moves into the hole, and leaves the next one.
        let mut at = self.after(hole);
        while self.entries[at].slot != NONE {
            let strayed = self.distance(self.home(self.entries[at].hash), at);
            if strayed >= self.distance(hole, at) {
                self.entries[hole] = self.entries[at];
                hole = at;
            }
            at = self.after(at);
        }
        self.entries[hole] = FREE;
    }

    fn position(&self, hash: u32, is_it: impl Fn(u32) -> bool) -> Option<usize> {
        if self.len == 0 {
            return None;
        }
        let mut at = self.home(hash);
        loop {
            let entry = self.entries[at];
            if entry.slot == NONE {
                return None;
            }
            if entry.hash == hash && is_it(entry.slot) {
                return Some(at);
            }
            at = self.after(at);
        }
    }

    fn put(&mut self, entry: IndexEntry) {
        let mut at = self.home(entry.hash);
        while self.entries[at].slot != NONE {
            at = self.after(at);
        }
        self.entries[at] = entry;
    }

    /// Grows by a quarter only, since spare entries are never released.
    fn grow(&mut self) {
        let lines = self.entries.len() / LINE;
        let more = vec![FREE; (lines + lines / 4 + 1) * LINE];
        let before = mem::replace(&mut self.entries, more);
        before.into_iter().filter(|entry| entry.slot != NONE).for_each(|entry| self.put(entry));
    }

    /// The first position for this hash: the start of a line. All but the lowest bits choose the line, in the order of
    /// the hashes, so that growing keeps it.
    fn home(&self, hash: u32) -> usize {
        let lines = (self.entries.len() / LINE) as u64;
        let line = (u64::from(hash & !(Self::NEIGHBOURS as u32 - 1)) * lines) >> 32;
        line as usize * LINE
    }

    fn after(&self, at: usize) -> usize {
        if at + 1 < self.entries.len() { at + 1 } else { 0 }
    }

    /// Steps from one entry forward to another.
    fn distance(&self, from: usize, to: usize) -> usize {
        if to >= from { to - from } else { to + self.entries.len() - from }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Few hashes, so that many collide, are neighbours, or wrap around the end.
        #[test]
        fn behaves_like_a_set(
            spread in prop::sample::select(vec![1_u32, 8, 1 << 20, 1 << 27]),
            steps in prop::collection::vec((any::<bool>(), 0_u32..32, 0_u32..64), 1..400),
        ) {
            let (mut index, mut set) = (Index::new(), BTreeSet::new());
            for (insert, hash, slot) in steps {
                let hash = u32::MAX - hash.wrapping_mul(spread);
                if !insert {
                    index.remove(hash, slot);
                    set.remove(&(hash, slot));
                } else if set.insert((hash, slot)) {
                    index.insert(hash, slot);
                }
                prop_assert_eq!(index.len, set.len());
                for (hash, slot) in &set {
                    prop_assert_eq!(index.find(*hash, |found| found == *slot), Some(*slot));
                }
                prop_assert_eq!(index.find(hash, |found| found == 64), None);
            }
        }
    }

    #[test]
    fn it_is_full_to_three_fifths_at_least_and_three_quarters_at_most() {
        let mut index = Index::new();
        for slot in 0..50_000_u32 {
            index.insert(slot.wrapping_mul(0x9e37_79b9), slot);
            let (full, all) = (index.len, index.entries.len());
            assert!(
                full * 4 <= all * 3 && (full < 1_000 || full * 100 >= all * 59),
                "{full} of {all}"
            );
        }
    }
}
