//! The front: passes calls of `ShouldRateLimit` on to the nodes of a region, in turn (round robin).
//!
//! A call goes to a second node only if the first cannot have processed it. So no call is charged twice.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use arc_swap::{ArcSwap, ArcSwapOption};
use axum::{
    Router,
    body::Body,
    extract::State,
    http::{HeaderMap, HeaderValue, uri::Authority},
    response::Response,
    routing::post,
};
use bytes::Bytes;
use futures_util::{future::join_all, stream};
use hyper::client::conn::http2::SendRequest;
use prometheus_client::metrics::counter::Counter;
use tidegate_grpc::{
    call::{self, GrpcCall},
    client::{GrpcConnection, GrpcTarget, ResponseMessages, broken, was_not_processed},
};
use tidegate_listener::HttpService;
use tidegate_system::{client_tls::ClientTls, clock::SystemClock, log_throttle::LogThrottle};
use tokio::{
    net,
    sync::{Notify, Semaphore},
    time::{self, Instant},
};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tonic_health::pb::{
    HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus,
};
use tracing::{info, warn};

use crate::{
    IsReady, health,
    rate_limit::{Code, RateLimitResponse, SHOULD_RATE_LIMIT},
};

/// The most addresses of one name that are used.
const ADDRESSES_MAX: usize = 64;
/// The most calls that wait for nodes at a time.
const CALLS_MAX: usize = 8_192;
/// The largest answer of a node, in bytes.
const ANSWER_BYTES_MAX: usize = 1 << 20;
/// How long a call without a timeout waits for its answer.
const USUAL_WAIT: Duration = Duration::from_secs(1);
/// How long any call waits for its answer. No node takes longer.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// How long a call waits while no node is connected. That bridges the replacement of an old connection.
const RECONNECT_WAIT: Duration = Duration::from_millis(100);
/// How often a node's health is checked, and how often a node that is down is dialled.
const CHECK_EVERY: Duration = Duration::from_millis(500);
/// How long a node may take to answer a health check.
const CHECK_MAX: Duration = Duration::from_secs(1);
/// How often names are looked up.
const LOOK_UP_EVERY: Duration = Duration::from_secs(5);

/// The nodes to which a front passes calls on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FrontConfig {
    /// Their hosts and gRPC ports. A name may have several addresses.
    pub nodes: Vec<Authority>,
    /// `None`: plain text.
    pub tls: Option<ClientTls>,
}

/// The nodes behind a front.
pub struct NodePool {
    /// The nodes of each name in `TIDEGATE_FRONT`.
    names: Vec<(GrpcTarget, ArcSwap<Vec<Arc<NodeLink>>>)>,
    turn: AtomicUsize,
    permits: Semaphore,
    connected: Arc<Notify>,
    clock: SystemClock,
    failures: LogThrottle,
    /// Calls that a node has decided.
    pub answered: Counter,
    /// Calls that ended with an error.
    pub failed: Counter,
}

/// The connection to one node.
struct NodeLink {
    address: SocketAddr,
    /// Present while the node is healthy.
    sender: Arc<ArcSwapOption<SendRequest<Body>>>,
    _keeper: AbortOnDropHandle<()>,
}

impl NodePool {
    /// A pool without connections. [`maintain`](Self::maintain) opens them.
    pub fn new(config: &FrontConfig) -> Self {
        let names = config.nodes.iter().map(|server| {
            (GrpcTarget { server: server.clone(), tls: config.tls.clone() }, ArcSwap::default())
        });
        Self {
            names: names.collect(),
            turn: AtomicUsize::new(0),
            permits: Semaphore::new(CALLS_MAX),
            connected: Arc::default(),
            clock: SystemClock::start(),
            failures: LogThrottle::default(),
            answered: Counter::default(),
            failed: Counter::default(),
        }
    }

