//! Software prefetching: the processor loads a table's entry into its cache while it does other work.
//!
//! With many callers, a look-up waits for memory twice: for the index, and for the entry. Prefetches let the waits of
//! several look-ups overlap. They change no result.

use core::ptr;

/// Bytes of a cache line.
const LINE_BYTES: usize = 64;
/// The number of the first-level cache in the crate `branches`.
const NEAREST_CACHE: i32 = 0;

/// The part of a look-up that is prefetched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PrefetchStep {
    /// The key's line of the index. The processor does not wait for memory.
    Index,
    /// The key's entry. The processor waits for the index, but not for the entry.
    Entry,
}

/// Begins to load all cache lines of a value.
#[inline]
pub(crate) fn prefetch<T>(value: &T) {
    let load = |offset| {
        let byte = ptr::from_ref(value).wrapping_byte_add(offset);
        branches::prefetch_read_data::<T, NEAREST_CACHE>(byte);
    };
    (0..size_of::<T>()).step_by(LINE_BYTES).for_each(load);
    // A value that begins within a line may reach into one more.
    load(size_of::<T>().saturating_sub(1));
}
