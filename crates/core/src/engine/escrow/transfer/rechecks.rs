//! Records that a timer reads again, because their callers may never send another check:
//!
//! - The region is in **debt** after reported usage, a lowered quota or a recovery. It requests the difference until
//!   that is covered or no region has units left, however long a partition lasts.
//! - The **reply to a transfer was lost**. The store may have debited the region, so the recipient must be told.

use alloc::{collections::BTreeMap, vec::Vec};

use super::Transfers;
use crate::{
    engine::{escrow::ledger::Ledger, state::store_pacer::MAX_QUEUE_TIME},
    ids::Key,
    lock::{Lock, LockFamily},
    memory,
    node_tables::{RecordWindow, entries_of},
    store::OperationReply,
    time::{ClusterTime, Micros, MonoTime, WindowId},
};

/// Further records wait for their caller's next check, or for anti-entropy.
const MAX_RECHECKS: usize = 16_384;
const MAX_RECHECKS_PER_ROUND: usize = 512;
const ROUND_INTERVAL: Micros = Micros::from_millis(250);
/// The interval between rechecks while the store or the other regions are unavailable.
const RETRY_INTERVAL: Micros = Micros::from_secs(1);
/// The longest interval between two requests for one debt.
const MAX_BACKOFF: Micros = Micros::from_secs(60);

#[derive(Debug)]
struct Recheck {
    record: RecordWindow,
    /// A read that began before this may have missed the reason for the recheck.
    visible_at: MonoTime,
    due: MonoTime,
    backoff: Micros,
}

/// The scheduled rechecks. Each one repeats until it is explicitly finished, so a failed read needs no handling.
#[derive(Debug, Default)]
pub(super) struct Rechecks {
    records: BTreeMap<(Key, WindowId), Recheck>,
    next_round: MonoTime,
}

impl Rechecks {
    pub(super) fn memory_bytes(&self) -> usize {
        memory::of_tree(&self.records)
    }

    pub(super) fn next_round(&self) -> Option<MonoTime> {
        (!self.records.is_empty()).then_some(self.next_round)
    }

    /// Schedules a record for the next round. Returns false if the table is full.
    fn schedule(&mut self, now: MonoTime, visible_at: MonoTime, record: RecordWindow) -> bool {
        if self.records.is_empty() {
            self.next_round = now + ROUND_INTERVAL;
        }

        let id = (record.key, record.window_id);
        let has_capacity = self.records.len() < MAX_RECHECKS || self.records.contains_key(&id);
        if has_capacity {
            let visible_at =
                self.records.get(&id).map_or(visible_at, |known| known.visible_at.max(visible_at));
            let recheck = Recheck { record, visible_at, due: now, backoff: ROUND_INTERVAL };
            self.records.insert(id, recheck);
        }
        has_capacity
    }

    /// Returns the records to read now, starting with the most overdue.
    pub(super) fn start_round(&mut self, now: MonoTime, cluster: ClusterTime) -> Vec<RecordWindow> {
        self.next_round = now + ROUND_INTERVAL;
        self.records.retain(|(_, id), open| *id == open.record.spec.window.id_at(cluster));

        let mut due: Vec<_> = self.records.values_mut().filter(|open| open.due <= now).collect();
        due.sort_by_key(|recheck| recheck.due);
        due.truncate(MAX_RECHECKS_PER_ROUND);
        for recheck in &mut due {
            recheck.due = now + RETRY_INTERVAL;
        }
        due.iter().map(|recheck| recheck.record).collect()
    }

    pub(super) fn back_off(&mut self, read_at: MonoTime, record: RecordWindow) {
        if let Some(recheck) = self.records.get_mut(&(record.key, record.window_id)) {
            recheck.backoff = recheck.backoff.times(2).min(MAX_BACKOFF);
            recheck.due = read_at + recheck.backoff;
        }
    }

    /// Removes a recheck, unless a read at `read_at` may have been too early.
    pub(super) fn finish(&mut self, read_at: MonoTime, record: RecordWindow) {
        let id = (record.key, record.window_id);
        if self.records.get(&id).is_some_and(|recheck| recheck.visible_at <= read_at) {
            self.records.remove(&id);
        }
    }
}

impl<L: LockFamily> Transfers<L> {
    /// Looks for a debt in the reply to a merge, which may have restored usage that the store had lost, or freed units
    /// in another region.
    pub(crate) fn detect_debt(&self, now: MonoTime, record: RecordWindow, reply: &OperationReply) {
        let has_debt = self.has_debt(now, record, reply);

        // A giver's response is a merge too, and must not reset the backoff.
        let id = (record.key, record.window_id);
        if has_debt && !self.rechecks.with(|rechecks| rechecks.records.contains_key(&id)) {
            self.schedule_recheck(now, now, record);
        }
    }

    /// Whether a reply shows a debt that another region can cover.
    pub(crate) fn has_debt(
        &self,
        now: MonoTime,
        record: RecordWindow,
        reply: &OperationReply,
    ) -> bool {
        let peers = self.peers.snapshot(now);
        let entries = entries_of(record.window_id, reply);
        self.escrow.ledger(record, &entries, &peers).has_collectible_debt()
    }

    pub(super) fn track_debt(&self, ledger: &Ledger<'_>) {
        if ledger.has_collectible_debt() {
            self.schedule_recheck(ledger.peers.now, ledger.peers.now, ledger.record);
        }
    }

    /// Makes sure that a transfer with an unknown outcome is replicated.
    pub(super) fn track_lost_reply(&self, now: MonoTime, record: RecordWindow) {
        // The store may still apply the command until its deadline.
        let deadline =
            self.node.settings.max_call_time.map_or(now, |max| now + MAX_QUEUE_TIME + max);
        if !self.schedule_recheck(now, deadline, record) {
            self.peers.replication.with(|replication| replication.handle_lost_changes());
        }
    }

    fn schedule_recheck(&self, now: MonoTime, visible_at: MonoTime, record: RecordWindow) -> bool {
        let is_scheduled =
            self.rechecks.with(|rechecks| rechecks.schedule(now, visible_at, record));
        self.peers.pacing.want_store();
        is_scheduled
    }
}
