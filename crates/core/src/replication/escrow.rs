//! Transfer requests, to and from other regions. The transfers themselves travel with changes.

use alloc::vec::Vec;

use super::{Replication, peer::ReplicationPeer};
use crate::{
    amount::COUNT_MAX,
    ids::{Caller, Key, RegionNumber},
    policy::LimitShape,
    time::{MonoTime, WindowId},
    wire::{FrameError, Section, WireLimit, WireRequest},
};

/// The most requests that wait for a peer's next frame.
const UNSENT_MAX: usize = 32;
/// Most waiting requests of other regions. A region without an answer sends another with its next client request.
const REQUESTS_MAX: usize = 4_096;

/// Another region's request for a transfer. From the local region, it is a claim: a check is waiting for `unit` units.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TransferRequest {
    pub(crate) from: RegionNumber,
    pub(crate) key: Key,
    /// The limit, with the quantity that the requesting region applies to this caller.
    pub(crate) shape: LimitShape,
    pub(crate) window_id: WindowId,
    /// The total that it requests, including units given before.
    pub(crate) total: u64,
    /// The cost of a recent large request.
    pub(crate) unit: u64,
    /// Whether it has refused a request.
    pub(crate) refused: bool,
}

impl Replication {
    /// Checks a region's request. `None` if that region cannot receive transfers in its window.
    pub(super) fn validate_request(
        &self,
        from: RegionNumber,
        request: &WireRequest,
    ) -> Result<Option<TransferRequest>, FrameError> {
        let WireRequest { caller, total, unit, refused, .. } = *request;
        if total.max(unit) > COUNT_MAX {
            return Err(FrameError::Unsound);
        }
        let Some((shape, window_id)) = request.limit.read()? else { return Ok(None) };
        let start = shape.window.start(window_id);
        let key = Key { caller: Caller::from_bytes(caller), limit: shape.limit };
        let request =
            TransferRequest { from, key, shape, window_id, total, unit: unit.max(1), refused };
        Ok(self.regions.can_transfer_at(from, start).then_some(request))
    }

    /// Queues requests for the task that serves them.
    pub(crate) fn receive_requests(&mut self, requests: Vec<TransferRequest>) {
        let room = REQUESTS_MAX.saturating_sub(self.requests.len());
        self.requests.extend(requests.into_iter().take(room));
    }

    /// Whether requests of other regions wait.
    pub(crate) const fn has_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Takes all requests of other regions that wait.
    pub(crate) fn take_requests(&mut self) -> Vec<TransferRequest> {
        core::mem::take(&mut self.requests)
    }

    /// Sends a request to a region, once. The message may get lost. It goes to the node that merges this node's changes,
    /// which therefore knows the caller's demand.
    pub(crate) fn send_request(
        &mut self,
        now: MonoTime,
        region: RegionNumber,
        request: &TransferRequest,
    ) {
        let route = self.destinations.get(&region).and_then(|to| to.route.as_ref());
        let Some(peer) = route.and_then(|node| self.peers.get_mut(node)) else { return };
        if peer.region == region {
            peer.queue_request(now, request);
        }
    }

    /// Announces a claim to all connected siblings.
    pub(crate) fn send_claim(&mut self, now: MonoTime, claim: &TransferRequest) {
        for peer in self.peers.values_mut() {
            if peer.connected && peer.region == self.own_number {
                peer.queue_request(now, claim);
            }
        }
    }
}

impl ReplicationPeer {
    fn queue_request(&mut self, now: MonoTime, request: &TransferRequest) {
        if self.requests.len() >= UNSENT_MAX {
            return;
        }
        let TransferRequest { key, shape, window_id, total, unit, refused, .. } = *request;
        let (caller, limit) = (key.caller.to_bytes(), WireLimit::of(&shape, window_id));
        let request = WireRequest { caller, limit, total, unit, refused };
        self.requests.push(Section::TransferRequest(request));
        self.next_at = self.next_at.min(now);
    }
}
