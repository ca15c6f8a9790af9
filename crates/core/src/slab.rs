//! A slab: values at stable 32-bit slots, in chunks, so that growing moves nothing and wastes little.

use alloc::{boxed::Box, vec::Vec};
use core::mem;

use crate::prefetch::prefetch;

/// Entries per chunk. Growth is by whole chunks: at most this many entries are spare per slab.
const CHUNK: usize = 64;

#[derive(Debug, Clone)]
enum SlabEntry<T> {
    Full(T),
    /// Free; holds the next free slot, if any.
    Free(Option<u32>),
}

/// Values at stable slots.
#[derive(Debug, Clone)]
pub(crate) struct Slab<T> {
    chunks: Vec<Box<[SlabEntry<T>]>>,
    free: Option<u32>,
    len: usize,
}

impl<T> Slab<T> {
    pub(crate) const fn new() -> Self {
        Self { chunks: Vec::new(), free: None, len: 0 }
    }

    /// How many values there are.
    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    /// The number of slots, free ones included: scans go from 0 to here.
    pub(crate) fn slots(&self) -> u32 {
        (self.chunks.len() * CHUNK) as u32
    }

    fn slot(&self, at: u32) -> Option<&SlabEntry<T>> {
        self.chunks.get(at as usize / CHUNK)?.get(at as usize % CHUNK)
    }

    fn slot_mut(&mut self, at: u32) -> Option<&mut SlabEntry<T>> {
        self.chunks.get_mut(at as usize / CHUNK)?.get_mut(at as usize % CHUNK)
    }

    /// How many slots one sweep looks at: a hundredth, so that a round takes 10 s at ten sweeps a second.
    pub(crate) fn sweep_length(&self) -> u32 {
        (self.slots() / 100).clamp(8, 4_096).min(self.slots())
    }

    pub(crate) fn get(&self, at: u32) -> Option<&T> {
        match self.slot(at)? {
            SlabEntry::Full(value) => Some(value),
            SlabEntry::Free(_) => None,
        }
    }

    pub(crate) fn get_mut(&mut self, at: u32) -> Option<&mut T> {
        match self.slot_mut(at)? {
            SlabEntry::Full(value) => Some(value),
            SlabEntry::Free(_) => None,
        }
    }

    /// Prefetches the value at a slot.
    pub(crate) fn prefetch(&self, at: u32) {
        if let Some(entry) = self.slot(at) {
            prefetch(entry);
        }
    }

    /// Puts `value` in a free slot and returns the slot.
    pub(crate) fn insert(&mut self, value: T) -> u32 {
        if self.free.is_none() {
            self.grow();
        }
        let at = self.free.expect("grow leaves a free slot");
        let slot = self.slot_mut(at).expect("the free list names slots that exist");
        let SlabEntry::Free(next) = mem::replace(slot, SlabEntry::Full(value)) else {
            unreachable!("the free list names free slots only")
        };
        self.free = next;
        self.len += 1;
        at
    }

    pub(crate) fn remove(&mut self, at: u32) -> Option<T> {
        let free = self.free;
        let slot = self.slot_mut(at)?;
        match mem::replace(slot, SlabEntry::Free(free)) {
            SlabEntry::Full(value) => {
                self.free = Some(at);
                self.len -= 1;
                Some(value)
            }
            already @ SlabEntry::Free(_) => {
                *slot = already;
                None
            }
        }
    }

    fn grow(&mut self) {
        let first = self.slots();
        let chunk = (1..=CHUNK as u32)
            .map(|i| SlabEntry::Free((i < CHUNK as u32).then_some(first + i)))
            .collect();
        self.chunks.push(chunk);
        self.free = Some(first);
    }

    /// Bytes held by the slab itself, without what its values own.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.chunks.len() * CHUNK * size_of::<SlabEntry<T>>()
            + self.chunks.capacity() * size_of::<Box<[SlabEntry<T>]>>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    proptest! {
        #[test]
        fn behaves_like_a_map(steps in prop::collection::vec((any::<bool>(), 0_u32..200), 1..600)) {
            let (mut slab, mut map) = (Slab::new(), BTreeMap::new());
            for (insert, n) in steps {
                if insert {
                    let at = slab.insert(n);
                    prop_assert_eq!(map.insert(at, n), None);
                } else {
                    prop_assert_eq!(slab.remove(n), map.remove(&n));
                }
                prop_assert_eq!(slab.len(), map.len());
            }
            for at in 0..slab.slots() {
                prop_assert_eq!(slab.get(at), map.get(&at));
            }
        }
    }
}
