//! The engine's inputs and outputs for the network: connections, frames and timers.

use alloc::vec::Vec;
use core::sync::atomic::Ordering;

use super::Engine;
use crate::{
    ids::{Incarnation, NodeId},
    lock::{Lock, LockFamily},
    replication::{PeerStatus, QuarantineNotice, Replication},
    time::{IDLE_TICK, Micros, MonoTime},
    wire::FrameError,
};

/// How often the tables are maintained.
const UPKEEP: Micros = Micros::from_millis(100);

impl<L: LockFamily> Engine<L> {
    /// Returns the latest incarnation of every peer that has connected.
    pub fn peers(&self, now: MonoTime) -> Vec<PeerStatus> {
        self.peers.replication.with(|replication| replication.peers(now))
    }

    /// Handles a new connection to a peer. It replaces any earlier incarnation of the same node, so the driver must
    /// accept only one at a time. On error, the peer is rejected and no state changes.
    pub fn handle_connected(&self, now: MonoTime, peer: &Incarnation) -> Result<(), FrameError> {
        self.peers.replication.with(|replication| {
            let result = replication.handle_connected(now, peer);
            self.peers.has_any.store(replication.has_peers(), Ordering::Relaxed);
            self.peers.refresh_view(now, replication);
            result
        })
    }

    /// Handles a lost connection to a peer. Unacknowledged changes are rerouted to another node.
    pub fn handle_disconnected(&self, now: MonoTime, peer: &Incarnation) {
        self.peers.replication.with(|replication| {
            replication.handle_disconnected(now, peer);
            self.peers.refresh_view(now, replication);
        });
    }

    /// Forgets a peer that has left the cluster, so that its region no longer counts as unreachable. Does nothing if
    /// the peer is connected, or was within the last few seconds.
    pub fn forget_peer(&self, now: MonoTime, node: &NodeId) {
        self.peers.replication.with(|replication| {
            replication.forget_peer(node);
            self.peers.refresh_view(now, replication);
        });
    }

    /// Handles a frame from a connected peer. Errors are counted by reason; [`FrameError`] describes what each leaves
    /// undone. Keep the connection after an error, until [`poll_quarantine`](Self::poll_quarantine) returns the peer.
    pub fn handle_frame(
        &self,
        now: MonoTime,
        from: &Incarnation,
        bytes: &[u8],
    ) -> Result<(), FrameError> {
        let clock = self.node.clock.with(|clock| clock.reading(now));
        let mut wakes_recovery = false;
        let (received, result) = self.peers.replication.with(|replication| {
            let handled = replication.handle_frame(now, clock, from, bytes);
            if replication.has_requests() {
                self.peers.pacing.want_transfers();
            }
            if replication.take_anti_entropy_update() {
                self.peers.pacing.want_store();
            }
            self.peers.refresh_view(now, replication);
            self.peers.follow_clocks(now, replication);
            wakes_recovery = replication.take_announcement_changed();
            handled
        });
        if wakes_recovery {
            self.recovery.wake();
        }
        received.into_iter().for_each(|received| self.store_sync.queue_merges(received));
        result
    }

    /// Handles data from a peer that cannot be parsed as a frame. A healthy node never sends any.
    pub fn handle_unreadable(&self, now: MonoTime, from: &Incarnation) {
        self.peers.replication.with(|replication| {
            replication.handle_offence(now, from, FrameError::Malformed);
            self.peers.refresh_view(now, replication);
        });
    }

    /// Runs table maintenance and resends unacknowledged changes. Does a bounded amount of work and is safe to call
    /// early.
    pub fn handle_timeout(&self, now: MonoTime) {
        let is_due = self.next_upkeep.with(|next| *next <= now);
        let epoch = self.restore.status().epoch;
        let is_leaving = self.is_leaving.load(Ordering::Relaxed);
        let is_quiet = self.peers.replication.with(|replication| {
            if is_due || is_leaving {
                // Changes for a region without a route wait in its outbox too, and not in the cache.
                self.peers.queue_changes(now, replication);
            }
            if is_leaving {
                replication.leave();
            }
            replication.set_store_epoch(now, epoch.unwrap_or_default());
            replication.handle_timeout(now);
            if replication.take_anti_entropy_update() {
                self.peers.pacing.want_store();
            }
            self.peers.follow_clocks(now, replication);
            if is_due {
                self.peers.refresh_view(now, replication);
            }
            replication.is_quiet(now)
        });
        if !is_due {
            return;
        }
        let next = if is_quiet { now.next_tick(UPKEEP) } else { now + UPKEEP };
        self.next_upkeep.with(|due| *due = next);
        self.node.clock.with(|clock| clock.handle_timeout(now));
        self.recovery.handle_timeout(now);
        let (cluster, may_forget) =
            self.node.clock.with(|clock| (clock.cluster_time(now), clock.may_forget(now)));
        for shard in &self.node.shards {
            shard.with(|shard| shard.sweep(now, cluster, may_forget));
        }
        self.denials.sweep(now);
    }

    /// Returns the next frame that is due, and its recipient. Call until it returns `None`.
    pub fn poll_frame(&self, now: MonoTime) -> Option<(Incarnation, Vec<u8>)> {
        let clock = self.node.clock.with(|clock| clock.reading(now));
        self.peers.replication.with(|replication| {
            if replication.is_route_due(now) {
                self.peers.queue_changes(now, replication);
            }
            let period = self.peers.pacing.interval(now, self.node.settings.gossip_interval);
            replication.poll_frame(now, clock, period)
        })
    }

    /// Whether to wake the task that sends frames before its deadline. Read it after each check, refund and update, and
    /// after each background call to the store.
    pub fn is_urgent(&self) -> bool {
        self.peers.pacing.is_urgent()
    }

    /// Returns the next peer that has repeatedly sent invalid values. Close its connection and reject the node for the
    /// given time. After handling frames, call until it returns `None`.
    pub fn poll_quarantine(&self) -> Option<QuarantineNotice> {
        self.peers.replication.with(Replication::poll_quarantine)
    }

    /// When to call [`handle_timeout`](Self::handle_timeout) and [`poll_frame`](Self::poll_frame) again.
    ///
    /// For an idle node, this is a multiple of [`IDLE_TICK`]. Its first change [is urgent](Self::is_urgent).
    pub fn next_deadline(&self, now: MonoTime) -> MonoTime {
        let upkeep = self.next_upkeep.with(|next| *next);
        let (frame, has_work) = self
            .peers
            .replication
            .with(|replication| (replication.next_deadline(now), !replication.is_idle(now)));
        self.peers.pacing.update_idle(now, has_work);
        let first = frame.unwrap_or(upkeep).min(upkeep);
        self.defer_if_idle(first).max(now)
    }

    /// Whether a [leaving](Self::leave) node may exit: other regions have all its changes, and its siblings know it. If
    /// it exits sooner, a sibling runs anti-entropy.
    pub fn has_handed_over(&self) -> bool {
        self.peers
            .replication
            .with(|replication| !replication.has_peers() || replication.has_sent_goodbye())
    }

    /// Whether the node has had nothing to replicate for 10 s, and has no backlog. A node without peers is never idle.
    pub fn is_idle(&self) -> bool {
        self.peers.pacing.is_idle()
    }

    /// Rounds the deadline of periodic work up to a multiple of [`IDLE_TICK`], if the node is idle.
    pub fn defer_if_idle(&self, deadline: MonoTime) -> MonoTime {
        if self.is_idle() { (deadline - Micros(1)).next_tick(IDLE_TICK) } else { deadline }
    }
}
