//! A limiter's cluster transport and membership.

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

    /// Returns the gossip membership, or `None` without a cluster.
    pub(crate) fn membership(&self) -> Option<&Membership> {
        self.0.as_ref().map(|(_, membership)| membership)
    }

    /// The known nodes of all regions, this one included.
    pub fn members(&self) -> Vec<Member> {
        self.membership().map(Membership::members).unwrap_or_default()
    }

    /// Waits until the transport stops accepting peers, and returns the cause. Never completes without a cluster.
    ///
    /// This is fatal, because an isolated node would increasingly over-admit.
    pub(crate) async fn transport_down(&self) -> TaskError {
        match &self.0 {
            Some((transport, _)) => TaskError::TransportDown(transport.ended().await),
            None => std::future::pending().await,
        }
    }

    /// Returns the validity period of this node's certificate, if any.
    pub(crate) fn validity(&self) -> Option<Validity> {
        self.transport().map(Transport::validity)
    }

    /// Updates the metadata that this node announces.
    pub fn announce(&self, change: impl FnOnce(&mut NodeMetadata)) {
        if let Some((_, membership)) = &self.0 {
            membership.announce(change);
        }
    }
}
