//! Healing: when the store starts a new epoch, this node writes its cached records back.
//!
//! `strict` records go first, because recovery waits for them, followed by the rest of the cache. This restores active
//! callers, including those under regional limits. Anti-entropy from other regions restores the idle ones.
//!
//! A sharded store has one epoch per shard. Each shard is scanned separately, so an unreachable server does not delay
//! the others.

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
    policy::LimitSpec,
    store::{OperationReply, StoreCommand, StoreReply, StoreShard},
    store_guard::StoreFailure,
    time::{ClusterTime, Micros, MonoTime},
};

mod scan;

/// The maximum number of records per healing command. A large record counts as several.
const MAX_RECORDS: usize = 128;
/// The maximum number of healing commands in flight.
const MAX_IN_FLIGHT: usize = 4;
/// The minimum interval between healing commands. It caps healing at 64,000 records per second, leaving capacity for
/// checks.
const COMMAND_INTERVAL: Micros = Micros::from_millis(2);
/// Table entries that one call of [`Healing::poll`] examines.
const MAX_SLOTS: u32 = 4_096;

/// A healing command in flight, and the range of the cache that it covers.
#[derive(Debug)]
pub(super) struct PendingHeal {
    store_shard: StoreShard,
    epoch: StoreEpoch,
    pass: HealPass,
    from: ScanPosition,
    to: ScanPosition,
    records: usize,
    operations: usize,
    /// The number of [`MAX_IN_FLIGHT`] permits that the command holds.
    permits: usize,
    sent_at: MonoTime,
}

/// The status of a store's epochs and their healing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HealStatus {
    /// The newest epoch seen in any shard, or `None` before the store's first response.
    pub epoch: Option<StoreEpoch>,
    /// Epoch changes since startup, not counting each shard's first epoch.
    pub epochs: u64,
    /// Replies with an outdated epoch, which come from a stale primary.
    pub stale_replies: u64,
    /// Records written into new epochs.
    pub healed: u64,
    /// Records skipped after repeated failures. Each is healed by its next check instead.
    pub left_out: u64,
    /// Whether a scan is in progress.
    pub running: bool,
    /// The number of shards being healed.
    pub scans: usize,
}

/// A position in the cache: table shard and slot.
type ScanPosition = (usize, u32);

#[derive(Debug, Default)]
struct HealProgress {
    status: HealStatus,
    scans: BTreeMap<StoreShard, HealScan>,
    /// The shard that was scanned last.
    turn: StoreShard,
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

    /// Records the epoch that the store reported for a shard. A newer epoch starts a scan of that shard, replacing any
    /// scan in progress. The first epoch does not, since a new node has nothing to write back.
    pub(crate) fn handle_epoch(&self, now: MonoTime, store_shard: StoreShard, epoch: StoreEpoch) {
        let Some(seen) = self.node.epochs.get(store_shard.index()).filter(|_| epoch.0 > 0) else {
            return;
        };
        if seen.epoch.load(Ordering::Acquire) == epoch.0 {
            return;
        }
        self.progress.with(|heal| {
            let status = &mut heal.status;
            let newest = seen.epoch.load(Ordering::Relaxed);
            if epoch.0 < newest {
                status.stale_replies += 1;
            } else if epoch.0 > newest {
                if newest > 0 {
                    seen.is_successor.store(true, Ordering::Release);
                    status.epochs += 1;
                    let first = self.first_position(store_shard);
                    heal.scans
                        .insert(store_shard, HealScan::new(HealPass::Strict, epoch, now, first));
                }
                status.epoch = status.epoch.max(Some(epoch));
                seen.epoch.store(epoch.0, Ordering::Release);
            }
        });
    }

    /// The position at which a shard's scan starts.
    fn first_position(&self, store_shard: StoreShard) -> ScanPosition {
        let mut shards = store_shard.shards(self.node.epochs.len(), self.node.shards.len());
        (shards.next().unwrap_or_default(), 0)
    }

    /// Returns the next healing command, if one is due. Each command addresses a single shard.
    pub(super) fn poll(&self, now: MonoTime) -> DueCommand<PendingHeal> {
        let cluster = self.node.cluster_time(now);
        let (copies, pending) = self.progress.with(|heal| {
            if now < heal.not_before || heal.in_flight >= MAX_IN_FLIGHT {
                return None;
            }
            let mut slots = MAX_SLOTS;
            for _ in 0..heal.scans.len() {
                let store_shard = heal.next_turn()?;
                let found = self.scan_store_shard(heal, store_shard, cluster, now, &mut slots);
                if found.is_some() || slots < MAX_SLOTS {
                    heal.not_before = now + COMMAND_INTERVAL;
                }
                if found.is_some() || slots == 0 {
                    return found;
                }
            }
            None
        })?;
        let operations = copies.iter().map(|copy| self.records.merge_operation(copy, false, now));
        Some((StoreCommand::new(operations.collect()), pending))
    }

