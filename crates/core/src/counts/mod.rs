//! What a node holds of counts. The store is the truth, so these are bounded caches and queues, and a node that is
//! killed loses no count that a store has.
//!
//! Limits under rights are the exception: their accounts restore a store after a loss, and are never
//! evicted.

pub(crate) use accounts::KnownAccount;
pub use cache::OverAdmission;
pub(crate) use cache::{Extent, entries_of, own_entries};
pub(crate) use change::{Change, ChangeKind};
pub(crate) use fallback::FallbackRequest;
pub(crate) use levels::RegionLevel;
pub(crate) use shard::{CallTime, Observation, RecordWindow, ReplySource, Shard};
pub(crate) use unwritten::UnwrittenSum;

mod accounts;
mod cache;
mod change;
mod fallback;
mod levels;
mod shard;
mod unwritten;
