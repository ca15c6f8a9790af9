//! Transports on loopback sockets, with real certificates.

mod faults;
mod floods;
mod peers;
mod rejections;
mod rotation;

use std::{
    collections::BTreeMap,
    net::{SocketAddr, UdpSocket},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use rand::{SeedableRng, rngs::Xoshiro256PlusPlus};
use tidegate_core::ids::{Boot, Incarnation, NodeId, RegionName, Secret};
use tidegate_system::certs::CertificateAuthority;

use super::{BorderSource, Inbox, StoreState, Transport, TransportEvent, TransportSettings};
use crate::faults::FaultInjector;

/// Far longer than anything here takes, also on a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

/// Asserts that at least one trial takes less than `limit`. A busy machine slows some trials, but a timer bug slows
/// them all.
pub(crate) async fn assert_fastest_below(
    limit: Duration,
    mut trial: impl AsyncFnMut() -> Duration,
) {
    let mut times = Vec::new();
    while times.last().is_none_or(|took| *took >= limit) {
        assert!(times.len() < 6, "none of {times:?} is below {limit:?}");
        times.push(trial().await);
    }
}

/// The secret of all transports, unless a test sets another.
const SECRET: Secret = Secret([1; 16]);

/// Admits every region, and has no store.
struct OpenBorder;

impl BorderSource for OpenBorder {
    fn admits(&self, _: &RegionName) -> bool {
        true
    }

    fn store(&self) -> StoreState {
        StoreState::Unavailable
    }
}

/// A transport and its events.
pub(crate) struct TransportNode {
    pub(crate) transport: Transport,
    pub(crate) events: Inbox<TransportEvent>,
}

pub(crate) fn id(region: &str) -> NodeId {
    NodeId::new(region, &format!("{region}-0")).unwrap()
}

pub(crate) fn free_socket() -> UdpSocket {
    UdpSocket::bind("127.0.0.1:0").unwrap()
}

/// A table of faults without baseline.
pub(crate) fn no_faults(region: &str) -> Arc<FaultInjector> {
    let rng = Box::new(Xoshiro256PlusPlus::seed_from_u64(1));
    Arc::new(FaultInjector::new(id(region).region, BTreeMap::new(), rng))
}

pub(crate) fn config(ca: &CertificateAuthority, region: &str, boot: u64) -> TransportSettings {
    let identity = id(region);
    let cert = ca.sign(&identity).unwrap();
    let socket = free_socket();
    TransportSettings {
        advertise: socket.local_addr().unwrap(),
        identity,
        boot: Boot(boot),
        hash_key: SECRET,
        secrets: vec![SECRET],
        border: Arc::new(OpenBorder),
        socket,
        ca_pem: ca.cert_pem().into(),
        cert_pem: cert.cert_pem.into(),
        key_pem: cert.key_pem.into(),
        faults: None,
    }
}

impl TransportNode {
    pub(crate) fn start(config: TransportSettings) -> Self {
        let (transport, events) = Transport::start(config).unwrap();
        Self { transport, events }
    }

    pub(crate) fn incarnation(&self) -> Incarnation {
        self.transport.inner.incarnation.clone()
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.transport.inner.local
    }

    pub(crate) fn keep(&self, others: &[&TransportNode]) {
        self.transport.keep_dialled(others.iter().map(|node| node.address()));
    }

    pub(crate) async fn next(&mut self) -> TransportEvent {
        let event = tokio::time::timeout(TIMEOUT, self.events.recv()).await;
        event.expect("an event in time").expect("a transport that still runs")
    }

    /// Returns the next frame. Panics on a connect or disconnect event.
    async fn next_frame(&mut self) -> Bytes {
        loop {
            match self.next().await {
                TransportEvent::Frame { bytes, .. } => return bytes,
                TransportEvent::Unreadable(_) => {}
                other => panic!("{other:?} instead of a frame"),
            }
        }
    }

    async fn send(&self, to: &TransportNode, text: &str) {
        self.transport.send(&to.incarnation(), Bytes::from(text.to_owned())).unwrap();
    }

    fn rejected(&self, reason: &str) -> u64 {
        let stats = self.transport.stats();
        stats.rejected.iter().find(|(name, _)| *name == reason).expect("a known reason").1
    }
}

/// Both dial each other; returns when both are connected.
async fn connect(a: &mut TransportNode, b: &mut TransportNode) {
    a.keep(&[b]);
    b.keep(&[a]);
    assert_eq!(a.next().await, TransportEvent::Connected(b.incarnation()));
    assert_eq!(b.next().await, TransportEvent::Connected(a.incarnation()));
}

/// Connects a node in `eu`, which injects `faults`, with one in `us`.
async fn connected_pair(
    ca: &CertificateAuthority,
    faults: Option<Arc<FaultInjector>>,
) -> (TransportNode, TransportNode) {
    let mut eu = TransportNode::start(TransportSettings { faults, ..config(ca, "eu", 1) });
    let mut us = TransportNode::start(config(ca, "us", 1));
    connect(&mut eu, &mut us).await;
    (eu, us)
}
