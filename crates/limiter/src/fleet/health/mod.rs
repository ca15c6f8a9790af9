//! The health of every region and node: the single source for `tidegate status` and the console's headline.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
    time::Duration,
};

use bincode::{Decode, Encode};
use futures_util::future::{join_all, select_ok};
use serde::Serialize;
use tidegate_core::{
    finality::{Journal, Process, StoreHealth},
    ids::{Boot, NodeId},
    time::{Micros, MonoTime},
};
use tokio::{sync::Mutex, time::timeout};

use crate::{
    control::LimiterControl,
    journal::{
        JournalWriter,
        incidents::{self, ListedIncident, accept_command},
    },
    peers::{Peers, Query},
    service::Limiter,
    telemetry::{NodeProblem, ProblemKind, Severity},
};

pub(super) mod store_outage;

const REGION_TIMEOUT: Duration = Duration::from_secs(2);
const SIBLING_TIMEOUT: Duration = Duration::from_secs(1);
const JOURNAL_TIMEOUT: Duration = Duration::from_millis(250);
/// Several nodes per region are queried at once, so that one frozen node does not hide its whole region.
const HEDGED_REQUESTS: usize = 3;
/// The status needs no token, so a flood of requests must not fan out to every node.
const CACHE_TTL: Micros = Micros::from_millis(500);
const MAX_NAMED_INCIDENTS: usize = 3;
const MAX_NODE_PROBLEMS: usize = 20;
const MAX_FLEET_PROBLEMS: usize = 100;

/// The health of the whole cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct FleetStatus {
    /// Whether there are no problems. Warnings do not count.
    pub healthy: bool,
    /// Every region, sorted by name.
    pub regions: Vec<RegionStatus>,
    /// Up to 100 problems, most severe first.
    pub problems: Vec<FleetProblem>,
    /// Up to 100 warnings, each with its region in front and its kind in brackets.
    pub warnings: Vec<String>,
}

/// A region and its nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = FleetRegion))]
pub struct RegionStatus {
    /// The region's name.
    pub region: String,
    /// Sorted by name. Nodes that shut down cleanly or were replaced are omitted.
    pub nodes: Vec<NodeStatus>,
}

/// A node that is expected to be running.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = FleetNode))]
pub struct NodeStatus {
    /// The node's name.
    pub node: String,
    /// Whether it responded in time.
    pub reachable: bool,
    /// Whether it responded and reported no problems.
    pub healthy: bool,
    /// Its release, if it responded.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub version: Option<String>,
    /// The hash of its policies, if it responded.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub policy_hash: Option<String>,
    /// The checks that it has decided since it started, if it responded.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub checks: Option<u64>,
}

/// A problem, listed once for all the nodes of a region that have it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct FleetProblem {
    /// The category, which has an entry in the runbook.
    pub kind: ProblemKind,
    /// How much it matters.
    pub severity: Severity,
    /// The affected region.
    pub region: String,
    /// The affected nodes. Empty if the region has none.
    pub nodes: Vec<String>,
    /// The symptom.
    pub text: String,
    /// The operator's next step.
    pub action: String,
}

/// Identifies one incarnation of a node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
struct IncarnationId {
    region: String,
    node: String,
    boot: u64,
}

impl IncarnationId {
    fn new(id: &NodeId, boot: Boot) -> Self {
        Self { region: id.region.to_string(), node: id.node.to_string(), boot: boot.0 }
    }

    fn of(process: &Process) -> Option<Self> {
        let (region, node) = process.node.split_once('/')?;
        Some(Self { region: region.to_owned(), node: node.to_owned(), boot: process.boot })
    }
}

#[derive(Debug, Encode, Decode)]
struct NodeReport {
    id: IncarnationId,
    version: String,
    policy_hash: String,
    checks: u64,
    problems: Vec<NodeProblem>,
    /// The region that each replication problem is about, and its text.
    silent_regions: Vec<(String, String)>,
    warnings: Vec<NodeProblem>,
}

