//! Values that are computed once from a policy, at their first use (memoisation).

use alloc::boxed::Box;
use core::fmt;

use once_cell::race::OnceBox;

/// A value that is computed once. Copies of a policy begin without it, and comparisons of policies ignore it.
pub(super) struct Memo<T>(OnceBox<T>);

impl<T> Memo<T> {
    #[inline]
    pub(super) fn get_or_init(&self, compute: impl FnOnce() -> T) -> &T {
        self.0.get_or_init(|| Box::new(compute()))
    }
}

impl<T> Default for Memo<T> {
    fn default() -> Self {
        Self(OnceBox::new())
    }
}

impl<T> Clone for Memo<T> {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl<T> PartialEq for Memo<T> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl<T> Eq for Memo<T> {}

impl<T> fmt::Debug for Memo<T> {
    /// The value may contain a secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Memo")
    }
}
