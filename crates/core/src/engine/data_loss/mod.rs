//! How do counts come back after the store restarts, fails over or is wiped? Nodes *restore* their caches into it, and
//! other regions *resync* their `strict` records.
//!
//! - **State:** a cursor into the cache and the recovery progress of each store shard.
//! - **Invariant:** `strict` checks are denied until the surviving copies are back, or recovery times out.
//! - **May call:** `replicate` and the folders below it.

pub(crate) mod cache_restore;
pub(crate) mod resync_other_region;
mod shard_progress;
pub(crate) mod strict_recovery;
