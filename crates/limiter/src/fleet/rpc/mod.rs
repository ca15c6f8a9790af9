//! Node-to-node requests: the messages, their routing to a region, and their dispatch to handlers.

use std::time::Duration;

use bincode::{Decode, Encode};
use futures_util::future::join_all;
use rand::seq::SliceRandom as _;
use tidegate_cluster::transport::{PeerRequest, Transport};
use tidegate_core::{
    engine::{CallerReset, UnappliedRefund},
    ids::{Caller, Incarnation},
    policy::BilledCount,
};
use tokio::{task::JoinSet, time::timeout};

use super::{
    Fleet, QueryError,
    barrier::Barrier,
    handoff::Hint,
    import::{ReadQuery, WriteQuery},
    label_replication::ProfileQuery,
    overrides::Entry,
    queries::export::SliceQuery,
    threshold_events::UsageQuery,
};
use crate::{callers::RankBy, codec, control::ConnectionState};

pub(crate) use error::RegionError;

mod error;

/// Maximum number of peer queries served concurrently.
const MAX_CONCURRENT_QUERIES: usize = 64;
/// How many nodes are tried for one region.
const MAX_ATTEMPTS: usize = 3;

/// A query to one region. Limits and callers are identified by their raw IDs.
#[derive(Debug, Clone, Encode, Decode)]
pub(crate) enum RegionQuery {
    /// The callers that may be among the first `count` of a limit.
    Candidates { limit: u64, by: RankBy, count: u32 },
    /// The usage of the given callers under limits of one policy.
    Callers { limits: Vec<u64>, callers: Vec<[u8; 16]> },
    /// The callers whose labels match `name`.
    Search { name: String, is_exact: bool },
    /// The counts and names of a slice.
    Slice(SliceQuery),
    /// Request counts for all nodes in the region.
    Traffic,
    /// Request counts for the responding node.
    NodeTraffic,
    /// Resets of regional limits and buckets, which replication does not carry.
    Resets(Vec<CallerReset>),
    /// The region's reconfiguration progress.
    ConfigProgress,
    /// Proposes the regions and weights that succeed configuration epoch `after`.
    ProposeRegions { after: u64, weights: Vec<(String, u32)> },
    /// Pending writes of a stopping node, for the receiver to adopt or hold.
    Handoff(Hint),
    /// Has the responding node save the hints that it has accepted. The response says whether they are on disk.
    Checkpoint,
    /// The usage that its store may lack.
    Losses,
    /// Whether the responding node reaches its store.
    StoreReachable,
    /// Usage for the callers in one import batch.
    ImportRead(ReadQuery),
    /// The region's share of that batch.
    ImportWrite(WriteQuery),
    /// The health of all its nodes.
    RegionHealth,
    /// The health of the responding node.
    NodeHealth,
    /// Replication of callers' profiles.
    Profiles(ProfileQuery),
    /// The region's usage and open reservations, for callers that have crossed a threshold.
    SettledUsage(Vec<UsageQuery>),
    /// Waits for the pending writes of all its nodes.
    RegionBarrier(Barrier),
    /// Waits for the pending writes of the responding node.
    NodeBarrier(Barrier),
    /// What may have made its store's records incomplete.
    StoreHistory,
    /// Deletes these groups of limits.
    Free(Vec<u32>),
    /// Drops what the responding node has yet to write in these groups.
    NodeDiscard(Vec<u32>),
    /// Which of these nodes, given as `region/name`, have been replaced.
    Replaced(Vec<String>),
    /// A caller's denial history under limits of one policy.
    Denials { limits: Vec<u64>, caller: [u8; 16] },
    /// Pages of run-time overrides whose digests differ from these.
    OverridePages(Vec<u64>),
    /// Changes to run-time overrides, by ID.
    OverrideWrites(Vec<(Caller, Entry)>),
    /// The matches of these blocks and the attributes of checks, on all its nodes.
    RegionActivity(Vec<Caller>),
    /// The same on the responding node.
    NodeActivity(Vec<Caller>),
    /// Which of these billed counts have usage in its store.
    CountsWithUsage(Vec<BilledCount>),
    /// The billed counts that any of its nodes defines.
    RegionCounts,
    /// The billed counts that the responding node defines.
    NodeCounts,
    /// The billed counts with usage in its store that no node accounts for.
    Orphans,
    /// The billed counts that any of its nodes may use instead of this one.
    RegionAlternatives(BilledCount),
    /// The billed counts that the responding node may use instead of this one.
    NodeAlternatives(BilledCount),
    /// The billed counts that its store lists.
    ListedCounts,
    /// How much of a refund the responding node's unstored usage covers.
    CoveredUnits(UnappliedRefund),
    /// A refund for the responding node to take over.
    TakeRefund(UnappliedRefund),
    /// A reset of the responding node's unstored usage.
    CancelUnstored(CallerReset),
}

