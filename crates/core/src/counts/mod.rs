//! What a node holds of counts. The store is the truth, so these are bounded caches and queues, and a node that is
//! killed loses no count that a store has.

pub use cache::OverAdmission;
pub(crate) use cache::{Extent, Flush, entries_of, own_entries};
pub(crate) use change::{Change, ChangeKind};
pub(crate) use fallback::FallbackRequest;
pub(crate) use quiet::{HoldBack, QuietRule};
pub(crate) use shard::{CallTime, Observation, RecordWindow, ReplySource, Shard};
pub(crate) use unwritten::UnwrittenSum;

mod cache;
mod change;
mod fallback;
mod quiet;
mod shard;
mod unwritten;