/// The merged observations of one or more nodes.
#[derive(Debug, Default, Encode, Decode)]
pub(crate) struct HealthReport {
    nodes: Vec<NodeReport>,
    /// Peers that were seen running.
    seen: BTreeSet<IncarnationId>,
    /// Peers that have vanished without shutting down.
    lost: BTreeSet<IncarnationId>,
    /// Peers that were seen shutting down. One witness is enough.
    departed: BTreeSet<IncarnationId>,
    journals: BTreeMap<String, Journal>,
    /// The regions whose stores work, so that their journals tell a replaced node from an unreachable one.
    with_store: BTreeSet<String>,
}

/// The health of a region's nodes, and its journal.
#[derive(Encode, Decode)]
pub(crate) struct RegionHealthQuery;

impl Query for RegionHealthQuery {
    const NAME: &str = "region_health";
    type Response = HealthReport;
}

/// The health of one node.
#[derive(Encode, Decode)]
pub(crate) struct NodeHealthQuery;

impl Query for NodeHealthQuery {
    const NAME: &str = "node_health";
    type Response = HealthReport;
}

/// Collects the cluster's health.
pub struct Health {
    pub(crate) limiter: Limiter,
    pub(crate) control: Arc<LimiterControl>,
    pub(crate) peers: Peers,
    pub(crate) journal: Arc<JournalWriter>,
    /// The last status, and when it was collected.
    pub(crate) cache: Mutex<Option<(MonoTime, Arc<FleetStatus>)>>,
}

impl Health {
    /// Collects the health of every region and node. Takes at most 3 s, and is cached for 500 ms.
    pub async fn status(&self) -> Arc<FleetStatus> {
        let clock = self.limiter.clock();
        let mut cache = self.cache.lock().await;
        if let Some((collected_at, status)) = &*cache
            && clock.now().since(*collected_at) < CACHE_TTL
        {
            return Arc::clone(status);
        }

        let regions = self.peers.regions();
        let requests =
            regions.iter().map(|region| timeout(REGION_TIMEOUT, self.query_health(region)));
        let responses = join_all(requests).await;
        let mut report = responses
            .into_iter()
            .flatten()
            .flatten()
            .fold(HealthReport::default(), HealthReport::merge);

        let incidents =
            incidents::list(&self.limiter, &self.peers, mem::take(&mut report.journals));
        let status = Arc::new(report.summarize(&regions, incidents));
        *cache = Some((clock.now(), Arc::clone(&status)));
        status
    }

    async fn query_health(&self, region: &str) -> Option<HealthReport> {
        if region == self.peers.own_region() {
            return Some(self.region_health().await);
        }

        let mut peers = self.peers.peers_in(region);
        if peers.is_empty() {
            // Behind a load balancer, any sibling may hold the only connection to that region.
            peers = self.peers.peers_in(self.peers.own_region());
        } else {
            peers.truncate(HEDGED_REQUESTS);
        }
        if peers.is_empty() {
            return None;
        }

        let query = RegionHealthQuery;
        let requests = peers.iter().map(|peer| Box::pin(self.peers.send(peer, region, &query)));
        let (response, _) = select_ok(requests).await.ok()?;
        Some(response)
    }

    /// The reports of this node and its siblings.
    pub(crate) async fn region_health(&self) -> HealthReport {
        let siblings = self.peers.ask_siblings(&NodeHealthQuery, SIBLING_TIMEOUT);
        // If the store is slow, the last reading has to do.
        let (siblings, _) =
            tokio::join!(siblings, timeout(JOURNAL_TIMEOUT, self.refresh_journal()));
        let mut report = siblings.successes().fold(self.node_health(), HealthReport::merge);

        // The journal also reveals a sibling that was never reached.
        let (journal, now) = (self.journal.known_journal(), self.limiter.cluster_time());
        let running = journal.registrations().iter().filter(|(_, listed)| listed.is_running(now));
        report.seen.extend(running.filter_map(|(process, _)| IncarnationId::of(process)));
        report.journals.insert(self.peers.own_region().to_owned(), journal);
        if self.journal.store_health() == StoreHealth::Up {
            report.with_store.insert(self.peers.own_region().to_owned());
        }
        report
    }

