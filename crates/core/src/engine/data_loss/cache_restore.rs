//! Healing: when the store starts a new epoch, this node writes its cached records back.
//!
//! `strict` records go first, because recovery waits for them, followed by the rest of the cache. This restores active
//! callers, including those under regional limits. Anti-entropy from other regions restores the idle ones.
//!
//! A sharded store has one epoch per shard. Each shard is scanned separately, so an unreachable server does not delay
//! the others.

use alloc::{collections::BTreeMap, sync::Arc, vec::Vec};
use core::sync::atomic::Ordering;

use self::scan::{HealFailure, HealPass, HealScan};
use super::{
    DueCommand, StoreResult,
    node::NodeState,
    store_pacer::{Lane, Pace, ReadyShards},
    store_sync::StoreSync,
};
use crate::{
    guard::{Guard, GuardFamily},
    ids::{Caller, StoreEpoch},
    invariants::Invariant,
    node_tables::Change,
    policy::LimitSpec,
    store::{MAX_CALL_COST, Operation, OperationReply, StoreCommand, StoreReply, StoreShard},
    store_guard::{Flow, StoreFailure},
    time::MonoTime,
};

mod scan;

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
}

impl PendingHeal {
    pub(super) const fn is_strict(&self) -> bool {
        matches!(self.pass, HealPass::Strict)
    }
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
    pub(crate) fn handle_epoch(&self, store_shard: StoreShard, epoch: StoreEpoch) {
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
                    heal.scans.insert(store_shard, HealScan::new(HealPass::Strict, epoch, first));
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
        let ready = self.node.ready_shards(Lane::Heal, now);
        self.progress.with(|heal| {
            let mut slots = MAX_SLOTS;
            // A scan that finds nothing has either used up the slots or reached the end of its pass.
            while slots > 0 {
                let store_shard = self.next_shard(heal, &ready)?;
                let scan = heal.scans.get_mut(&store_shard)?;
                if let Some(command) = self.next_command(scan, store_shard, now, &mut slots) {
                    return Some(command);
                }
                self.advance(heal, store_shard);
            }
            None
        })
    }

    /// Handles the result of a healing command.
    ///
    /// A rejected command is retried one record at a time, and a record is skipped after 4 rejections. Other failures
    /// are retried indefinitely, which is safe because merges are idempotent.
    pub(super) fn handle(&self, pending: &PendingHeal, result: &StoreResult) -> Pace {
        let healed = match result {
            Ok(reply) if reply.epoch() != pending.epoch => Err(HealFailure::Unavailable),
            Ok(StoreReply::Done { operations, .. }) if self.is_healed(pending, operations) => {
                Ok(operations.len() as u64)
            }
            Ok(_) | Err(StoreFailure::Record) => Err(HealFailure::Rejected),
            // Checks may be able to use such a record later, so recovery must not finish without a `strict` one.
            Err(StoreFailure::Full | StoreFailure::Unreadable) if !pending.is_strict() => {
                Err(HealFailure::Rejected)
            }
            Err(_) => Err(HealFailure::Unavailable),
        };
        self.progress.with(|heal| {
            heal.status.healed += healed.unwrap_or(0);

            let same =
                |scan: &&mut HealScan| scan.epoch == pending.epoch && scan.pass == pending.pass;
            let Some(scan) = heal.scans.get_mut(&pending.store_shard).filter(same) else { return };
            scan.in_flight = scan.in_flight.saturating_sub(1);
            match healed {
                Ok(_) => scan.progress(),
                Err(failure) => heal.status.left_out += scan.rewind(pending, failure),
            }
            self.advance(heal, pending.store_shard);
        });
        Pace::after(&healed)
    }

    pub(super) fn is_due(&self, now: MonoTime) -> bool {
        let ready = self.node.ready_shards(Lane::Heal, now);
        self.progress.with(|heal| self.next_shard(heal, &ready).is_some())
    }

    /// A shard whose scan can continue, preferring those that recovery waits for.
    fn next_shard(&self, heal: &HealProgress, ready: &ReadyShards) -> Option<StoreShard> {
        let scans = heal.scans.iter().filter(|(shard, scan)| {
            ready.contains(**shard) && !scan.awaits_replies(self.node.shards.len())
        });
        scans.min_by_key(|(_, scan)| scan.pass != HealPass::Strict).map(|(shard, _)| *shard)
    }

    /// Scans a shard until there are enough records for a command, or nothing more can be examined now.
    fn next_command(
        &self,
        scan: &mut HealScan,
        store_shard: StoreShard,
        now: MonoTime,
        slots: &mut u32,
    ) -> DueCommand<PendingHeal> {
        let HealScan { epoch, pass, at: from, .. } = *scan;
        let cluster = self.node.cluster_time(now);
        // Only buckets depend on the wait, and they are never `strict`.
        let wait =
            self.node.pacer.with(|pacer| pacer.expected_wait(Flow::Backlog, store_shard, now));
        let wanted = |caller: Caller, spec: &LimitSpec| {
            spec.is_strict() == (pass == HealPass::Strict)
                && self.node.store_shard_of(caller) == store_shard
        };

        let mut budget = if scan.careful_until.is_some() { 1 } else { MAX_CALL_COST };
        let mut merges = Vec::new();
        let mut records = 0;
        while scan.at.0 < self.node.shards.len() && *slots > 0 && budget > 0 {
            // Take one record at a time, since its cost is known only once its operations are built.
            let (shard, slot) = scan.at;
            let (copies, next) = self.node.shards[shard]
                .with(|shard| shard.cache.next_copies(slot, slots, cluster, wanted));
            scan.at = next.map_or((shard + self.node.epochs.len(), 0), |slot| (shard, slot));
            if copies.is_empty() {
                continue;
            }

            let first = merges.len();
            merges.extend(
                copies.iter().map(|copy| self.records.merge_operation(copy, false, wait, now)),
            );
            let cost: u32 = merges[first..].iter().map(Operation::cost).sum();
            budget = budget.saturating_sub(cost.max(Change::record_load(&copies) as u32));
            records += 1;
        }
        if merges.is_empty() {
            return None;
        }

        scan.in_flight += 1;
        let operations = merges.len();
        let pending =
            PendingHeal { store_shard, epoch, pass, from, to: scan.at, records, operations };
        Some((StoreCommand::new(merges), pending))
    }

    /// Advances a shard's healing past any finished stage: record-by-record retries, a pass, or the whole scan.
    fn advance(&self, heal: &mut HealProgress, store_shard: StoreShard) {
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
                *scan = HealScan::new(HealPass::Rest, scan.epoch, first);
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
