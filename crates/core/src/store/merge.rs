//! Merges remote and recovered entries into the store's records.
//!
//! A merge never denies anything, and remote entries do not advance a record's window, so a region whose clock is ahead
//! cannot move another region's windows.

use alloc::{boxed::Box, vec::Vec};
use core::cmp::Ordering;

use super::{
    Entry, EpochTag, MAX_COUNT, Operation, OperationReply, Record, Records, StoreCommand,
    StoreReply, TableFull,
};
use crate::{
    algorithm::{Level, LimitStatus, Rule},
    ids::{Key, StoreEpoch},
    time::{ClusterTime, StoreTime, WindowId},
};

/// The payload of an [`OpKind::Merge`](super::OpKind::Merge).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Merge {
    /// Entries of the operation's window.
    pub entries: Vec<Entry>,
    /// The sender's bucket level, drained until now, in the units of the operation's rule. Only buckets have one.
    pub level: Option<Level>,
    /// Whether new usage in the entries is recent. If so, it raises a bucket's level, by at most `level`. Otherwise it
    /// is unknown how much has drained, and the higher of the two levels wins.
    pub is_recent: bool,
}

impl Operation {
    /// Turns an operation into a merge.
    #[must_use]
    pub fn merging(self, merge: Merge) -> Self {
        Self { op_kind: super::OpKind::Merge, merge: Some(Box::new(merge)), ..self }
    }
}

/// Applies a command of merges. Merges always pass, regardless of window bounds.
pub(super) fn merge_all<R: Records>(
    records: &mut R,
    command: &StoreCommand,
    now: StoreTime,
) -> Result<StoreReply, TableFull> {
    let epoch = records.epoch();
    // The original and updated version of each record.
    let mut staged_writes: Vec<(Key, Option<Record>, Record)> = Vec::new();
    let mut operations = Vec::with_capacity(command.operations.len());
    for operation in &command.operations {
        let known = staged_writes.iter().rposition(|(key, ..)| *key == operation.key);
        let at = known.unwrap_or_else(|| {
            let found = records.get(&operation.key, now);
            let fresh = || Record::fresh(WindowId(0), StoreTime(0), EpochTag::of(epoch));
            let mut record = found.clone().unwrap_or_else(fresh);
            record.enter_epoch(EpochTag::of(epoch));
            staged_writes.push((operation.key, found, record));
            staged_writes.len() - 1
        });
        let (_, found, record) = &mut staged_writes[at];
        operations.push(record.merge(operation, now, epoch));
        // Match Redis, which applies each merge separately: discard a new record that is empty or expired before the
        // next merge sees it, but keep one that an earlier merge created.
        let is_new = known.is_none() && found.is_none();
        if is_new && (record.is_empty() || record.expires <= now) {
            staged_writes.remove(at);
        }
    }
    staged_writes.retain(|(_, found, record)| found.as_ref() != Some(record));
    let fresh = staged_writes.iter().filter(|(_, found, _)| found.is_none()).count();
    if fresh > 0 && !records.ensure_capacity(fresh, now) {
        return Err(TableFull);
    }
    for (key, _, record) in staged_writes {
        records.put(&key, record);
    }
    Ok(StoreReply::Done { admitted: true, now, epoch, operations })
}

