//! Store commands: lists of operations that a regional store applies atomically.
//!
//! An operation's [`LimitKind`] determines how usage is counted, and its [`OpKind`] what is done to the record.

use alloc::{boxed::Box, vec::Vec};

use super::{
    AllocationRequest, HoldTerms, Idempotency, MAX_COUNT, Merge, ProgressChange, SavedOutcome,
};
use crate::{
    algorithm::Rule,
    ids::{Key, RegionNumber, StoreEpoch},
    time::{Micros, StoreTime, WindowId},
};

/// How a limit counts usage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LimitKind {
    /// A fixed window, decided by its counts alone.
    Count,
    /// A sliding window, sliding log or bucket, which needs more than the current counts.
    Meter(Rule),
    /// A concurrency limit, which counts unexpired holds.
    Concurrency,
    /// A fixed window checked against the region's allocation. Differs from `Count` only for charges and transfers.
    Strict(AllocationRequest),
}

impl LimitKind {
    /// Returns the rule of a metered limit.
    pub(crate) const fn rule(&self) -> Option<&Rule> {
        match self {
            Self::Meter(rule) => Some(rule),
            Self::Count | Self::Concurrency | Self::Strict(_) => None,
        }
    }

    /// Returns the allocation request of a `strict` limit.
    pub const fn allocation(&self) -> Option<&AllocationRequest> {
        match self {
            Self::Strict(request) => Some(request),
            Self::Count | Self::Meter(_) | Self::Concurrency => None,
        }
    }

    /// Returns the kind to use for ending a hold, which needs no allocation.
    pub(super) fn for_ended_hold(&self) -> Self {
        match self {
            Self::Count | Self::Strict(_) => Self::Count,
            Self::Meter(rule) => Self::Meter(*rule),
            Self::Concurrency => Self::Concurrency,
        }
    }
}

/// Whether an enforced refund may return less than its amount. If not, it fails and can be retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shortfall {
    /// It may.
    Allowed,
    /// It may, except in the first [`RECOVERY_TIMEOUT`](super::RECOVERY_TIMEOUT) of an epoch later than this one, which
    /// may have lost the charge.
    UnlessLostSince(StoreEpoch),
    /// It may not, nor may it take units that open reservations hold.
    Forbidden,
}

/// The action that an operation performs on its record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpKind {
    /// Charge the cost if it fits.
    Charge {
        /// A cost of 0 requires one remaining unit, and charges nothing.
        cost: u64,
        /// The hold's terms, if the charge is held. Always set for a concurrency limit.
        hold: Option<HoldTerms>,
    },
    /// Charge past usage, even beyond the limit. The status reports the wait until one more unit is available.
    Report {
        /// May be 0. Counts saturate at [`MAX_COUNT`].
        cost: u64,
    },
    /// Read only.
    Peek,
    /// Merge entries into the record; see [`Merge`]. A command with merges must have no other operations and no
    /// idempotency key.
    Merge,
    /// End the record's expired holds, and read it. Passes if no expired hold remains. Ignores the window and its
    /// bounds.
    Refresh,
    /// Refund a charge, up to the local region's usage. If the window does not match the store's clock or the record
    /// has advanced, the refund is skipped and the rest of the command still applies.
    Refund {
        /// 1 to [`MAX_COUNT`].
        amount: u64,
        /// Applies if the usage is less than `amount`.
        shortfall: Shortfall,
        /// Until the epoch is this old, an enforced refund fails if it needs an earlier epoch's usage. That entry may
        /// be stale, and restoring it keeps the larger of two refund totals, which would erase this refund.
        restore_time: Micros,
    },
    /// Refund all local usage, and clear the meter, reservations and concurrency slots. Skipped like a refund.
    Reset,
    /// Transfer unspent units of a `strict` limit to another region. Passes if access is open, even if no units are
    /// left.
    Transfer {
        /// The receiving region.
        to: RegionNumber,
        /// The cumulative total that it should receive in this window, including earlier transfers.
        total: u64,
    },
    /// End a hold, and refund the unused part to the window it was charged in. Passes if the hold exists. Ignores the
    /// operation's window and its bounds.
    Settle {
        /// Identifies the hold. Rollback terms match only a rollback hold.
        hold: HoldTerms,
        /// The units to refund, capped at the held amount.
        unused: u64,
    },
    /// Commit part of a hold and restart the TTL of the rest. Passes if the hold exists. Ignores the operation's window
    /// and its bounds.
    Extend {
        /// Identifies the hold, and gives its new TTL and action on expiry. A rollback hold stays one.
        hold: HoldTerms,
        /// The most that stays held. Unlike an amount to commit, this does not depend on which extensions came before.
        unused: u64,
    },
    /// Commit the charge of a hold that would otherwise roll back. Passes if the hold exists. Ignores the operation's
    /// window and its bounds.
    Confirm {
        /// Identifies the hold. It ends, unless these are refund terms, in which case it continues under them.
        hold: HoldTerms,
    },
}

impl OpKind {
    /// A refund of up to `amount` that does not wait for lost usage to be restored.
    pub const fn refund(amount: u64) -> Self {
        Self::Refund { amount, shortfall: Shortfall::Allowed, restore_time: Micros::ZERO }
    }

