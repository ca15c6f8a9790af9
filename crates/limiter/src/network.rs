//! A limiter's connections to other nodes, and what gossip says about them.

use std::net::SocketAddr;

use tidegate_cluster::{
    membership::{Member, Membership, NodeFacts},
    transport::{ConnectionInfo, Transport, TransportStats},
};
use tidegate_core::PeerStatus;
use tidegate_system::certs::Validity;
use tokio::sync::watch;

/// Why this node cannot receive from peers any more.
#[derive(Debug, thiserror::Error)]
#[error(
    "this node cannot receive from peers, because the transport of `cluster.listen` failed ({0}): restart the node"
)]
pub(crate) struct TransportDown(pub(crate) String);

/// The transport and the membership; none without a cluster.
pub struct ClusterNetwork(pub(crate) Option<(Transport, Membership)>);

impl ClusterNetwork {
    /// The connections to other nodes; `None` without a cluster.
    pub fn transport(&self) -> Option<&Transport> {
        self.0.as_ref().map(|(transport, _)| transport)
    }

    /// Whether the node is part of a cluster.
    pub(crate) const fn is_clustered(&self) -> bool {
        self.0.is_some()
    }

    /// The address that peers dial.
    pub(crate) fn advertised(&self) -> Option<SocketAddr> {
        self.transport().map(Transport::advertised)
    }

    /// Whether the peer at `seed` has sent a reading of its clock.
    pub(crate) fn has_answered(&self, seed: SocketAddr, peers: &[PeerStatus]) -> bool {
        let session = self.transport().and_then(|transport| transport.peer_at(seed));
        session.is_some_and(|session| peers.iter().any(|p| p.answered && p.session == session))
    }

    pub(crate) fn connections(&self) -> Vec<ConnectionInfo> {
        self.transport().map(Transport::connections).unwrap_or_default()
    }

    /// The known nodes of all regions, this one included.
    pub fn members(&self) -> Vec<Member> {
        self.0.as_ref().map(|(_, membership)| membership.members()).unwrap_or_default()
    }

    /// The members whenever they change; `None` without a cluster.
    pub(crate) fn watch_members(&self) -> Option<watch::Receiver<Vec<Member>>> {
        self.0.as_ref().map(|(_, membership)| membership.watch())
    }

    /// The memory of gossip about members, in bytes.
    pub(crate) fn gossip_bytes(&self) -> u64 {
        self.0.as_ref().map(|(_, membership)| membership.memory_bytes()).unwrap_or_default()
    }

    /// A peer that refuses this node, since it is connected with another process of the same name.
    pub(crate) fn refused_as_duplicate(&self) -> Option<SocketAddr> {
        self.transport().and_then(Transport::refused_as_duplicate)
    }

    /// A node that is not connected, since it has another secret.
    pub(crate) fn other_secret_at(&self) -> Option<SocketAddr> {
        self.transport().and_then(Transport::other_secret_at)
    }

    pub(crate) fn stats(&self) -> TransportStats {
        self.transport().map(Transport::stats).unwrap_or_default()
    }

    /// Waits until the transport accepts no more peers, and returns why; never completes without a cluster.
    ///
    /// A node that continued would exceed its limits more and more.
    pub(crate) async fn transport_down(&self) -> TransportDown {
        match &self.0 {
            Some((transport, _)) => TransportDown(transport.ended().await),
            None => std::future::pending().await,
        }
    }

    /// Puts certificates in force, and returns whether they are new. Fails if something is wrong with them.
    pub(crate) fn replace_credentials(
        &self,
        ca: &[u8],
        cert: &[u8],
        key: &[u8],
    ) -> Result<bool, String> {
        let Some((transport, _)) = &self.0 else { return Ok(false) };
        transport.replace_credentials(ca, cert, key).map_err(|error| error.to_string())
    }

    /// When this node's certificate is valid, where it has one.
    pub(crate) fn validity(&self) -> Option<Validity> {
        self.transport().map(Transport::validity)
    }

    /// Changes what this node announces of its settings.
    pub fn announce(&self, change: impl FnOnce(&mut NodeFacts)) {
        if let Some((_, membership)) = &self.0 {
            membership.announce(change);
        }
    }
}
