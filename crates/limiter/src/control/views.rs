//! The status of a node, field for field as in its JSON.

use std::collections::BTreeMap;

use bincode::{Decode, Encode};
use serde::Serialize;

/// The state of a connection, from best to worst. `half_open` means silent for 3 s, and `indirect` means reachable
/// only through other nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum ConnectionState {
    /// Frames go both ways.
    Connected,
    /// A connection is open, but nothing has been received for a while.
    HalfOpen,
    /// A live node of another region has no connection with this one, but its region is connected. Not for regions.
    Indirect,
    /// There is no connection.
    Missing,
}

/// `/readyz`: whether checks should be sent here.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Readiness {
    /// Whether checks should be sent to this node.
    pub ready: bool,
    /// `ok`, `unreachable`, `partial` (some Redis Cluster servers are unreachable) or `open` (the circuit breaker is
    /// open). The last two leave the node ready.
    pub store: String,
    /// `running` while a starting node waits for its seeds, then `done`.
    pub sync: String,
    /// The other regions. They never make a node unready.
    pub peers: BTreeMap<String, ConnectionState>,
    /// Human-readable problems. A ready node can have some too.
    pub reasons: Vec<String>,
}

/// Something that is wrong with a node, or that it has detected in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Encode, Decode)]
pub struct NodeProblem {
    /// What it is about.
    pub kind: ProblemKind,
    /// What is wrong and how to fix it, as in the `reasons` of `/readyz`.
    pub text: String,
}

/// The category of a problem. More severe ones sort first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Encode, Decode)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum ProblemKind {
    /// The store, or a part of it, does not answer.
    Store,
    /// The secret or the store of another node does not fit this node's.
    Mismatch,
    /// Another process runs under this node's name.
    DuplicateName,
    /// The node's certificate has expired.
    Certificate,
    /// No node of a region responds to the fleet status query.
    UnreachableRegion,
    /// No counts arrive from another region, or it acknowledges none.
    SilentRegion,
    /// `strict` limits are suspended until an operator corrects a clock or the list of regions.
    LimitsClosed,
    /// A node does not respond to the fleet status query, and did not shut down cleanly.
    UnreachableNode,
    /// A peer is in quarantine.
    Quarantine,
    /// The last reload of a file was rejected.
    RejectedFile,
    /// The source of policies does not answer or has wrong rows, or their cache cannot be written.
    PolicySource,
    /// The source has policies whose canary was rolled back.
    RolledBack,
    /// Deliveries of webhooks wait, have failed, or may be lost.
    Webhooks,
    /// Events of `notify` thresholds do not reach their receiver.
    Events,
    /// Another node has different policies in force.
    PolicyDrift,
    /// `strict` limits are paused while the store recovers lost counts. This ends without intervention.
    Recovering,
    /// The node is starting.
    Starting,
    /// The node is stopping.
    Stopping,
}

/// `/v1/cluster`: the cluster as this node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = Cluster))]
pub struct ClusterView {
    /// The region's name.
    pub region: String,
    /// The node's name.
    pub node: String,
    /// Identifies this run of the node.
    pub boot: u64,
    /// The node's release.
    pub version: String,
    /// The hash of its policies.
    pub policy_hash: String,
    /// Whether all live nodes have the same policies.
    pub agree: bool,
    /// The other nodes of its region.
    pub nodes: Vec<NodeView>,
    /// The other regions.
    pub regions: Vec<RemoteRegionView>,
}

/// Another region, as this node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = ClusterRegion))]
pub struct RemoteRegionView {
    /// The region's name.
    pub region: String,
    /// The best of its nodes' states.
    pub state: ConnectionState,
    /// The age of its counts on this node, or null if none have arrived.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub staleness_ms: Option<u64>,
    /// The latest round-trip time.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub rtt_ms: Option<u64>,
    /// How far its clock is ahead of this node's.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub clock_offset_ms: Option<i64>,
    /// Its nodes.
    pub nodes: Vec<NodeView>,
}

/// A peer, as this node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = ClusterNode))]
pub struct NodeView {
    /// The node's name.
    pub node: String,
    /// Where it listens for its peers.
    pub address: String,
    /// `half_open` means silent for 3 s, and `indirect` means reachable only through other nodes.
    pub state: ConnectionState,
    /// The hash of its policies, or null until it has announced one.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub policy_hash: Option<String>,
}
