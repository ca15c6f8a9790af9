//! Hinted handoff of the writes that a stopping node could not get into its store.
//!
//! A sibling adopts them into its own queues. Failing that, a node of another region holds them as *hints*, and
//! returns them once a node of their region is back. Writes are idempotent, so a hint may be delivered twice, and also be
//! resumed from the node's [checkpoint](crate::checkpoint).

use std::{sync::Arc, time::Duration};

use bincode::{Decode, Encode};
use futures_util::future::{join, join_all};
use tidegate_core::{engine::PendingWrite, ids::Incarnation, time::Micros};
use tidegate_system::clock;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::{info, warn};

use crate::{
    background::lost_usage,
    checkpoint::Checkpoints,
    control::LimiterControl,
    hints::{HeldHints, Hint},
    journal::JournalWriter,
    peers::{Peers, Query, RegionError, read},
    service::Limiter,
};

/// The total size of the hints that a node holds for other regions.
const MAX_HELD_BYTES: usize = 64 << 20;
/// How long a hint waits for its region to return.
const HINT_TTL: Micros = Micros::from_secs(86_400);
const MAX_HINTS_IN_FLIGHT: usize = 8;
/// How long a peer may take before the next one is tried.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a stopping node waits for its store to end its registration.
const JOURNAL_TIMEOUT: Duration = Duration::from_secs(1);
const RETURN_INTERVAL: Duration = Duration::from_secs(1);

/// The result of a handoff, for a stopping node's last checkpoint.
pub(crate) struct HandoffOutcome {
    /// Its hints, unless they are with a sibling.
    copies: Vec<Hint>,
    /// Whether a sibling has them all on disk.
    is_with_sibling: bool,
}

/// Pending writes of a stopping node, for the receiver to adopt or hold.
#[derive(Encode, Decode)]
pub(crate) struct HintQuery(pub(crate) Hint);

impl Query for HintQuery {
    const NAME: &str = "hint";
    type Response = ();
}

/// Has a node save the hints that it has accepted. The response says whether they are on disk.
#[derive(Encode, Decode)]
pub(crate) struct CheckpointQuery;

impl Query for CheckpointQuery {
    const NAME: &str = "checkpoint";
    type Response = bool;
}

/// Hands off and takes over pending writes.
pub(crate) struct Handoff {
    pub(crate) limiter: Limiter,
    pub(crate) control: Arc<LimiterControl>,
    pub(crate) peers: Peers,
    pub(crate) hints: Arc<HeldHints>,
    pub(crate) journal: Arc<JournalWriter>,
    pub(crate) checkpoints: Checkpoints,
}

impl Handoff {
    /// Adopts a hint for the local region, or holds one for another region.
    pub(crate) fn accept_hint(&self, hint: &Hint) -> Result<(), RegionError> {
        // Locked throughout, so that nothing is adopted after `hand_off` has emptied the queues.
        let mut held = self.hints.lock();
        if held.is_stopping {
            return Err(RegionError::Stopping);
        }
        if hint.region == self.peers.own_region() {
            return self.adopt(hint);
        }

        if held.by_id.values().chain([hint]).map(Hint::size).sum::<usize>() > MAX_HELD_BYTES {
            return Err(RegionError::HintsFull);
        }
        held.by_id.insert(hint.id, hint.clone());
        Ok(())
    }

    fn adopt(&self, hint: &Hint) -> Result<(), RegionError> {
        let limiter = &self.limiter;
        let writes: Vec<PendingWrite> = read(&hint.writes)?;
        let (policies, now) = (limiter.policies(), limiter.clock().now());
        let lost = self.journal.adopt_usage(hint.handoff.as_ref(), || {
            limiter.engine().adopt_pending(&policies, &limiter.hash_key(), now, &writes)
        })?;

        limiter.wake_store_calls();
        lost_usage::report(
            limiter,
            lost,
            "a stopped node had limits or windows unknown to this one",
        );
        Ok(())
    }