/// The responses of regions, by their names.
pub(crate) struct RegionResponses<T> {
    pub(crate) responded: Vec<(String, T)>,
    /// The regions that failed, each with the reason.
    pub(crate) missing: Vec<(String, String)>,
}

impl<T> RegionResponses<T> {
    pub(crate) fn responding(&self) -> Vec<String> {
        self.responded.iter().map(|(region, _)| region.clone()).collect()
    }

    pub(crate) fn missing_regions(&self) -> Vec<String> {
        self.missing.iter().map(|(region, _)| region.clone()).collect()
    }

    /// Fails unless every region responded.
    pub(crate) fn require_all(self) -> Result<Vec<(String, T)>, QueryError> {
        if self.missing.is_empty() {
            Ok(self.responded)
        } else {
            Err(QueryError::MissingRegions(self.missing))
        }
    }

    /// Fails if no region responded.
    pub(crate) fn unless_empty(self) -> Result<Self, QueryError> {
        if self.responded.is_empty() {
            Err(QueryError::MissingRegions(self.missing))
        } else {
            Ok(self)
        }
    }
}

impl Fleet {
    /// The name of this node's region.
    pub fn own_region(&self) -> &str {
        self.control.config().id.region.as_str()
    }

    /// Returns the configured and connected regions, or all regions known to gossip if none are configured.
    pub(crate) fn regions(&self) -> Vec<String> {
        let mut regions: Vec<_> =
            self.control.present_regions().iter().map(ToString::to_string).collect();
        let is_open = regions.is_empty();
        let met = self.control.region_states().into_iter();
        let met = met.filter(|(_, state)| is_open || *state == ConnectionState::Connected);
        regions.extend(met.map(|(region, _)| region));
        regions.push(self.own_region().to_owned());
        regions.sort_unstable();
        regions.dedup();
        regions
    }

    pub(crate) fn other_regions(&self) -> Vec<String> {
        self.regions().into_iter().filter(|region| region != self.own_region()).collect()
    }

    /// Returns a region's connected nodes, in random order.
    pub(crate) fn peers_in(&self, region: &str) -> Vec<Incarnation> {
        let connections =
            self.control.network().transport().into_iter().flat_map(Transport::connections);
        let working = connections.filter(|one| !one.silent).map(|one| one.incarnation);
        let mut peers: Vec<_> = working.filter(|peer| peer.id.region.as_str() == region).collect();
        peers.shuffle(&mut rand::rng());
        peers
    }

    /// Queries `regions` concurrently, with a timeout of `within` for each.
    pub(crate) async fn gather<T: Decode<()>>(
        &self,
        regions: &[String],
        query: &RegionQuery,
        within: Duration,
    ) -> RegionResponses<T> {
        let of_region = async |region: &String| {
            let response = timeout(within, self.route(region, query, true)).await;
            read(&response.map_err(|_| RegionError::TimedOut(within))??)
        };
        let mut responses = RegionResponses { responded: Vec::new(), missing: Vec::new() };
        for (region, result) in regions.iter().zip(join_all(regions.iter().map(of_region)).await) {
            match result {
                Ok(response) => responses.responded.push((region.clone(), response)),
                Err(error) => responses.missing.push((region.clone(), error.to_string())),
            }
        }
        responses
    }

