//! The replicated counts: what each session has used of each key in each window.
//!
//! The state is a CRDT with one cell per key *and window*. A cell is a PN-counter with one tally per session. Only the
//! session itself writes its tally, which only grows. So a merge takes the maximum (INV-2), and counts never leak from
//! one window into another.

pub(crate) use accounts::KnownAccount;
pub use audit::OverAdmission;
pub(crate) use digest::{DigestScope, Tick};
pub(crate) use exposure::RegionAges;
pub(crate) use fallback::FallbackRequest;
pub(crate) use levels::RegionLevel;
pub(crate) use mirror::{BucketSize, CountSource};
pub(crate) use shard::{
    Cursor, InitialSyncFilter, KnownUsage, LimitShape, LiveUsage, OwnUsage, Shard, TallyEntry,
};
pub use tally::Tally;

mod accounts;
mod audit;
mod cells;
mod digest;
mod exposure;
mod fallback;
mod levels;
mod log;
mod mirror;
mod quantities;
mod shard;
mod tally;
