//! A limiter's connections to other nodes, and what gossip says about them.

use tidegate_cluster::{
    membership::{Member, Membership, NodeMetadata},
    transport::Transport,
};
use tidegate_system::certs::Validity;

use crate::error::TaskError;

/// The transport and the membership; none without a cluster.
pub struct ClusterNetwork(pub(crate) Option<(Transport, Membership)>);

impl ClusterNetwork {
    /// The connections to other nodes; `None` without a cluster.
    pub fn transport(&self) -> Option<&Transport> {
        self.0.as_ref().map(|(transport, _)| transport)
    }

    /// The gossip about members; `None` without a cluster.
    pub(crate) fn membership(&self) -> Option<&Membership> {
        self.0.as_ref().map(|(_, membership)| membership)
    }

    /// The known nodes of all regions, this one included.
    pub fn members(&self) -> Vec<Member> {
        self.membership().map(Membership::members).unwrap_or_default()
    }

    /// Waits until the transport accepts no more peers, and returns why; never completes without a cluster.
    ///
    /// A node that continued would exceed its limits more and more.
    pub(crate) async fn transport_down(&self) -> TaskError {
        match &self.0 {
            Some((transport, _)) => TaskError::TransportDown(transport.ended().await),
            None => std::future::pending().await,
        }
    }

    /// Puts certificates in force, and returns whether they are new. Fails if something is wrong with them.
    pub(crate) fn replace_credentials(
        &self,
        ca: &[u8],
        cert: &[u8],
        key: &[u8],
    ) -> Result<bool, tidegate_cluster::transport::TransportError> {
        let Some((transport, _)) = &self.0 else { return Ok(false) };
        transport.replace_credentials(ca, cert, key)
    }

    /// When this node's certificate is valid, where it has one.
    pub(crate) fn validity(&self) -> Option<Validity> {
        self.transport().map(Transport::validity)
    }

    /// Changes what this node announces of its settings.
    pub fn announce(&self, change: impl FnOnce(&mut NodeMetadata)) {
        if let Some((_, membership)) = &self.0 {
            membership.announce(change);
        }
    }
}