    /// Handles the result of a healing command.
    ///
    /// A failed command is retried one record at a time, which is idempotent. A record is skipped after 4 rejections.
    /// Missing replies may be the store's fault, so it gets 32 attempts (about eight seconds) for those. A command that
    /// the store did not process is retried indefinitely.
    pub(super) fn handle(&self, now: MonoTime, pending: &PendingHeal, result: &StoreResult) {
        let healed = match result {
            Ok(reply) if reply.epoch() != pending.epoch => Err(HealFailure::NoReply),
            Ok(StoreReply::Done { operations, .. }) if self.is_healed(pending, operations) => {
                Ok(operations.len() as u64)
            }
            Ok(_) => Err(HealFailure::Rejected),
            // Checks can use the record as soon as there is room, so recovery must not finish without it.
            Err(StoreFailure::Full) if pending.pass == HealPass::Strict => {
                Err(HealFailure::NotSent)
            }
            Err(failure) => Err(HealFailure::from(*failure)),
        };
        self.progress.with(|heal| {
            heal.in_flight = heal.in_flight.saturating_sub(pending.permits);
            heal.status.healed += healed.unwrap_or(0);
            if pending.pass == HealPass::Strict {
                self.resize_window(&mut heal.window, now, pending, result);
            }

            let same =
                |scan: &&mut HealScan| scan.epoch == pending.epoch && scan.pass == pending.pass;
            let Some(scan) = heal.scans.get_mut(&pending.store_shard).filter(same) else { return };
            scan.in_flight = scan.in_flight.saturating_sub(1);
            match healed {
                Ok(_) => scan.progress(),
                Err(failure) => heal.status.left_out += scan.rewind(now, pending, failure),
            }
            self.advance(heal, pending.store_shard, now);
        });
    }

    fn resize_window(
        &self,
        window: &mut MergeWindow,
        now: MonoTime,
        pending: &PendingHeal,
        result: &StoreResult,
    ) {
        let elapsed = now.since(pending.sent_at);
        match result {
            Ok(_) => {
                window.handle_reply(
                    pending.records,
                    elapsed,
                    self.node.settings.max_call_time,
                    true,
                );
            }
            Err(StoreFailure::Timeout) => window.handle_delay(pending.records),
            Err(_) => {}
        }
    }

    /// When the next healing command is due; `None` while there is nothing to heal.
    pub(super) fn next_call(&self, now: MonoTime) -> Option<MonoTime> {
        self.progress.with(|heal| {
            let first = heal.scans.values().map(|scan| scan.not_before).min()?;
            // Responses to commands in flight trigger another poll anyway.
            let rest = if heal.in_flight > 0 { now + COMMAND_INTERVAL } else { now };
            Some(first.max(heal.not_before).max(rest))
        })
    }

    /// Scans a shard until there are enough records for a command, or nothing more can be examined now.
    fn scan_store_shard(
        &self,
        heal: &mut HealProgress,
        store_shard: StoreShard,
        cluster: ClusterTime,
        now: MonoTime,
        slots: &mut u32,
    ) -> Option<(Vec<Change>, PendingHeal)> {
        let scan = heal.scans.get_mut(&store_shard)?;
        let careful = scan.careful_until.is_some();
        let mut budget = match scan.pass {
            _ if careful => 1,
            HealPass::Strict => heal.window.command_size(),
            HealPass::Rest => MAX_RECORDS,
        };
        if now < scan.not_before || (careful && scan.in_flight > 0) {
            return None;
        }
        let from = scan.at;
        let mut writes = Vec::new();
        let is_strict_pass = scan.pass == HealPass::Strict;
        let wanted = |caller: Caller, spec: &LimitSpec| {
            spec.is_strict() == is_strict_pass && self.node.store_shard_of(caller) == store_shard
        };
        while scan.at.0 < self.node.shards.len() && *slots > 0 && budget > 0 {
            let (shard, slot) = scan.at;
            let next = self.node.shards[shard].with(|shard| {
                shard.cache.collect(slot, slots, cluster, wanted, &mut budget, &mut writes)
            });
            scan.at = next.map_or((shard + self.node.epochs.len(), 0), |slot| (shard, slot));
        }
        if writes.is_empty() {
            self.advance(heal, store_shard, now);
            // Without `strict` records, the rest follows at once.
            let has_next_pass = is_strict_pass
                && heal.scans.get(&store_shard).is_some_and(|scan| scan.pass == HealPass::Rest);
            return has_next_pass
                .then(|| self.scan_store_shard(heal, store_shard, cluster, now, slots))
                .flatten();
        }
        let records = writes.len();
        // Several commands with large records would queue up in Redis, and time out together with the checks behind them.
        let has_large_record = writes.iter().any(|copies| Change::record_load(copies) > 1);
        let permits = if has_large_record { MAX_IN_FLIGHT } else { 1 };
        let copies: Vec<_> = writes.into_iter().flatten().collect();
        let operations = copies.len();
        let epoch = scan.epoch;
        let pass = scan.pass;
        let to = scan.at;
        scan.in_flight += 1;
        heal.in_flight += permits;
        Some((
            copies,
            PendingHeal {
                store_shard,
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

    /// Advances a shard's healing past any finished stage: record-by-record retries, a pass, or the whole scan.
    fn advance(&self, heal: &mut HealProgress, store_shard: StoreShard, now: MonoTime) {
        let Some(scan) = heal.scans.get_mut(&store_shard) else { return };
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
        let first = self.first_position(store_shard);
        match scan.pass {
            HealPass::Strict => {
                if let Some(seen) = self.node.epochs.get(store_shard.index()) {
                    seen.restored.store(scan.epoch.0, Ordering::Release);
                }
                *scan = HealScan::new(HealPass::Rest, scan.epoch, now, first);
            }
            HealPass::Rest => {
                heal.scans.remove(&store_shard);
            }
        }
    }

    /// Whether the store has applied every merge of a write-back (INV-11).
    fn is_healed(&self, pending: &PendingHeal, replies: &[OperationReply]) -> bool {
        replies.len() == pending.operations
            && self
                .node
                .check_invariant(Invariant::Healed, replies.iter().all(|reply| reply.passes))
    }
}

impl HealProgress {
    /// Picks the next shard to heal, round-robin.
    fn next_turn(&mut self) -> Option<StoreShard> {
        let behind = (Bound::Excluded(self.turn), Bound::Unbounded);
        let next = self.scans.range(behind).next().or_else(|| self.scans.iter().next());
        self.turn = *next?.0;
        Some(self.turn)
    }
}
