//! Peer transport: QUIC with mutual TLS on a single UDP port.
//!
//! A [`Transport`] dials and accepts connections, and reports a peer as connected once both sides are authenticated
//! (`hello`). Each pair of nodes shares one connection, regardless of who dialed (`registry`). Messages go through a
//! bounded per-peer queue and are sent on separate streams. Sending never blocks: on overflow, messages are dropped and
//! counted.
//!
//! An address may be a load balancer, in which case any node behind it may accept. The other nodes in that region are
//! then *indirect*: they receive gossip through the connected node and are dialed infrequently.

mod admission;
mod border;
mod connection;
mod credentials;
mod departures;
mod dialer;
mod handshake;
mod hello;
mod quarantine;
mod received;
mod recent_rejections;
mod registry;
mod rejection;
mod request;
mod stats;
#[cfg(test)]
pub(crate) mod tests;
mod tls;

use std::{
    collections::{BTreeSet, HashMap},
    net::{SocketAddr, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use parking_lot::Mutex;
use quinn::{
    Endpoint, EndpointConfig, IdleTimeout, Runtime, TokioRuntime, TransportConfig, VarInt,
};
use tidegate_core::ids::{Boot, Incarnation, NodeId, RegionName, Secret};
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};

pub use border::{BorderSource, StoreState};
pub use received::Inbox;
pub use rejection::Rejection;
pub use request::{PeerRequest, RequestError};
pub use stats::TransportStats;
pub use tls::TransportError;

use tidegate_system::certs::Validity;

use crate::{
    canonical,
    faults::{FaultInjector, FaultySocket},
};

use border::Border;
use connection::{Channel, PeerConnection};
use credentials::Credentials;
pub use departures::Departure;
use departures::{Departures, GOODBYE};
use dialer::Dialer;
use quarantine::QuarantineList;
use received::{InboxSender, ReceiveBudget};
use recent_rejections::RecentRejections;
use registry::Registry;
use rejection::{CODE_GOODBYE, ConnectError, FailureLog};
use stats::Counters;

/// Maximum message size: a 64 KiB frame plus headroom.
pub const MAX_FRAME_BYTES: usize = 65 * 1024;

/// Capacity of the event queue. When it is full, up to [`MAX_STREAMS`] messages per peer are buffered, and backpressure
/// eventually makes senders drop the rest.
const MAX_EVENTS: usize = 1024;
/// Capacity of the membership message queue.
const MAX_MEMBERSHIP: usize = 1024;

/// Keep-alive interval for idle connections. One keep-alive falls between consecutive replication heartbeats.
const KEEP_ALIVE: Duration = Duration::from_millis(500);
/// Idle timeout for a silent connection. Replacement connections are attempted in the meantime.
const IDLE_TIMEOUT: Duration = Duration::from_millis(3000);
/// Initial RTT estimate, which determines how soon a lost first datagram is retransmitted.
const INITIAL_RTT: Duration = Duration::from_millis(150);
/// Maximum messages per peer in flight, and also being read or awaiting the engine (up to 16 MiB). `received` bounds
/// the total across peers.
const MAX_STREAMS: u32 = 256;
/// Per-connection flow control window, in bytes.
const RECEIVE_WINDOW: u32 = 8 * 1024 * 1024;
/// Per-stream flow control window, in bytes. Caps how much of a response is transferred per round trip.
const STREAM_WINDOW: u32 = 512 * 1024;
/// Maximum unacknowledged bytes per peer.
const SEND_WINDOW: u64 = 8 * 1024 * 1024;
/// The initial congestion window, in bytes. A restarted region waits for a resync over new connections, and slow start
/// from QUIC's default of 12 kB would add several long round trips to that outage.
const INITIAL_CONGESTION_WINDOW: u64 = 128 * 1024;
/// Datagram buffer size in each direction. The oldest datagrams are dropped on overflow.
const DATAGRAM_BUFFER: usize = 256 * 1024;
/// How long closing may take. The close messages leave at once, and are repeated to peers that still send in this time.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Transport settings.
pub struct TransportSettings {
    /// The name of this node.
    pub identity: NodeId,
    /// This incarnation's boot number.
    pub boot: Boot,
    /// The key that hashes callers. Peers with a different one are rejected.
    pub hash_key: Secret,
    /// The cluster's secrets, at least one. Peers may prove any, and this node proves the first.
    pub secrets: Vec<Secret>,
    /// The regions that are admitted, and this node's store.
    pub border: Arc<dyn BorderSource>,
    /// A bound UDP socket.
    pub socket: UdpSocket,
    /// Where peers can dial this node.
    pub advertise: SocketAddr,
    /// The CA certificate, as PEM.
    pub ca_pem: Vec<u8>,
    /// This node's certificate, as PEM.
    pub cert_pem: Vec<u8>,
    /// This node's private key, as PEM.
    pub key_pem: Vec<u8>,
    /// The fault injector, if enabled.
    pub faults: Option<Arc<FaultInjector>>,
}

/// A peer connection event. Each incarnation yields `Connected`, any number of frames, then `Disconnected`. Nothing
/// more is emitted for it unless it reconnects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TransportEvent {
    /// A connection is open, and both sides are authenticated.
    Connected(Incarnation),
    /// A frame has arrived. Frames may be lost or reordered.
    Frame {
        /// The sender.
        from: Incarnation,
        /// The frame.
        bytes: Bytes,
    },
    /// The peer sent a malformed message.
    Unreadable(Incarnation),
    /// The connection has ended.
    Disconnected(Incarnation),
}