    /// Keeps a connection to each address of each name. Never returns.
    pub async fn maintain(&self) {
        join_all(self.names.iter().map(|(target, links)| self.follow(target, links))).await;
    }

    async fn follow(&self, target: &GrpcTarget, links: &ArcSwap<Vec<Arc<NodeLink>>>) {
        let failures = LogThrottle::default();
        loop {
            match net::lookup_host(target.server.as_str()).await {
                Ok(addresses) => {
                    let before = links.load_full();
                    let link = |address| {
                        let kept = before.iter().find(|link| link.address == address).cloned();
                        kept.unwrap_or_else(|| self.link(target, address))
                    };
                    links.store(Arc::new(addresses.take(ADDRESSES_MAX).map(link).collect()));
                }
                // The last addresses stay in use.
                Err(error) => {
                    if failures.take_count(self.clock.now()).is_some() {
                        warn!("cannot look up {} (TIDEGATE_FRONT): {error}", target.server);
                    }
                }
            }
            time::sleep(if links.load().is_empty() { CHECK_EVERY } else { LOOK_UP_EVERY }).await;
        }
    }

    fn link(&self, target: &GrpcTarget, address: SocketAddr) -> Arc<NodeLink> {
        let sender = Arc::default();
        let keep =
            keep_connected(target.clone(), address, Arc::clone(&sender), self.connected.clone());
        Arc::new(NodeLink { address, sender, _keeper: AbortOnDropHandle::new(tokio::spawn(keep)) })
    }

    /// The connections to all healthy nodes.
    pub fn healthy(&self) -> Vec<(&GrpcTarget, Arc<SendRequest<Body>>)> {
        let mut found = Vec::new();
        for (target, links) in &self.names {
            found.extend(
                links.load().iter().filter_map(|link| Some((target, link.sender.load_full()?))),
            );
        }
        found
    }

    /// Passes an encoded request on to a node, and returns its encoded answer.
    pub async fn call(
        &self,
        message: Bytes,
        metadata: &HeaderMap,
        timeout: Option<Duration>,
    ) -> Result<Bytes, Status> {
        let end = Instant::now() + timeout.unwrap_or(USUAL_WAIT).min(WAIT_MAX);
        let answer = async {
            let _permit = self.permits.try_acquire().map_err(|_| {
                Status::unavailable(format!("{CALLS_MAX} calls wait for nodes already: add nodes"))
            })?;
            self.send(message, metadata, timeout.map(|_| end)).await
        };
        let answer = time::timeout_at(end, answer).await;
        let answer =
            answer.unwrap_or_else(|_| Err(Status::unavailable("no node answered in time")));
        if let Err(status) = &answer {
            self.failed.inc();
            if let Some(times) = self.failures.take_count(self.clock.now()) {
                warn!(times, "a call to the nodes failed: {}", status.message());
            }
        } else {
            self.answered.inc();
        }
        answer
    }

    async fn send(
        &self,
        message: Bytes,
        metadata: &HeaderMap,
        end: Option<Instant>,
    ) -> Result<Bytes, Status> {
        let last_attempt = Instant::now() + RECONNECT_WAIT;
        loop {
            let connected = self.connected.notified();
            let mut nodes = self.healthy();
            let first = self.turn.fetch_add(1, Relaxed).checked_rem(nodes.len());
            nodes.rotate_left(first.unwrap_or(0));
            for (target, sender) in nodes {
                let mut request = target.request(SHOULD_RATE_LIMIT, message.clone().into());
                pass_on(metadata, end, request.headers_mut());
                match SendRequest::clone(&sender).try_send_request(request).await {
                    Ok(response) => {
                        return ResponseMessages::new(response, ANSWER_BYTES_MAX)?.only().await;
                    }
                    // It was never written.
                    Err(error) if error.message().is_some() => {}
                    Err(error) if was_not_processed(error.error()) => {}
                    Err(error) => return Err(broken(&error.into_error())),
                }
            }
            if Instant::now() >= last_attempt
                || time::timeout_at(last_attempt, connected).await.is_err()
            {
                return Err(Status::unavailable(
                    "no node of TIDEGATE_FRONT is healthy: see the log",
                ));
            }
        }
    }
}

