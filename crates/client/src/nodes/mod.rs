//! Round-robin load balancing and failover across a region's nodes.

use std::{
    borrow::Cow,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use serde::de::IgnoredAny;
use tokio::{
    runtime::Handle,
    task::JoinHandle,
    time::{Instant, sleep},
};

use crate::{
    call::{Call, Endpoint},
    error::Error,
    response::FromHttp,
    sync::{Mutex, OpenWork, lock},
    telemetry,
};

use node::Lane;
pub(crate) use node::Node;
pub(crate) use url::NodeUrl;

mod health;
mod node;
mod pool;
mod url;

/// The maximum number of calls waiting in one queue.
pub(crate) const MAX_QUEUED: usize = 10_000;
/// The minimum timeout of calls other than checks.
const MIN_NON_CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// Resets need longer, because lifting a ban takes a second.
const RESET_TIMEOUT: Duration = Duration::from_secs(3);
/// How often hostnames are re-resolved while the client is in use.
const DNS_REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// The delays between settlement retries.
const SETTLE_BACKOFFS: [Duration; 3] =
    [Duration::from_millis(50), Duration::from_millis(300), Duration::from_secs(1)];

/// The state of one node, as this client sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeHealth {
    /// The node's URL, as configured.
    pub url: String,
    /// The node's address, if the hostname resolves to several.
    pub address: Option<SocketAddr>,
    /// `false` while the node is marked down.
    pub is_available: bool,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct NodeSettings {
    pub(crate) timeout: Duration,
    pub(crate) connect_timeout: Duration,
    pub(crate) circuit_breaker: bool,
    pub(crate) max_connections: usize,
    pub(crate) http2: bool,
}

/// All nodes known to a client.
#[derive(Debug)]
pub(crate) struct Nodes {
    urls: Vec<Arc<NodeUrl>>,
    settings: NodeSettings,
    rotation: Mutex<Rotation>,
    /// Counts the starts and the ends of outages, so it is odd during one.
    outage_edges: AtomicU64,
    /// The leases, settlements and releases that `Client::close` waits for.
    pub(crate) work: OpenWork,
}

#[derive(Debug)]
struct Rotation {
    /// At least one for each URL.
    nodes: Arc<[Arc<Node>]>,
    turn: usize,
    /// The time of the next DNS lookup. `None` during a lookup, or if no URL has a hostname.
    next_lookup: Option<Instant>,
}

impl Nodes {
    /// `urls` must not be empty if any call is sent.
    pub(crate) fn new(urls: Vec<Arc<NodeUrl>>, settings: NodeSettings) -> Arc<Self> {
        let nodes = urls.iter().map(|url| Node::new(url, None, &settings)).collect();
        let next_lookup = urls.iter().any(|url| url.has_name()).then(Instant::now);
        Arc::new(Self {
            urls,
            settings,
            rotation: Mutex::new(Rotation { nodes, turn: 0, next_lookup }),
            outage_edges: AtomicU64::new(0),
            work: OpenWork::new(),
        })
    }

    pub(crate) fn health(&self) -> Vec<NodeHealth> {
        let health = |node: &Arc<Node>| NodeHealth {
            url: node.url.text.clone(),
            address: node.address,
            is_available: node.is_available(),
        };
        lock(&self.rotation).nodes.iter().map(health).collect()
    }

    pub(crate) fn is_any_available(&self) -> bool {
        lock(&self.rotation).nodes.iter().any(|node| node.is_available())
    }

    /// Notes that no node has decided a check. The outage lasts until a call that starts later succeeds.
    pub(crate) fn begin_outage(&self) {
        self.outage_edges.fetch_or(1, Ordering::Relaxed);
    }

    /// How many outages have ended.
    pub(crate) fn past_outages(&self) -> u64 {
        self.outage_edges.load(Ordering::Relaxed) / 2
    }

    /// How many checks may be in flight to one node.
    pub(crate) const fn max_checks(&self) -> usize {
        self.settings.max_connections
    }

    /// Sends a call that a customer's request is waiting for. Fails at once if all nodes are down.
    pub(crate) async fn decide<T: FromHttp>(
        self: &Arc<Self>,
        call: &Call,
    ) -> Result<(T, Arc<Node>), Error> {
        self.send_with_failover(call, Lane::Decision, self.round_robin(Instant::now()).collect())
            .await
    }

    /// Sends any other call. Available nodes come first, and among them those that `prefers` selects.
    pub(crate) async fn send_with_long_timeout<T: FromHttp>(
        self: &Arc<Self>,
        call: &Call,
        prefers: impl Fn(&Arc<Node>) -> bool,
    ) -> Result<(T, Arc<Node>), Error> {
        let mut nodes: Vec<_> = self.round_robin(Instant::now()).collect();
        nodes.sort_by_key(|node| !prefers(node));
        self.send_with_failover(call, Lane::Other, nodes).await
    }

    /// Tries nodes until the call has been sent to one. A check that gets no decision is retried once
    /// on another node, and marked so that it is not billed twice. Failing open would bypass its limits.
    async fn send_with_failover<T: FromHttp>(
        self: &Arc<Self>,
        call: &Call,
        lane: Lane,
        mut untried: Vec<Arc<Node>>,
    ) -> Result<(T, Arc<Node>), Error> {
        let edges = self.outage_edges.load(Ordering::Relaxed);
        let mut call = Cow::Borrowed(call);
        let mut failure = Error::CircuitOpen;
        let mut is_retry = false;
        let mut can_retry = lane == Lane::Decision;
        while !untried.is_empty() {
            // Nodes may have failed or recovered while the call was queued.
            let node = match untried.iter().position(|node| node.is_available()) {
                Some(index) => untried.remove(index),
                None if lane == Lane::Other => untried.remove(0),
                None => {
                    return Err(untried
                        .iter()
                        .find_map(|node| node.health.local_error())
                        .unwrap_or(failure));
                }
            };
            let responses_before = node.health.responses();
            let response = node.send(self, &call, lane).await;
            // The call may have started before the addresses behind its hostname were known.
            let resolved = if response.is_err() { self.replacements(&node) } else { Vec::new() };
            let was_replaced = !resolved.is_empty();
            untried.extend(resolved);
            match response.and_then(|response| T::read_or_error(&node.name, response)) {
                Ok(response) => {
                    if edges % 2 == 1 {
                        self.outage_edges.fetch_max(edges + 1, Ordering::Relaxed);
                    }
                    return Ok((response, node));
                }
                Err(Error::CircuitOpen) => {}
                Err(error @ Error::Unreachable { .. }) => {
                    // `Unreachable` promises that nothing was charged, so it must not replace the
                    // error of an attempt that was sent.
                    if !is_retry {
                        failure = error;
                    }
                }
                Err(error) => {
                    let has_fallback = untried.iter().any(|node| node.is_available());
                    if !(can_retry && has_fallback && error.is_node_failure()) {
                        return Err(error);
                    }
                    telemetry::warn_retrying(&error);
                    is_retry = true;
                    if let Some(attempt) = call.attempt {
                        call.to_mut().attempt = Some(attempt.retried_from(0));
                    }
                    // An attempt by name may have reached any of the addresses, so it does not use up the retry.
                    can_retry = was_replaced;
                    failure = error;
                    continue;
                }
            }
            // A node that has recovered, or is responding on its other connections, gets another try.
            if node.is_available() && node.health.responses() != responses_before {
                untried.push(node);
            }
        }
        Err(failure)
    }

    /// Settles a reservation, with retries. The first try goes to the node that made it, since only that node can
    /// replicate the refund at once.
    pub(crate) async fn settle(
        self: &Arc<Self>,
        made_by: Option<&Arc<Node>>,
        call: Result<Call, Error>,
    ) -> Result<(), Error> {
        let call = call?;
        let send = async |at_maker| {
            self.send_with_long_timeout::<IgnoredAny>(&call, |node| {
                made_by.is_none_or(|own| Arc::ptr_eq(node, own) == at_maker)
            })
            .await
        };
        let mut result = send(true).await;
        for pause in SETTLE_BACKOFFS {
            match &result {
                Ok(_) => break,
                Err(Error::Rejected(problem)) if problem.status < 500 => break,
                Err(_) => sleep(pause).await,
            }
            result = send(false).await;
        }
        result.map(drop)
    }

    /// Frees the slots of a check, or cancels a reservation, in the background.
    pub(crate) fn release(
        self: &Arc<Self>,
        made_by: &Arc<Node>,
        token: &str,
    ) -> Option<JoinHandle<()>> {
        self.settle_in_background(Some(made_by), Call::cancel(token))
    }

    /// Like [`settle`](Self::settle), in a task that closing the client waits for.
    pub(crate) fn settle_in_background(
        self: &Arc<Self>,
        made_by: Option<&Arc<Node>>,
        call: Result<Call, Error>,
    ) -> Option<JoinHandle<()>> {
        let Ok(runtime) = Handle::try_current() else {
            telemetry::record_unsettled(&Error::runtime_shut_down());
            return None;
        };
        let nodes = Arc::clone(self);
        let made_by = made_by.cloned();
        let work = self.work.begin();
        Some(runtime.spawn(async move {
            if let Err(error) = nodes.settle(made_by.as_ref(), call).await
                && !error.is_not_found()
            {
                telemetry::record_unsettled(&error);
            }
            drop(work);
        }))
    }

    fn timeout_of(&self, call: &Call) -> Duration {
        let least = match call.endpoint {
            Endpoint::Check | Endpoint::Lines(_) => Duration::ZERO,
            Endpoint::Post("reset") => RESET_TIMEOUT,
            // This includes reservations: failing open would leave a whole response unmetered.
            _ => MIN_NON_CHECK_TIMEOUT,
        };
        self.settings.timeout.max(least)
    }

    /// Returns all nodes in round-robin order.
    fn round_robin(self: &Arc<Self>, now: Instant) -> impl Iterator<Item = Arc<Node>> + use<> {
        let mut rotation = lock(&self.rotation);
        if rotation.next_lookup.take_if(|at| *at <= now).is_some() {
            tokio::spawn(Arc::clone(self).look_up());
        }
        rotation.turn = (rotation.turn + 1) % rotation.nodes.len();
        let nodes = Arc::clone(&rotation.nodes);
        let first = rotation.turn;
        (first..first + nodes.len()).map(move |at| Arc::clone(&nodes[at % nodes.len()]))
    }

    /// Returns the per-address nodes that have replaced a node that connects by name.
    fn replacements(&self, node: &Node) -> Vec<Arc<Node>> {
        let replaces = |other: &&Arc<Node>| {
            node.address.is_none() && other.address.is_some() && Arc::ptr_eq(&other.url, &node.url)
        };
        lock(&self.rotation).nodes.iter().filter(replaces).cloned().collect()
    }

    /// Resolves all hostnames, keeping the known nodes if a lookup fails.
    async fn look_up(self: Arc<Self>) {
        for url in &self.urls {
            if let Some(addresses) = url.look_up().await {
                self.set_addresses(url, &addresses);
            }
        }
        lock(&self.rotation).next_lookup = Some(Instant::now() + DNS_REFRESH_INTERVAL);
    }

    /// Replaces the nodes that a URL resolves to. Unchanged nodes keep their connections and circuit breakers.
    pub(crate) fn set_addresses(&self, url: &Arc<NodeUrl>, addresses: &[Option<SocketAddr>]) {
        let mut rotation = lock(&self.rotation);
        let (before, others): (Vec<_>, Vec<_>) =
            rotation.nodes.iter().cloned().partition(|node| Arc::ptr_eq(&node.url, url));
        let after = addresses.iter().map(|address| {
            let known = before.iter().find(|node| node.address == *address).cloned();
            known.unwrap_or_else(|| Node::new(url, *address, &self.settings))
        });
        rotation.nodes = others.into_iter().chain(after).collect();
    }
}