/// A membership message that has arrived.
#[derive(Debug, Clone)]
pub struct GossipMessage {
    /// The sender.
    pub from: Incarnation,
    /// The message.
    pub bytes: Bytes,
}

/// Why a message was not queued.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// There is no connection to that incarnation.
    #[error("not connected")]
    NotConnected,
    /// The queue to that peer is full; the message was dropped and counted.
    #[error("the queue to the peer is full")]
    QueueFull,
    /// The message is too long.
    #[error("a message of {length} bytes is longer than {MAX_FRAME_BYTES}")]
    TooLong {
        /// The message length in bytes.
        length: usize,
    },
}

/// Diagnostic information about a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectionInfo {
    /// The peer's incarnation.
    pub incarnation: Incarnation,
    /// The address that the peer advertises.
    pub address: SocketAddr,
    /// QUIC's round-trip time estimate.
    pub rtt: Duration,
    /// Nothing has been received for more than a second.
    pub silent: bool,
}

/// The connections to other nodes; clones share them.
#[derive(Clone)]
pub struct Transport {
    inner: Arc<TransportInner>,
    /// Why the task that accepts connections has ended.
    accepting: Shared<BoxFuture<'static, String>>,
}

struct TransportInner {
    incarnation: Incarnation,
    hash_key: Secret,
    secrets: Mutex<Vec<Secret>>,
    border: Border,
    has_met_other_region: AtomicBool,
    advertise: SocketAddr,
    local: SocketAddr,
    endpoint: Endpoint,
    credentials: watch::Sender<Credentials>,
    quarantine: QuarantineList,
    faults: Option<Arc<FaultInjector>>,
    registry: Registry,
    kept: Mutex<Dialer>,
    departures: Mutex<Departures>,
    /// Maps the addresses advertised by nodes in other regions to their region.
    regions: Mutex<HashMap<SocketAddr, RegionName>>,
    events: InboxSender<TransportEvent>,
    /// Delivers membership messages, to the latest caller of `membership_messages`.
    membership: Mutex<Option<InboxSender<GossipMessage>>>,
    /// Delivers requests, to the latest caller of `requests`.
    requests: Mutex<Option<mpsc::Sender<PeerRequest>>>,
    received: ReceiveBudget,
    counters: Counters,
    failures: FailureLog,
    rejections: RecentRejections,
}

impl Transport {
    /// Starts a transport on a bound socket. Must be called within a tokio runtime.
    ///
    /// The events must be read: while their queue is full, nothing more is received. The transport runs until it is
    /// [closed](Self::close), even if all clones are dropped.
    pub fn start(
        config: TransportSettings,
    ) -> Result<(Self, Inbox<TransportEvent>), TransportError> {
        let TransportSettings { identity, boot, hash_key, socket, advertise, faults, .. } = config;
        let credentials =
            Credentials::new(&identity, &config.ca_pem, &config.cert_pem, &config.key_pem)?;
        let local = socket.local_addr()?;
        socket.set_nonblocking(true)?;
        let runtime = Arc::new(TokioRuntime);
        let mut wrapped = runtime.wrap_udp_socket(socket)?;
        if let Some(faults) = &faults {
            wrapped = Arc::new(FaultySocket::new(wrapped, faults.clone()));
        }
        let settings = EndpointConfig::default();
        let server = Some(credentials.server.clone());
        let endpoint = Endpoint::new_with_abstract_socket(settings, server, wrapped, runtime)?;

        let (events, receiver) = received::inbox(MAX_EVENTS);
        let inner = Arc::new(TransportInner {
            registry: Registry::new(identity.clone()),
            border: Border::new(config.border, &identity, &advertise.to_string()),
            incarnation: Incarnation { id: identity, boot },
            hash_key,
            secrets: Mutex::new(config.secrets),
            has_met_other_region: AtomicBool::new(false),
            advertise,
            local,
            endpoint,
            credentials: watch::Sender::new(credentials),
            quarantine: QuarantineList::default(),
            faults,
            kept: Mutex::default(),
            departures: Mutex::default(),
            regions: Mutex::default(),
            events,
            membership: Mutex::default(),
            requests: Mutex::default(),
            received: ReceiveBudget::default(),
            counters: Counters::default(),
            failures: FailureLog::default(),
            rejections: RecentRejections::default(),
        });
        let accepting = tokio::spawn(handshake::accept(inner.clone()))
            .map(|end| end.map_or_else(|broken| broken.to_string(), |()| "it ended".into()));
        Ok((Self { inner, accepting: accepting.boxed().shared() }, receiver))
    }

