//! A node's view of one shard of its store, and the pacing of its calls to it.

use alloc::{sync::Arc, vec::Vec};

use crate::{
    ids::{ConfigEpoch, Incarnation, RegionNumber, StoreEpoch},
    region_weights::Regions,
    replication::Replication,
    store::{ShardCall, ShardChange, ShardReply, StoreShard},
    time::{Micros, MonoTime},
};

/// How long a node that has just started gives its siblings to connect.
pub(super) const JOIN_GRACE: Micros = Micros::from_secs(1);
/// The time between reads of a shard that denies checks.
const RECOVERING_INTERVAL: Micros = Micros::from_millis(100);
/// The time between reads once recovery has timed out.
const TIMED_OUT_INTERVAL: Micros = Micros::from_secs(1);
/// The average time between reads of a healthy store. Changes normally arrive through peers and replies instead.
const IDLE_INTERVAL: Micros = Micros::from_secs(10);
/// Consecutive failures after which a shard counts as unreachable. One timeout must not restart a resync.
const MAX_FAILURES: u8 = 3;
/// Caches are only trusted to cover a loss that reaches back at most this far.
const MAX_CACHED_LOSS: Micros = Micros::from_secs(60);

/// Tracks one shard through its current epoch.
#[derive(Debug, Default)]
pub(super) struct ShardTracker {
    pub(super) store_shard: StoreShard,
    /// The newest epoch that the node has seen; 0 before the first.
    pub(super) epoch: StoreEpoch,
    /// Set while recovery is unfinished.
    pub(super) progress: Option<RecoveryProgress>,
    /// The first resync request that this node made after the restore.
    pub(super) request: Option<u64>,
    /// Until when the shard is presumed to have no room for recovered records.
    pub(super) full_until: MonoTime,
    /// The newest reply in this epoch.
    reply: Option<ShardReply>,
    /// When the call behind `reply` was sent.
    read_at: MonoTime,
    /// When the call in flight was sent.
    in_flight: Option<MonoTime>,
    /// Consecutive calls that have failed.
    failures: u8,
    is_outdated: bool,
}

impl ShardTracker {
    pub(super) fn new(store_shard: StoreShard) -> Self {
        Self { store_shard, ..Self::default() }
    }

    /// Forgets all progress if `epoch` is new, and returns whether it is.
    pub(super) fn enter_epoch(&mut self, epoch: StoreEpoch) -> bool {
        let is_new = epoch > self.epoch;
        if is_new {
            *self = Self { epoch, in_flight: self.in_flight, ..Self::new(self.store_shard) };
        }
        is_new
    }

    pub(super) const fn was_read(&self) -> bool {
        self.reply.is_some()
    }

    pub(super) fn was_read_since(&self, time: MonoTime) -> bool {
        self.was_read() && self.read_at >= time
    }

    pub(super) const fn is_unreachable(&self) -> bool {
        self.failures >= MAX_FAILURES
    }

    /// Whether the shard is known to serve `strict` checks.
    pub(super) fn is_open(&self) -> bool {
        self.reply.as_ref().is_some_and(|reply| !reply.state.is_recovering(reply.now))
    }

    /// Whether the shard is recovering, or is in an epoch that has not been read yet.
    pub(super) fn may_deny(&self) -> bool {
        self.epoch.0 > 0 && !self.is_open()
    }

    pub(super) fn is_unfinished(&self) -> bool {
        self.reply.as_ref().is_some_and(|reply| reply.state.recovery.is_some())
    }

    pub(super) fn has_timed_out(&self) -> bool {
        self.is_unfinished() && self.is_open()
    }

    /// Whether the shard is known to have everything that survives in this region.
    pub(super) fn is_restored(&self) -> bool {
        self.is_open() || self.progress.as_ref().is_some_and(RecoveryProgress::is_restored)
    }

    /// Whether the shard needs a resync that this node has not requested yet.
    pub(super) fn needs_request(&self) -> bool {
        self.request.is_none() && self.progress.as_ref().is_some_and(RecoveryProgress::needs_resync)
    }

    /// The number of the stored configuration of regions.
    pub(super) fn config(&self) -> Option<ConfigEpoch> {
        Some(self.reply.as_ref()?.state.regions.as_ref()?.epoch())
    }

    /// The time of the last surviving write, if the shard has only lost recent ones.
    pub(super) fn recent_last_write(&self) -> Option<MonoTime> {
        let reply = self.reply.as_ref()?;
        let recovery = reply.state.recovery?;
        let last_write = recovery.last_write?;
        let is_recent = (recovery.started - MAX_CACHED_LOSS..=reply.now).contains(&last_write);
        is_recent.then(|| self.read_at - reply.now.since(last_write))
    }

