//! The progress of a healing scan, and its retries.

use super::{HealTicket, ScanPosition};
use crate::{
    ids::StoreEpoch,
    store_guard::StoreFailure,
    time::{Micros, MonoTime},
};

/// How long a scan waits after a command that failed.
const RETRY_AFTER: Micros = Micros::from_millis(250);
/// How often one record is refused before it is left to its next check.
const REFUSED_MAX: u8 = 4;
/// How often a record may get no answer before it is left to them. That takes at least eight seconds. By then a store
/// that is slow or being replaced is either found again or no longer used.
const UNANSWERED_MAX: u8 = 32;

/// Why a healing command was not carried out, as far as is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HealFailure {
    /// The command was not sent: that says nothing about the records.
    NotSent,
    /// No answer came, or one of a server of another epoch: the records may be written, or not.
    NoReply,
    /// The store refused, or its answer shows that it has not done it.
    Refused,
}

impl From<StoreFailure> for HealFailure {
    fn from(failure: StoreFailure) -> Self {
        match failure {
            StoreFailure::Record | StoreFailure::Full => Self::Refused,
            // The store refuses everything at present, whatever the record.
            StoreFailure::Unreachable
            | StoreFailure::Open
            | StoreFailure::Overload
            | StoreFailure::Unserved
            | StoreFailure::Refused => Self::NotSent,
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
    refused: u8,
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
            refused: 0,
            unanswered: 0,
            in_flight: 0,
        }
    }

    /// The record at hand is done with.
    pub(super) fn progress(&mut self) {
        (self.refused, self.unanswered) = (0, 0);
    }

    /// Goes back to the start of a failed command, or skips it if its one record has failed too often. Returns how many
    /// records are skipped.
    pub(super) fn rewind(
        &mut self,
        now: MonoTime,
        ticket: &HealTicket,
        failure: HealFailure,
    ) -> u64 {
        self.not_before = self.not_before.max(now + RETRY_AFTER);
        self.at = self.at.min(ticket.from);
        let count = match failure {
            HealFailure::NotSent => return 0,
            HealFailure::NoReply => &mut self.unanswered,
            HealFailure::Refused => &mut self.refused,
        };
        let until = self.careful_until.unwrap_or(ticket.to);
        self.careful_until = Some(until.max(ticket.to));
        if ticket.records > 1 {
            return 0;
        }
        *count = count.saturating_add(1);
        // Skipping a `strict` record would let recovery finish without it. That is safe only if the store rejects the
        // record, since checks cannot use it either.
        let gives_up = self.unanswered >= UNANSWERED_MAX && self.pass != HealPass::Strict;
        if self.refused < REFUSED_MAX && !gives_up {
            return 0;
        }
        self.progress();
        self.at = ticket.to;
        1
    }
}