    /// Queues the hints for the local region that came from a checkpoint, as far as the queues have capacity.
    fn adopt_held_hints(&self) {
        let region = self.peers.own_region();
        self.hints.lock().by_id.retain(|_, hint| !hint.is_for(region) || self.adopt(hint).is_err());
    }

    /// Returns held hints to their regions, and expires those that have waited too long. Never returns.
    pub(crate) async fn return_hints(&self) {
        // By then, the store has usually told the time, which decides whether a saved write is still valid.
        self.control.started().await;
        let mut ticks = clock::ticks(RETURN_INTERVAL);
        loop {
            ticks.tick().await;
            self.adopt_held_hints();
            for (region, hints) in self.hints.by_region() {
                self.deliver(hints, self.peers.peers_in(&region)).await;
            }

            let now = self.limiter.cluster_time();
            let is_expired = |hint: &Hint| now.since(hint.created) > HINT_TTL;
            self.discard_hints(is_expired, "none of its nodes took it back within a day");
        }
    }

    /// Saves this node's pending writes and held hints, and hands them to peers until `deadline`.
    pub(crate) async fn hand_off(&self, deadline: Instant) -> HandoffOutcome {
        self.hints.lock().is_stopping = true;
        self.hold_pending_writes();
        lost_usage::log_engine_losses(&self.limiter);
        self.journal.observe().stop();
        let copies = self.hints.all();

        let handoff = async {
            // Pending usage keeps the registration open anyway, and a slow store must not use up the time to hand it off.
            let has_usage = self.hints.lock().has_usage_for(self.peers.own_region());
            if !has_usage && self.limiter.store().is_reachable() {
                let _ = timeout(JOURNAL_TIMEOUT, self.end_registration()).await;
            }
            self.describe_handoff();

            // Only a sibling that has all the parts ends this process's registration.
            let mut receivers = self.deliver_all().await;
            receivers.sort();
            receivers.dedup();
            match &receivers[..] {
                [sibling] if sibling.id.region.as_str() == self.peers.own_region() => {
                    self.hints.all().is_empty() && self.request_checkpoint(sibling).await
                }
                _ => false,
            }
        };

        // Both at once, since the process may be killed while it waits for either a peer or the disk.
        let (_, is_saved) =
            join(self.checkpoints.save_final(copies.clone(), false), timeout_at(deadline, handoff))
                .await;
        let is_with_sibling = is_saved == Ok(true) && copies.iter().any(Hint::has_writes);
        HandoffOutcome {
            copies: if is_with_sibling { Vec::new() } else { copies },
            is_with_sibling,
        }
    }

    /// When a whole region stops, its nodes all change the journal at once. One succeeds in each round.
    async fn end_registration(&self) {
        while let Err(RegionError::Contended(_)) = self.journal.update(&mut |_| ()).await {}
    }

    /// Makes the hints for this region the parts of one handoff, unless the journal has all that this process knows.
    fn describe_handoff(&self) {
        let mut held = self.hints.lock();
        let reporter = self.journal.reporter();
        // The rest of a snapshot can only be resumed from the state directory.
        if reporter.has_ended() || self.control.is_moving_snapshot() {
            return;
        }

        let mut first = Hint::new(self.peers.own_region(), self.limiter.cluster_time(), &[]);
        let own: Vec<_> =
            held.by_id.values_mut().filter(|hint| hint.is_for(self.peers.own_region())).collect();
        let parts = reporter.hand_off(own.len() as u32);
        for (hint, part) in [&mut first].into_iter().chain(own).zip(parts) {
            hint.handoff = Some(part);
        }
        held.by_id.insert(first.id, first);
    }