    /// Returns the terms of the hold that this creates, changes or ends.
    pub const fn hold(&self) -> Option<HoldTerms> {
        match self {
            Self::Charge { hold, .. } => *hold,
            Self::Settle { hold, .. } | Self::Extend { hold, .. } | Self::Confirm { hold } => {
                Some(*hold)
            }
            Self::Report { .. }
            | Self::Peek
            | Self::Merge
            | Self::Refresh
            | Self::Refund { .. }
            | Self::Reset
            | Self::Transfer { .. } => None,
        }
    }

    /// Whether this ends, extends or confirms a hold, regardless of window.
    pub(super) const fn changes_hold(&self) -> bool {
        matches!(
            self,
            Self::Settle { .. } | Self::Extend { .. } | Self::Confirm { .. } | Self::Refresh
        )
    }

    /// Whether a window mismatch skips this operation instead of failing the command.
    pub(super) const fn may_be_skipped(&self) -> bool {
        matches!(self, Self::Refund { .. } | Self::Reset)
    }
}

/// One operation on one key, within a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Operation {
    /// The record's key.
    pub key: Key,
    /// How its limit counts usage.
    pub limit_kind: LimitKind,
    /// Maximum usage after a charge, summed over all entries. For a bucket, the maximum level in tokens. Ignored by
    /// `strict` limits.
    pub max_used: u64,
    /// Maximum total of the record's holds after a held charge.
    pub max_held: u64,
    /// The action to perform.
    pub op_kind: OpKind,
    /// The target window.
    pub window_id: WindowId,
    /// Start of the operation's validity, in store time.
    pub not_before: StoreTime,
    /// Exclusive end of validity: the end of the window, or when clients stop waiting. Outside this range, the reply is
    /// [`StoreReply::WrongWindow`](super::StoreReply::WrongWindow).
    pub not_after: StoreTime,
    /// The caller's quota under a global limit, saved in the record for anti-entropy. 0 leaves it unchanged.
    pub quota: u64,
    /// Units that the node has denied this caller since its last operation. They are added to the record's newest
    /// window whether or not the command is admitted.
    pub denied: u64,
    /// If nonzero, and the previous window's demand exceeded `quota`, charges are capped at the region's share of that
    /// demand. The cap is lifted this long after its first denial.
    pub demand_cap_duration: Micros,
    /// The payload of an [`OpKind::Merge`].
    pub merge: Option<Box<Merge>>,
    /// Whether exceeding this limit denies the command. False in shadow mode.
    pub enforce: bool,
    /// Whether a settlement or an extension also applies to a hold that has [lapsed](super::OnExpiry::Lapsed).
    pub accepts_lapsed: bool,
    /// Whether a store whose last tenth is in use refuses the command, unless it has a record of this caller that the
    /// command names. It applies only to a charge: see [`needs_stored_caller`](Self::needs_stored_caller).
    pub is_refusable: bool,
    /// The record may be dropped from this instant on.
    pub expires: StoreTime,
}

impl Operation {
    /// Creates an enforced operation that is valid at any time, with a ceiling of 0 and no effect on the record's
    /// expiry.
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
            demand_cap_duration: Micros::ZERO,
            merge: None,
            enforce: true,
            accepts_lapsed: false,
            is_refusable: false,
            expires: StoreTime(0),
        }
    }

    /// Whether a store in its last tenth refuses this for a new caller. A cost of 0 is refused too, since its report
    /// would follow.
    pub const fn needs_stored_caller(&self) -> bool {
        self.is_refusable && matches!(self.op_kind, OpKind::Charge { .. })
    }

    /// Whether `now` is within the operation's validity bounds.
    pub(super) fn is_valid_at(&self, now: StoreTime) -> bool {
        self.not_before <= now && now < self.not_after
    }
}

/// A list of operations that the store applies atomically.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StoreCommand {
    /// Applied in order, so later operations on a key see the effects of earlier ones.
    pub operations: Vec<Operation>,
    /// Makes the command apply at most once. Its response is stored alongside the first operation's key.
    pub idempotency: Option<Idempotency>,
    /// Overrides the response to store. A two-phase commit uses this to store the response of the whole command.
    pub response: Option<Box<SavedOutcome>>,
    /// The progress to store with the response. Requires `idempotency`, no `response`, and all records in one shard.
    pub progress: Option<Box<ProgressChange>>,
    /// The checks that it charges. If it is admitted and has one shard, Redis lists them for a few seconds.
    pub check_ids: Vec<CheckId>,
}

/// The random number that a client or gateway gives to all attempts of one check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct CheckId(pub u64);

impl CheckId {
    /// The ID under which a check is listed while a two-phase commit holds its charges, which may yet be rolled back.
    #[must_use]
    pub const fn prepared(self) -> Self {
        Self(!self.0)
    }
}

impl StoreCommand {
    /// Creates a non-idempotent command.
    pub fn new(operations: Vec<Operation>) -> Self {
        Self { operations, ..Self::default() }
    }

    /// Creates a command that is applied once, however often it is sent.
    pub(crate) fn idempotent(idempotency: Idempotency, operations: Vec<Operation>) -> Self {
        Self { idempotency: Some(idempotency), ..Self::new(operations) }
    }

    /// Creates an idempotent command whose retries only learn that it was applied. Storing no counts is much cheaper.
    pub fn without_response(idempotency: Idempotency, operations: Vec<Operation>) -> Self {
        let response = SavedOutcome { admitted: true, operations: Vec::new() };
        Self { response: Some(Box::new(response)), ..Self::idempotent(idempotency, operations) }
    }
}
