//! Abstracts over the engine's locks: a mutex in the server, a cell in the simulator.
//!
//! Access goes through a closure, so a lock cannot be held across an await or for longer than intended.

use core::cell::RefCell;

/// Exclusive access to one part of an engine.
pub trait Guard<T> {
    /// Guards `value`.
    fn new(value: T) -> Self;
    /// Runs `f` with exclusive access. Not reentrant.
    fn with<R>(&self, f: impl FnOnce(&mut T) -> R) -> R;
}

/// Selects the guard type for all of an engine's state.
pub trait GuardFamily {
    /// The guard of a `T`.
    type GuardOf<T: Send>: Guard<T>;
}

/// Single-threaded guards, backed by a [`RefCell`]. Reentrant access panics.
#[derive(Debug, Clone, Copy)]
pub struct OneThread;

impl GuardFamily for OneThread {
    type GuardOf<T: Send> = RefCell<T>;
}

impl<T> Guard<T> for RefCell<T> {
    fn new(value: T) -> Self {
        Self::new(value)
    }

    fn with<R>(&self, f: impl FnOnce(&mut T) -> R) -> R {
        f(&mut self.borrow_mut())
    }
}
