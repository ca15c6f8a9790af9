//! Serves the queries of other nodes, by handing each to its job.

use futures_util::future::BoxFuture;
use tidegate_cluster::transport::{PeerRequest, Transport};
use tidegate_core::ids::NodeId;
use tidegate_store::catalog::CallerSlice;
use tokio::task::JoinSet;

use super::{
    Fleet, Jobs,
    health::{NodeHealthQuery, RegionHealthQuery, store_outage::StoreReachableQuery},
    import::region::{ImportCacheQuery, ImportReadQuery, ImportWriteQuery},
    nodes::{
        admission::{Admission, ReadAdmissionsQuery},
        held_customers::AcceptCustomersQuery,
        overrides::{
            activity::ActivityQuery,
            sync::{OverridePagesQuery, OverrideWritesQuery},
        },
        reconfigure::{ConfigProgressQuery, ProposeRegionsQuery},
    },
    usage::{
        barrier::Barrier,
        billed_usage::CountsWithUsageQuery,
        credits::CreditQuery,
        free::{DiscardQuery, FreeQuery},
        handoff::{CheckpointQuery, HintQuery},
        incidents::{AcceptIncidentsQuery, SealQuery},
        label_replication::{
            AdoptProfilesQuery, ChangedTermsQuery, GroupsInUseQuery, MergeProfilesQuery,
            ProfileDiffQuery,
        },
        orphans::{AlternativesQuery, CountsQuery, ListedCountsQuery, OrphansQuery, listed_counts},
        queries::{
            caller::CallersQuery,
            denials::DenialsQuery,
            export::region::{SliceQuery, StoreHistoryQuery},
            search::SearchQuery,
            top::CandidatesQuery,
            traffic::TrafficQuery,
        },
        resets::ResetsQuery,
        threshold_events::SettledUsageQuery,
        unstored::{CancelUnstoredQuery, CoveredUnitsQuery, TakeRefundQuery},
    },
};
use crate::{
    audit::Requester,
    callers::CustomerDirectory,
    codec,
    peers::{Query, RegionError, Request, Responder, read},
};

/// Maximum number of peer queries served concurrently.
const MAX_CONCURRENT_QUERIES: usize = 128;

/// Decodes a request as `$query`, and encodes the response. Each arm must have the response type of its query.
macro_rules! match_query {
    ($request:ident as $query:ident { $($kind:ty => $response:expr,)* }) => {{
        #[deny(unreachable_patterns, reason = "two queries must not share a name")]
        match $request.name.as_str() {
            $(<$kind>::NAME => {
                #[allow(unused_variables, reason = "some queries have no fields")]
                let $query: $kind = read(&$request.body)?;
                let response: <$kind as Query>::Response = $response;
                Ok(codec::encode(&response))
            })*
            _ => Err(RegionError::undecodable()),
        }
    }};
}

impl Responder for Jobs {
    fn respond<'a>(&'a self, request: &'a Request) -> BoxFuture<'a, Result<Vec<u8>, RegionError>> {
        Box::pin(self.dispatch(request))
    }
}