impl Record {
    fn merge(
        &mut self,
        operation: &Operation,
        now: StoreTime,
        epoch: StoreEpoch,
    ) -> OperationReply {
        let window_id = operation.window_id;
        let none = Merge::default();
        let merge = operation.merge.as_deref().unwrap_or(&none);
        let before = self.total(window_id);
        let late_refunds = self.entries.late_refunds(window_id);
        // A record with only remote usage keeps three windows, since the sender's clock may be ahead.
        self.entries.drop_before(window_id.previous().previous());
        for entry in merge.entries.iter().filter(|entry| entry.window_id == window_id) {
            self.track_recovered_refunds(entry, epoch);
            self.empty_refunded_holds(entry, epoch);
            self.merge_entry(*entry);
        }
        let after = self.total(window_id);
        // Late refunds lower the level as if their charges had been in this window.
        let before = (before + self.entries.late_refunds(window_id).saturating_sub(late_refunds))
            .min(MAX_COUNT);
        self.expires = self.expires.max(operation.expires);
        if self.quota == 0 {
            self.quota = operation.quota;
        }
        let mut status = None;
        if let Some(rule) = operation.limit_kind.rule()
            && rule.has_meter()
            && self.follows(operation, merge, after.cmp(&before))
        {
            let used_by = rule.window().ends().min(now);
            let mut reading = self.reading(rule, now);
            if after < before {
                reading.refund(before - after, used_by);
            }
            reading.merge(after.saturating_sub(before), used_by, merge.level, merge.is_recent);
            self.clear_lifted_ban(rule, window_id, now);

            let reading = self.reading(rule, now);
            let used = reading.used().min(MAX_COUNT);
            let reset = reading.reset();
            self.expires = self.expires.max(now + reset);
            status = Some(LimitStatus { used, reset, ..LimitStatus::default() });
        }
        OperationReply { status, ..self.reply(window_id, true) }
    }

    /// Empties the reservations that another region's reset has refunded, so that settling them refunds no later usage.
    fn empty_refunded_holds(&mut self, entry: &Entry, epoch: StoreEpoch) {
        let refunded = entry.counts.refunded;
        if entry.is_local_usage_in(self.epoch)
            && refunded > self.counts_in(entry.window_id).refunded
            && let Some(holds) = &mut self.holds
        {
            holds.empty_where(|hold| {
                hold.window_id == entry.window_id
                    && hold.made.0 >= epoch.0
                    && hold.position <= refunded
            });
        }
    }

    /// Clears a ban that a tombstone covers, whichever of the two arrived first.
    fn clear_lifted_ban(&mut self, rule: &Rule, window_id: WindowId, now: StoreTime) {
        let Rule::Bucket(window, _) = rule else { return };

        // Tombstones are in cluster time. The window's start is known by both clocks.
        let drained = now + self.reading(rule, now).reset();
        let window_start = ClusterTime(window_id.0.saturating_mul(window.length.0));
        let end = window_start + drained.since(window.starts);

        if self.entries.lifted_bans().any(|(_, ends)| ends.contains(&end)) {
            self.reading(rule, now).clear();
        }
    }

    /// Whether to apply a merge to the meter, given how it changed the total.
    ///
    /// An outdated quota would truncate the level or drain it too fast, so a different quota is adopted only if it
    /// comes with new usage.
    fn follows(&mut self, operation: &Operation, merge: &Merge, total: Ordering) -> bool {
        if operation.quota == 0 || operation.quota == self.quota {
            return true;
        }
        // Usage of unknown age cannot tell us which quota is newer. Prefer the larger, which never truncates the level.
        let is_newer = merge.is_recent && merge.level.is_some() || operation.quota > self.quota;
        if total.is_gt() && is_newer {
            self.quota = operation.quota;
        }
        total.is_lt() || operation.quota == self.quota
    }

    fn merge_entry(&mut self, entry: Entry) {
        if entry.window_id.next() < self.window_id {
            return;
        }
        if entry.is_local_usage_in(self.epoch) {
            // Eviction does not start a new epoch, so the store's current entry may be restored too. A remote reset may
            // also have increased its refunds.
            self.raise_local(entry);
        } else {
            self.entries.merge(entry);
        }
    }

    /// Raises the local counts to those of `entry`. Both sides satisfy INV-3, so the result does too.
    fn raise_local(&mut self, entry: Entry) {
        if !entry.is_empty() && self.enter_window(entry.window_id) {
            let counts = self.counts_of(entry.window_id);
            *counts = counts.max(entry.counts);
            let is_newest = entry.window_id == self.window_id;
            let denied = if is_newest { &mut self.denied } else { &mut self.previous_denied };
            *denied = entry.denied.max(*denied);
        }
    }
}