    /// Saves what is left after the [handoff](Self::hand_off), or else reports it as lost.
    pub(crate) async fn save_or_discard(&self, handoff: HandoffOutcome) {
        let HandoffOutcome { mut copies, is_with_sibling } = handoff;
        // A store call can outlive the response to its check, and fail only now.
        self.hold_pending_writes();
        let held = self.hints.all();
        copies.retain(|copy| held.iter().all(|hint| hint.id != copy.id));
        copies.extend(held);

        let units = copies
            .iter()
            .flat_map(Hint::usage)
            .map(|usage| usage.units)
            .fold(0, u64::saturating_add);
        if !self.checkpoints.save_final(copies, is_with_sibling).await {
            self.discard_hints(
                |_| true,
                "this node is stopping, and no store or peer confirmed it",
            );
            let callers = self.limiter.callers().names.unwritten().len();
            if callers > 0 {
                warn!(callers, "no store or peer confirmed some labels, so exports may lack them");
            }
        } else if units > 0 {
            warn!(
                units,
                "saved pending usage in the state directory: start this node again within a day, and before its next window ends"
            );
        }
        lost_usage::log_engine_losses(&self.limiter);
    }

    fn hold_pending_writes(&self) {
        let limiter = &self.limiter;
        let writes = limiter.engine().take_pending(&limiter.hash_key(), limiter.clock().now());
        self.hints.hold(Hint::pack(self.peers.own_region(), limiter.cluster_time(), writes));
        let mut held = self.hints.lock();
        held.has_left_usage = held.has_usage_for(self.peers.own_region());
    }

    /// Offers all held hints to peers, those of their own region first. Returns the peers that took any.
    async fn deliver_all(&self) -> Vec<Incarnation> {
        let deliveries = self.hints.by_region().into_iter().map(|(home, hints)| {
            let mut regions = self.peers.regions();
            regions.sort_by_key(|region| *region != home);
            self.deliver(
                hints,
                regions.iter().flat_map(|region| self.peers.peers_in(region)).collect(),
            )
        });
        join_all(deliveries).await.concat()
    }

    async fn request_checkpoint(&self, peer: &Incarnation) -> bool {
        self.peers.send(peer, peer.id.region.as_str(), &CheckpointQuery).await.unwrap_or(false)
    }

    /// Offers hints to each peer in turn, and returns those that took any. A hint stays held until it is acknowledged,
    /// so this is cancel safe.
    async fn deliver(&self, mut hints: Vec<Hint>, peers: Vec<Incarnation>) -> Vec<Incarnation> {
        let mut receivers = Vec::new();
        for peer in peers {
            let offered = hints.len();
            match self.send_hints(&peer, &hints).await {
                Ok(()) if hints.iter().any(Hint::has_writes) => {
                    info!(%peer, "handed off pending usage");
                }
                Ok(()) => {}
                Err(reason) => warn!(%peer, %reason, "a peer did not take all pending usage"),
            }

            hints.retain(|hint| self.hints.lock().by_id.contains_key(&hint.id));
            receivers.extend((hints.len() < offered).then_some(peer));
            if hints.is_empty() {
                break;
            }
        }
        receivers
    }

    async fn send_hints(&self, peer: &Incarnation, hints: &[Hint]) -> Result<(), RegionError> {
        for chunk in hints.chunks(MAX_HINTS_IN_FLIGHT) {
            let results = join_all(chunk.iter().map(|hint| self.send_hint(peer, hint))).await;
            results.into_iter().collect::<Result<(), _>>()?;
        }
        Ok(())
    }

    async fn send_hint(&self, peer: &Incarnation, hint: &Hint) -> Result<(), RegionError> {
        let query = HintQuery(hint.clone());
        let response =
            timeout(PEER_TIMEOUT, self.peers.send(peer, peer.id.region.as_str(), &query));
        response.await.map_err(|_| RegionError::HandoffTimedOut)??;
        self.hints.lock().by_id.remove(&hint.id);
        Ok(())
    }

    fn discard_hints(&self, is_lost: impl Fn(&Hint) -> bool, reason: &str) {
        for (region, mut hints) in self.hints.by_region() {
            hints
                .retain(|hint| is_lost(hint) && self.hints.lock().by_id.remove(&hint.id).is_some());
            let reason = format!("it belongs to region {region}, but {reason}");
            let writes: Vec<_> = hints.iter().flat_map(Hint::pending_writes).collect();
            lost_usage::discard(&self.limiter, &writes, &reason);
        }
    }
}
