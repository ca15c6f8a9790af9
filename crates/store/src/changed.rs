//! Tells whether the memory store needs a new snapshot.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// Whether some tables have changed since their last snapshot began. Their locks order its accesses: a writer sets it
/// no earlier than it locks a table, and a snapshot clears it before it locks any.
#[derive(Debug)]
pub(crate) struct Changed(AtomicBool);

impl Changed {
    /// New tables are in no snapshot.
    pub(crate) const fn new() -> Self {
        Self(AtomicBool::new(true))
    }

    #[inline]
    pub(crate) fn set(&self) {
        // A write would take the cache line away from the other threads that check.
        if !self.is_set() {
            self.0.store(true, Relaxed);
        }
    }

    #[inline]
    pub(crate) fn is_set(&self) -> bool {
        self.0.load(Relaxed)
    }

    pub(crate) fn clear(&self) {
        self.0.store(false, Relaxed);
    }
}
