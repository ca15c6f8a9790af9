//! Combines gossip and replication state into this node's view of the cluster.

use std::collections::BTreeMap;

use tidegate_cluster::{membership::Member, transport::Transport};
use tidegate_core::{PeerStatus, ids, time::Micros};

use super::{ClusterView, ConnectionState, LimiterControl, NodeView, RemoteRegionView};
use crate::background::policy_drift;

/// Silence after which a connection counts as half-open. Peers send every second.
const MAX_SILENCE: Micros = Micros::from_secs(3);

/// The combined membership and replication state of a node in another region.
struct RemoteNode {
    id: ids::NodeId,
    member: Option<Member>,
    peer: Option<PeerStatus>,
}

impl RemoteNode {
    fn state(&self) -> ConnectionState {
        match &self.peer {
            Some(peer) if peer.connected => match peer.staleness {
                Some(staleness) if staleness < MAX_SILENCE => ConnectionState::Connected,
                _ => ConnectionState::HalfOpen,
            },
            _ => ConnectionState::Missing,
        }
    }

    /// Builds the operator view. `addresses` covers connected nodes, and `is_relayed` is true if this node's counts can
    /// arrive via one of its siblings.
    fn view(&self, addresses: &BTreeMap<String, String>, is_relayed: bool) -> NodeView {
        let member = self.member.as_ref();
        let is_indirect = is_relayed && member.is_some_and(|member| member.live);
        NodeView {
            node: self.id.node.to_string(),
            address: member.map_or_else(
                || addresses.get(&self.id.to_string()).cloned().unwrap_or_default(),
                |member| member.address.to_string(),
            ),
            state: match self.state() {
                ConnectionState::Missing if is_indirect => ConnectionState::Indirect,
                state => state,
            },
            policy_hash: member
                .map(|member| member.metadata.policy_hash.clone())
                .filter(|hash| !hash.is_empty()),
        }
    }
}

impl LimiterControl {
    /// The regions that share `strict` limits now; none without `cluster.regions`.
    pub(crate) fn present_regions(&self) -> Vec<ids::RegionName> {
        self.limiter.engine().weights().regions().present_names().cloned().collect()
    }

    /// Whether each other region is connected to this node, or to a sibling that relays its changes.
    #[doc(hidden)]
    pub fn region_states(&self) -> BTreeMap<String, ConnectionState> {
        let (engine, now) = (self.limiter.engine(), self.limiter.clock().now());
        let mut states = BTreeMap::new();
        for (region, nodes) in self.remote_nodes() {
            let best = nodes.iter().map(RemoteNode::state).min();
            states.insert(region, best.unwrap_or(ConnectionState::Missing));
        }
        states.remove(engine.incarnation().id.region.as_str());
        // Siblings share a store, so one link serves the whole region.
        let relayed = engine.other_regions(now).into_iter().filter(|region| region.is_relayed);
        states.extend(relayed.map(|region| (region.name.to_string(), ConnectionState::Connected)));
        states
    }

    /// Nodes other than this one, by region. A configured region may have none.
    fn remote_nodes(&self) -> BTreeMap<String, Vec<RemoteNode>> {
        let own = &self.limiter.engine().incarnation().id;
        let mut known: BTreeMap<_, RemoteNode> = BTreeMap::new();
        for member in self.network.members() {
            let id = member.id.clone();
            known.insert(id.clone(), RemoteNode { id, member: Some(member), peer: None });
        }
        for peer in self.limiter.engine().peers(self.limiter.clock().now()) {
            let id = peer.incarnation.id.clone();
            let entry = known.entry(id.clone());
            entry.or_insert(RemoteNode { id, member: None, peer: None }).peer = Some(peer);
        }
        let configured = self.present_regions();
        let mut regions: BTreeMap<_, _> =
            configured.iter().map(|region| (region.to_string(), Vec::new())).collect();
        for node in known.into_values().filter(|node| node.id != *own) {
            regions.entry(node.id.region.to_string()).or_default().push(node);
        }
        regions
    }

    fn region(
        name: String,
        state: ConnectionState,
        nodes: &[RemoteNode],
        addresses: &BTreeMap<String, String>,
    ) -> RemoteRegionView {
        let peers = || nodes.iter().filter_map(|node| node.peer.as_ref());
        let connected = || peers().filter(|peer| peer.connected);
        let stalest = connected().map(|peer| peer.staleness).max();
        let freshest = || peers().filter_map(|peer| peer.staleness).min();
        let nearest =
            connected().min_by_key(|peer| peer.round_trip.map_or(u64::MAX, |trip| trip.0));
        let is_connected = state == ConnectionState::Connected;
        RemoteRegionView {
            region: name,
            state,
            staleness_ms: stalest.unwrap_or_else(freshest).map(Micros::as_millis_ceil),
            rtt_ms: nearest.and_then(|peer| peer.round_trip).map(Micros::as_millis),
            clock_offset_ms: nearest.and_then(|peer| peer.clock_offset).map(|us| us / 1_000),
            nodes: nodes.iter().map(|node| node.view(addresses, is_connected)).collect(),
        }
    }

    /// The cluster as this limiter sees it.
    #[doc(hidden)]
    pub fn cluster(&self) -> ClusterView {
        let incarnation = self.limiter.engine().incarnation();
        let policy_hash = self.limiter.policies().hash.to_string();
        let connections = self.network.transport().into_iter().flat_map(Transport::connections);
        let addresses =
            connections.map(|one| (one.incarnation.id.to_string(), one.address.to_string()));
        let addresses: BTreeMap<_, _> = addresses.collect();
        let own = incarnation.id.region.to_string();
        let mut regions = self.remote_nodes();
        let siblings = regions.remove(&own).unwrap_or_default();
        let others = self.region_states().into_iter().map(|(region, state)| {
            let nodes = regions.remove(&region).unwrap_or_default();
            Self::region(region, state, &nodes, &addresses)
        });
        ClusterView {
            region: own,
            node: incarnation.id.node.to_string(),
            boot: incarnation.boot.0,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            agree: policy_drift::current(&self.limiter, &self.network).is_empty(),
            nodes: siblings.iter().map(|node| node.view(&addresses, false)).collect(),
            regions: others.collect(),
            policy_hash,
        }
    }
}