/// Writes the caller's trace context, and the rest of its timeout.
fn pass_on(metadata: &HeaderMap, end: Option<Instant>, headers: &mut HeaderMap) {
    for name in ["traceparent", "tracestate"] {
        if let Some(value) = metadata.get(name) {
            headers.insert(name, value.clone());
        }
    }
    if let Some(end) = end {
        let left = format!("{}u", end.saturating_duration_since(Instant::now()).as_micros());
        headers.insert("grpc-timeout", HeaderValue::try_from(left).expect("digits and a letter"));
    }
}

/// Offers a connection to a node in `slot` while the node is healthy. Never returns.
async fn keep_connected(
    target: GrpcTarget,
    address: SocketAddr,
    slot: Arc<ArcSwapOption<SendRequest<Body>>>,
    connected: Arc<Notify>,
) {
    let mut was_healthy = None;
    loop {
        let earliest_again = Instant::now() + CHECK_EVERY;
        let ended: Result<(), String> = async {
            let GrpcConnection { mut sender, mut closed } = target.connect(address).await?;
            check_health(&target, &mut sender).await?;
            slot.store(Some(Arc::new(sender.clone())));
            connected.notify_waiters();
            if was_healthy.replace(true) != Some(true) {
                info!(node = %address, "a node behind the front is healthy");
            }
            while time::timeout(CHECK_EVERY, &mut closed).await.is_err() {
                match check_health(&target, &mut sender).await {
                    // A node ends old connections. The next one shows whether it is healthy.
                    Err(_) if sender.is_closed() => break,
                    health => health?,
                }
            }
            Ok(())
        }
        .await;
        slot.store(None);
        if let Err(reason) = ended
            && was_healthy.replace(false) != Some(false)
        {
            warn!(node = %address, "a node of TIDEGATE_FRONT gets no calls until it is healthy: {reason}");
        }
        time::sleep_until(earliest_again).await;
    }
}

async fn check_health(target: &GrpcTarget, sender: &mut SendRequest<Body>) -> Result<(), String> {
    let request = call::encode(&HealthCheckRequest::default());
    let request = target.request(health::CHECK, request.into());
    let answer = async {
        let response = sender.send_request(request).await.map_err(|error| broken(&error))?;
        let message = ResponseMessages::new(response, ANSWER_BYTES_MAX)?.only().await?;
        call::decode::<HealthCheckResponse>(&message)
    };
    match time::timeout(CHECK_MAX, answer).await {
        Ok(Ok(answer)) if answer.status() == ServingStatus::Serving => Ok(()),
        Ok(Ok(_)) => Err("it reports that it is not serving".into()),
        Ok(Err(status)) => Err(status.message().into()),
        Err(_) => Err(format!("it did not answer within {CHECK_MAX:?}")),
    }
}

/// The gRPC services of a front.
pub fn service(nodes: Arc<NodePool>, is_ready: IsReady) -> HttpService {
    let router = Router::new().route(SHOULD_RATE_LIMIT, post(should_rate_limit));
    crate::service(router.with_state(nodes), is_ready)
}

async fn should_rate_limit(State(nodes): State<Arc<NodePool>>, call: GrpcCall) -> Response {
    // A node refuses it too. After an error, Envoy would let the request pass.
    if call.too_large().is_some() {
        let overall_code = Code::OverLimit.into();
        return call::respond(Ok(RateLimitResponse { overall_code, ..Default::default() }));
    }
    let answer = async {
        nodes.call(Bytes::copy_from_slice(call.bytes()?), &call.metadata, call.timeout()).await
    };
    match answer.await {
        Ok(message) => call::succeed(stream::iter([message])),
        Err(status) => status.into_http(),
    }
}
