//! Mutex-based locks for the engine.

use parking_lot::Mutex;
use tidegate_core::lock::{Lock, LockFamily};

/// The thread-safe lock family.
#[derive(Debug, Clone, Copy)]
pub struct Mutexes;

/// A mutex that is locked for the duration of a closure, so it cannot be held across an await.
///
/// Cache-line aligned to avoid false sharing.
#[derive(Debug)]
#[repr(align(64))]
pub struct ScopedMutex<T>(Mutex<T>);

impl LockFamily for Mutexes {
    type LockOf<T: Send> = ScopedMutex<T>;
}

impl<T> Lock<T> for ScopedMutex<T> {
    fn new(value: T) -> Self {
        Self(Mutex::new(value))
    }

    fn with<R>(&self, f: impl FnOnce(&mut T) -> R) -> R {
        f(&mut self.0.lock())
    }
}
