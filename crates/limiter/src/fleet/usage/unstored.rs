//! Sends refunds and resets to the siblings that have admitted usage without the store.

use std::time::Duration;

use futures_util::{StreamExt as _, stream, stream::FuturesUnordered};
use tidegate_cluster::transport::RequestError;
use tidegate_core::engine::{TakenRefund, UnappliedRefund};
use tokio::time::timeout;

use crate::{
    fleet::{
        Fleet,
        peers::{error::RegionError, messages::RegionQuery, routing::read},
    },
    service::SiblingCall,
};

/// Maximum calls in flight, and waiting. Further refunds and resets stay on their node.
const MAX_CALLS: usize = 256;
/// How long a client waits for a sibling that may have nothing to do with its request.
const QUERY_TIMEOUT: Duration = Duration::from_millis(250);
/// Longer, since a refund may be lost without this response.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(1);

impl Fleet {
    /// Never returns.
    pub(crate) async fn call_siblings(&self) {
        let mut receiver = self.limiter().open_sibling_calls(MAX_CALLS);
        let calls = stream::poll_fn(|context| receiver.poll_recv(context));
        calls.for_each_concurrent(MAX_CALLS, |call| self.run_sibling_call(call)).await;
    }

    async fn run_sibling_call(&self, call: SiblingCall) {
        match call {
            SiblingCall::Refund { refund, covered_here, response } => {
                if let Some(taken) = self.forward_refund(refund, covered_here).await {
                    let _ = response.send(taken);
                }
            }
            SiblingCall::Reset { reset, response } => {
                self.ask_siblings::<()>(&RegionQuery::CancelUnstored(reset), QUERY_TIMEOUT).await;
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
        let region = self.own_region();
        let siblings = self.peers_in(region);
        let query = &RegionQuery::CoveredUnits(refund.clone());
        let ask = |peer| async move {
            let bytes = timeout(QUERY_TIMEOUT, self.send(peer, region, query)).await.ok()?.ok()?;
            Some((read::<u64>(&bytes).ok()?, peer))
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

        let query = RegionQuery::TakeRefund(refund);
        match timeout(FORWARD_TIMEOUT, self.send(holder, region, &query)).await.ok()? {
            // It was never sent, so this node can still queue it.
            Err(RegionError::Request(RequestError::Disconnected | RequestError::Open(_))) => {
                Some(TakenRefund::new())
            }
            response => read(&response.ok()?).ok(),
        }
    }
}
