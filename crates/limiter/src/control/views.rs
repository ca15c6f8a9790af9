//! The status of a node, field for field as in its JSON.

use std::collections::BTreeMap;

use bincode::{Decode, Encode};
use serde::Serialize;

/// The state of a connection, or of a region's best connection. Better states sort first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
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
pub struct Readiness {
    /// The answer; decides between 200 and 503.
    pub ready: bool,
    /// `ok`, or what is wrong with the store.
    pub store: String,
    /// `running` while a starting node waits for the clocks of its seeds, and then `done`.
    pub sync: String,
    /// The other regions.
    pub peers: BTreeMap<String, ConnectionState>,
    /// The reasons, for operators; some do not make the node unready.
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
pub struct ClusterView {
    /// Its own region.
    pub region: String,
    /// Its own name.
    pub node: String,
    /// The boot number of this run.
    pub boot: u64,
    /// The version of the program.
    pub version: String,
    /// The hash of its policies.
    pub policy_hash: String,
    /// Whether all nodes that it knows have the same policies.
    pub agree: bool,
    /// The other nodes of its region.
    pub nodes: Vec<NodeView>,
    /// The other regions.
    pub regions: Vec<RemoteRegionView>,
}

/// Another region, as this node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct RemoteRegionView {
    /// Its name.
    pub region: String,
    /// The best of its nodes' states.
    pub state: ConnectionState,
    /// How old this node's view of its counts is; `None` if none were ever received.
    pub staleness_ms: Option<u64>,
    /// The last round trip measured.
    pub rtt_ms: Option<u64>,
    /// How far its clock is ahead of this node's.
    pub clock_offset_ms: Option<i64>,
    /// Its nodes.
    pub nodes: Vec<NodeView>,
}

/// A node of another region, as this node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct NodeView {
    /// Its name.
    pub node: String,
    /// Where it listens for its peers.
    pub address: String,
    /// The state of the connection to it.
    pub state: ConnectionState,
    /// The hash of its policies; `None` until it has announced one.
    pub policy_hash: Option<String>,
}