    /// Queries the other nodes of this region concurrently, and returns the responses that arrive in time.
    pub(crate) async fn ask_siblings<T: Decode<()>>(
        &self,
        query: &RegionQuery,
        within: Duration,
    ) -> Vec<T> {
        let region = self.own_region();
        let siblings = self.peers_in(region);
        let requests = siblings.iter().map(|peer| timeout(within, self.send(peer, region, query)));
        let responses = join_all(requests).await.into_iter().flatten().flatten();
        responses.filter_map(|bytes| read(&bytes).ok()).collect()
    }

    /// Returns a region's encoded response. With `may_relay`, a sibling may relay the query.
    async fn route(
        &self,
        region: &str,
        query: &RegionQuery,
        may_relay: bool,
    ) -> Result<Vec<u8>, RegionError> {
        if region == self.own_region() {
            return Box::pin(self.respond(query)).await;
        }
        let mut peers = self.peers_in(region);
        if may_relay {
            // Behind a load balancer, it may be that only some of a region's nodes are connected to the other region.
            peers.extend(self.peers_in(self.own_region()));
        }
        let mut first_failure = None;
        for peer in peers.iter().take(MAX_ATTEMPTS) {
            match self.send(peer, region, query).await {
                Ok(response) => return Ok(response),
                // The failed node's charges may still be in flight. Another node would miss them and charge again.
                Err(error)
                    if matches!(query, RegionQuery::ImportWrite(_))
                        && !matches!(error, RegionError::NoRoute) =>
                {
                    return Err(error);
                }
                Err(error) => first_failure = first_failure.or(Some(error)),
            }
        }
        Err(first_failure.unwrap_or(RegionError::NoRoute))
    }

    /// Sends a query for a region to one node.
    pub(crate) async fn send(
        &self,
        peer: &Incarnation,
        region: &str,
        query: &RegionQuery,
    ) -> Result<Vec<u8>, RegionError> {
        let transport = self.control.network().transport().ok_or(RegionError::NoCluster)?;
        read(&transport.request(peer, &codec::encode(&(region, query))).await?)?
    }

