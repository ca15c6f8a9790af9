//! Tracks a cluster's slot map and probes its current primaries.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use tidegate_core::store_guard::StoreFailure;
use tokio::{
    sync::mpsc,
    time::{self, MissedTickBehavior},
};
use tracing::warn;

use super::{
    super::{RedisStore, address::ServerLocator, probe::PROBE_EVERY},
    Address, ClusterRouter, Routes, Server, SlotMap, StoreError,
    report::{ClusterReport, QUERY_TIMEOUT},
    slot_map::MAX_PRIMARIES,
};

/// The number of probes between slot map refreshes in a healthy cluster (about one second).
const POLLS_PER_QUERY: u32 = 4;
/// The minimum interval between slot map refreshes.
const QUERY_INTERVAL: Duration = Duration::from_millis(20);
/// The number of servers to query at once. A partitioned server reports a stale map, which the others correct.
const MAX_QUERIED: usize = 3;

/// A primary that needs probes.
type NewPrimary = (Address, Arc<Server>);

impl ClusterRouter {
    /// Follows the slot map, and probes its primaries. Never returns.
    pub(in crate::redis) async fn keep_connected(&self, store: &RedisStore) {
        let (begin, mut begun) = mpsc::channel::<NewPrimary>(MAX_PRIMARIES);
        let probe = async |(address, server): NewPrimary| {
            let locator = ServerLocator::At(self.seeds.server(&address.host, address.port));
            store.keep_probing(&server, &locator, Some(&address.to_string())).await;
        };
        let probe_all = async {
            let mut probes = FuturesUnordered::new();
            loop {
                tokio::select! {
                    Some(primary) = begun.recv() => probes.push(probe(primary)),
                    Some(()) = probes.next(), if !probes.is_empty() => {}
                }
            }
        };
        tokio::join!(self.refresh_slot_map(store, begin), probe_all);
    }

    /// Keeps the slot map up to date.
    async fn refresh_slot_map(&self, store: &RedisStore, begin: mpsc::Sender<NewPrimary>) {
        let mut every = time::interval(PROBE_EVERY);
        every.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut looks = 0_u32;
        let mut logged = None;
        let mut named = false;
        loop {
            let is_woken = tokio::select! {
                () = self.stale.notified() => true,
                _ = every.tick() => false,
            };
            looks = looks.wrapping_add(1);
            if !is_woken && self.is_whole() && !looks.is_multiple_of(POLLS_PER_QUERY) {
                continue;
            }
            match self.fetch_slot_map(looks as usize, &mut named).await {
                Ok(map) => {
                    self.last_error.store(None);
                    logged = None;
                    self.adopt(store, map, &begin).await;
                }
                Err(reason) => {
                    if logged != Some(reason.kind) {
                        logged = Some(reason.kind);
                        warn!(%reason, "no server of the redis cluster returned the map of slots");
                    }
                    self.last_error.store(Some(Arc::new(reason)));
                }
            }
            time::sleep(QUERY_INTERVAL).await;
        }
    }

    fn is_whole(&self) -> bool {
        let routes = self.routes.load();
        routes.map.uncovered() == 0 && routes.primaries.iter().all(|p| p.is_reachable())
    }

    /// Queries a few connected servers, falling back to the seeds if none responds. `named` tracks whether servers are
    /// dialed by host name.
    async fn fetch_slot_map(&self, turn: usize, named: &mut bool) -> Result<SlotMap, StoreError> {
        let routes = self.routes.load_full();
        let links =
            routes.map.primaries.iter().zip(&routes.primaries).filter_map(|(primary, server)| {
                Some((&primary.address, server.manager().ok()?.usable()?))
            });
        let links: Vec<_> = links.collect();
        let first = turn.checked_rem(links.len()).unwrap_or(0);
        let queries = links.iter().cycle().skip(first).take(MAX_QUERIED.min(links.len()));
        let queries: Vec<_> = queries
            .map(|(address, link)| {
                ClusterReport::query(
                    (*address).clone(),
                    link.connection.clone(),
                    self.seeds.are_named(),
                )
            })
            .collect();
        let reports: Vec<_> = join_all(queries).await.into_iter().flatten().collect();
        if let Some(map) = merge(reports, named) {
            return Ok(map);
        }
        let seeds = self.seeds.addresses.iter();
        let queries: Vec<_> = seeds.map(|(host, port)| self.query_seed(host, *port)).collect();
        let (reports, errors): (Vec<_>, Vec<_>) =
            join_all(queries).await.into_iter().partition(Result::is_ok);
        let reports: Vec<_> = reports.into_iter().flatten().collect();
        merge(reports, named).ok_or_else(|| {
            StoreError::without_connection(errors.into_iter().filter_map(Result::err))
        })
    }

    /// Queries a seed server from the URL over a dedicated connection.
    async fn query_seed(&self, host: &str, port: u16) -> Result<ClusterReport, StoreError> {
        let query = async {
            let connection = self.seeds.server(host, port).connect(0, QUERY_TIMEOUT).await?;
            ClusterReport::query(Address::new(host, port), connection, self.seeds.are_named()).await
        };
        query.await.map_err(|mut error| {
            if error.kind == StoreFailure::Rejected {
                let detail = &error.detail;
                error.detail = format!(
                    "{host}:{port} of `store.url`, queried for the cluster's slots: {detail}"
                );
            }
            error
        })
    }

    /// Replaces the slot map.
    async fn adopt(&self, store: &RedisStore, map: SlotMap, begin: &mpsc::Sender<NewPrimary>) {
        let before = self.routes.load_full();
        if before.map == map {
            return;
        }
        let addresses = before.map.primaries.iter().map(|primary| &primary.address);
        let mut known: BTreeMap<_, _> = addresses.zip(&before.primaries).collect();
        let mut added = Vec::new();
        let primaries = map.primaries.iter().map(|primary| {
            known.remove(&primary.address).cloned().unwrap_or_else(|| {
                let server =
                    Arc::new(Server::new(&store.settings, Some(primary.address.to_string())));
                added.push((primary.address.clone(), Arc::clone(&server)));
                server
            })
        });
        let primaries = primaries.collect();
        self.routes.store(Arc::new(Routes { map, primaries }));
        for gone in known.into_values() {
            gone.retire();
        }
        for primary in added {
            // The receiver lives as long as this sender.
            let _ = begin.send(primary).await;
        }
    }
}

/// Merges the reports. `named` follows their preference only if they agree, so that it does not flap while the servers
/// are reconfigured one by one.
fn merge(reports: Vec<ClusterReport>, named: &mut bool) -> Option<SlotMap> {
    let preferred = reports.first()?.prefers_names;
    if reports.iter().all(|report| report.prefers_names == preferred) {
        *named = preferred;
    }
    let reports: Vec<_> = reports.into_iter().map(|it| (it.sent_by, it.nodes)).collect();
    SlotMap::merged(&reports, *named)
}