    /// Waits until the transport stops accepting connections, and returns the reason: [`close`](Self::close) was
    /// called, or the socket or accept task failed. The transport cannot recover from this.
    pub async fn ended(&self) -> String {
        self.accepting.clone().await
    }

    /// The address that peers dial.
    pub fn advertised(&self) -> SocketAddr {
        self.inner.advertise
    }

    /// Rotates the certificates (PEM, as in [`TransportSettings`]), and returns whether they changed. Connected peers
    /// that are no longer trusted are disconnected. On error, the current credentials stay in use.
    pub fn replace_credentials(
        &self,
        ca_pem: &[u8],
        cert_pem: &[u8],
        key_pem: &[u8],
    ) -> Result<bool, TransportError> {
        let built = Credentials::new(&self.inner.incarnation.id, ca_pem, cert_pem, key_pem)?;
        if self.inner.credentials.borrow().fingerprint == built.fingerprint {
            return Ok(false);
        }
        self.inner.endpoint.set_server_config(Some(built.server.clone()));
        self.inner.credentials.send_replace(built);
        Ok(true)
    }

    /// Rotates the secrets, as in [`TransportSettings`]. Within a second, this node reconnects if the first has changed,
    /// and disconnects the peers whose secret is gone.
    pub fn replace_secrets(&self, secrets: Vec<Secret>) {
        *self.inner.secrets.lock() = secrets;
    }

    /// Disconnects a node and rejects all of its incarnations for `time`.
    pub fn quarantine(&self, node: &NodeId, time: Duration) {
        self.inner.quarantine.add(node, time);
        if let Some(link) = self.inner.registry.of_node(node) {
            let failure =
                ConnectError::rejected(Rejection::Quarantined, "it reported impossible values");
            link.close(Rejection::Quarantined.code(), &failure.to_string());
            self.inner.record_failure(link.remote, &failure);
        }
    }

    /// Closes the connection to an incarnation after `pause`. The address is then redialed, so the delay prevents a
    /// tight reconnect loop.
    pub fn close_after(&self, incarnation: &Incarnation, pause: Duration, reason: &'static str) {
        let Some(link) = self.inner.registry.for_incarnation(incarnation) else { return };
        tokio::spawn(async move {
            // If the connection ends first, there is nothing to close.
            if tokio::time::timeout(pause, link.connection.closed()).await.is_err() {
                link.close(Rejection::Limit.code(), reason);
            }
        });
    }

    /// Returns the validity period of this node's certificate.
    pub fn validity(&self) -> Validity {
        self.inner.credentials.borrow().trust.own
    }

    /// Queues a frame for a peer without blocking.
    ///
    /// `Ok` does not guarantee delivery: queued frames are lost if the connection fails.
    pub fn send(&self, to: &Incarnation, frame: Bytes) -> Result<(), SendError> {
        let counters = &self.inner.counters;
        let length = frame.len() as u64;
        let link = self.inner.usable_link(to).ok_or(SendError::NotConnected)?;
        let result = link.enqueue(Channel::Frame, frame);
        match result {
            Ok(()) => {
                counters.frames_sent.add(1);
                counters.bytes_sent.add(length);
            }
            Err(SendError::QueueFull) => counters.dropped_queue_full.add(1),
            Err(SendError::NotConnected | SendError::TooLong { .. }) => {}
        }
        result
    }

