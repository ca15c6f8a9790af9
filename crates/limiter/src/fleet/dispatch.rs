//! Serves the queries of other nodes, by handing each to the module that responds to it.

use futures_util::future::BoxFuture;
use tidegate_cluster::transport::{PeerRequest, Transport};
use tidegate_core::ids::NodeId;
use tidegate_store::catalog::CallerSlice;
use tokio::task::JoinSet;

use super::{
    Fleet,
    peers::{error::RegionError, messages::RegionQuery, routing::read},
};
use crate::{audit::Requester, codec};

/// Maximum number of peer queries served concurrently.
const MAX_CONCURRENT_QUERIES: usize = 128;

impl Fleet {
    /// Executes a query in the local region. The box keeps every handler out of the code of whatever sends a query.
    pub(super) fn respond<'a>(
        &'a self,
        query: &'a RegionQuery,
    ) -> BoxFuture<'a, Result<Vec<u8>, RegionError>> {
        Box::pin(self.dispatch(query))
    }

    async fn dispatch(&self, query: &RegionQuery) -> Result<Vec<u8>, RegionError> {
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
            RegionQuery::Credit(credit) => codec::encode(&self.local_credit(credit).await?),
            RegionQuery::Handoff(hint) => codec::encode(&self.accept_hint(hint)?),
            RegionQuery::Checkpoint => codec::encode(&self.checkpoint().await),
            RegionQuery::Seal { until, drained } => {
                codec::encode(&self.seal(*until, drained).await?)
            }
            RegionQuery::AcceptIncidents(ids) => codec::encode(&self.accept_in_region(ids).await?),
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
            RegionQuery::NodeImportCache(query) => {
                codec::encode(&self.store_import_cache(query).await?)
            }
            RegionQuery::ImportWrite(query) => codec::encode(&self.write_import(query).await?),
            RegionQuery::Profiles(query) => codec::encode(&self.handle_profiles(query).await?),
            RegionQuery::GroupsInUse { slice, groups } => {
                let catalog = self.limiter().store().catalog();
                codec::encode(
                    &catalog.find_groups(CallerSlice::new((*slice).into()), groups).await?,
                )
            }
            RegionQuery::ConfigProgress => codec::encode(&self.local_progress()),
            RegionQuery::ProposeRegions { after, weights } => {
                codec::encode(&self.local_proposal(*after, weights)?)
            }
            RegionQuery::Admit(change) => codec::encode(&self.admit_in_region(change).await?),
            RegionQuery::ReadAdmissions => codec::encode(&self.read_admissions().await?),
            RegionQuery::RegionHealth => codec::encode(&self.region_health().await),
            RegionQuery::NodeHealth => codec::encode(&self.node_health()),
            RegionQuery::RegionBarrier(barrier) => {
                codec::encode(&self.region_barrier(barrier).await)
            }
            RegionQuery::NodeBarrier(barrier) => codec::encode(&self.node_barrier(barrier).await),
            RegionQuery::StoreHistory => codec::encode(&self.store_history().await?),
            RegionQuery::Free(groups) => codec::encode(&self.free_unbilled_groups(groups).await?),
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
            RegionQuery::RegionAcceptCustomers => {
                codec::encode(&self.region_accept_customers().await)
            }
            RegionQuery::NodeAcceptCustomers => codec::encode(&self.node_accept_customers()),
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

    async fn respond_to_peer(
        &self,
        from: &NodeId,
        query: &RegionQuery,
    ) -> Result<Vec<u8>, RegionError> {
        // Only the node that frees a region's store has checked that no bill depends on these writes.
        if matches!(query, RegionQuery::NodeDiscard(_)) && from.region.as_str() != self.own_region()
        {
            return Err(RegionError::NotASibling);
        }
        let policies = self.limiter().policies();
        let events = self.audited_exports.events_of(from, query, &policies);
        let requester = Requester { role: "peer", token: None, peer: Some(from.to_string()) };
        requester.track(&events, self.respond(query)).await
    }

    async fn handle_request(self, PeerRequest { from, bytes, mut response }: PeerRequest) {
        let result = async {
            let (region, query): (String, RegionQuery) = read(&bytes)?;
            if region == self.own_region() {
                self.respond_to_peer(&from.id, &query).await
            } else {
                self.route(&region, &query, false).await
            }
        };
        tokio::select! {
            result = result => drop(response.send(codec::encode(&result))),
            () = response.closed() => {}
        }
    }
}
