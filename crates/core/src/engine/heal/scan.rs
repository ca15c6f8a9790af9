//! The progress of a healing scan, and its retries.

use super::{PendingHeal, ScanPosition};
use crate::ids::StoreEpoch;

/// Rejections after which a record is skipped, to be healed by its next check.
const MAX_REJECTED: u8 = 4;

/// Why a healing command failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HealFailure {
    /// The records are not at fault.
    Unavailable,
    /// The store rejected the command or did not apply it.
    Rejected,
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
    /// After a rejected batch, records up to this position are sent one at a time.
    pub(super) careful_until: Option<ScanPosition>,
    /// Rejected attempts for the current record.
    rejected: u8,
    /// The number of commands in flight.
    pub(super) in_flight: usize,
}

impl HealScan {
    pub(super) const fn new(pass: HealPass, epoch: StoreEpoch, at: ScanPosition) -> Self {
        Self { epoch, pass, at, careful_until: None, rejected: 0, in_flight: 0 }
    }

    /// Whether the scan cannot continue until its commands have ended.
    pub(super) const fn awaits_replies(&self, table_shards: usize) -> bool {
        self.in_flight > 0 && (self.careful_until.is_some() || self.at.0 >= table_shards)
    }

    /// Resets the failure count for the next record.
    pub(super) const fn progress(&mut self) {
        self.rejected = 0;
    }

    /// Goes back to the start of a failed command, or skips it if its one record has failed too often. Returns how many
    /// records are skipped.
    pub(super) fn rewind(&mut self, pending: &PendingHeal, failure: HealFailure) -> u64 {
        self.at = self.at.min(pending.from);
        if failure == HealFailure::Unavailable {
            return 0;
        }

        let until = self.careful_until.unwrap_or(pending.to);
        self.careful_until = Some(until.max(pending.to));
        // Concurrent commands fail for different records, and skipping one would also skip those before it.
        if pending.records > 1 || self.in_flight > 0 || self.at != pending.from {
            return 0;
        }
        self.rejected += 1;
        // Skipping a `strict` record would let recovery finish without it. That is safe only if the store rejects the
        // record, since checks cannot use it either.
        if self.rejected < MAX_REJECTED {
            return 0;
        }
        self.progress();
        self.at = pending.to;
        1
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::StoreShard;

    #[test]
    fn concurrent_rejections_skip_no_record() {
        let (pass, epoch, store_shard) = (HealPass::Strict, StoreEpoch(1), StoreShard::ALL);
        let mut scan = HealScan { in_flight: 4, ..HealScan::new(pass, epoch, (0, 4)) };
        for slot in 0..4 {
            let (from, to) = ((0, slot), (0, slot + 1));
            let pending =
                PendingHeal { store_shard, epoch, pass, from, to, records: 1, operations: 1 };
            scan.in_flight -= 1;
            assert_eq!(scan.rewind(&pending, HealFailure::Rejected), 0);
        }
        assert_eq!(scan.at, (0, 0));
    }
}
