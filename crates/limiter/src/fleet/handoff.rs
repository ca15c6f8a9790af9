//! Hinted handoff of the writes that a stopping node could not get into its store.
//!
//! A sibling adopts them into its own queues. Failing that, a node of another region holds them as *hints*, and
//! returns them once a node of their region is back. Writes are idempotent, so a hint may be delivered twice.

use std::{collections::BTreeMap, mem, sync::Arc, time::Duration};

use bincode::{Decode, Encode};
use futures_util::future::join_all;
use tidegate_core::{
    engine::{PendingUsage, PendingWrite},
    ids::Incarnation,
    time::{ClusterTime, Micros},
};
use tidegate_system::clock;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::{info, warn};

use super::{Fleet, RegionError, rpc::RegionQuery};
use crate::{background::lost_usage, codec};

/// The hint size. Each hint must fit in one request.
const MAX_HINT_BYTES: usize = 48_000;
/// The total size of the hints that a node holds for other regions.
const MAX_HELD_BYTES: usize = 64 << 20;
/// How long a hint waits for its region to return.
const HINT_TTL: Micros = Micros::from_secs(86_400);
const MAX_HINTS_IN_FLIGHT: usize = 8;
/// How long a peer may take before the next one is tried.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);
const RETURN_INTERVAL: Duration = Duration::from_secs(1);

/// Pending writes for the store of one region.
#[derive(Debug, Clone, Encode, Decode)]
pub(crate) struct Hint {
    id: u128,
    region: String,
    created: ClusterTime,
    /// An encoded `Vec<PendingWrite>`.
    writes: Arc<[u8]>,
}

impl Hint {
    fn pending_writes(&self) -> Vec<PendingWrite> {
        codec::decode(&self.writes).unwrap_or_default()
    }

    fn usage(&self) -> Vec<PendingUsage> {
        self.pending_writes().iter().flat_map(PendingWrite::usage).collect()
    }

    fn size(&self) -> usize {
        size_of::<Self>() + self.region.len() + self.writes.len()
    }
}

/// The hints that this node is responsible for.
#[derive(Debug, Default)]
pub(crate) struct HeldHints {
    by_id: BTreeMap<u128, Hint>,
    pub(crate) is_stopping: bool,
}

impl Fleet {
    /// Adopts a hint for the local region, or holds one for another region.
    pub(crate) fn accept_hint(&self, hint: &Hint) -> Result<(), RegionError> {
        // Locked throughout, so that nothing is adopted after `hand_off` has emptied the queues.
        let mut held = self.hints.lock();
        if held.is_stopping {
            return Err(RegionError::Stopping);
        }
        if hint.region == self.own_region() {
            return self.adopt(hint);
        }

        if held.by_id.values().chain([hint]).map(Hint::size).sum::<usize>() > MAX_HELD_BYTES {
            return Err(RegionError::HintsFull);
        }
        held.by_id.insert(hint.id, hint.clone());
        Ok(())
    }

    fn adopt(&self, hint: &Hint) -> Result<(), RegionError> {
        let limiter = self.limiter();
        let writes: Vec<PendingWrite> = super::rpc::read(&hint.writes)?;
        let lost = limiter.engine().adopt_pending(
            &limiter.policies(),
            &limiter.secret(),
            limiter.clock().now(),
            &writes,
        )?;

        limiter.wake_store_calls();
        lost_usage::report(
            limiter,
            lost,
            "a stopping node had limits or windows unknown to this one",
        );
        Ok(())
    }

    /// The matching units that no store has confirmed: this node's, and those that it holds for other regions.
    pub(crate) fn pending_usage(&self, wanted: impl Fn(&PendingUsage) -> bool) -> u64 {
        let hints = self.hints_by_region();
        let held = hints.values().flatten().flat_map(Hint::usage).filter(&wanted);
        let local = self.limiter().engine().pending_usage(&wanted);
        // A settlement without new usage may still refund its reservation.
        held.map(|usage| usage.units.max(1)).fold(local, u64::saturating_add)
    }

