//! Healing: when the store has begun a new epoch, this node writes its records back into it.
//!
//! `strict` records come first, because recovery waits for them. The rest of the cache follows. That restores active
//! callers, also under regional limits, and anti-entropy from other regions restores the idle ones.
//!
//! A store on several servers has an epoch for each bucket of callers. Each bucket that begins one has its own scan, so
//! that a bucket whose server is gone delays no other.

use alloc::{collections::BTreeMap, sync::Arc, vec::Vec};
use core::{ops::Bound, sync::atomic::Ordering};

use self::scan::{HealFailure, HealPass, HealScan};
use super::{
    DueCommand, StoreResult,
    node::NodeState,
    store_sync::{StoreSync, merge_window::MergeWindow},
};
use crate::{
    guard::{Guard, GuardFamily},
    ids::{Caller, StoreEpoch},
    invariants::Invariant,
    node_tables::Change,
    policy::LimitShape,
    store::{CallerBucket, OperationReply, StoreCommand, StoreReply},
    store_guard::StoreFailure,
    time::{ClusterTime, Micros, MonoTime},
};

mod scan;

/// Ordinary records in one healing command. A large one counts as several.
const RECORDS_MAX: usize = 128;
/// Healing commands that may be under way at a time.
const IN_FLIGHT_MAX: usize = 4;
/// The least time between two healing commands: 64,000 records a second, so that checks have their share.
const EVERY: Micros = Micros::from_millis(2);
/// Table entries that one call of [`Healing::poll`] examines.
const SLOTS_MAX: u32 = 4_096;

/// The part of the tables that a healing command has, and what it writes.
#[derive(Debug)]
pub(super) struct HealTicket {
    bucket: CallerBucket,
    epoch: StoreEpoch,
    pass: HealPass,
    from: ScanPosition,
    to: ScanPosition,
    records: usize,
    operations: usize,
    /// How much of [`IN_FLIGHT_MAX`] it takes.
    permits: usize,
    sent_at: MonoTime,
}

/// The status of a store's epochs and their healing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HealStatus {
    /// The newest that was seen, of any bucket; `None` before the store's first answer.
    pub epoch: Option<StoreEpoch>,
    /// New epochs since the start, not counting the first of each bucket.
    pub epochs: u64,
    /// Answers under an older epoch than the newest: of a primary that lags behind.
    pub old_answers: u64,
    /// Records written into new epochs.
    pub healed: u64,
    /// Records that the store took in none of their tries. Only their next checks heal them now.
    pub left_out: u64,
    /// Whether a scan is under way.
    pub running: bool,
    /// Buckets that are being healed.
    pub scans: usize,
}

/// A position in the tables: shard, and entry in it.
type ScanPosition = (usize, u32);

#[derive(Debug, Default)]
struct HealProgress {
    status: HealStatus,
    scans: BTreeMap<CallerBucket, HealScan>,
    /// The bucket that was looked at last.
    turn: CallerBucket,
    /// Permits of the commands in flight, including those of ended scans.
    in_flight: usize,
    /// Sizes the commands of the `strict` pass. Records with transfers are slow to merge, and after a timeout the scan
    /// continues one record at a time while recovery waits for it.
    window: MergeWindow,
    /// When the tables may be scanned again.
    not_before: MonoTime,
}

/// Writes this node's records back into a store that has begun a new epoch.
pub(crate) struct Healing<G: GuardFamily> {
    node: Arc<NodeState<G>>,
    records: Arc<StoreSync<G>>,
    progress: G::GuardOf<HealProgress>,
}

impl<G: GuardFamily> Healing<G> {
    pub(crate) fn new(node: Arc<NodeState<G>>, records: Arc<StoreSync<G>>) -> Self {
        Self { progress: Guard::new(HealProgress::default()), node, records }
    }

    /// The status of the store's epochs and their healing.
    pub(crate) fn status(&self) -> HealStatus {
        self.progress.with(|heal| {
            let scans = heal.scans.len();
            HealStatus { running: scans > 0, scans, ..heal.status }
        })
    }