    async fn refresh_journal(&self) {
        if self.limiter.store().is_reachable() {
            let _ = self.journal.update(&mut |_| ()).await;
        }
    }

    pub(crate) fn node_health(&self) -> HealthReport {
        let (mut warnings, mut problems): (Vec<_>, Vec<_>) =
            self.control.diagnose().into_iter().partition(NodeProblem::is_warning);
        problems.truncate(MAX_NODE_PROBLEMS);
        warnings.truncate(MAX_NODE_PROBLEMS);

        let incarnation = self.limiter.engine().incarnation();
        let requests = self.limiter.metrics().all_requests();
        let node = NodeReport {
            id: IncarnationId::new(&incarnation.id, incarnation.boot),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            policy_hash: self.limiter.policies().hash.to_string(),
            checks: requests.allowed + requests.denied,
            problems,
            silent_regions: self.control.silent_regions(),
            warnings,
        };
        HealthReport { nodes: vec![node], ..self.observed_peers() }
    }

    fn observed_peers(&self) -> HealthReport {
        let mut report = HealthReport::default();
        let network = self.control.network();
        let Some(transport) = network.transport() else { return report };

        // Gossip lists dead members for 20 minutes however they ended, so only a witness can report one as lost.
        let members = network.members();
        for departure in transport.departures() {
            let peer = IncarnationId::new(&departure.incarnation.id, departure.incarnation.boot);
            if departure.is_clean {
                report.departed.insert(peer);
            } else if members.iter().any(|member| member.id == departure.incarnation.id) {
                report.lost.insert(peer);
            }
        }
        for member in members.iter().filter(|member| member.live) {
            report.seen.insert(IncarnationId::new(&member.id, member.boot));
        }
        for connection in transport.connections() {
            report.seen.insert(IncarnationId::new(
                &connection.incarnation.id,
                connection.incarnation.boot,
            ));
        }
        report
    }
}

impl HealthReport {
    fn merge(mut self, other: Self) -> Self {
        self.nodes.extend(other.nodes);
        self.seen.extend(other.seen);
        self.lost.extend(other.lost);
        self.departed.extend(other.departed);
        self.journals.extend(other.journals);
        self.with_store.extend(other.with_store);
        self
    }

    /// Drops replication problems that another region's outage explains, so that healthy regions are not blamed.
    fn suppress_symptoms(&mut self, regions: &[String]) {
        let has_store = |node: &NodeReport| {
            node.problems.iter().all(|problem| problem.kind != ProblemKind::Store)
        };
        let is_down = |region: &&String| {
            !self.nodes.iter().any(|node| node.id.region == **region && has_store(node))
        };
        let down: Vec<_> = regions.iter().filter(is_down).collect();

        for node in &mut self.nodes {
            for (_, symptom) in
                node.silent_regions.iter().filter(|(region, _)| down.contains(&region))
            {
                node.problems.retain(|problem| problem.text != *symptom);
            }
        }
    }

    fn summarize(mut self, regions: &[String], incidents: Vec<ListedIncident>) -> FleetStatus {
        self.suppress_symptoms(regions);
        let (replaced, unexplained): (Vec<_>, Vec<_>) =
            self.lost.iter().cloned().partition(|peer| self.with_store.contains(&peer.region));
        self.seen.extend(unexplained);
        let regions: Vec<_> = regions.iter().map(|region| self.region_status(region)).collect();

        // A lost node that still reports to its store has been seen.
        let mut warnings = BTreeSet::new();
        for IncarnationId { region, node, boot } in replaced {
            let is_known =
                |it: &IncarnationId| it.region == region && it.node == node && it.boot >= boot;
            if !self
                .seen
                .union(&self.departed)
                .chain(self.nodes.iter().map(|it| &it.id))
                .any(is_known)
            {
                warnings.insert(format!(
                    "region {region}: node {node} stopped without a clean shutdown, and is presumed replaced [unreachable_node]"
                ));
            }
        }

        let mut problems = self.reported_problems();
        problems.extend(regions.iter().filter_map(reachability_problem));
        problems.extend(incident_problems(incidents));
        problems.sort_by_key(|problem| problem.kind);
        problems.truncate(MAX_FLEET_PROBLEMS);

        for node in &self.nodes {
            warnings.extend(
                node.warnings.iter().map(|it| {
                    format!("region {}: {} [{}]", node.id.region, it.text, it.kind.name())
                }),
            );
        }
        let warnings = warnings.into_iter().take(MAX_FLEET_PROBLEMS).collect();

        FleetStatus { healthy: problems.is_empty(), regions, problems, warnings }
    }

