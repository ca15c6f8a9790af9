//! Sends refunds and resets to the siblings that have admitted usage without the store.

use std::{sync::Arc, time::Duration};

use bincode::{Decode, Encode};
use futures_util::{StreamExt as _, stream, stream::FuturesUnordered};
use tidegate_cluster::transport::RequestError;
use tidegate_core::engine::{CallerReset, TakenRefund, UnappliedRefund};
use tokio::time::timeout;

use crate::{
    hints::HeldHints,
    peers::{Peers, Query, RegionError},
    service::{Limiter, SiblingCall},
};

/// Maximum calls in flight, and waiting. Further refunds and resets stay on their node.
const MAX_CALLS: usize = 256;
/// How long a client waits for a sibling that may have nothing to do with its request.
const QUERY_TIMEOUT: Duration = Duration::from_millis(250);
/// Longer, since a refund may be lost without this response.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(1);

/// How much of a refund a node's unstored usage covers.
#[derive(Encode, Decode)]
pub(crate) struct CoveredUnitsQuery(pub(crate) UnappliedRefund);

impl Query for CoveredUnitsQuery {
    const NAME: &str = "covered_units";
    type Response = u64;
}

/// A refund for a node to take over.
#[derive(Encode, Decode)]
pub(crate) struct TakeRefundQuery(pub(crate) UnappliedRefund);

impl Query for TakeRefundQuery {
    const NAME: &str = "take_refund";
    type Response = TakenRefund;
}

/// A reset of a node's unstored usage.
#[derive(Encode, Decode)]
pub(crate) struct CancelUnstoredQuery(pub(crate) CallerReset);

impl Query for CancelUnstoredQuery {
    const NAME: &str = "cancel_unstored";
    type Response = ();
}

/// Refunds and resets the usage that siblings have yet to store.
pub(crate) struct UnstoredUsage {
    pub(crate) limiter: Limiter,
    pub(crate) peers: Peers,
    pub(crate) hints: Arc<HeldHints>,
}

impl UnstoredUsage {
    /// Never returns.
    pub(crate) async fn call_siblings(&self) {
        let mut receiver = self.limiter.open_sibling_calls(MAX_CALLS);
        let calls = stream::poll_fn(|context| receiver.poll_recv(context));
        calls.for_each_concurrent(MAX_CALLS, |call| self.run_sibling_call(call)).await;
    }

    /// Takes over a sibling's refund, unless this node has already handed off the charge.
    pub(crate) fn accept_refund(&self, refund: &UnappliedRefund) -> TakenRefund {
        let held = self.hints.lock();
        if held.is_stopping { TakenRefund::new() } else { self.limiter.take_refund(refund) }
    }

    async fn run_sibling_call(&self, call: SiblingCall) {
        match call {
            SiblingCall::Refund { refund, covered_here, response } => {
                if let Some(taken) = self.forward_refund(refund, covered_here).await {
                    let _ = response.send(taken);
                }
            }
            SiblingCall::Reset { reset, response } => {
                self.peers.ask_siblings(&CancelUnstoredQuery(reset), QUERY_TIMEOUT).await;
                let _ = response.send(());
            }
        }
    }

    /// Asks all siblings, but forwards to one: if each freed a unit, one good login would pay for several guesses.
    /// Returns `None` if that one does not respond.
    async fn forward_refund(
        &self,
        refund: UnappliedRefund,
        covered_here: u64,
    ) -> Option<TakenRefund> {
        let region = self.peers.own_region();
        let siblings = self.peers.peers_in(region);
        let query = &CoveredUnitsQuery(refund.clone());
        let ask = |peer| async move {
            Some((
                timeout(QUERY_TIMEOUT, self.peers.send(peer, region, query)).await.ok()?.ok()?,
                peer,
            ))
        };
        let mut responses: FuturesUnordered<_> = siblings.iter().map(ask).collect();

        let (mut most, mut holder) = (covered_here, None);
        while most < refund.units()
            && let Some(response) = responses.next().await
        {
            if let Some((covered, peer)) = response.filter(|(covered, _)| *covered > most) {
                (most, holder) = (covered, Some(peer));
            }
        }
        let Some(holder) = holder else { return Some(TakenRefund::new()) };

        let query = TakeRefundQuery(refund);
        match timeout(FORWARD_TIMEOUT, self.peers.send(holder, region, &query)).await.ok()? {
            // It was never sent, so this node can still queue it.
            Err(RegionError::Request(RequestError::Disconnected | RequestError::Open(_))) => {
                Some(TakenRefund::new())
            }
            response => response.ok(),
        }
    }
}
