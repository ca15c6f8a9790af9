//! The engine's guards on a server: mutexes.

use parking_lot::Mutex;
use tidegate_core::guard::{Guard, GuardFamily};

/// Guards for many threads.
#[derive(Debug, Clone, Copy)]
pub struct Mutexes;

/// A mutex that is held for one closure, which cannot await.
///
/// It has cache lines of its own, so that locking it does not slow threads that read its neighbours (false sharing).
#[derive(Debug)]
#[repr(align(64))]
pub struct ScopedMutex<T>(Mutex<T>);

impl GuardFamily for Mutexes {
    type GuardOf<T: Send> = ScopedMutex<T>;
}

impl<T> Guard<T> for ScopedMutex<T> {
    fn new(value: T) -> Self {
        Self(Mutex::new(value))
    }

    fn with<R>(&self, f: impl FnOnce(&mut T) -> R) -> R {
        f(&mut self.0.lock())
    }
}
