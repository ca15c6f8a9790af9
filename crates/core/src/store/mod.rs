//! Commands to a regional store, and its replies.
//!
//! A command is a list of operations that one atomic step carries out: all enforced limits pass, or
//! nothing is charged. [`step`] is that step as a pure function; the Redis script is its translation.

use alloc::{boxed::Box, vec::Vec};

use crate::{
    algorithm::LimitStatus,
    ids::{RegionNumber, StoreEpoch},
    time::{StoreTime, WindowId},
};

pub use crate::{
    amount::{Amounts, MAX_COUNT, MAX_HOLDS, MAX_UNITS},
    gcounter::{Counts, Entries, Entry, EpochTag, MAX_ENTRIES},
    ids::{HoldId, RequestId},
    sharding::{STORE_SHARDS, StoreShard},
};
pub use coalesce::{CoalescedCommands, can_coalesce};
pub use command::{LimitKind, OpKind, Operation, StoreCommand};
pub use escrow::{Access, AllocationRequest, AllocationState};
pub use hold::{Hold, HoldStatus, HoldTerms, Holds, MAX_ENDED_HOLDS, OnExpiry};
pub use idempotency::{Idempotency, IdempotencyRecord, Progress, ProgressChange, SavedOutcome};
pub use merge::Merge;
pub use record::{PageRequest, Record, RecordPage};
pub use shard_state::{RECOVERY_TIMEOUT, Recovery, ShardCall, ShardChange, ShardReply, ShardState};
pub use step::{Records, TableFull, step};
pub use table::RecordTable;
pub use two_phase::{TwoPhaseCommit, TwoPhaseStep};

mod coalesce;
#[cfg(test)]
mod coalesce_tests;
mod command;
mod demand_shares;
mod entry;
mod escrow;
mod hold;
#[cfg(test)]
mod hold_tests;
mod idempotency;
mod merge;
#[cfg(test)]
mod meter_tests;
mod record;
#[cfg(test)]
mod report_tests;
mod shard_state;
mod step;
#[cfg(test)]
mod strict_tests;
mod table;
#[cfg(test)]
mod tests;
mod two_phase;
#[cfg(test)]
mod two_phase_tests;

/// The result of one operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OperationReply {
    /// Whether this limit by itself had room; of a healing operation, whether it was carried out.
    pub passes: bool,
    /// The store's own counts in the operation's window after the step; zero if the record does not have that window.
    pub counts: Counts,
    /// Net use in that window by all other entries: other regions, and earlier epochs of this one.
    pub others: u64,
    /// The epoch that the own counts are of.
    pub epoch: EpochTag,
    /// The own counts in the window before; zero unless the operation's window is the record's newest.
    pub previous: Counts,
    /// Units that hot callers were refused in the window; zero unless that is the record's newest.
    pub denied: u64,
    /// The record's other entries, of all its windows, including all transfers.
    pub entries: Entries,
    /// How much an [`OpKind::Refund`] has refunded: its amount, or less if less was used.
    pub refund: u64,
    /// Set for [`LimitKind::Strict`], except in merges, skipped operations and stored responses.
    pub allocation: Option<AllocationState>,
    /// The limit's status after the step, unless the counts alone show it.
    pub status: Option<LimitStatus>,
    /// The record's reservations, if it has any. Only for a peek or a denied charge.
    pub holds: Option<Box<HoldStatus>>,
}

impl OperationReply {
    /// The answer about a record with nothing but own counts.
    pub const fn new(passes: bool, counts: Counts) -> Self {
        Self {
            passes,
            counts,
            others: 0,
            epoch: EpochTag::NONE,
            previous: Counts { used: 0, refunded: 0 },
            denied: 0,
            entries: Entries::new(),
            refund: 0,
            allocation: None,
            status: None,
            holds: None,
        }
    }

    /// The net use in the operation's window, by all entries.
    pub fn total(&self) -> u64 {
        self.counts.net().saturating_add(self.others).min(MAX_COUNT)
    }

    /// The local region's net usage over all epochs. `window_id` must be the operation's window.
    pub fn local_usage(&self, window_id: WindowId) -> u64 {
        let earlier_epochs = self.entries.net_of(RegionNumber::LOCAL, window_id);
        self.counts.net().saturating_add(earlier_epochs).min(MAX_COUNT)
    }

    /// The part of it that is stored under an idempotency key.
    fn to_stored(&self) -> Self {
        let Self { passes, counts, epoch, others, refund, status, .. } = *self;
        Self { epoch, others, refund, status, ..Self::new(passes, counts) }
    }
}

/// The reply of a store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoreReply {
    /// The step was carried out.
    Done {
        /// All enforced limits had room; what passed was charged.
        admitted: bool,
        /// The store's clock at the step.
        now: StoreTime,
        /// The store's epoch.
        epoch: StoreEpoch,
        /// One for each operation, in order.
        operations: Vec<OperationReply>,
    },
    /// A window does not fit the store's clock or the records, or the command arrived too late; nothing was done.
    WrongWindow {
        /// The store's clock at the step.
        now: StoreTime,
        /// The store's epoch.
        epoch: StoreEpoch,
        /// The newest window of each operation's record, in order; 0 where there is none.
        newest: Vec<WindowId>,
    },
    /// The command was carried out before; nothing was done.
    Repeated {
        /// The store's clock at the step.
        now: StoreTime,
        /// The store's epoch.
        epoch: StoreEpoch,
        /// Its first answer.
        first: Box<IdempotencyRecord>,
    },
    /// Another command was carried out with this idempotency key; nothing was done.
    IdempotencyMismatch {
        /// The store's clock at the step.
        now: StoreTime,
        /// The store's epoch.
        epoch: StoreEpoch,
    },
}

impl StoreReply {
    /// The store's epoch.
    pub const fn epoch(&self) -> StoreEpoch {
        match self {
            Self::Done { epoch, .. }
            | Self::WrongWindow { epoch, .. }
            | Self::Repeated { epoch, .. }
            | Self::IdempotencyMismatch { epoch, .. } => *epoch,
        }
    }

    /// What the store's clock showed.
    pub const fn now(&self) -> StoreTime {
        match self {
            Self::Done { now, .. }
            | Self::WrongWindow { now, .. }
            | Self::Repeated { now, .. }
            | Self::IdempotencyMismatch { now, .. } => *now,
        }
    }
}
