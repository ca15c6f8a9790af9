//! The progress of a healing scan, and its retries.

use super::{PendingHeal, ScanPosition};
use crate::{
    ids::StoreEpoch,
    store_guard::StoreFailure,
    time::{Micros, MonoTime},
};

/// How long a scan waits after a command that failed.
const RETRY_AFTER: Micros = Micros::from_millis(250);
/// How often one record is refused before it is left to its next check.
const MAX_REJECTED: u8 = 4;
/// How often a record may get no answer before it is left to them. That takes at least eight seconds. By then a store
/// that is slow or being replaced is either found again or no longer used.
const MAX_UNANSWERED: u8 = 32;

/// Why a healing command was not carried out, as far as is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HealFailure {
    /// The command was not sent: that says nothing about the records.
    NotSent,
    /// No answer came, or one of a server of another epoch: the records may be written, or not.
    NoReply,
    /// The store refused, or its answer shows that it has not done it.
    Rejected,
}

impl From<StoreFailure> for HealFailure {
    fn from(failure: StoreFailure) -> Self {
        match failure {
            StoreFailure::Record | StoreFailure::Full => Self::Rejected,
            // The store refuses everything at present, whatever the record.
            StoreFailure::Unreachable
            | StoreFailure::Open
            | StoreFailure::Overload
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
    /// Those of `strict` limits, which recovery waits for.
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
    /// Up to where records go one by one, because a command over several failed.
    pub(super) careful_until: Option<ScanPosition>,
    /// How often the record at hand was refused, and got no answer.
    rejected: u8,
    unanswered: u8,
    /// Its commands under way.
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

    /// The record at hand is done with.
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