    /// Executes a query in the local region.
    async fn respond(&self, query: &RegionQuery) -> Result<Vec<u8>, RegionError> {
        Ok(match query {
            RegionQuery::Candidates { limit, by, count } => {
                codec::encode(&self.local_candidates(*limit, *by, *count as usize).await?)
            }
            RegionQuery::Callers { limits, callers } => {
                codec::encode(&self.local_callers(limits, callers).await?)
            }
            RegionQuery::Denials { limits, caller } => {
                codec::encode(&self.local_denial_history(limits, *caller).await?)
            }
            RegionQuery::Search { name, is_exact } => {
                codec::encode(&self.local_matches(name, *is_exact).await?)
            }
            RegionQuery::Slice(slice) => codec::encode(&self.local_slice(slice).await?),
            RegionQuery::Resets(resets) => codec::encode(&self.apply_resets(resets).await?),
            RegionQuery::Handoff(hint) => codec::encode(&self.accept_hint(hint)?),
            RegionQuery::Checkpoint => codec::encode(&self.checkpoint().await),
            RegionQuery::Losses => codec::encode(&self.local_losses().await?),
            RegionQuery::OverridePages(digests) => codec::encode(&self.override_pages(digests)),
            RegionQuery::OverrideWrites(entries) => {
                codec::encode(&self.accept_overrides(entries).await?)
            }
            RegionQuery::RegionActivity(blocks) => {
                codec::encode(&self.region_activity(blocks).await)
            }
            RegionQuery::NodeActivity(blocks) => codec::encode(&self.node_activity(blocks)),
            RegionQuery::StoreReachable => codec::encode(&self.limiter().store().is_reachable()),
            RegionQuery::ImportRead(query) => codec::encode(&self.read_import(query).await?),
            RegionQuery::ImportWrite(query) => codec::encode(&self.write_import(query).await?),
            RegionQuery::Profiles(query) => codec::encode(&self.handle_profiles(query).await?),
            RegionQuery::ConfigProgress => codec::encode(&self.local_progress()),
            RegionQuery::ProposeRegions { after, weights } => {
                codec::encode(&self.local_proposal(*after, weights)?)
            }
            RegionQuery::RegionHealth => codec::encode(&self.region_health().await),
            RegionQuery::Replaced(nodes) => codec::encode(&self.local_replaced(nodes)),
            RegionQuery::NodeHealth => codec::encode(&self.node_health()),
            RegionQuery::RegionBarrier(barrier) => {
                codec::encode(&self.region_barrier(barrier).await)
            }
            RegionQuery::NodeBarrier(barrier) => codec::encode(&self.node_barrier(barrier).await),
            RegionQuery::StoreHistory => codec::encode(&self.store_history().await?),
            RegionQuery::Free(groups) => codec::encode(&self.free_groups(groups).await?),
            RegionQuery::NodeDiscard(groups) => {
                self.discard_unwritten(groups);
                codec::encode(&())
            }
            RegionQuery::SettledUsage(queries) => codec::encode(&self.region_usage(queries).await),
            RegionQuery::CountsWithUsage(counts) => {
                codec::encode(&self.local_counts_with_usage(counts).await?)
            }
            RegionQuery::RegionCounts => codec::encode(&self.region_counts().await),
            RegionQuery::NodeCounts => codec::encode(&self.limiter().policies().billed_counts()),
            RegionQuery::Orphans => codec::encode(&self.local_orphans().await?),
            RegionQuery::RegionAlternatives(count) => {
                codec::encode(&self.region_alternatives(count).await)
            }
            RegionQuery::NodeAlternatives(count) => {
                codec::encode(&self.limiter().policies().alternatives_to(count))
            }
            RegionQuery::ListedCounts => codec::encode(&self.listed_counts().await?),
            RegionQuery::CoveredUnits(refund) => {
                codec::encode(&self.limiter().covered_units(refund))
            }
            RegionQuery::TakeRefund(refund) => codec::encode(&self.accept_refund(refund)),
            RegionQuery::CancelUnstored(reset) => {
                self.limiter().cancel_unstored(*reset);
                codec::encode(&())
            }
            RegionQuery::Traffic => codec::encode(&self.local_traffic().await),
            RegionQuery::NodeTraffic => codec::encode(&self.node_traffic()),
        })
    }

    /// Serves queries from peers. Never returns.
    pub(crate) async fn serve(&self, transport: &Transport) {
        let mut requests = transport.requests();
        let mut responding = JoinSet::new();
        loop {
            tokio::select! {
                Some(request) = requests.recv(), if responding.len() < MAX_CONCURRENT_QUERIES => {
                    responding.spawn(self.clone().handle_request(request));
                }
                Some(_) = responding.join_next() => {}
                else => std::future::pending().await,
            }
        }
    }

    async fn handle_request(self, PeerRequest { bytes, mut response, .. }: PeerRequest) {
        let result = async {
            let (region, query): (String, RegionQuery) = read(&bytes)?;
            self.route(&region, &query, false).await
        };
        tokio::select! {
            result = result => drop(response.send(codec::encode(&result))),
            () = response.closed() => {}
        }
    }
}

pub(crate) fn read<T: Decode<()>>(bytes: &[u8]) -> Result<T, RegionError> {
    codec::decode(bytes).ok_or(RegionError::Undecodable)
}
