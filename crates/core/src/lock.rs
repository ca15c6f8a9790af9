//! Abstracts over the engine's locks: a mutex in the server, a cell in the simulator.
//!
//! Access goes through a closure, so a lock cannot be held across an await or for longer than intended.

use core::cell::RefCell;

/// Exclusive access to one part of an engine.
pub trait Lock<T> {
    /// Locks `value`.
    fn new(value: T) -> Self;
    /// Runs `f` with exclusive access. Not reentrant.
    fn with<R>(&self, f: impl FnOnce(&mut T) -> R) -> R;
}

/// Selects the lock type for all of an engine's state.
pub trait LockFamily {
    /// The lock of a `T`.
    type LockOf<T: Send>: Lock<T>;
}

/// Single-threaded locks, backed by a [`RefCell`]. Reentrant access panics.
#[derive(Debug, Clone, Copy)]
pub struct OneThread;

impl LockFamily for OneThread {
    type LockOf<T: Send> = RefCell<T>;
}

impl<T> Lock<T> for RefCell<T> {
    fn new(value: T) -> Self {
        Self::new(value)
    }

    fn with<R>(&self, f: impl FnOnce(&mut T) -> R) -> R {
        f(&mut self.borrow_mut())
    }
}
