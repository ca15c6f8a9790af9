//! Routes [queries](Query) to a region or a node, and gathers the responses.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::{BoxFuture, join, join_all};
use rand::seq::SliceRandom as _;
use tidegate_cluster::transport::Transport;
use tidegate_core::{finality::Process, ids::Incarnation};
use tokio::time::timeout;

use crate::{
    codec,
    control::{ConnectionState, LimiterControl},
};
pub(crate) use error::{ChangeError, RegionError};
pub(crate) use query::{EveryNode, NodeResponses, Query, Request, read};

mod error;
mod query;

/// How many nodes are tried for one region.
const MAX_ATTEMPTS: usize = 3;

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
}

/// Executes queries on this node.
pub(crate) trait Responder: Send + Sync {
    /// Returns the encoded response.
    fn respond<'a>(&'a self, request: &'a Request) -> BoxFuture<'a, Result<Vec<u8>, RegionError>>;
}

/// The other nodes, and the means to query them.
#[derive(Clone)]
pub(crate) struct Peers {
    control: Arc<LimiterControl>,
    /// This node responds to itself as it does to others, so that senders need no special case.
    local: Weak<dyn Responder>,
}

impl Peers {
    pub(crate) const fn new(control: Arc<LimiterControl>, local: Weak<dyn Responder>) -> Self {
        Self { control, local }
    }

    /// The name of this node's region.
    pub(crate) fn own_region(&self) -> &str {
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
    pub(crate) async fn gather<Q: Query>(
        &self,
        regions: &[String],
        query: &Q,
        within: Duration,
    ) -> RegionResponses<Q::Response> {
        let results = self.route_to_each(regions, &query.to_request(), within).await;
        let mut responses = RegionResponses { responded: Vec::new(), missing: Vec::new() };
        for (region, result) in regions.iter().zip(results) {
            match result.and_then(|bytes| Q::read_response(&bytes)) {
                Ok(response) => responses.responded.push((region.clone(), response)),
                Err(error) => responses.missing.push((region.clone(), error.to_string())),
            }
        }
        responses
    }

    /// Queries the other nodes of this region concurrently, with a timeout of `within` for each.
    pub(crate) async fn ask_siblings<Q: Query>(
        &self,
        query: &Q,
        within: Duration,
    ) -> NodeResponses<Q::Response> {
        self.send_to_siblings(&query.to_request(), within).await.decode::<Q>()
    }

    /// Sends a query for a region to one node.
    pub(crate) async fn send<Q: Query>(
        &self,
        peer: &Incarnation,
        region: &str,
        query: &Q,
    ) -> Result<Q::Response, RegionError> {
        Q::read_response(&self.send_request(peer, region, &query.to_request()).await?)
    }

    /// Returns a region's encoded response. With `may_relay`, a sibling may relay the request.
    pub(crate) async fn route(
        &self,
        region: &str,
        request: &Request,
        may_relay: bool,
    ) -> Result<Vec<u8>, RegionError> {
        if region == self.own_region() {
            return self.respond(request).await;
        }
        let mut peers = self.peers_in(region);
        if may_relay {
            // Behind a load balancer, it may be that only some of a region's nodes are connected to the other region.
            peers.extend(self.peers_in(self.own_region()));
        }
        let mut first_failure = None;
        for peer in peers.iter().take(MAX_ATTEMPTS) {
            match self.send_request(peer, region, request).await {
                Ok(response) => return Ok(response),
                Err(error) if !request.is_repeatable && !matches!(error, RegionError::NoRoute) => {
                    return Err(error);
                }
                Err(error) => first_failure = first_failure.or(Some(error)),
            }
        }
        Err(first_failure.unwrap_or(RegionError::NoRoute))
    }

    /// Executes a request for this region.
    async fn respond(&self, request: &Request) -> Result<Vec<u8>, RegionError> {
        let local = self.local.upgrade().ok_or(RegionError::Stopping)?;
        let Some(within) = request.every_node else { return local.respond(request).await };

        let request = Request { every_node: None, ..request.clone() };
        let (own, mut all) =
            join(local.respond(&request), self.send_to_siblings(&request, within)).await;
        all.results.push((self.control.limiter().engine().incarnation().into(), own));
        Ok(codec::encode(&all))
    }

    // The remaining methods are not generic, and return boxes, so that they are compiled only once.

    fn route_to_each<'a>(
        &'a self,
        regions: &'a [String],
        request: &'a Request,
        within: Duration,
    ) -> BoxFuture<'a, Vec<Result<Vec<u8>, RegionError>>> {
        Box::pin(join_all(regions.iter().map(|region| async move {
            let response = timeout(within, self.route(region, request, true)).await;
            response.map_err(|_| RegionError::TimedOut(within))?
        })))
    }

    fn send_to_siblings<'a>(
        &'a self,
        request: &'a Request,
        within: Duration,
    ) -> BoxFuture<'a, NodeResponses<Vec<u8>>> {
        let region = self.own_region();
        let requests = self.peers_in(region).into_iter().map(move |peer| async move {
            let result = match timeout(within, self.send_request(&peer, region, request)).await {
                Ok(Err(RegionError::Request(_))) | Err(_) => {
                    // One that is no longer connected has stopped or crashed.
                    self.peers_in(region)
                        .contains(&peer)
                        .then_some(Err(RegionError::Unresponsive))?
                }
                Ok(result) => result,
            };
            Some((Process::from(&peer), result))
        });
        Box::pin(async {
            let results = join_all(requests).await;
            let has_departures = results.iter().any(Option::is_none);
            NodeResponses { results: results.into_iter().flatten().collect(), has_departures }
        })
    }

    fn send_request<'a>(
        &'a self,
        peer: &'a Incarnation,
        region: &'a str,
        request: &'a Request,
    ) -> BoxFuture<'a, Result<Vec<u8>, RegionError>> {
        Box::pin(async move {
            let transport = self.control.network().transport().ok_or(RegionError::NoCluster)?;
            read(&transport.request(peer, &codec::encode(&(region, request))).await?)?
        })
    }
}
