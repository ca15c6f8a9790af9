//! The progress of a healing scan, and its retries.

use super::{PendingHeal, ScanPosition};
use crate::{
    ids::StoreEpoch,
    store_guard::StoreFailure,
    time::{Micros, MonoTime},
};

/// How long a scan waits after a command that failed.
const RETRY_AFTER: Micros = Micros::from_millis(250);
/// Rejections after which a record is skipped, to be healed by its next check.
const MAX_REJECTED: u8 = 4;
/// Unanswered attempts after which a record is skipped. They take at least eight seconds, by which time a slow or
/// failing-over store is either back or no longer in use.
const MAX_UNANSWERED: u8 = 32;

/// Why a healing command failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HealFailure {
    /// The command was not sent, so the records are not at fault.
    NotSent,
    /// There was no reply, or it came from another epoch. The records may or may not have been written.
    NoReply,
    /// The store rejected the command or did not apply it.
    Rejected,
}

impl From<StoreFailure> for HealFailure {
    fn from(failure: StoreFailure) -> Self {
        match failure {
            StoreFailure::Record | StoreFailure::Full => Self::Rejected,
            // These failures affect every command, regardless of the record.
            StoreFailure::Unreachable
            | StoreFailure::Open
            | StoreFailure::Overload
            | StoreFailure::Stalled
            | StoreFailure::Unserved
            | StoreFailure::Rejected => Self::NotSent,
            StoreFailure::Timeout | StoreFailure::Broken | StoreFailure::Unreadable => {
                Self::NoReply
            }
        }
    }
}

/// Which records a scan writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HealPass {
    /// Records of `strict` limits, which recovery waits for.
    Strict,
    /// All others.
    Rest,
}

#[derive(Debug)]
pub(super) struct HealScan {
    pub(super) epoch: StoreEpoch,
    pub(super) pass: HealPass,
    pub(super) at: ScanPosition,
    pub(super) not_before: MonoTime,
    /// After a failed batch, records up to this position are sent one at a time.
    pub(super) careful_until: Option<ScanPosition>,
    /// Rejected and unanswered attempts for the current record.
    rejected: u8,
    unanswered: u8,
    /// The number of commands in flight.
    pub(super) in_flight: usize,
}

impl HealScan {
    /// A pass that begins at `now`.
    pub(super) fn new(pass: HealPass, epoch: StoreEpoch, now: MonoTime, at: ScanPosition) -> Self {
        Self {
            epoch,
            pass,
            at,
            not_before: now,
            careful_until: None,
            rejected: 0,
            unanswered: 0,
            in_flight: 0,
        }
    }

    /// Resets the failure counts for the next record.
    pub(super) fn progress(&mut self) {
        (self.rejected, self.unanswered) = (0, 0);
    }

    /// Goes back to the start of a failed command, or skips it if its one record has failed too often. Returns how many
    /// records are skipped.
    pub(super) fn rewind(
        &mut self,
        now: MonoTime,
        pending: &PendingHeal,
        failure: HealFailure,
    ) -> u64 {
        self.not_before = self.not_before.max(now + RETRY_AFTER);
        self.at = self.at.min(pending.from);
        let count = match failure {
            HealFailure::NotSent => return 0,
            HealFailure::NoReply => &mut self.unanswered,
            HealFailure::Rejected => &mut self.rejected,
        };
        let until = self.careful_until.unwrap_or(pending.to);
        self.careful_until = Some(until.max(pending.to));
        if pending.records > 1 {
            return 0;
        }
        *count = count.saturating_add(1);
        // Skipping a `strict` record would let recovery finish without it. That is safe only if the store rejects the
        // record, since checks cannot use it either.
        let gives_up = self.unanswered >= MAX_UNANSWERED && self.pass != HealPass::Strict;
        if self.rejected < MAX_REJECTED && !gives_up {
            return 0;
        }
        self.progress();
        self.at = pending.to;
        1
    }
}
