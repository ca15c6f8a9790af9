//! Process memory statistics from jemalloc.
//!
//! jemalloc reports live allocations separately from retained pages, which distinguishes a leak from memory not yet
//! returned to the OS. Its background thread releases pages that have been unused for ten seconds.

use std::io;

#[cfg(feature = "jemalloc")]
use tikv_jemalloc_ctl::{epoch, stats};
#[cfg(all(feature = "jemalloc", not(feature = "fuzzing")))]
use tikv_jemallocator::Jemalloc;

// A fuzzer has an allocator of its own, which detects use after free.
#[cfg(all(feature = "jemalloc", not(feature = "fuzzing")))]
#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

/// The memory of the process, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcessMemory {
    /// Memory of all live allocations.
    pub allocated: u64,
    /// Resident pages of the allocator, including what it keeps for later and its own metadata.
    pub resident: u64,
}

impl ProcessMemory {
    /// Reads the current statistics.
    ///
    /// # Errors
    ///
    /// Fails if jemalloc was built without statistics.
    #[cfg(feature = "jemalloc")]
    pub fn now() -> io::Result<Self> {
        let failed = |error: tikv_jemalloc_ctl::Error| io::Error::other(error.to_string());
        // jemalloc refreshes its statistics only when the epoch advances.
        epoch::advance().map_err(failed)?;
        let allocated = stats::allocated::read().map_err(failed)? as u64;
        let resident = stats::resident::read().map_err(failed)? as u64;
        Ok(Self { allocated, resident })
    }

    /// Only jemalloc reports its memory.
    ///
    /// # Errors
    ///
    /// Always.
    #[cfg(not(feature = "jemalloc"))]
    pub fn now() -> io::Result<Self> {
        Err(io::Error::other("built without the feature `jemalloc`"))
    }
}

#[cfg(all(test, feature = "jemalloc"))]
mod tests {
    use std::hint::black_box;

    use super::*;

    #[test]
    fn reports_live_heap_bytes() {
        const BYTES: u64 = 64 << 20;
        let before = ProcessMemory::now().expect("jemalloc has statistics");
        let held = black_box(vec![1_u8; BYTES as usize]);
        let with = ProcessMemory::now().expect("jemalloc has statistics");
        // The margin allows for allocations by concurrent tests.
        assert!(with.allocated > before.allocated + BYTES / 2, "{before:?} {with:?}");
        assert!(with.resident >= BYTES, "{with:?}");
        drop(held);
        let after = ProcessMemory::now().expect("jemalloc has statistics");
        assert!(after.allocated + BYTES / 2 < with.allocated, "{with:?} {after:?}");
    }
}
