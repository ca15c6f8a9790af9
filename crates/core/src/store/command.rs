//! Commands to a regional store: the operations that one atomic step carries out.
//!
//! An operation has a [`LimitKind`], by which its limit counts usage, and a [`OpKind`], which it does to the record.

use alloc::{boxed::Box, vec::Vec};

use super::{
    AllocationRequest, HoldTerms, Idempotency, MAX_COUNT, Merge, ProgressChange, SavedOutcome,
};
use crate::{
    algorithm::Rule,
    ids::{Key, RegionNumber},
    time::{Micros, StoreTime, WindowId},
};

/// How a limit counts usage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LimitKind {
    /// By the counts of the window: fixed windows.
    Count,
    /// By more than that: sliding windows, logs and buckets.
    Meter(Rule),
    /// By the holds that last: concurrency limits.
    Concurrency,
    /// By the counts of the window, against the region's allocation. Only charges and transfers differ from `Count`.
    Strict(AllocationRequest),
}

impl LimitKind {
    /// The rule of a limit whose counts do not decide alone.
    pub(crate) const fn rule(&self) -> Option<&Rule> {
        match self {
            Self::Meter(rule) => Some(rule),
            Self::Count | Self::Concurrency | Self::Strict(_) => None,
        }
    }

    /// The request of a `strict` limit.
    pub const fn allocation(&self) -> Option<&AllocationRequest> {
        match self {
            Self::Strict(request) => Some(request),
            Self::Count | Self::Meter(_) | Self::Concurrency => None,
        }
    }

    /// The basis for ending a hold, which needs no allocation.
    pub(super) fn for_ended_hold(&self) -> Self {
        match self {
            Self::Count | Self::Strict(_) => Self::Count,
            Self::Meter(rule) => Self::Meter(*rule),
            Self::Concurrency => Self::Concurrency,
        }
    }
}

/// What an operation does to its record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpKind {
    /// Charge the cost if there is room for it.
    Charge {
        /// A cost of 0 needs room for one unit, and charges nothing.
        cost: u64,
        /// Terms under which the charge is held, if it is. A place of a concurrency limit always is.
        hold: Option<HoldTerms>,
    },
    /// Charge use that has happened, with or without room. Its status has the wait until there is room for one more
    /// unit.
    Report {
        /// 0 or more. Counts end at [`MAX_COUNT`].
        cost: u64,
    },
    /// Read only.
    Peek,
    /// Merge entries into the record: see [`Merge`]. A command has only merges, or none, and then no idempotency key.
    Merge,
    /// End the record's expired holds, and read it. It passes if no expired hold is left, whatever the operation's
    /// window and its bounds.
    Refresh,
    /// Refund a charge, up to the local region's usage. If the window does not match the store's clock, or the record
    /// has moved on, it is skipped and the rest of the command is carried out.
    Refund {
        /// 1 or more. [`MAX_COUNT`] resets the caller, and also empties its reservations and places.
        amount: u64,
    },
    /// Give unspent units of a `strict` limit to another region. It passes if access is open, even if none are left.
    Transfer {
        /// The region.
        to: RegionNumber,
        /// Units that it is to have received in the window in all, earlier transfers included.
        total: u64,
    },
    /// End a hold, and refund what is not kept, in the window that it was charged in. It passes if there is such a
    /// hold, whatever the operation's window and its bounds.
    Settle {
        /// Names the hold. If the terms say rollback, it must be one that rolls back.
        hold: HoldTerms,
        /// How much of it stays charged; all, if it is more.
        keep: u64,
    },
    /// Keep a part of a hold charged for good, and start the time of the rest anew. It passes if there is such a hold,
    /// whatever the operation's window and its bounds.
    Extend {
        /// Names the hold, and says how long it lasts from now on.
        hold: HoldTerms,
        /// By how much the hold shrinks; to zero, if it is more.
        keep: u64,
    },
    /// Keep the charge of a hold that would roll back. It passes if there is such a hold, whatever the operation's
    /// window and its bounds.
    Confirm {
        /// Names the hold, which ends; if the terms say refund, it goes on under them.
        hold: HoldTerms,
    },
    /// Restore a hold that the store has lost, without a charge and whatever the limit. If the hold exists, or there is
    /// no room for it, nothing is done. If the window does not fit, it is skipped, like [`Refund`](Self::Refund).
    Restore {
        /// Its terms from now on.
        hold: HoldTerms,
        /// 1 or more.
        amount: u64,
    },
}

