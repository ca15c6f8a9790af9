//! Commands to a regional store, and its replies.
//!
//! A command is a list of operations applied atomically: either all enforced limits pass, or nothing is charged.
//! [`step`] implements this as a pure function, and the Redis script is a port of it.

use alloc::{boxed::Box, vec::Vec};

use crate::{
    algorithm::LimitStatus,
    ids::{RegionNumber, StoreEpoch},
    time::{StoreTime, WindowId},
};

pub use crate::region_weights::{AllocationRequest, Inherited};
pub use crate::{
    amount::{Amounts, MAX_COUNT, MAX_HOLDS, MAX_UNITS},
    gcounter::{
        Counts, Entries, Entry, EpochTag, MAX_ENTRIES, MAX_WASTED_RANGE, MIN_RANGE_PER_HELD_UNIT,
    },
    ids::{HoldId, RequestId},
    sharding::{STORE_SHARDS, StoreShard},
};
pub use coalesce::{CoalescedCommands, can_coalesce};
pub use command::{CheckId, LimitKind, OpKind, Operation, Shortfall, StoreCommand};
pub use cost::MAX_CALL_COST;
pub use entry::{EntryKind, RecordKind};
pub use escrow::{Access, AllocationState};
pub use hold::{Hold, HoldStatus, HoldTerms, Holds, LAPSED_RETENTION, MAX_ENDED_HOLDS, OnExpiry};
pub use idempotency::{
    Idempotency, IdempotencyEntry, IdempotencyRecord, Progress, ProgressChange, SavedOutcome,
};
pub use in_turn::ChargesInTurn;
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
mod cost;
mod demand_shares;
mod entry;
mod escrow;
mod hold;
#[cfg(test)]
mod hold_tests;
mod idempotency;
mod in_turn;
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
    /// Whether this limit on its own allowed the request. For a recovery operation, whether it was applied.
    pub passes: bool,
    /// The store's current-epoch counts in the operation's window, after the command. Zero if the record lacks that
    /// window.
    pub counts: Counts,
    /// Net usage in that window from other regions and from earlier local epochs.
    pub others: u64,
    /// The epoch that `counts` belongs to.
    pub epoch: EpochTag,
    /// The local counts in the previous window; zero unless the operation's window is the record's newest.
    pub previous: Counts,
    /// Units denied to a hot caller in the window; zero unless it is the record's newest.
    pub denied: u64,
    /// The record's other entries across all windows, including transfers.
    pub entries: Entries,
    /// Units refunded by a refund or a reset: the requested amount, capped at the usage.
    pub refund: u64,
    /// Set for [`LimitKind::Strict`], except in merges, skipped operations and stored responses.
    pub allocation: Option<AllocationState>,
    /// The limit's status after the command, if it cannot be derived from the counts.
    pub status: Option<LimitStatus>,
    /// The record's reservations, if it has any. Only for a peek or a denied charge.
    pub holds: Option<Box<HoldStatus>>,
}

impl OperationReply {
    /// Creates the reply for a record that has only local counts.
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

    /// Returns the net usage of all entries in the operation's window.
    pub fn total(&self) -> u64 {
        self.counts.net().saturating_add(self.others).min(MAX_COUNT)
    }

    /// The local region's net usage over all epochs. `window_id` must be the operation's window.
    pub fn local_usage(&self, window_id: WindowId) -> u64 {
        let earlier_epochs = self.entries.net_of(RegionNumber::LOCAL, window_id);
        self.counts.net().saturating_add(earlier_epochs).min(MAX_COUNT)
    }

    /// Returns the subset of fields that is stored under an idempotency key.
    fn to_stored(&self) -> Self {
        let Self { passes, counts, epoch, others, refund, status, .. } = *self;
        Self { epoch, others, refund, status, ..Self::new(passes, counts) }
    }
}

/// A store's reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoreReply {
    /// The command was applied.
    Done {
        /// Whether all enforced limits passed. If so, the passing operations were charged.
        admitted: bool,
        /// The store's time when it handled the command.
        now: StoreTime,
        /// The store's epoch.
        epoch: StoreEpoch,
        /// One for each operation, in order.
        operations: Vec<OperationReply>,
    },
    /// Nothing was applied, because a window does not match the store's clock or records, or the command arrived too
    /// late.
    WrongWindow {
        /// The store's time when it handled the command.
        now: StoreTime,
        /// The store's epoch.
        epoch: StoreEpoch,
        /// The newest window of each operation's record, in order; 0 where there is none.
        newest: Vec<WindowId>,
    },
    /// Nothing was applied, because the command is a duplicate.
    Repeated {
        /// The store's time when it handled the command.
        now: StoreTime,
        /// The store's epoch.
        epoch: StoreEpoch,
        /// The original response.
        first: Box<IdempotencyRecord>,
    },
    /// Nothing was applied, because the idempotency key was used for a different command.
    IdempotencyMismatch {
        /// The store's time when it handled the command.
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

    /// Returns the store's time when it handled the command.
    pub const fn now(&self) -> StoreTime {
        match self {
            Self::Done { now, .. }
            | Self::WrongWindow { now, .. }
            | Self::Repeated { now, .. }
            | Self::IdempotencyMismatch { now, .. } => *now,
        }
    }
}
