//! Single-threaded guards that detect lock order inversions.
//!
//! On a server, engine state sits behind mutexes, and two threads that take them in opposite orders deadlock only
//! occasionally. Here, with debug assertions enabled, any inversion panics.

use tidegate_core::lock::{Lock, LockFamily};

/// Guards that must always be locked in the same order.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OrderChecked;

/// A part of an engine whose lock order is checked.
#[derive(Debug)]
pub(crate) struct OrderCheckedCell<T>(std::cell::RefCell<T>);

impl LockFamily for OrderChecked {
    type LockOf<T: Send> = OrderCheckedCell<T>;
}

impl<T> Lock<T> for OrderCheckedCell<T> {
    fn new(value: T) -> Self {
        Self(std::cell::RefCell::new(value))
    }

    fn with<R>(&self, f: impl FnOnce(&mut T) -> R) -> R {
        #[cfg(debug_assertions)]
        let _held = order::LockScope::enter(std::any::type_name::<T>());
        f(&mut self.0.borrow_mut())
    }
}

#[cfg(debug_assertions)]
mod order {
    use std::{cell::RefCell, collections::HashSet};

    /// Identifies a lock by type name. Locks of the same type have no order, so they count as one.
    type Name = &'static str;

    #[derive(Default)]
    struct LockOrders {
        /// The locks currently held, outermost first.
        held: Vec<Name>,
        /// Every `(outer, inner)` lock pair seen so far.
        orders: HashSet<(Name, Name)>,
    }

    thread_local!(static SEEN: RefCell<LockOrders> = RefCell::default());

    /// Marks a lock as held until dropped.
    pub(super) struct LockScope;

    impl LockScope {
        pub(super) fn enter(part: Name) -> Self {
            SEEN.with_borrow_mut(|LockOrders { held, orders }| {
                for outer in held.iter() {
                    let fine = *outer != part && !orders.contains(&(part, *outer));
                    assert!(fine, "{part} is entered within {outer}, and the other way round");
                    orders.insert((*outer, part));
                }
                held.push(part);
            });
            Self
        }
    }

    impl Drop for LockScope {
        fn drop(&mut self) {
            SEEN.with_borrow_mut(|seen| seen.held.pop());
        }
    }
}

#[cfg(all(test, debug_assertions))]
mod tests {
    use super::*;

    #[test]
    fn allows_consistent_lock_order() {
        let (a, b) = (OrderCheckedCell::new(1_u8), OrderCheckedCell::new(2_u16));
        for _ in 0..2 {
            assert_eq!(a.with(|a| b.with(|b| u16::from(*a) + *b)), 3);
        }
        assert_eq!(b.with(|b| *b), 2);
    }

    #[test]
    #[should_panic(expected = "the other way round")]
    fn panics_on_inverted_lock_order() {
        let (a, b) = (OrderCheckedCell::new(1_u8), OrderCheckedCell::new(2_u16));
        a.with(|_| b.with(|_| ()));
        b.with(|_| a.with(|_| ()));
    }

    #[test]
    #[should_panic(expected = "the other way round")]
    fn panics_on_nested_locks_of_same_type() {
        let (a, b) = (OrderCheckedCell::new(1_u8), OrderCheckedCell::new(2_u8));
        a.with(|_| b.with(|_| ()));
    }
}