    /// Records the epoch of a store's answer about one bucket of callers. A newer epoch than all before begins a scan
    /// of that bucket, in place of one under way. The first epoch seen begins none: a node that starts has
    /// nothing to write back.
    pub(crate) fn handle_epoch(&self, now: MonoTime, bucket: CallerBucket, epoch: StoreEpoch) {
        let Some(seen) = self.node.epochs.get(bucket.index()).filter(|_| epoch.0 > 0) else {
            return;
        };
        if seen.epoch.load(Ordering::Acquire) == epoch.0 {
            return;
        }
        self.progress.with(|heal| {
            let (status, newest) = (&mut heal.status, seen.epoch.load(Ordering::Relaxed));
            if epoch.0 < newest {
                status.old_answers += 1;
            } else if epoch.0 > newest {
                if newest > 0 {
                    seen.anew.store(true, Ordering::Release);
                    status.epochs += 1;
                    let first = self.first_position(bucket);
                    heal.scans.insert(bucket, HealScan::new(HealPass::Strict, epoch, now, first));
                }
                status.epoch = status.epoch.max(Some(epoch));
                seen.epoch.store(epoch.0, Ordering::Release);
            }
        });
    }

    /// Where a scan of a bucket begins.
    fn first_position(&self, bucket: CallerBucket) -> ScanPosition {
        let mut shards = bucket.shards(self.node.epochs.len(), self.node.shards.len());
        (shards.next().unwrap_or_default(), 0)
    }

    /// The next healing command, if one is due. Its callers are of one bucket.
    pub(super) fn poll(&self, now: MonoTime) -> DueCommand<HealTicket> {
        let cluster = self.node.cluster_time(now);
        let (copies, ticket) = self.progress.with(|heal| {
            if now < heal.not_before || heal.in_flight >= IN_FLIGHT_MAX {
                return None;
            }
            let mut slots = SLOTS_MAX;
            for _ in 0..heal.scans.len() {
                let bucket = heal.next_turn()?;
                let found = self.scan_bucket(heal, bucket, cluster, now, &mut slots);
                if found.is_some() || slots < SLOTS_MAX {
                    heal.not_before = now + EVERY;
                }
                if found.is_some() || slots == 0 {
                    return found;
                }
            }
            None
        })?;
        let operations = copies.iter().map(|copy| self.records.merge_operation(copy, false, now));
        Some((StoreCommand::new(operations.collect()), ticket))
    }

    /// Handles the result of a healing command. A failed one is retried record by record, which is idempotent. A record
    /// that the store refuses is left out after 4 tries. One without an answer is left out after 32 tries, some eight
    /// seconds, since that may be the store's fault. A command that the store did not process is retried for as long as
    /// it takes.
    pub(super) fn handle(&self, now: MonoTime, ticket: &HealTicket, result: &StoreResult) {
        let healed = match result {
            Ok(reply) if reply.epoch() != ticket.epoch => Err(HealFailure::NoReply),
            Ok(StoreReply::Done { operations, .. }) if self.is_healed(ticket, operations) => {
                Ok(operations.len() as u64)
            }
            Ok(_) => Err(HealFailure::Refused),
            // Checks can use the record as soon as there is room, so recovery must not finish without it.
            Err(StoreFailure::Full) if ticket.pass == HealPass::Strict => Err(HealFailure::NotSent),
            Err(failure) => Err(HealFailure::from(*failure)),
        };
        self.progress.with(|heal| {
            heal.in_flight = heal.in_flight.saturating_sub(ticket.permits);
            heal.status.healed += healed.unwrap_or(0);
            if ticket.pass == HealPass::Strict {
                self.resize_window(&mut heal.window, now, ticket, result);
            }

            let same =
                |scan: &&mut HealScan| scan.epoch == ticket.epoch && scan.pass == ticket.pass;
            let Some(scan) = heal.scans.get_mut(&ticket.bucket).filter(same) else { return };
            scan.in_flight = scan.in_flight.saturating_sub(1);
            match healed {
                Ok(_) => scan.progress(),
                Err(failure) => heal.status.left_out += scan.rewind(now, ticket, failure),
            }
            self.advance(heal, ticket.bucket, now);
        });
    }

    fn resize_window(
        &self,
        window: &mut MergeWindow,
        now: MonoTime,
        ticket: &HealTicket,
        result: &StoreResult,
    ) {
        let elapsed = now.since(ticket.sent_at);
        match result {
            Ok(_) => {
                window.handle_reply(ticket.records, elapsed, self.node.settings.call_max, true);
            }
            Err(StoreFailure::Timeout) => window.handle_delay(ticket.records),
            Err(_) => {}
        }
    }

