//! Recovery: after a store may have lost data, `strict` limits wait until the surviving copies are back in it.
//!
//! Each shard of the store recovers on its own, in these steps:
//!
//! 1. Every connected node of the region writes its cache back, and tells its siblings.
//! 2. Unless the caches cover the loss, one node asks each other region for a resync of its `strict` records.
//! 3. A node that sees both steps complete, and the weights stored, finishes the recovery.
//!
//! The store serves again after [`RECOVERY_TIMEOUT`](crate::store::RECOVERY_TIMEOUT) regardless, and the steps continue
//! in the background. Any node can repeat them, so none is indispensable. A new cluster is simply a wiped one.

use alloc::{boxed::Box, collections::BTreeSet, sync::Arc, vec::Vec};

use super::{
    resync_other_region::{PendingResync, Resyncs},
    shard_progress::{JOIN_GRACE, RecoveryProgress, ShardTracker},
};
use crate::{
    engine::{
        NodeState, Peers, StoreSync, Weights,
        state::store_pacer::{Lane, Pace},
    },
    ids::{NodeId, RegionNumber},
    lock::{Lock, LockFamily},
    policy::PolicySet,
    replication::Replication,
    store::{PageRequest, RecordPage, ShardCall, ShardChange, ShardReply, StoreShard},
    time::{IDLE_TICK, Micros, MonoTime},
    wire::{RestoreReport, StoreReport},
};

/// The pause before a resync is repeated because the store was full.
const FULL_BACKOFF: Micros = Micros::from_secs(2);
/// How often progress is reviewed while a region is waiting for this node.
const ACTIVE_TICK: Micros = Micros::from_millis(25);

/// The recovery status of the local store, as one node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RecoveryStatus {
    /// Whether the node knows which weights to use. Until then it denies `strict` checks.
    pub is_loaded: bool,
    /// Shards that deny `strict` checks.
    pub recovering: usize,
    /// Shards that serve again because recovery timed out, and may still be missing usage.
    pub incomplete: usize,
    /// Nodes of this region that have not written their caches back.
    pub awaited_nodes: Vec<NodeId>,
    /// Regions that have not sent their `strict` records.
    pub awaited_regions: Vec<RegionNumber>,
    /// How many times this node has seen a shard's recovery time out.
    pub timeouts: u64,
}

impl RecoveryStatus {
    /// Whether recovery lets every `strict` check through.
    pub const fn is_serving(&self) -> bool {
        self.is_loaded && self.recovering == 0
    }
}

#[derive(Default)]
struct State {
    shards: Box<[ShardTracker]>,
    /// Calls that are due, at most one per shard.
    due: Vec<(StoreShard, ShardCall)>,
    next_review: MonoTime,
    /// The ID of this node's newest resync request. IDs start at 1.
    last_request: u64,
    resyncs: Resyncs,
    timeouts: u64,
}

/// Recovers the local store after a loss, and helps other regions recover theirs.
pub struct StoreRecovery<L: LockFamily> {
    node: Arc<NodeState<L>>,
    peers: Arc<Peers<L>>,
    weights: Arc<Weights<L>>,
    store_sync: Arc<StoreSync<L>>,
    state: L::LockOf<State>,
}

impl<L: LockFamily> StoreRecovery<L> {
    pub(crate) fn new(
        node: Arc<NodeState<L>>,
        peers: Arc<Peers<L>>,
        weights: Arc<Weights<L>>,
        store_sync: Arc<StoreSync<L>>,
    ) -> Self {
        // Without a cluster, `strict` is an ordinary fixed window and there is nothing to track.
        let count = if node.regions.share_limits() { node.epochs.len() } else { 0 };
        let shards = (0..count as u16).map(StoreShard).map(ShardTracker::new).collect();
        let state = Lock::new(State { shards, ..State::default() });
        Self { node, peers, weights, store_sync, state }
    }