    fn region_status(&self, region: &str) -> RegionStatus {
        let mut nodes = BTreeMap::new();

        // The sets are sorted by boot number, so a node's latest incarnation decides.
        for peer in self.seen.union(&self.departed).filter(|peer| peer.region == region) {
            if self.departed.contains(peer) {
                nodes.remove(&peer.node);
            } else {
                nodes.insert(
                    &peer.node,
                    NodeStatus { node: peer.node.clone(), ..NodeStatus::default() },
                );
            }
        }

        for report in self.nodes.iter().filter(|report| report.id.region == region) {
            let status = NodeStatus {
                node: report.id.node.clone(),
                reachable: true,
                healthy: report.problems.is_empty(),
                version: Some(report.version.clone()),
                policy_hash: Some(report.policy_hash.clone()),
                checks: Some(report.checks),
            };
            nodes.insert(&report.id.node, status);
        }
        RegionStatus { region: region.to_owned(), nodes: nodes.into_values().collect() }
    }

    fn reported_problems(&self) -> Vec<FleetProblem> {
        let mut affected: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for node in &self.nodes {
            for problem in &node.problems {
                affected
                    .entry((&node.id.region, problem))
                    .or_default()
                    .insert(node.id.node.clone());
            }
        }

        let groups = affected.into_iter();
        groups.map(|((region, problem), nodes)| FleetProblem::new(problem, region, nodes)).collect()
    }
}

fn reachability_problem(status: &RegionStatus) -> Option<FleetProblem> {
    let unreachable = status.nodes.iter().filter(|node| !node.reachable);
    let names: BTreeSet<_> = unreachable.map(|node| node.node.clone()).collect();

    let (kind, text) = if names.len() == status.nodes.len() {
        (ProblemKind::UnreachableRegion, "no node of this region responds")
    } else if names.is_empty() {
        return None;
    } else {
        (ProblemKind::UnreachableNode, "no response and no clean shutdown")
    };
    Some(FleetProblem::new(&NodeProblem::new(kind, text), &status.region, names))
}

/// One problem for each region whose incidents delay bills. They all name the same command.
fn incident_problems(mut incidents: Vec<ListedIncident>) -> Vec<FleetProblem> {
    incidents.retain(ListedIncident::delays_bills);
    let command = accept_command(incidents.iter().map(|incident| incident.id.clone()));
    let problem = |of_region: &[ListedIncident]| {
        let named = of_region.iter().take(MAX_NAMED_INCIDENTS);
        let mut causes: Vec<_> =
            named.map(|it| format!("{} (incident {})", it.cause, it.id)).collect();
        causes.extend(
            (of_region.len() > causes.len())
                .then(|| format!("{} more", of_region.len() - MAX_NAMED_INCIDENTS)),
        );
        let text = format!(
            "bills are not final, because {}: start any silent node with its state directory. If Redis has lost data, \
             import your last export of the current window. Then accept what is left with {command}",
            causes.join(", and ")
        );
        FleetProblem::new(
            &NodeProblem::new(ProblemKind::Incident, text),
            &of_region[0].region,
            BTreeSet::new(),
        )
    };
    incidents.chunk_by(|a, b| a.region == b.region).map(problem).collect()
}

impl FleetProblem {
    fn new(problem: &NodeProblem, region: &str, nodes: BTreeSet<String>) -> Self {
        Self {
            kind: problem.kind,
            severity: problem.severity,
            region: region.to_owned(),
            nodes: nodes.into_iter().collect(),
            text: problem.symptom().to_owned(),
            action: problem.remedy.clone(),
        }
    }
}