    /// The next change that the shard needs. `weights` is `None` until this node has weights that may be stored.
    pub(super) fn next_change(
        &self,
        weights: Option<&Arc<Regions>>,
        proposal: Option<&Arc<Regions>>,
    ) -> ShardChange {
        let (Some(reply), Some(weights)) = (&self.reply, weights) else { return ShardChange::Read };

        if reply.state.regions.as_ref().is_none_or(|stored| stored.merged(weights).is_some()) {
            return ShardChange::StoreRegions(Arc::clone(weights));
        }
        match (&self.progress, proposal) {
            (Some(progress), _) if progress.may_finish() => ShardChange::FinishRecovery,
            // The first shard orders proposals. Until it has recovered, it could reuse the number of a lost one.
            (None, Some(proposal)) if self.store_shard == StoreShard::ALL => {
                ShardChange::StoreRegions(Arc::clone(proposal))
            }
            _ => ShardChange::Read,
        }
    }

    pub(super) const fn refresh(&mut self) {
        self.is_outdated = true;
    }

    pub(super) fn is_read_due(&self, now: MonoTime, shard_count: usize) -> bool {
        let interval = if !self.was_read() || self.failures > 0 {
            Micros::ZERO
        } else if self.is_outdated || !self.is_open() {
            RECOVERING_INTERVAL
        } else if self.is_unfinished() {
            TIMED_OUT_INTERVAL
        } else {
            IDLE_INTERVAL.times(shard_count as u64)
        };
        now.since(self.read_at) >= interval
    }

    /// Starts a call, unless one is in flight.
    pub(super) fn begin_call(&mut self, now: MonoTime, change: ShardChange) -> Option<ShardCall> {
        if self.in_flight.is_some() {
            return None;
        }
        self.in_flight = Some(now);
        Some(ShardCall { epoch: self.epoch, change })
    }

    pub(super) fn handle_reply(&mut self, reply: Option<ShardReply>) {
        let sent_at = self.in_flight.take().unwrap_or_default();
        let Some(reply) = reply.filter(|reply| reply.epoch == self.epoch) else {
            self.failures += 1;
            if self.is_unreachable() {
                self.mark_unreachable();
            }
            return;
        };

        self.reply = Some(reply);
        self.read_at = sent_at;
        self.failures = 0;
        self.is_outdated = false;
    }

    pub(super) const fn mark_unreachable(&mut self) {
        self.failures = MAX_FAILURES;
        // Merges for an unreachable shard are acknowledged and dropped, so a resync in progress proves nothing.
        self.request = None;
    }
}

/// How far the recovery of one shard has come.
#[derive(Debug)]
pub(super) struct RecoveryProgress {
    /// Connected nodes of this region, this one included, that have not written their caches back.
    pub(super) awaited_nodes: Vec<Incarnation>,
    /// Regions that have not completed a resync.
    pub(super) awaited_regions: Vec<RegionNumber>,
    /// Whether a node may have acknowledged part of a resync without merging it into this epoch.
    may_have_gap: bool,
    /// Whether this node has been running for long enough to have met its siblings.
    knows_siblings: bool,
    /// Whether every lost write is still in the cache of a connected node.
    caches_cover_loss: bool,
}

impl RecoveryProgress {
    /// Collects the reports of peers. `knows_all_writers` means that this node has been running since before the
    /// loss, and has lost no sibling since.
    pub(super) fn of(
        shard: &ShardTracker,
        knows_all_writers: bool,
        uptime: Micros,
        now: MonoTime,
        replication: &Replication,
    ) -> Self {
        let mut awaited_nodes = Vec::new();
        let mut caches_cover_loss = knows_all_writers;
        for (node, restore) in replication.restores(shard.store_shard) {
            match restore.filter(|restore| restore.epoch == shard.epoch.0) {
                Some(restore) => caches_cover_loss &= restore.is_cache_complete,
                None => awaited_nodes.push(node.clone()),
            }
        }

        // A node stops being awaited when it reports its restore or leaves, and either can reveal a loss.
        let awaited_before = shard.progress.iter().flat_map(|last| &last.awaited_nodes);
        let may_have_gap = awaited_before
            .chain(&awaited_nodes)
            .any(|node| replication.may_have_lost_changes(node));

        let request = shard.request.filter(|_| !may_have_gap);
        let awaited_regions = replication.awaited_regions(now, request);
        let knows_siblings = uptime >= JOIN_GRACE;
        Self { awaited_nodes, awaited_regions, may_have_gap, knows_siblings, caches_cover_loss }
    }

    /// Whether every surviving copy of the lost data is back in the store.
    pub(super) const fn may_finish(&self) -> bool {
        self.is_restored() && (self.caches_cover_loss || self.awaited_regions.is_empty())
    }

    pub(super) const fn is_restored(&self) -> bool {
        self.knows_siblings && self.awaited_nodes.is_empty()
    }

    /// Whether restore is complete but other regions still need to resync.
    pub(super) const fn needs_resync(&self) -> bool {
        self.is_restored() && !self.caches_cover_loss
    }

    /// Whether a resync that was already requested is unnecessary, or has to start over.
    pub(super) const fn cancels_resync(&self) -> bool {
        self.caches_cover_loss || self.may_have_gap
    }
}
