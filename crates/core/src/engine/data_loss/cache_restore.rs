//! Restores this node's cached records into a store that has started a new epoch.
//!
//! `strict` records go first, because recovery waits for them, followed by the rest of the cache. This restores active
//! callers, including those under regional limits. Anti-entropy from other regions restores the idle ones.
//!
//! A sharded store has one epoch per shard. Each shard is scanned separately, so an unreachable server does not delay
//! the others.

use alloc::{collections::BTreeMap, sync::Arc, vec::Vec};
use core::sync::atomic::Ordering;

use crate::{
    engine::{
        DueCommand, NodeState, StoreResult, StoreSync,
        state::store_pacer::{Lane, Pace, ReadyShards},
    },
    guard::{Guard, GuardFamily},
    ids::{Caller, StoreEpoch},
    invariants::Invariant,
    node_tables::Change,
    policy::LimitSpec,
    store::{MAX_CALL_COST, Operation, OperationReply, StoreCommand, StoreReply, StoreShard},
    store_guard::{Flow, StoreFailure},
    time::MonoTime,
};

/// Rejections after which a record is skipped, to be healed by its next check.
const MAX_REJECTED: u8 = 4;

/// Table entries that one call of [`CacheRestore::poll`] examines.
const MAX_SLOTS: u32 = 4_096;

/// A restore command in flight, and the range of the cache that it covers.
#[derive(Debug)]
pub(crate) struct PendingRestore {
    store_shard: StoreShard,
    epoch: StoreEpoch,
    pass: RestorePass,
    from: ScanPosition,
    to: ScanPosition,
    records: usize,
    operations: usize,
}

impl PendingRestore {
    pub(crate) const fn is_strict(&self) -> bool {
        matches!(self.pass, RestorePass::Strict)
    }
}

/// The status of a store's epochs and their cache restores.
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
struct RestoreProgress {
    status: HealStatus,
    scans: BTreeMap<StoreShard, RestoreCursor>,
}

/// Writes this node's records back into a store that has begun a new epoch.
pub(crate) struct CacheRestore<G: GuardFamily> {
    node: Arc<NodeState<G>>,
    records: Arc<StoreSync<G>>,
    progress: G::GuardOf<RestoreProgress>,
}

impl<G: GuardFamily> CacheRestore<G> {
    pub(crate) fn new(node: Arc<NodeState<G>>, records: Arc<StoreSync<G>>) -> Self {
        Self { progress: Guard::new(RestoreProgress::default()), node, records }
    }

    /// The status of the store's epochs and their cache restores.
    pub(crate) fn status(&self) -> HealStatus {
        self.progress.with(|heal| {
            let scans = heal.scans.len();
            HealStatus { running: scans > 0, scans, ..heal.status }
        })
    }

    /// Records the epoch that the store reported for a shard. A newer epoch starts a scan of that shard, replacing any
    /// scan in progress. The first epoch does not, since a new node has nothing to restore.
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
                    heal.scans
                        .insert(store_shard, RestoreCursor::new(RestorePass::Strict, epoch, first));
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