impl Jobs {
    async fn dispatch(&self, request: &Request) -> Result<Vec<u8>, RegionError> {
        let limiter = &self.limiter;
        match_query! { request as query {
            // From a check to a bill.
            HintQuery => self.handoff.accept_hint(&query.0)?,
            CheckpointQuery => self.checkpoints.save_backlog().await,
            MergeProfilesQuery => self.profiles.merge_profiles(&query.0).await?,
            AdoptProfilesQuery => self.profiles.adopt(&query.0)?,
            ChangedTermsQuery => self.profiles.end_runs(&query.0),
            ProfileDiffQuery => self.profiles.diff(&query).await?,
            GroupsInUseQuery => {
                let slice = CallerSlice::new(query.slice.into());
                limiter.store().catalog().find_groups(slice, &query.groups).await?
            },
            CountsQuery => limiter.policies().billed_counts(),
            AlternativesQuery => limiter.policies().alternatives_to(&query.0),
            ListedCountsQuery => listed_counts(limiter).await?,
            OrphansQuery => self.orphans.local_orphans().await?,
            CountsWithUsageQuery => self.billed_usage.local_counts_with_usage(&query.0).await?,
            Barrier => self.barriers.wait(&query).await?,
            SealQuery => self.journal.seal(query.until, &query.drained).await?,
            StoreHistoryQuery => self.export_source.store_history().await?,
            SliceQuery => self.export_source.local_slice(&query).await?,
            AcceptIncidentsQuery => self.incidents.accept_in_region(&query.0).await?,

            // Changes to usage.
            ImportReadQuery => self.import_target.read_import(&query).await?,
            ImportCacheQuery => self.import_target.store_import_cache(&query.0).await?,
            ImportWriteQuery => self.import_target.write_import(&query).await?,
            CreditQuery => self.credits.local_credit(&query).await?,
            ResetsQuery => self.resets.apply_resets(&query.0).await?,
            CoveredUnitsQuery => limiter.covered_units(&query.0),
            TakeRefundQuery => self.unstored.accept_refund(&query.0),
            CancelUnstoredQuery => limiter.cancel_unstored(query.0),
            FreeQuery => self.free_memory.free_unbilled_groups(&query.0).await?,
            DiscardQuery => self.free_memory.discard_unwritten(&query.0),

            // Views of usage.
            CallersQuery => self.callers.local_callers(&query.limits, &query.callers).await?,
            DenialsQuery => self.callers.denials.local_denial_history(&query.limits, query.caller).await?,
            CandidatesQuery => self.rankings.local_candidates(query.limit, query.by, query.count as usize).await?,
            SearchQuery => self.search.local_matches(&query.name, query.is_exact).await?,
            TrafficQuery => self.traffic.node_traffic(),
            SettledUsageQuery => self.threshold_events.region_usage(&query.0).await,

            // The nodes themselves.
            RegionHealthQuery => self.health.region_health().await,
            NodeHealthQuery => self.health.node_health(),
            StoreReachableQuery => limiter.store().is_reachable(),
            OverridePagesQuery => self.overrides.differing_pages(&query.0),
            OverrideWritesQuery => self.overrides.accept(&query.0).await?,
            ActivityQuery => self.overrides.node_activity(&query.0),
            AcceptCustomersQuery => limiter.directory().map_or(0, CustomerDirectory::accept_held_changes),
            Admission => self.admissions.admit_in_region(&query).await?,
            ReadAdmissionsQuery => self.admissions.read_admissions().await?,
            ConfigProgressQuery => self.region_changes.local_progress(),
            ProposeRegionsQuery => self.region_changes.local_proposal(query.after, &query.weights)?,
        }}
    }

    async fn respond_to_peer(&self, from: &NodeId, bytes: &[u8]) -> Result<Vec<u8>, RegionError> {
        let (region, request): (String, Request) = read(bytes)?;
        let response = self.peers.route(&region, &request, false);
        if region != self.own_region() {
            return response.await;
        }

        // Only the node that frees a region's store has checked that no bill depends on these writes.
        if request.name == DiscardQuery::NAME && from.region.as_str() != region {
            return Err(RegionError::NotASibling);
        }
        let policies = self.limiter.policies();
        let events = self.audit.events_of(from, &request, &policies);
        let requester = Requester { role: "peer", token: None, peer: Some(from.to_string()) };
        requester.track(&events, response).await
    }
}

/// Serves queries from peers. Never returns.
pub(crate) async fn serve_peers(fleet: &Fleet, transport: &Transport) {
    let mut requests = transport.requests();
    let mut responding = JoinSet::new();
    loop {
        tokio::select! {
            Some(request) = requests.recv(), if responding.len() < MAX_CONCURRENT_QUERIES => {
                responding.spawn(serve(fleet.clone(), request));
            }
            Some(_) = responding.join_next() => {}
            else => std::future::pending().await,
        }
    }
}

async fn serve(fleet: Fleet, PeerRequest { from, bytes, mut response }: PeerRequest) {
    tokio::select! {
        result = fleet.respond_to_peer(&from.id, &bytes) => drop(response.send(codec::encode(&result))),
        () = response.closed() => {}
    }
}
