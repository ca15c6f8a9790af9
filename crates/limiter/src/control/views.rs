//! Node status types, as serialized to JSON.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::telemetry::NodeProblem;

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
    /// The node is live but reachable only through other nodes in its region. Never applies to a region.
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
    /// The texts of the `problems` that are not warnings. A ready node can have some too.
    pub reasons: Vec<String>,
    /// The node's problems, most severe first.
    pub problems: Vec<NodeProblem>,
}

/// `/v1/cluster`: the cluster as this node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = Cluster))]
pub struct ClusterView {
    /// The region's name.
    pub region: String,
    /// The node's name.
    pub node: String,
    /// The boot number, which changes with each restart.
    pub boot: u64,
    /// The node's release.
    pub version: String,
    /// The hash of the node's policies.
    pub policy_hash: String,
    /// Whether all live nodes have the same policies.
    pub agree: bool,
    /// The other nodes in the local region.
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
    /// The best connection state among the region's nodes.
    pub state: ConnectionState,
    /// The age of the latest usage received from the region, or null if none has arrived.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub staleness_ms: Option<u64>,
    /// The latest round-trip time.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub rtt_ms: Option<u64>,
    /// How far its clock is ahead of this node's.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub clock_offset_ms: Option<i64>,
    /// The region's nodes.
    pub nodes: Vec<NodeView>,
}

/// A peer, as this node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = ClusterNode))]
pub struct NodeView {
    /// The node's name.
    pub node: String,
    /// The node's cluster address.
    pub address: String,
    /// `half_open` means silent for 3 s, and `indirect` means reachable only through other nodes.
    pub state: ConnectionState,
    /// The hash of its policies, or null until it has announced one.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub policy_hash: Option<String>,
}
