//! One node: its queues, and the life cycle of a call to it.

use std::{mem, net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::{
    select,
    sync::{OwnedSemaphorePermit, Semaphore, oneshot},
};

use super::{
    MAX_QUEUED, NodeSettings, NodeUrl, Nodes,
    health::Health,
    pool::{ConnectionPool, HttpResult},
};
use crate::{
    call::{Call, Endpoint},
    connector::Destination,
    error::Error,
    lines::ResponseLines,
    response::{FromHttp as _, Response},
};

/// How long a call that timed out is kept open, so that what it reserved can still be released.
const LINGER: Duration = Duration::from_secs(30);

/// One server, at one address.
#[derive(Debug)]
pub(crate) struct Node {
    /// The node's name in errors.
    pub(crate) name: String,
    pub(super) url: Arc<NodeUrl>,
    /// Set if the hostname resolves to several addresses.
    pub(super) address: Option<SocketAddr>,
    pool: Arc<ConnectionPool>,
    pub(super) health: Arc<Health>,
    decisions: Queue,
    others: Queue,
    /// Bounds the timed-out calls that are kept open. It has room for both lanes.
    lingering: Semaphore,
}

/// Calls are queued in two lanes, so that slow calls cannot hold up decisions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lane {
    /// A customer's request is waiting for the call. It is never sent to a node that is down.
    Decision,
    /// Any other call. A node that is down is its last resort.
    Other,
}

/// Bounds the calls of one lane. A shared request counts once for each of its checks.
#[derive(Debug)]
struct Queue {
    in_flight: Arc<Semaphore>,
    waiting: Semaphore,
}

/// A response on its way to the caller. If the caller never takes it, because it was cancelled or
/// timed out, the reservations and concurrency slots in it are released.
struct Handover {
    nodes: Arc<Nodes>,
    node: Arc<Node>,
    call: Call,
    response: hyper::Response<Bytes>,
    is_taken: bool,
}

impl Node {
    pub(super) fn new(
        url: &Arc<NodeUrl>,
        address: Option<SocketAddr>,
        settings: &NodeSettings,
    ) -> Arc<Self> {
        let mut name = url.text.clone();
        let mut connector = url.connector.clone().with_timeout(settings.connect_timeout);
        if let Some(address) = address {
            name = format!("{name} ({address})");
            connector = connector.to(Destination::Address(address));
        }

        let pool = ConnectionPool::new(name.clone(), Arc::clone(url), connector, *settings);
        let queue = || Queue {
            in_flight: Arc::new(Semaphore::new(settings.max_connections)),
            waiting: Semaphore::new(MAX_QUEUED),
        };
        Arc::new(Self {
            health: Health::new(name.clone(), Arc::clone(&pool), *settings),
            decisions: queue(),
            others: queue(),
            lingering: Semaphore::new(2 * settings.max_connections),
            url: Arc::clone(url),
            name,
            address,
            pool,
        })
    }

    pub(super) fn is_available(&self) -> bool {
        !self.health.is_down()
    }

    /// Queues a call, sends it, and waits for the response.
    pub(super) async fn send(
        self: &Arc<Self>,
        nodes: &Arc<Nodes>,
        call: &Call,
        lane: Lane,
    ) -> HttpResult {
        let permit = self.acquire(call, lane).await?;

        // The task outlives a cancelled caller: the connection stays usable, a frozen node is still
        // detected, and nothing that the node reserved is leaked.
        let (reply, handover) = oneshot::channel();
        tokio::spawn(Arc::clone(self).run(Arc::clone(nodes), call.clone(), lane, permit, reply));
        handover.await.map_err(|_| Error::runtime_shut_down())?.map(Handover::take)
    }

    /// Waits for capacity. There is no timeout, since a queue in this process is not the node's fault.
    async fn acquire(&self, call: &Call, lane: Lane) -> Result<OwnedSemaphorePermit, Error> {
        let queue = match lane {
            Lane::Decision => &self.decisions,
            Lane::Other => &self.others,
        };
        let count = if let Endpoint::Lines(checks) = call.endpoint { checks } else { 1 };
        if let Ok(permit) = Arc::clone(&queue.in_flight).try_acquire_many_owned(count) {
            return Ok(permit);
        }

        let _waiting = queue.waiting.try_acquire_many(count).map_err(|_| Error::queue_full())?;
        select! {
            biased;
            () = self.health.wait_until_down() => Err(Error::CircuitOpen),
            permit = Arc::clone(&queue.in_flight).acquire_many_owned(count) => {
                Ok(permit.expect("the semaphore is never closed"))
            }
        }
    }

    async fn run(
        self: Arc<Self>,
        nodes: Arc<Nodes>,
        call: Call,
        lane: Lane,
        permit: OwnedSemaphorePermit,
        reply: oneshot::Sender<Result<Handover, Error>>,
    ) {
        let responses_before = self.health.responses();
        let mut pending = self.pool.send(call.clone());
        let result = pending.wait(nodes.timeout_of(&call)).await;
        self.health.record(&result, lane, responses_before);
        drop(permit);

        let is_admission = call.endpoint.is_admission();
        let hand_over =
            |response| Handover { nodes, node: Arc::clone(&self), call, response, is_taken: false };
        match result {
            Err(error @ Error::TimedOut { .. }) => {
                // This precedes the retry, so that a frozen node does not charge a duplicate.
                let pending = if is_admission { pending.abandon() } else { Some(pending) };
                drop(reply.send(Err(error)));

                let Some(mut pending) = pending else { return };
                let Ok(_lingering) = self.lingering.try_acquire() else { return };
                drop(pending.wait(LINGER).await.map(hand_over));
            }
            result => drop(reply.send(result.map(hand_over))),
        }
    }
}

impl Handover {
    fn take(mut self) -> hyper::Response<Bytes> {
        self.is_taken = true;
        mem::take(&mut self.response)
    }

    /// The tokens of the reservations and slots that this call created.
    fn tokens(&self) -> Vec<String> {
        let token =
            |response: &hyper::Response<Bytes>| Response::read(response)?.decision.reservation;
        match self.call.endpoint {
            Endpoint::Check | Endpoint::Post("reserve") => Vec::from_iter(token(&self.response)),
            Endpoint::Lines(_) => {
                let lines = ResponseLines::read(&self.response).into_iter().flat_map(|all| all.0);
                lines.filter_map(|line| token(&line.to_response())).collect()
            }
            _ => Vec::new(),
        }
    }
}

impl Drop for Handover {
    fn drop(&mut self) {
        // With an idempotency key, a retry receives the same token and takes over.
        if !self.is_taken && self.call.idempotency_key.is_none() {
            for token in self.tokens() {
                self.nodes.release(&self.node, &token);
            }
        }
    }
}