    /// The recovery status of the local store.
    pub fn status(&self) -> RecoveryStatus {
        self.state.with(|state| {
            self.follow_epochs(state);

            let progress = || state.shards.iter().filter_map(|shard| shard.progress.as_ref());
            let nodes: BTreeSet<_> =
                progress().flat_map(|progress| &progress.awaited_nodes).collect();
            let regions: BTreeSet<_> =
                progress().flat_map(|progress| &progress.awaited_regions).collect();
            RecoveryStatus {
                is_loaded: self.node.regions.is_loaded(),
                recovering: state.shards.iter().filter(|shard| shard.may_deny()).count(),
                incomplete: state.shards.iter().filter(|shard| shard.has_timed_out()).count(),
                awaited_nodes: nodes.into_iter().map(|node| node.id.clone()).collect(),
                awaited_regions: regions.into_iter().copied().collect(),
                timeouts: state.timeouts,
            }
        })
    }

    /// Reads the shards again soon, because a reply suggests that this node's view of them is outdated.
    pub(crate) fn refresh(&self) {
        self.state.with(|state| state.shards.iter_mut().for_each(ShardTracker::refresh));
    }

    /// Makes a review due immediately, because a peer's report has changed.
    pub(crate) fn wake(&self) {
        self.state.with(|state| state.next_review = MonoTime(0));
        self.peers.pacing.want_store();
    }

    /// When to poll again.
    pub(crate) fn next_call(&self) -> MonoTime {
        self.state.with(|state| state.next_review)
    }

    /// The next shard call, if one is due.
    pub(crate) fn poll(&self, now: MonoTime) -> Option<(StoreShard, ShardCall)> {
        self.state.with(|state| {
            self.follow_epochs(state);
            if state.next_review <= now {
                self.review(state, now);
            }
            state.due.pop()
        })
    }

    /// Handles the reply to a shard call; `None` if the call failed.
    pub(crate) fn handle(
        &self,
        now: MonoTime,
        store_shard: StoreShard,
        reply: Option<ShardReply>,
    ) -> Pace {
        // A replaced primary may still respond.
        let reply = reply.filter(|reply| self.node.epoch_of(store_shard) == Some(reply.epoch));
        let pace = if reply.is_some() { Pace::Continue } else { Pace::BackOff };
        if let Some(stored) = reply.as_ref().and_then(|reply| reply.state.regions.as_ref()) {
            self.weights.update(now, |replication| replication.follow_store(store_shard, stored));
        }

        self.state.with(|state| {
            self.follow_epochs(state);
            let shard = &mut state.shards[store_shard.index()];
            let had_timed_out = shard.has_timed_out();
            shard.handle_reply(reply);
            state.timeouts += u64::from(shard.has_timed_out() && !had_timed_out);
            state.next_review = now;
        });
        pace
    }

    /// The next page to read for another region's resync, if one is due.
    pub(crate) fn poll_resync(
        &self,
        policies: &PolicySet,
        now: MonoTime,
    ) -> Option<(PageRequest, PendingResync)> {
        if !self.node.is_ready(Lane::Resync, StoreShard::ALL, now) {
            return None;
        }

        let has_capacity = |region| {
            self.peers.replication.with(|replication| replication.has_capacity_for(region))
        };
        self.state.with(|state| state.resyncs.poll(policies, now, has_capacity))
    }

    /// Handles a page of a resync; `None` if it could not be read.
    pub(crate) fn handle_resync(
        &self,
        policies: &PolicySet,
        now: MonoTime,
        pending: &PendingResync,
        page: Option<RecordPage>,
    ) {
        let Some(RecordPage { records, next }) = page else {
            self.state.with(|state| state.resyncs.handle_failure(pending));
            return self.refresh();
        };

        let changes = self.store_sync.page_changes(policies, now, records);
        self.peers
            .replication
            .with(|replication| replication.queue_resync(now, pending.region, changes));
        self.peers.pacing.want_frames();
        self.state.with(|state| state.resyncs.handle_page(pending, next));
    }

    /// Records that the whole store is unreachable.
    pub(crate) fn handle_store_down(&self) {
        self.state.with(|state| state.shards.iter_mut().for_each(ShardTracker::mark_unreachable));
    }

    /// Records that a shard had no room for `strict` records. They are acknowledged anyway, so this node withdraws its
    /// restore for a while, which makes the region request a new resync.
    pub(crate) fn handle_store_full(&self, now: MonoTime, store_shard: StoreShard) {
        self.state.with(|state| {
            if let Some(shard) = state.shards.get_mut(store_shard.index())
                && shard.is_unfinished()
            {
                shard.full_until = now + FULL_BACKOFF;
                state.next_review = now;
            }
        });
    }

