//! The requests that each node of the cluster has admitted and refused, by policy.

use std::{cmp::Reverse, sync::Arc, time::Duration};

use bincode::{Decode, Encode};
use futures_util::future::join_all;
use serde::Serialize;
use tidegate_core::time::Micros;
use tokio::time::timeout;

use super::{
    ClusterQueries,
    caller::MAX_ROUND,
    regions::{RegionQuery, RegionResponses, read},
};
use crate::telemetry::{LimitTraffic, RequestCounts};

/// The most policies of one node: those with the most requests.
const MAX_POLICIES: usize = 100;
/// How long a sibling may take.
const MAX_SIBLING: Duration = Duration::from_millis(400);
/// How long an answer is repeated. It needs no token, so many requests must not reach all nodes.
const CACHE_TTL: Micros = Micros::from_millis(500);

/// The requests of all nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ClusterTraffic {
    /// The regions that have answered.
    pub regions: Vec<RegionTraffic>,
    /// The others.
    pub missing_regions: Vec<String>,
}

/// The requests of one region.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Encode, Decode)]
pub struct RegionTraffic {
    /// Its name.
    pub region: String,
    /// The nodes that have answered.
    pub nodes: Vec<NodeTraffic>,
}

/// The requests of one node since its start. Two of these give a rate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Encode, Decode)]
pub struct NodeTraffic {
    /// Its name.
    pub node: String,
    /// The boot number of its run.
    pub boot: u64,
    /// When it has read its counters, in milliseconds of its own clock.
    pub at_ms: u64,
    /// All its requests, also those without a policy.
    pub requests: RequestCounts,
    /// Up to 100 policies, the busiest first.
    pub policies: Vec<PolicyTraffic>,
}

/// The requests of one policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Encode, Decode)]
pub struct PolicyTraffic {
    /// Its name.
    pub name: String,
    /// Whether it is in shadow mode.
    pub shadow: bool,
    /// Its requests.
    pub requests: RequestCounts,
    /// Those of each limit.
    pub limits: Vec<LimitTraffic>,
}

impl ClusterQueries {
    /// The requests of all nodes, at most half a second old. They name no caller.
    pub async fn traffic(&self) -> Arc<ClusterTraffic> {
        let (mut last, clock) = (self.traffic.lock().await, self.limiter().clock());
        if let Some((_, traffic)) =
            last.as_ref().filter(|(at, _)| clock.now().since(*at) < CACHE_TTL)
        {
            return Arc::clone(traffic);
        }
        let responses: RegionResponses<RegionTraffic> =
            self.gather(&self.regions(), &RegionQuery::Traffic, MAX_ROUND).await;
        let missing_regions = responses.missing_regions();
        let regions = responses.answered.into_iter().map(|(_, traffic)| traffic).collect();
        Arc::clone(
            &last.insert((clock.now(), Arc::new(ClusterTraffic { regions, missing_regions }))).1,
        )
    }

    /// The requests of this node and of its siblings.
    pub(super) async fn local_traffic(&self) -> RegionTraffic {
        let region = self.own_region();
        let query = &RegionQuery::NodeTraffic;
        let siblings = self.peers_in(region);
        let responses =
            siblings.iter().map(|peer| timeout(MAX_SIBLING, self.send(peer, region, query)));
        let responses = join_all(responses).await.into_iter().flatten().flatten();
        let mut nodes: Vec<NodeTraffic> = responses.filter_map(|bytes| read(&bytes).ok()).collect();
        nodes.push(self.node_traffic());
        nodes.sort_by(|one, other| one.node.cmp(&other.node));
        RegionTraffic { region: region.to_owned(), nodes }
    }

    pub(super) fn node_traffic(&self) -> NodeTraffic {
        let limiter = self.limiter();
        let in_force = self.limiter().policies();
        let metrics = limiter.metrics();
        let incarnation = limiter.engine().incarnation();
        let mut policies: Vec<_> =
            in_force.with_domains().map(|policy| (policy, metrics.requests_of(policy))).collect();
        // In a canary, the two versions of a policy follow each other, and share their counts.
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
