//! Restores this node's cached records into a store that has started a new epoch.
//!
//! `strict` records go first, because recovery waits for them, followed by the rest of the cache. This restores active
//! callers, including those under regional limits. Anti-entropy from other regions restores the idle ones.
//!
//! This is only a cursor. It feeds the merge queue, which batches, sends and retries the records.
//!
//! A sharded store has one epoch per shard. Each shard is scanned separately, so an unreachable server does not delay
//! the others.

use alloc::{collections::BTreeMap, sync::Arc};
use core::sync::atomic::Ordering;

use crate::{
    engine::{NodeState, StoreSync, replicate::merge_queue::RestorePass},
    ids::{Caller, StoreEpoch},
    lock::{Lock, LockFamily},
    policy::LimitSpec,
    store::{RECOVERY_TIMEOUT, StoreShard},
    time::{Micros, MonoTime},
};

/// A pass pauses while this many of its merges are queued or in flight.
const MAX_UNMERGED: usize = 256;

/// Table entries that one call of [`CacheRestore::advance`] examines.
const MAX_SLOTS: u32 = 4_096;

/// The least time allowed for siblings to notice a new epoch and restore their caches.
const MIN_RESTORE_TIME: Micros = Micros::from_secs(5);
/// How much later than this node they are expected to finish.
const SIBLING_LAG: Micros = Micros::from_secs(2);

/// The status of a store's epochs and their cache restores.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RestoreStatus {
    /// The newest epoch seen in any shard, or `None` before the store's first response.
    pub epoch: Option<StoreEpoch>,
    /// Epoch changes since startup, not counting each shard's first epoch.
    pub epochs: u64,
    /// Replies with an outdated epoch, which come from a stale primary.
    pub stale_replies: u64,
    /// Records written into new epochs.
    pub restored: u64,
    /// Records that the store has rejected. Each is restored by its next check instead.
    pub left_out: u64,
    /// Whether a scan is in progress.
    pub running: bool,
    /// The number of shards being restored.
    pub scans: usize,
}

/// How far a pass has come through the cache.
#[derive(Debug)]
struct RestoreCursor {
    epoch: StoreEpoch,
    pass: RestorePass,
    table_shard: usize,
    slot: u32,
}

#[derive(Debug, Default)]
struct RestoreProgress {
    status: RestoreStatus,
    scans: BTreeMap<StoreShard, RestoreCursor>,
    /// When each shard's last scan ended.
    ended: BTreeMap<StoreShard, MonoTime>,
}

/// Restores this node's records into a store that has begun a new epoch.
pub(crate) struct CacheRestore<L: LockFamily> {
    node: Arc<NodeState<L>>,
    store_sync: Arc<StoreSync<L>>,
    progress: L::LockOf<RestoreProgress>,
}

impl<L: LockFamily> CacheRestore<L> {
    pub(crate) fn new(node: Arc<NodeState<L>>, store_sync: Arc<StoreSync<L>>) -> Self {
        Self { progress: Lock::new(RestoreProgress::default()), node, store_sync }
    }

    /// The status of the store's epochs and their cache restores.
    pub(crate) fn status(&self) -> RestoreStatus {
        let (restored, left_out) =
            self.store_sync.merges.with(|queue| (queue.restored, queue.not_restored));
        self.progress.with(|progress| {
            let scans = progress.scans.len();
            RestoreStatus { running: scans > 0, scans, restored, left_out, ..progress.status }
        })
    }

    /// How far into an epoch a caller's records may still be stale. Siblings report only their `strict` records, but
    /// their caches are about as large as this node's.
    pub(crate) fn expected_time(&self, now: MonoTime, caller: Caller) -> Micros {
        let store_shard = self.node.store_shard_of(caller);
        let is_running = self.progress.with(|progress| {
            progress.scans.contains_key(&store_shard)
                || progress.ended.get(&store_shard).is_some_and(|at| now.since(*at) < SIBLING_LAG)
        });
        if is_running { RECOVERY_TIMEOUT } else { MIN_RESTORE_TIME }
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
        self.progress.with(|progress| {
            let status = &mut progress.status;
            let newest = seen.epoch.load(Ordering::Relaxed);
            if epoch.0 < newest {
                status.stale_replies += 1;
            } else if epoch.0 > newest {
                if newest > 0 {
                    seen.is_successor.store(true, Ordering::Release);
                    status.epochs += 1;
                    let pass = RestorePass { store_shard, is_strict: true };
                    progress.scans.insert(store_shard, self.start(pass, epoch));
                }
                status.epoch = status.epoch.max(Some(epoch));
                seen.epoch.store(epoch.0, Ordering::Release);
            }
        });
    }

    /// Queues the next records for merging, and ends the passes whose records have all been merged.
    pub(crate) fn advance(&self, now: MonoTime) {
        self.progress.with(|progress| {
            let mut slots = MAX_SLOTS;
            while slots > 0
                && let Some(scan) = self.next_scan(progress)
            {
                let RestorePass { store_shard, is_strict } = scan.pass;
                if !self.is_at_end(scan) {
                    self.queue_records(scan, now, &mut slots);
                } else if is_strict {
                    let seen = &self.node.epochs[store_shard.index()];
                    seen.restored.store(scan.epoch.0, Ordering::Release);
                    *scan = self.start(RestorePass { store_shard, is_strict: false }, scan.epoch);
                } else {
                    progress.scans.remove(&store_shard);
                    progress.ended.insert(store_shard, now);
                }
            }
        });
    }

    pub(crate) fn is_due(&self) -> bool {
        self.progress.with(|progress| self.next_scan(progress).is_some())
    }

    fn start(&self, pass: RestorePass, epoch: StoreEpoch) -> RestoreCursor {
        let mut shards = pass.store_shard.shards(self.node.epochs.len(), self.node.shards.len());
        RestoreCursor { epoch, pass, table_shard: shards.next().unwrap_or_default(), slot: 0 }
    }

    fn is_at_end(&self, scan: &RestoreCursor) -> bool {
        scan.table_shard >= self.node.shards.len()
    }

    /// Whether a pass has room for more records, or has nothing left to wait for.
    fn can_advance(&self, scan: &RestoreCursor) -> bool {
        let unmerged = self.store_sync.merges.with(|queue| queue.unmerged(scan.pass));
        if self.is_at_end(scan) { unmerged == 0 } else { unmerged < MAX_UNMERGED }
    }

    /// A scan that can advance, preferring those that recovery waits for.
    fn next_scan<'a>(&self, progress: &'a mut RestoreProgress) -> Option<&'a mut RestoreCursor> {
        let scans = progress.scans.values_mut().filter(|scan| self.can_advance(scan));
        scans.min_by_key(|scan| !scan.pass.is_strict)
    }

    fn queue_records(&self, scan: &mut RestoreCursor, now: MonoTime, slots: &mut u32) {
        let pass = scan.pass;
        let cluster = self.node.cluster_time(now);
        let wanted = |caller: Caller, spec: &LimitSpec| {
            spec.is_strict() == pass.is_strict
                && self.node.store_shard_of(caller) == pass.store_shard
        };

        while *slots > 0 && !self.is_at_end(scan) && self.can_advance(scan) {
            let (copies, next) = self.node.shards[scan.table_shard]
                .with(|shard| shard.cache.next_copies(scan.slot, slots, cluster, wanted));
            self.store_sync.merges.with(|queue| queue.push_restored(pass, copies));

            scan.slot = next.unwrap_or(0);
            if next.is_none() {
                scan.table_shard += self.node.epochs.len();
            }
        }
    }
}
