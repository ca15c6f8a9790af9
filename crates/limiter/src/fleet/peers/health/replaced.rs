//! Tells replaced nodes from unreachable ones.
//!
//! A node that no peer reaches may still be serving checks. So every node registers its name in the store, and counts
//! as replaced only when that registration has expired too. That also reveals a sibling that was never reached.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::future::join_all;
use tidegate_cluster::transport::Transport;
use tidegate_core::{
    ids::{Boot, NodeId},
    store_guard::StoreFailure,
    time::{ClusterTime, Micros},
};
use tidegate_store::StoreError;
use tidegate_system::clock;
use tokio::time::{self, Instant};

use super::{IncarnationId, RegionStatus};
use crate::{
    background::siblings::{REGISTRATION_TTL, RENEW_INTERVAL, RETRY_INTERVAL},
    fleet::{
        Fleet,
        peers::messages::{Process, RegionQuery},
    },
};

const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a status or a shutdown waits for the registrations.
const BRIEF_TIMEOUT: Duration = Duration::from_millis(250);
/// After a store outage or data loss, running nodes get this many readings to register again.
const MIN_READINGS: u32 = 3;
/// Longer than the status lists a lost node.
const RETENTION: Micros = Micros::from_secs(3_600);

/// Replaced nodes as `region/name`, each with the latest time at which it may have been running.
pub(super) type ReplacedNodes = BTreeMap<String, ClusterTime>;

/// One node's evidence that its siblings are running.
#[derive(Default)]
pub(super) struct Liveness {
    /// Consecutive readings of the registrations without a failure or data loss.
    readings: u32,
    first_read_at: Option<ClusterTime>,
    registered: BTreeSet<String>,
    alive_until: BTreeMap<String, ClusterTime>,
    /// The processes in the latest successful reading.
    pub(super) running: BTreeSet<IncarnationId>,
    /// When this node last failed to register. Its siblings probably failed too.
    failed_at: Option<Instant>,
}

impl Liveness {
    fn record(
        &mut self,
        now: ClusterTime,
        registered: Option<BTreeSet<String>>,
        reached: &BTreeSet<String>,
    ) {
        self.readings = if registered.is_some() { self.readings.saturating_add(1) } else { 0 };
        self.first_read_at.get_or_insert(now);
        if let Some(registered) = registered {
            self.registered = registered;
        }

        // If a registration has expired by the next reading, its node missed the renewal that was due by this time.
        let next_reading = now + clock::span(RENEW_INTERVAL);
        let renewal_due = next_reading + clock::span(RENEW_INTERVAL) - REGISTRATION_TTL;
        for (nodes, until) in [(&self.registered, renewal_due), (reached, next_reading)] {
            for node in nodes {
                let known = self.alive_until.entry(node.clone()).or_insert(until);
                *known = until.max(*known);
            }
        }
        self.alive_until.retain(|_, until| now < *until + RETENTION);
    }

    /// The time by which an unreachable node had stopped, or `None` if it may still be running.
    fn stopped_by(&self, node: &str) -> Option<ClusterTime> {
        if self.readings < MIN_READINGS || self.registered.contains(node) {
            return None;
        }
        self.alive_until.get(node).copied().max(self.first_read_at)
    }
}

impl Fleet {
    /// Keeps this node registered in its store, and tracks the registrations of its siblings. Never returns.
    pub(crate) async fn watch_registrations(&self) {
        let store = self.limiter().store();
        let mut epochs = Vec::new();
        loop {
            let listed = self.renew_registration().await;
            let before = std::mem::replace(&mut epochs, store.epochs());
            let is_intact = before.iter().all(|epoch| epochs.contains(epoch));

            let name = |node: &IncarnationId| format!("{}/{}", node.region, node.node);
            let registered =
                listed.iter().find(|_| is_intact).map(|all| all.iter().map(name).collect());
            let (now, reached) = (self.limiter().cluster_time(), self.reached_nodes());
            self.health.liveness.lock().record(now, registered, &reached);

            time::sleep(if listed.is_ok() { RENEW_INTERVAL } else { RETRY_INTERVAL }).await;
        }
    }

    /// Registers this process, and notes which others run and whether the store accepts writes.
    async fn renew_registration(&self) -> Result<BTreeSet<IncarnationId>, StoreError> {
        let listed = self.register(REGISTRATION_TTL).await;
        // Other tasks report a store that cannot be reached.
        let rejection = listed.as_ref().err().filter(|error| error.kind == StoreFailure::Rejected);
        *self.control.write_rejection.lock() = rejection.cloned();

        let mut liveness = self.health.liveness.lock();
        match &listed {
            Ok(running) => liveness.running.clone_from(running),
            Err(error) if error.kind != StoreFailure::Overload => {
                liveness.failed_at = Some(Instant::now());
            }
            Err(_) => {}
        }
        listed
    }