    /// Replaces the set of addresses to stay connected to, up to 1024. This node's own address is ignored. Established
    /// connections stay open.
    pub fn keep_dialled(&self, addresses: impl IntoIterator<Item = SocketAddr>) {
        let addresses: BTreeSet<SocketAddr> = addresses.into_iter().collect();
        self.inner.kept.lock().set(&self.inner, &addresses);
    }

    /// Whether a [dialled](Self::keep_dialled) address has no connection, and is not this node's own.
    pub fn is_waiting_for(&self, address: SocketAddr) -> bool {
        !self.inner.kept.lock().skips(address) && !self.inner.registry.is_reachable(address)
    }

    /// Sets the region of each address that a member advertises; replaces the previous list.
    pub fn set_regions<'a>(&self, members: impl IntoIterator<Item = (SocketAddr, &'a RegionName)>) {
        let mut regions = HashMap::new();
        for (address, region) in members {
            // Simulated faults apply before the address is connected.
            if let Some(faults) = &self.inner.faults {
                faults.learn(address, region);
            }
            if *region != self.inner.incarnation.id.region {
                regions.insert(address, region.clone());
            }
        }
        *self.inner.regions.lock() = regions;
    }

    /// Returns the established connections.
    pub fn connections(&self) -> Vec<ConnectionInfo> {
        let info = |(link, silent): (Arc<PeerConnection>, bool)| ConnectionInfo {
            incarnation: link.incarnation.clone(),
            address: link.advertise,
            rtt: link.connection.rtt(),
            silent,
        };
        self.inner.registry.all().into_iter().map(info).collect()
    }

    /// Returns the connected peer with this advertised or dialed address.
    pub fn peer_at(&self, address: SocketAddr) -> Option<Incarnation> {
        let link = self.inner.registry.of_address(address)?;
        self.inner.registry.for_incarnation(&link.incarnation).map(|link| link.incarnation.clone())
    }

    /// Returns a peer that recently rejected this node because another process is using its name.
    pub fn rejected_as_duplicate(&self) -> Option<SocketAddr> {
        self.inner.rejections.duplicate_name.peer(Instant::now())
    }

    /// Returns a peer whose handshake recently failed because of a secret mismatch.
    pub fn other_secret_at(&self) -> Option<SocketAddr> {
        self.inner.rejections.other_secret.peer(Instant::now())
    }

    /// A node whose certificate was rejected when this one dialled it in the last few seconds, or the reverse.
    pub fn other_authority_at(&self) -> Option<SocketAddr> {
        self.inner.rejections.other_authority.peer(Instant::now())
    }

    /// A node that has refused this region in the last few seconds, although this node admits that node's region.
    pub fn region_refused_at(&self) -> Option<SocketAddr> {
        self.inner.rejections.refused_region.peer(Instant::now())
    }

    /// Like [`region_refused_at`](Self::region_refused_at), but until a node of another region has connected.
    pub fn region_never_admitted_at(&self) -> Option<SocketAddr> {
        let has_met = self.inner.has_met_other_region.load(Ordering::Relaxed);
        self.inner.rejections.refused_region.latest().filter(|_| !has_met)
    }

    /// A region that this node has refused in the last few seconds.
    pub fn unlisted_region(&self) -> Option<RegionName> {
        self.inner.rejections.unlisted_region.peer(Instant::now())
    }

    /// A peer that was kept out in the last few seconds, because it uses a second store of its region.
    pub fn peer_on_second_store(&self) -> Option<NodeId> {
        self.inner.rejections.second_store.peer(Instant::now())
    }

    /// Whether this node was kept out in the last few seconds for that reason.
    pub fn is_on_second_store(&self) -> bool {
        self.inner.rejections.own_second_store.peer(Instant::now()).is_some()
    }

    /// Returns a snapshot of the transport's counters.
    pub fn stats(&self) -> TransportStats {
        let TransportInner { counters, registry, received, .. } = &*self.inner;
        counters.snapshot(registry.queued_bytes(), received.bytes() as u64)
    }

    /// Sends a membership message to a node; never waits. If that is an unconnected node of another
    /// region, any connected node of its region gets the message, since gossip spreads from node to node.
    pub fn send_membership(&self, to: &NodeId, message: Bytes) -> Result<(), SendError> {
        let TransportInner { registry, incarnation, .. } = &*self.inner;
        let is_far = to.region != incarnation.id.region;
        let link =
            registry.of_node(to).or_else(|| registry.of_region(&to.region).filter(|_| is_far));
        let result =
            link.ok_or(SendError::NotConnected).and_then(|link| link.send_membership(message));
        if result.is_err() {
            self.inner.counters.dropped_membership.add(1);
        }
        result
    }

    /// Reports that a peer sent a malformed membership message.
    pub async fn report_unreadable(&self, peer: Incarnation) {
        self.inner.report_unreadable(peer).await;
    }

    /// Subscribes to membership messages, replacing any previous subscriber.
    pub fn membership_messages(&self) -> Inbox<GossipMessage> {
        let (sender, receiver) = received::inbox(MAX_MEMBERSHIP);
        *self.inner.membership.lock() = Some(sender);
        receiver
    }

    /// Closes all connections, so that peers see `Disconnected` at once. Takes at most half a second.
    pub async fn close(&self) {
        self.inner.kept.lock().close();
        self.inner.endpoint.close(CODE_GOODBYE.into(), GOODBYE);
        // Peers that miss the close will hit their idle timeout.
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.inner.endpoint.wait_idle()).await;
    }
}