    /// Keeps peers informed while the store is unreachable, when [`poll`](Self::poll) is not called.
    pub(crate) fn handle_timeout(&self, now: MonoTime) {
        self.state.with(|state| {
            if state.shards.iter().any(ShardTracker::is_unreachable) {
                self.publish(state, now);
            }
        });
    }

    /// Starts over wherever a new epoch has begun.
    fn follow_epochs(&self, state: &mut State) {
        for shard in &mut state.shards {
            if shard.enter_epoch(self.node.epoch_of(shard.store_shard).unwrap_or_default()) {
                state.resyncs.cancel_all();
                state.next_review = MonoTime(0);
            }
        }
    }

    /// Advances every shard and resync, and queues the calls that are due.
    fn review(&self, state: &mut State, now: MonoTime) {
        state.next_review = now.next_tick(IDLE_TICK);
        if state.shards.is_empty() {
            return;
        }

        self.publish(state, now);
        let ready = self.node.ready_shards(Lane::Recovery, now);
        let proposal = self.weights.proposal(now);
        self.weights.update(now, |replication| {
            let has_requested = self.track_progress(state, now, replication);
            let has_served = state.resyncs.review(now, &mut state.shards, replication);
            self.load_weights(state, replication);

            // A sibling that is about to connect may remember weights that differ from the file's.
            let may_store =
                replication.is_configuration_stored() || now.since(self.node.began) >= JOIN_GRACE;
            let weights = replication.weights_to_store().filter(|_| may_store);
            let shard_count = state.shards.len();
            for shard in state.shards.iter_mut().filter(|shard| ready.contains(shard.store_shard)) {
                let change = shard.next_change(weights, proposal.as_ref());
                let is_due = change != ShardChange::Read || shard.is_read_due(now, shard_count);
                if is_due && let Some(call) = shard.begin_call(now, change) {
                    state.due.push((shard.store_shard, call));
                }
            }
            has_requested || has_served
        });

        if state.resyncs.is_active() || state.shards.iter().any(ShardTracker::may_deny) {
            state.next_review = now + ACTIVE_TICK;
        }
    }

    /// Updates each shard's progress, and requests a resync where one is needed. Returns whether the request changed.
    fn track_progress(
        &self,
        state: &mut State,
        now: MonoTime,
        replication: &mut Replication,
    ) -> bool {
        let stable_since = replication.sibling_lost_at().unwrap_or(self.node.began);
        let uptime = now.since(self.node.began);
        let is_clock_trusted = self.node.clock.with(|clock| clock.is_trusted(now));
        for shard in &mut state.shards {
            if replication.has_newer_epoch(shard.store_shard, shard.epoch) {
                shard.refresh();
            }

            // Under a wrong clock, a resync skips the current windows, so its confirmation must not count.
            if !is_clock_trusted {
                shard.request = None;
            }

            let knows_all_writers = self.loss_began(shard).is_some_and(|at| stable_since < at);
            shard.progress = shard
                .is_unfinished()
                .then(|| RecoveryProgress::of(shard, knows_all_writers, uptime, now, replication));
            if shard.progress.as_ref().is_none_or(RecoveryProgress::cancels_resync) {
                shard.request = None;
            }
        }

        // Each request restarts the resync, and a starting node may discover its shards' losses one by one.
        let is_early = self.is_joining(now) && !state.shards.iter().all(ShardTracker::is_restored);
        if is_clock_trusted && !is_early && replication.leads_recovery(now) {
            let next_request = state.last_request + 1;
            for shard in state.shards.iter_mut().filter(|shard| shard.needs_request()) {
                shard.request = Some(next_request);
                state.last_request = next_request;
            }
        }
        replication.request_resync(state.shards.iter().filter_map(|shard| shard.request).max())
    }

    /// Whether this node has just started, and may still be connecting to its peers and its shards.
    fn is_joining(&self, now: MonoTime) -> bool {
        now.since(self.node.began) < JOIN_GRACE.times(2)
    }