    /// Reads the registrations for a status. If the store is slow, the last reading has to do.
    pub(super) async fn refresh_registrations(&self) {
        if self.control.network().transport().is_some() {
            let _ = time::timeout(BRIEF_TIMEOUT, self.renew_registration()).await;
        }
    }

    /// Whether every running sibling has had the time to register since the store last failed.
    pub(crate) fn have_siblings_registered(&self) -> bool {
        self.health
            .liveness
            .lock()
            .failed_at
            .is_none_or(|at| at.elapsed() > 2 * RETRY_INTERVAL + BRIEF_TIMEOUT)
    }

    /// The processes of this region that are connected to this one, or registered in its store.
    pub(crate) fn running_processes(&self) -> Vec<Process> {
        let mut running: Vec<_> =
            self.peers_in(self.own_region()).iter().map(Process::from).collect();
        for IncarnationId { region, node, boot } in &self.health.liveness.lock().running {
            running.push(Process { node: format!("{region}/{node}"), boot: *boot });
        }
        running
    }

    /// Lists this process in the store for `ttl`, and returns all that are listed.
    async fn register(&self, ttl: Micros) -> Result<BTreeSet<IncarnationId>, StoreError> {
        let own = self.limiter().engine().incarnation().to_string();
        let listed = self.limiter().store().catalog().announce_node(own, ttl).await?;
        let parse = |text: &String| {
            let (region, rest) = text.split_once('/')?;
            let (node, boot) = rest.split_once('@')?;
            Some(IncarnationId::new(&NodeId::new(region, node).ok()?, Boot(boot.parse().ok()?)))
        };
        Ok(listed.iter().filter_map(parse).collect())
    }

    /// Ends this node's registration, so that a sibling that starts later does not miss it.
    pub(crate) async fn deregister(&self) {
        if self.control.network().transport().is_some() {
            // Otherwise it expires soon.
            let _ = time::timeout(BRIEF_TIMEOUT, self.register(Micros::ZERO)).await;
        }
    }

    /// The nodes that are connected to this one, or whose heartbeats arrive through any peer.
    fn reached_nodes(&self) -> BTreeSet<String> {
        let network = self.control.network();
        let live = network.members().into_iter().filter(|member| member.live);
        let connections = network.transport().into_iter().flat_map(Transport::connections);
        let connected = connections.map(|connection| connection.incarnation.id.to_string());
        live.map(|member| member.id.to_string()).chain(connected).collect()
    }

    /// The replaced ones among some nodes of this region, with the times by which they stopped in Unix microseconds.
    pub(crate) fn local_replaced(&self, nodes: &[String]) -> Vec<(String, u64)> {
        let reached = self.reached_nodes();
        let liveness = self.health.liveness.lock();
        let unreached = nodes.iter().filter(|node| !reached.contains(*node));
        unreached.filter_map(|node| Some((node.clone(), liveness.stopped_by(node)?.0))).collect()
    }

    /// Asks each region which of its unresponsive nodes have been replaced. Without a response, none have.
    pub(super) async fn replaced_nodes(&self, regions: &[RegionStatus]) -> ReplacedNodes {
        let mut requests = Vec::new();
        for RegionStatus { region, nodes } in regions {
            let lost = nodes.iter().filter(|node| !node.reachable);
            let lost: Vec<_> = lost.map(|node| format!("{region}/{}", node.node)).collect();
            if !lost.is_empty() && lost.len() < nodes.len() {
                let region = [region.clone()];
                let query = RegionQuery::Replaced(lost);
                requests.push(async move {
                    self.gather::<Vec<(String, u64)>>(&region, &query, QUERY_TIMEOUT).await
                });
            }
        }

        let responses =
            join_all(requests).await.into_iter().flat_map(|responses| responses.responded);
        responses
            .flat_map(|(_, nodes)| nodes)
            .map(|(node, time)| (node, ClusterTime(time)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_replaced_once_a_working_store_no_longer_lists_it() {
        let at = |seconds| ClusterTime(0) + Micros::from_secs(seconds);
        let mut liveness = Liveness::default();
        let mut read = |seconds, listed: Option<&str>| {
            liveness.record(
                at(seconds),
                listed.map(|node| [node.to_owned()].into()),
                &BTreeSet::new(),
            );
            liveness.stopped_by("eu/old")
        };

        for seconds in [100, 110, 120, 130] {
            assert_eq!(read(seconds, Some("eu/old")), None);
        }
        // After an outage, it may not have registered again yet.
        assert_eq!(read(140, None), None);
        assert_eq!(read(150, Some("eu/new")), None);
        assert_eq!(read(160, Some("eu/new")), None);
        assert_eq!(read(170, Some("eu/new")), Some(at(125)));
    }
}