    /// Returns held hints to their regions, and expires those that have waited too long. Never returns.
    pub(crate) async fn return_hints(&self) {
        let mut ticks = clock::ticks(RETURN_INTERVAL);
        loop {
            ticks.tick().await;
            for (region, hints) in self.hints_by_region() {
                self.deliver(hints, self.peers_in(&region)).await;
            }

            let now = self.limiter().cluster_time();
            let is_expired = |hint: &Hint| now.since(hint.created) > HINT_TTL;
            self.discard_hints(is_expired, "none of its nodes took it back within a day");
        }
    }

    /// Hands this node's pending writes and held hints to peers, and reports those left at `deadline` as lost.
    pub(crate) async fn hand_off(&self, deadline: Instant) {
        self.hints.lock().is_stopping = true;
        let local = self.pack_pending();
        self.hints.lock().by_id.extend(local.into_iter().map(|hint| (hint.id, hint)));

        let deliveries = self.hints_by_region().into_iter().map(|(home, hints)| {
            let mut regions = self.regions();
            regions.sort_by_key(|region| *region != home);
            self.deliver(hints, regions.iter().flat_map(|region| self.peers_in(region)).collect())
        });
        let _ = timeout_at(deadline, join_all(deliveries)).await;

        self.discard_hints(|_| true, "this node is stopping, and no store or peer confirmed it");
    }

    fn pack_pending(&self) -> Vec<Hint> {
        let limiter = self.limiter();
        let pack = |writes: Vec<PendingWrite>| Hint {
            id: rand::random(),
            region: self.own_region().to_owned(),
            created: limiter.cluster_time(),
            writes: codec::encode(&writes).into(),
        };

        let mut hints = Vec::new();
        let mut writes = Vec::new();
        let mut bytes = 0;
        for write in limiter.engine().take_pending(&limiter.secret(), limiter.clock().now()) {
            let size = codec::encode(&write).len();
            if bytes + size > MAX_HINT_BYTES {
                hints.push(pack(mem::take(&mut writes)));
                bytes = 0;
            }
            writes.push(write);
            bytes += size;
        }
        if !writes.is_empty() {
            hints.push(pack(writes));
        }
        hints
    }

    fn hints_by_region(&self) -> BTreeMap<String, Vec<Hint>> {
        let mut regions: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for hint in self.hints.lock().by_id.values() {
            regions.entry(hint.region.clone()).or_default().push(hint.clone());
        }
        regions
    }

    /// Offers hints to each peer in turn. A hint stays held until it is acknowledged, so this is cancel safe.
    async fn deliver(&self, mut hints: Vec<Hint>, peers: Vec<Incarnation>) {
        for peer in peers {
            match self.send_hints(&peer, &hints).await {
                Ok(()) => return info!(%peer, "handed off pending usage"),
                Err(reason) => warn!(%peer, %reason, "a peer did not take all pending usage"),
            }
            hints.retain(|hint| self.hints.lock().by_id.contains_key(&hint.id));
        }
    }

    async fn send_hints(&self, peer: &Incarnation, hints: &[Hint]) -> Result<(), RegionError> {
        for chunk in hints.chunks(MAX_HINTS_IN_FLIGHT) {
            let results = join_all(chunk.iter().map(|hint| self.send_hint(peer, hint))).await;
            results.into_iter().collect::<Result<(), _>>()?;
        }
        Ok(())
    }

    async fn send_hint(&self, peer: &Incarnation, hint: &Hint) -> Result<(), RegionError> {
        let query = RegionQuery::Handoff(hint.clone());
        let response = timeout(PEER_TIMEOUT, self.send(peer, peer.id.region.as_str(), &query));
        response.await.map_err(|_| RegionError::HandoffTimedOut)??;
        self.hints.lock().by_id.remove(&hint.id);
        Ok(())
    }

    fn discard_hints(&self, is_lost: impl Fn(&Hint) -> bool, reason: &str) {
        for (region, mut hints) in self.hints_by_region() {
            hints
                .retain(|hint| is_lost(hint) && self.hints.lock().by_id.remove(&hint.id).is_some());
            let reason = format!("it belongs to region {region}, but {reason}");
            let writes: Vec<_> = hints.iter().flat_map(Hint::pending_writes).collect();
            lost_usage::discard(self.limiter(), &writes, &reason);
        }
    }
}
