//! Decides requests, whatever the nodes do: by a lease, by a node, or by [`OnFailure`](crate::OnFailure).

use std::{mem, sync::Arc, time::Duration};

use tokio::{runtime::Handle, sync::OwnedSemaphorePermit, time::Instant};
use tracing::{Instrument as _, field::Empty, info_span};

use super::Client;
use crate::{
    admission::{Admission, Grounds},
    call::{Call, OnExpiry, ReserveOptions},
    error::Error,
    nodes::{Node, Nodes},
    telemetry,
};

/// A reservation that is settled in the background when it is dropped, also if its request is cancelled.
pub(crate) struct SettleOnDrop {
    nodes: Arc<Nodes>,
    work: Option<OwnedSemaphorePermit>,
    node: Arc<Node>,
    token: String,
    actual: u64,
}

impl Client {
    /// Decides whether a request may go on, and charges `cost` units if so. It never fails.
    ///
    /// `attributes` are at most 32 pairs of a name and a value, each name once. `cost` is 0 to 2^53 - 1.
    pub async fn admit(&self, attributes: &[(&str, &str)], cost: u64) -> Admission {
        // A cost of 0 passes only while a unit is left, which only a node knows.
        let leases = self.0.leases.as_ref().filter(|_| cost > 0);
        let caller = leases.and_then(|leases| Some((leases, leases.caller(attributes)?)));
        if let Some((leases, caller)) = &caller
            && let Some(admission) = leases.spend(caller, attributes, cost)
        {
            telemetry::note_decision(&admission, None);
            return admission;
        }
        let sent = Instant::now();
        // In a box, so that the future of a request with a lease is small.
        let (admission, _) = Box::pin(self.admit_by_node(Call::check(attributes, cost))).await;
        if let Some((leases, caller)) = &caller {
            leases.handle_answer(caller, sent, admission.answer());
        }
        admission
    }

    /// Decides a request by a reservation of `cost` units, which stays charged if it is not settled within `ttl`.
    pub(crate) async fn admit_reserving(
        &self,
        attributes: &[(&str, &str)],
        cost: u64,
        ttl: Duration,
    ) -> (Admission, Option<SettleOnDrop>) {
        let call = Call::reserve(attributes, cost, ReserveOptions::new(ttl, OnExpiry::Charge));
        let (admission, node) = Box::pin(self.admit_by_node(call)).await;
        let token = admission.answer().and_then(|answer| answer.check.reservation.clone());
        let settle = |(node, token)| SettleOnDrop {
            nodes: Arc::clone(&self.0.nodes),
            work: self.0.work.begin(),
            node,
            token,
            actual: cost,
        };
        (admission, node.zip(token).map(settle))
    }

    async fn admit_by_node(&self, call: Result<Call, Error>) -> (Admission, Option<Arc<Node>>) {
        let began = Instant::now();
        let span = info_span!("rate_limit.check", otel.kind = "client", rate_limit.status = Empty);
        let decide = async { self.0.nodes.decide(&call?).await };
        let (grounds, node) = match decide.instrument(span.clone()).await {
            Ok((answer, node)) => (Grounds::Node(answer.into()), Some(node)),
            Err(error) => (Grounds::Failure(error.into(), self.0.on_failure), None),
        };
        let admission = Admission(grounds);
        span.record("rate_limit.status", admission.outcome().as_str());
        telemetry::note_decision(&admission, Some(began.elapsed()));
        (admission, node)
    }
}

impl SettleOnDrop {
    /// Sets the actual cost, and drops the reservation, which settles it.
    pub(crate) fn settle(mut self, actual: u64) {
        self.actual = actual;
    }
}

impl Drop for SettleOnDrop {
    fn drop(&mut self) {
        // Without these, the reservation expires.
        let (Ok(runtime), Some(work)) = (Handle::try_current(), self.work.take()) else {
            return;
        };
        let (nodes, node) = (Arc::clone(&self.nodes), Arc::clone(&self.node));
        let (token, actual) = (mem::take(&mut self.token), self.actual);
        runtime.spawn(async move {
            nodes.settle(&node, &token, actual).await;
            drop(work);
        });
    }
}