impl OpKind {
    /// The terms of the hold that it makes, changes or ends.
    pub const fn hold(&self) -> Option<HoldTerms> {
        match self {
            Self::Charge { hold, .. } => *hold,
            Self::Settle { hold, .. }
            | Self::Extend { hold, .. }
            | Self::Confirm { hold }
            | Self::Restore { hold, .. } => Some(*hold),
            Self::Report { .. }
            | Self::Peek
            | Self::Merge
            | Self::Refresh
            | Self::Refund { .. }
            | Self::Transfer { .. } => None,
        }
    }

    /// Whether it ends, extends or confirms a hold, in whatever window that is.
    pub(super) const fn changes_hold(&self) -> bool {
        matches!(
            self,
            Self::Settle { .. } | Self::Extend { .. } | Self::Confirm { .. } | Self::Refresh
        )
    }

    /// Whether it is skipped if its window does not fit, and the rest of the command carried out.
    pub(super) const fn may_be_skipped(&self) -> bool {
        matches!(self, Self::Refund { .. } | Self::Restore { .. })
    }
}

/// One operation on one key, within a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Operation {
    /// Which record.
    pub key: Key,
    /// How its limit counts usage.
    pub limit_kind: LimitKind,
    /// The most that may count as used after a charge, in all entries together. For a bucket, it is the highest
    /// level in tokens. `strict` limits ignore it.
    pub max_used: u64,
    /// The most that the record's holds may amount to after a charge with a hold.
    pub max_held: u64,
    /// What to do.
    pub op_kind: OpKind,
    /// In which window.
    pub window_id: WindowId,
    /// The window is valid from this instant of the store's clock …
    pub not_before: StoreTime,
    /// … until just before this one, or until clients stop waiting for the reply. Outside, the reply is
    /// [`StoreReply::WrongWindow`](super::StoreReply::WrongWindow).
    pub not_after: StoreTime,
    /// The caller's quota under a global limit, which the record keeps for the sweep; 0 leaves it as it is.
    pub quota: u64,
    /// Units that the node has refused the caller since its last operation. The record adds them to its newest
    /// window, whether the command is admitted or not.
    pub denied: u64,
    /// Unless zero, a charge keeps to the region's share of the demand in the window before, if that was more than
    /// `quota`. The shares end this long after their first refusal.
    pub shares_last: Micros,
    /// What a [`OpKind::Merge`] brings.
    pub merge: Option<Box<Merge>>,
    /// Whether a refusal of this limit refuses the command (false: shadow).
    pub enforce: bool,
    /// The record may be dropped from this instant on.
    pub expires: StoreTime,
}

impl Operation {
    /// An enforced operation in a window that is always valid. It leaves no room for a charge, and does
    /// not make the record last longer.
    pub fn new(key: Key, window_id: WindowId, limit_kind: LimitKind, op_kind: OpKind) -> Self {
        Self {
            key,
            limit_kind,
            max_used: 0,
            max_held: MAX_COUNT,
            op_kind,
            window_id,
            not_before: StoreTime(0),
            not_after: StoreTime(u64::MAX),
            quota: 0,
            denied: 0,
            shares_last: Micros::ZERO,
            merge: None,
            enforce: true,
            expires: StoreTime(0),
        }
    }

    /// Whether the store may carry it out at `now`, by the bounds of its window.
    pub(super) fn is_valid_at(&self, now: StoreTime) -> bool {
        self.not_before <= now && now < self.not_after
    }
}

/// A command: the operations of one atomic step of the store.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StoreCommand {
    /// In order; two operations on one key see each other.
    pub operations: Vec<Operation>,
    /// Set if the command is carried out once only, however often it arrives (idempotency key). Its answer is stored
    /// beside the first operation's key.
    pub idempotency: Option<Idempotency>,
    /// The answer to store, if not its own: in a two-phase commit, that of the whole command.
    pub response: Option<Box<SavedOutcome>>,
    /// The progress to store with its answer. It needs `idempotency`, no `response`, and records in one place.
    pub progress: Option<Box<ProgressChange>>,
}

impl StoreCommand {
    /// A command that is carried out each time that it arrives.
    pub fn new(operations: Vec<Operation>) -> Self {
        Self { operations, ..Self::default() }
    }

    /// A command that is carried out once, however often it arrives.
    pub(crate) fn idempotent(idempotency: Idempotency, operations: Vec<Operation>) -> Self {
        Self { idempotency: Some(idempotency), ..Self::new(operations) }
    }
}
