//! Allowed and denied request counts for every node, by policy.

use std::{cmp::Reverse, sync::Arc, time::Duration};

use bincode::{Decode, Encode};
use serde::Serialize;
use tidegate_core::time::{Micros, MonoTime};
use tokio::sync::Mutex;

use super::round::ROUND_TIMEOUT;
use crate::{
    peers::{EveryNode, NodeResponses, Peers, Query},
    service::Limiter,
    telemetry::{LimitTraffic, RequestCounts},
};

/// Maximum policies reported per node. The busiest are kept.
const MAX_POLICIES: usize = 100;
/// Timeout for each sibling's response.
const SIBLING_TIMEOUT: Duration = Duration::from_millis(400);
/// The endpoint is unauthenticated, so cache results to keep a flood of requests from fanning out to every node.
const CACHE_TTL: Micros = Micros::from_millis(500);

/// Request counts for the whole cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ClusterTraffic {
    /// The regions that responded.
    pub regions: Vec<RegionTraffic>,
    /// The regions that did not respond.
    pub missing_regions: Vec<String>,
}

/// Request counts for one region.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Encode, Decode)]
pub struct RegionTraffic {
    /// The region's name.
    pub region: String,
    /// The nodes that responded.
    pub nodes: Vec<NodeTraffic>,
}

/// A node's cumulative request counts since startup. Compare two samples to get a rate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Encode, Decode)]
pub struct NodeTraffic {
    /// The node's name.
    pub node: String,
    /// The boot number, which changes with each restart.
    pub boot: u64,
    /// The sample time in milliseconds, on the node's monotonic clock.
    pub at_ms: u64,
    /// All requests, including those that matched no policy.
    pub requests: RequestCounts,
    /// Up to 100 policies, the busiest first.
    pub policies: Vec<PolicyTraffic>,
}

/// Request counts for one policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Encode, Decode)]
pub struct PolicyTraffic {
    /// The policy's name.
    pub name: String,
    /// Whether it is in shadow mode.
    pub shadow: bool,
    /// Totals for the policy.
    pub requests: RequestCounts,
    /// Counts for each limit.
    pub limits: Vec<LimitTraffic>,
}

/// A node's request counts.
#[derive(Encode, Decode)]
pub(crate) struct TrafficQuery;

impl Query for TrafficQuery {
    const NAME: &str = "traffic";
    type Response = NodeTraffic;
}

/// Collects all nodes' request counts.
pub struct Traffic {
    pub(crate) limiter: Limiter,
    pub(crate) peers: Peers,
    /// The last sample, and when it was collected.
    pub(crate) last: Mutex<Option<(MonoTime, Arc<ClusterTraffic>)>>,
}

impl Traffic {
    /// Returns request counts for all nodes, cached for up to 500 ms. Contains no caller data.
    pub async fn sample(&self) -> Arc<ClusterTraffic> {
        let (mut last, clock) = (self.last.lock().await, self.limiter.clock());
        if let Some((_, traffic)) =
            last.as_ref().filter(|(at, _)| clock.now().since(*at) < CACHE_TTL)
        {
            return Arc::clone(traffic);
        }
        let query = EveryNode { query: TrafficQuery, within: SIBLING_TIMEOUT };
        let responses = self.peers.gather(&self.peers.regions(), &query, ROUND_TIMEOUT).await;
        let missing_regions = responses.missing_regions();
        let of_region = |(region, nodes): (String, NodeResponses<NodeTraffic>)| {
            let mut nodes: Vec<_> = nodes.successes().collect();
            nodes.sort_by(|one, other| one.node.cmp(&other.node));
            RegionTraffic { region, nodes }
        };
        let regions = responses.responded.into_iter().map(of_region).collect();
        Arc::clone(
            &last.insert((clock.now(), Arc::new(ClusterTraffic { regions, missing_regions }))).1,
        )
    }

    pub(crate) fn node_traffic(&self) -> NodeTraffic {
        let limiter = &self.limiter;
        let active = self.limiter.policies();
        let metrics = limiter.metrics();
        let incarnation = limiter.engine().incarnation();
        let mut policies: Vec<_> =
            active.with_domains().map(|policy| (policy, metrics.requests_of(policy))).collect();
        // During a canary, a policy's two versions are adjacent and share their counts.
        policies.dedup_by(|(new, _), (old, _)| new.is_in_canary() && new.id == old.id);
        policies.sort_by_key(|(_, requests)| Reverse(requests.allowed + requests.denied));
        let busiest = policies.iter().take(MAX_POLICIES).map(|(policy, requests)| PolicyTraffic {
            name: policy.name.to_string(),
            shadow: policy.shadow,
            requests: *requests,
            limits: metrics.limits_of(policy),
        });
        NodeTraffic {
            node: incarnation.id.node.to_string(),
            boot: incarnation.boot.0,
            at_ms: limiter.clock().now().0 / 1_000,
            requests: metrics.all_requests(),
            policies: busiest.collect(),
        }
    }
}