    /// Returns the next restore command, if one is due. Each command addresses a single shard.
    pub(crate) fn poll(&self, now: MonoTime) -> DueCommand<PendingRestore> {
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

    /// Handles the result of a restore command.
    ///
    /// A rejected command is retried one record at a time, and a record is skipped after 4 rejections. Other failures
    /// are retried indefinitely, which is safe because merges are idempotent.
    pub(crate) fn handle(&self, pending: &PendingRestore, result: &StoreResult) -> Pace {
        let healed = match result {
            Ok(reply) if reply.epoch() != pending.epoch => Err(RestoreFailure::Unavailable),
            Ok(StoreReply::Done { operations, .. }) if self.is_healed(pending, operations) => {
                Ok(operations.len() as u64)
            }
            Ok(_) | Err(StoreFailure::Record) => Err(RestoreFailure::Rejected),
            // Checks may be able to use such a record later, so recovery must not finish without a `strict` one.
            Err(StoreFailure::Full | StoreFailure::Unreadable) if !pending.is_strict() => {
                Err(RestoreFailure::Rejected)
            }
            Err(_) => Err(RestoreFailure::Unavailable),
        };
        self.progress.with(|heal| {
            heal.status.healed += healed.unwrap_or(0);

            let same = |scan: &&mut RestoreCursor| {
                scan.epoch == pending.epoch && scan.pass == pending.pass
            };
            let Some(scan) = heal.scans.get_mut(&pending.store_shard).filter(same) else { return };
            scan.in_flight = scan.in_flight.saturating_sub(1);
            match healed {
                Ok(_) => scan.rejected = 0,
                Err(failure) => heal.status.left_out += scan.rewind(pending, failure),
            }
            self.advance(heal, pending.store_shard);
        });
        Pace::after(&healed)
    }

    pub(crate) fn is_due(&self, now: MonoTime) -> bool {
        let ready = self.node.ready_shards(Lane::Heal, now);
        self.progress.with(|heal| self.next_shard(heal, &ready).is_some())
    }

    /// A shard whose scan can continue, preferring those that recovery waits for.
    fn next_shard(&self, heal: &RestoreProgress, ready: &ReadyShards) -> Option<StoreShard> {
        let scans = heal.scans.iter().filter(|(shard, scan)| {
            ready.contains(**shard) && !scan.awaits_replies(self.node.shards.len())
        });
        scans.min_by_key(|(_, scan)| scan.pass != RestorePass::Strict).map(|(shard, _)| *shard)
    }

    /// Scans a shard until there are enough records for a command, or nothing more can be examined now.
    fn next_command(
        &self,
        scan: &mut RestoreCursor,
        store_shard: StoreShard,
        now: MonoTime,
        slots: &mut u32,
    ) -> DueCommand<PendingRestore> {
        let RestoreCursor { epoch, pass, at: from, .. } = *scan;
        let cluster = self.node.cluster_time(now);
        // Only buckets depend on the wait, and they are never `strict`.
        let wait =
            self.node.pacer.with(|pacer| pacer.expected_wait(Flow::Backlog, store_shard, now));
        let wanted = |caller: Caller, spec: &LimitSpec| {
            spec.is_strict() == (pass == RestorePass::Strict)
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
            PendingRestore { store_shard, epoch, pass, from, to: scan.at, records, operations };
        Some((StoreCommand::new(merges), pending))
    }

    /// Advances a shard's cache restore past any finished stage: record-by-record retries, a pass, or the whole scan.
    fn advance(&self, heal: &mut RestoreProgress, store_shard: StoreShard) {
        let Some(scan) = heal.scans.get_mut(&store_shard) else { return };
        if scan.in_flight > 0 {
            return;
        }
        if scan.careful_until.is_some_and(|until| scan.at >= until) {
            scan.careful_until = None;
            scan.rejected = 0;
        }
        if scan.at.0 < self.node.shards.len() {
            return;
        }
        let first = self.first_position(store_shard);
        match scan.pass {
            RestorePass::Strict => {
                if let Some(seen) = self.node.epochs.get(store_shard.index()) {
                    seen.restored.store(scan.epoch.0, Ordering::Release);
                }
                *scan = RestoreCursor::new(RestorePass::Rest, scan.epoch, first);
            }
            RestorePass::Rest => {
                heal.scans.remove(&store_shard);
            }
        }
    }

    /// Whether the store has applied every merge of a restore (INV-11).
    fn is_healed(&self, pending: &PendingRestore, replies: &[OperationReply]) -> bool {
        replies.len() == pending.operations
            && self
                .node
                .check_invariant(Invariant::Healed, replies.iter().all(|reply| reply.passes))
    }
}

/// Why a restore command failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RestoreFailure {
    /// The records are not at fault.
    Unavailable,
    /// The store rejected the command or did not apply it.
    Rejected,
}

/// Which records a scan writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RestorePass {
    /// Records of `strict` limits, which recovery waits for.
    Strict,
    /// All others.
    Rest,
}

#[derive(Debug)]
struct RestoreCursor {
    epoch: StoreEpoch,
    pass: RestorePass,
    at: ScanPosition,
    /// After a rejected batch, records up to this position are sent one at a time.
    careful_until: Option<ScanPosition>,
    /// Rejected attempts for the current record.
    rejected: u8,
    /// The number of commands in flight.
    in_flight: usize,
}

impl RestoreCursor {
    const fn new(pass: RestorePass, epoch: StoreEpoch, at: ScanPosition) -> Self {
        Self { epoch, pass, at, careful_until: None, rejected: 0, in_flight: 0 }
    }

    /// Whether the scan cannot continue until its commands have ended.
    const fn awaits_replies(&self, table_shards: usize) -> bool {
        self.in_flight > 0 && (self.careful_until.is_some() || self.at.0 >= table_shards)
    }

    /// Goes back to the start of a failed command, or skips it if its one record has failed too often. Returns how many
    /// records are skipped.
    fn rewind(&mut self, pending: &PendingRestore, failure: RestoreFailure) -> u64 {
        self.at = self.at.min(pending.from);
        if failure == RestoreFailure::Unavailable {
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
        self.rejected = 0;
        self.at = pending.to;
        1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_rejections_skip_no_record() {
        let (pass, epoch, store_shard) = (RestorePass::Strict, StoreEpoch(1), StoreShard::ALL);
        let mut scan = RestoreCursor { in_flight: 4, ..RestoreCursor::new(pass, epoch, (0, 4)) };
        for slot in 0..4 {
            let (from, to) = ((0, slot), (0, slot + 1));
            let pending =
                PendingRestore { store_shard, epoch, pass, from, to, records: 1, operations: 1 };
            scan.in_flight -= 1;
            assert_eq!(scan.rewind(&pending, RestoreFailure::Rejected), 0);
        }
        assert_eq!(scan.at, (0, 0));
    }
}
