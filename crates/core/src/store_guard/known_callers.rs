//! Tells returning callers from single-use keys, in constant memory and without a lock.

use alloc::boxed::Box;
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::{Flow, LimitSet};
use crate::{ids::Caller, store::StoreCommand};

/// The callers that a node has seen, as a set-associative table of 16-bit fingerprints.
///
/// Each set is one word, with one probationary slot and three protected ones (segmented LRU). A caller is promoted by
/// its second request, so single-use keys only ever displace each other.
#[derive(Debug)]
pub struct KnownCallers(Box<[AtomicU64]>);

impl KnownCallers {
    /// Creates a table of `sets` × 8 bytes, which can hold three returning callers per set.
    pub fn new(sets: usize) -> Self {
        Self((0..sets.max(1)).map(|_| AtomicU64::new(0)).collect())
    }

    /// Records a request's callers and returns its flow. Call this once per request.
    pub fn classify(&self, command: &StoreCommand) -> Flow {
        let callers = || command.operations.iter().map(|operation| operation.key.caller);
        let mut are_all_known = true;
        for (at, caller) in callers().enumerate() {
            // A caller's second limit is not a second visit.
            if callers().take(at).all(|earlier| earlier != caller) {
                are_all_known &= self.visit(caller);
            }
        }

        let limits = LimitSet::of(command);
        if are_all_known { Flow::KnownCallers(limits) } else { Flow::NewCallers(limits) }
    }

    /// Returns whether the caller was in the table. A race between threads can only forget a visit.
    fn visit(&self, caller: Caller) -> bool {
        let set = &self.0[(caller.0[0] % self.0.len() as u64) as usize];
        let fingerprint = ((caller.0[1] >> 32) as u16).max(1);
        let word = set.load(Relaxed);
        // The protected slots come first, most recently used at the front.
        let mut slots = [48, 32, 16, 0].map(|shift| (word >> shift) as u16);

        let found = slots.iter().position(|slot| *slot == fingerprint);
        match found {
            Some(0) => return true,
            Some(at) => slots[..=at].rotate_right(1),
            None => slots[3] = fingerprint,
        }
        set.store(slots.into_iter().fold(0, |word, slot| word << 16 | u64::from(slot)), Relaxed);
        found.is_some()
    }
}