impl TransportInner {
    /// Returns the connection to an incarnation, if it may carry usage.
    fn usable_link(&self, to: &Incarnation) -> Option<Arc<PeerConnection>> {
        self.registry.for_incarnation(to).filter(|link| self.may_use(link))
    }

    /// Returns a working connection to the remote region in which this address is advertised, if any.
    fn link_to_region_of(&self, address: SocketAddr) -> Option<Arc<PeerConnection>> {
        let region = self.regions.lock().get(&address).cloned()?;
        self.registry.of_region(&region)
    }

    /// Counts and logs a failed attempt to connect.
    fn record_failure(&self, peer: SocketAddr, failure: &ConnectError) {
        if let ConnectError::Rejected { reason, .. } = failure {
            self.counters.reject(*reason);
        }
        self.rejections.record(canonical(peer), failure, Instant::now());
        self.failures.log(canonical(peer), failure);
    }

    /// Emits an event; waits while the queue is full. Without a reader it is dropped.
    async fn emit(&self, event: TransportEvent) {
        self.events.send(event, None).await;
    }

    /// Counts and reports a malformed message.
    async fn report_unreadable(&self, peer: Incarnation) {
        self.counters.dropped_malformed.add(1);
        self.emit(TransportEvent::Unreadable(peer)).await;
    }

    /// Delivers a membership message if there is capacity. It is copied because a slice would pin its whole datagram in
    /// memory.
    fn deliver_membership(&self, link: &PeerConnection, message: &[u8]) {
        let taken = self.membership.lock().as_ref().is_some_and(|sender| {
            self.received.membership(message.len()).is_some_and(|held| {
                let from = link.incarnation.clone();
                let bytes = Bytes::copy_from_slice(message);
                sender.try_send(GossipMessage { from, bytes }, Some(held))
            })
        });
        if !taken {
            self.counters.dropped_membership.add(1);
        }
    }
}

/// Checks certificates (PEM, as in [`TransportSettings`]) as [`Transport::start`] does.
pub fn check_credentials(
    identity: &NodeId,
    ca_pem: &[u8],
    cert_pem: &[u8],
    key_pem: &[u8],
) -> Result<(), TransportError> {
    Credentials::new(identity, ca_pem, cert_pem, key_pem).map(drop)
}

/// Decodes a hello without its length prefix.
#[cfg(any(test, feature = "fuzzing"))]
pub fn unpacked_hello(bytes: &[u8]) -> Option<tidegate_core::Hello> {
    hello::unpacked(bytes).ok()
}

fn transport_config() -> TransportConfig {
    let mut congestion = quinn::congestion::CubicConfig::default();
    congestion.initial_window(INITIAL_CONGESTION_WINDOW);

    let mut config = TransportConfig::default();
    config
        .keep_alive_interval(Some(KEEP_ALIVE))
        .max_idle_timeout(Some(
            IdleTimeout::try_from(IDLE_TIMEOUT).expect("seconds fit into QUIC's integers"),
        ))
        .initial_rtt(INITIAL_RTT)
        .max_concurrent_uni_streams(MAX_STREAMS.into())
        // One more, for the hello.
        .max_concurrent_bidi_streams(VarInt::from_u32(request::MAX_REQUESTS + 1))
        .receive_window(RECEIVE_WINDOW.into())
        .stream_receive_window(STREAM_WINDOW.into())
        .send_window(SEND_WINDOW)
        .congestion_controller_factory(Arc::new(congestion))
        .datagram_receive_buffer_size(Some(DATAGRAM_BUFFER))
        .datagram_send_buffer_size(DATAGRAM_BUFFER);
    config
}