    /// Lets checks use the weights once the store has had its say. The file's weights are only a last resort.
    fn load_weights(&self, state: &State, replication: &Replication) {
        let has_read = state.shards.iter().any(ShardTracker::was_read);
        let is_loaded = if replication.is_configuration_stored() {
            has_read || self.node.regions.is_loaded()
        } else {
            has_read && state.shards.iter().all(|shard| shard.is_unreachable() || shard.is_open())
        };
        self.node.regions.set_loaded(is_loaded);
    }

    /// Reports the state of the store to peers, and agrees on new weights once every region has stored them.
    fn publish(&self, state: &State, now: MonoTime) {
        let is_ready = state.shards.iter().all(ShardTracker::was_read)
            && !state.shards.iter().all(ShardTracker::is_unreachable);
        let config = state.shards.iter().map(ShardTracker::config).min().flatten();
        let restored = state.shards.iter().filter_map(|shard| self.restore(shard, now)).collect();
        // Siblings need this only during startup and recovery.
        let may_be_awaited = !is_ready || state.shards.iter().any(ShardTracker::is_unfinished);
        let is_lossless = may_be_awaited && self.is_lossless();

        self.weights.update(now, |replication| {
            let regions = replication.configuration();
            let previous = replication.store_report();
            // Until every shard rejects the previous region weights, an unused window could still be charged under
            // them.
            let unused_from = if regions.agreed_from().is_none() && config == Some(regions.epoch())
            {
                let reported = previous.unused_from.filter(|_| previous.config == config);
                reported
                    .or_else(|| Some(self.weights.unused_from(now)?.max(regions.proposed_from())))
            } else {
                None
            };

            // A node that has just started is about to make its request.
            let is_joining = self.is_joining(now);
            let is_waiting =
                |shard: &ShardTracker| shard.may_deny() && (is_joining || shard.request.is_some());
            let awaits_resync = state.shards.iter().any(is_waiting)
                && (is_joining || replication.can_resync_finish(now));

            let report =
                StoreReport { is_ready, awaits_resync, config, unused_from, restored, is_lossless };
            let has_changed = replication.set_store_report(report);
            replication.try_agree() || has_changed
        });
    }

    /// This node's restore into a recovering shard, once it is complete.
    fn restore(&self, shard: &ShardTracker, now: MonoTime) -> Option<RestoreReport> {
        // A node that has only seen this epoch has nothing to restore.
        let is_restored = !self.node.has_new_epoch(shard.store_shard)
            || self.node.is_restored(shard.store_shard, shard.epoch);
        let is_complete = shard.is_unfinished()
            && !shard.is_unreachable()
            && now >= shard.full_until
            && (now.since(self.node.began) >= JOIN_GRACE || self.is_lossless())
            && is_restored;
        if !is_complete {
            return None;
        }

        let is_cache_complete =
            self.loss_began(shard).is_some_and(|at| !self.has_evicted_since(shard.store_shard, at));
        Some(RestoreReport { shard: shard.store_shard.0, epoch: shard.epoch.0, is_cache_complete })
    }

    /// Whether this node has merged every change that it acknowledged, and has seen only one epoch of each shard.
    fn is_lossless(&self) -> bool {
        let mut shards = (0..self.node.epochs.len() as u16).map(StoreShard);
        !shards.any(|shard| self.node.has_new_epoch(shard))
            && self.store_sync.merges.with(|queue| queue.stats().rejected == 0)
    }

    /// The earliest time from which a shard may have lost writes, if that is recent.
    fn loss_began(&self, shard: &ShardTracker) -> Option<MonoTime> {
        // The previous primary's clock set the last write's timestamp.
        Some(shard.recent_last_write()? - self.node.settings.max_clock_skew)
    }

    /// Whether the cache has dropped a `strict` record that was written at `since` or later.
    fn has_evicted_since(&self, store_shard: StoreShard, since: MonoTime) -> bool {
        let mut indices = store_shard.shards(self.node.epochs.len(), self.node.shards.len());
        indices.any(|index| {
            self.node.shards[index].with(|shard| shard.cache.evicted_strict_at()) >= Some(since)
        })
    }
}