    /// When the next healing command is due; `None` while there is nothing to heal.
    pub(super) fn next_call(&self, now: MonoTime) -> Option<MonoTime> {
        self.progress.with(|heal| {
            let first = heal.scans.values().map(|scan| scan.not_before).min()?;
            // With commands under way their answers come first, and are followed by another look.
            let rest = if heal.in_flight > 0 { now + EVERY } else { now };
            Some(first.max(heal.not_before).max(rest))
        })
    }

    /// Continues the scan of a bucket until there is enough for a command, or nothing more to examine now.
    fn scan_bucket(
        &self,
        heal: &mut HealProgress,
        bucket: CallerBucket,
        cluster: ClusterTime,
        now: MonoTime,
        slots: &mut u32,
    ) -> Option<(Vec<Change>, HealTicket)> {
        let scan = heal.scans.get_mut(&bucket)?;
        let careful = scan.careful_until.is_some();
        let mut budget = match scan.pass {
            _ if careful => 1,
            HealPass::Strict => heal.window.command_size(),
            HealPass::Rest => RECORDS_MAX,
        };
        if now < scan.not_before || (careful && scan.in_flight > 0) {
            return None;
        }
        let (from, mut writes) = (scan.at, Vec::new());
        let is_strict_pass = scan.pass == HealPass::Strict;
        let wanted = |caller: Caller, shape: &LimitShape| {
            shape.is_strict() == is_strict_pass && self.node.bucket_of(caller) == bucket
        };
        while scan.at.0 < self.node.shards.len() && *slots > 0 && budget > 0 {
            let (shard, slot) = scan.at;
            let next = self.node.shards[shard].with(|shard| {
                shard.cache.collect(slot, slots, cluster, wanted, &mut budget, &mut writes)
            });
            scan.at = next.map_or((shard + self.node.epochs.len(), 0), |slot| (shard, slot));
        }
        if writes.is_empty() {
            self.advance(heal, bucket, now);
            // Without `strict` records, the rest follows at once.
            let has_next_pass = is_strict_pass
                && heal.scans.get(&bucket).is_some_and(|scan| scan.pass == HealPass::Rest);
            return has_next_pass
                .then(|| self.scan_bucket(heal, bucket, cluster, now, slots))
                .flatten();
        }
        let records = writes.len();
        // Several commands with large records would queue up in Redis, and time out together with the checks behind them.
        let has_large_record = writes.iter().any(|copies| Change::record_load(copies) > 1);
        let permits = if has_large_record { IN_FLIGHT_MAX } else { 1 };
        let copies: Vec<_> = writes.into_iter().flatten().collect();
        let operations = copies.len();
        let (epoch, pass, to) = (scan.epoch, scan.pass, scan.at);
        scan.in_flight += 1;
        heal.in_flight += permits;
        Some((
            copies,
            HealTicket {
                bucket,
                epoch,
                pass,
                from,
                to,
                records,
                operations,
                permits,
                sent_at: now,
            },
        ))
    }

    /// Ends each finished stage of a bucket's healing: the careful part, a pass, the scan.
    fn advance(&self, heal: &mut HealProgress, bucket: CallerBucket, now: MonoTime) {
        let Some(scan) = heal.scans.get_mut(&bucket) else { return };
        if scan.in_flight > 0 {
            return;
        }
        if scan.careful_until.is_some_and(|until| scan.at >= until) {
            scan.careful_until = None;
            scan.progress();
        }
        if scan.at.0 < self.node.shards.len() {
            return;
        }
        let first = self.first_position(bucket);
        match scan.pass {
            HealPass::Strict => {
                if let Some(seen) = self.node.epochs.get(bucket.index()) {
                    seen.restored.store(scan.epoch.0, Ordering::Release);
                }
                *scan = HealScan::new(HealPass::Rest, scan.epoch, now, first);
            }
            HealPass::Rest => {
                heal.scans.remove(&bucket);
            }
        }
    }

    /// Whether the store has applied every merge of a write-back (INV-11).
    fn is_healed(&self, ticket: &HealTicket, replies: &[OperationReply]) -> bool {
        replies.len() == ticket.operations
            && self
                .node
                .check_invariant(Invariant::Healed, replies.iter().all(|reply| reply.passes))
    }
}

impl HealProgress {
    /// The next bucket that is healed, one after the other and round again.
    fn next_turn(&mut self) -> Option<CallerBucket> {
        let behind = (Bound::Excluded(self.turn), Bound::Unbounded);
        let next = self.scans.range(behind).next().or_else(|| self.scans.iter().next());
        self.turn = *next?.0;
        Some(self.turn)
    }
}
