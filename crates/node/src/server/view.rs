//! The status of a node, for operators and metrics, collected from its parts.

use std::{collections::BTreeMap, sync::Arc};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tidegate_core::{
    PeerStatus,
    breaker::BreakerState,
    check::Decision,
    engine::Engine,
    ids,
    policy::{Attributes, Limit, Policy, PolicySet},
    store_guard::{self, StoreFailure},
    time::Micros,
};
use tokio::sync::watch;

use super::{
    mismatch::Mismatches,
    policies::NodePolicies,
    policy_drift::{self, DriftedNode},
    reload_state::ReloadState,
    replication::ClusterNetwork,
    resets::{self, AnnouncedResets},
    rights,
    snapshots::Snapshots,
};
use crate::{
    api::{
        admin::{
            Admin, ClusterView, ConnectionState, Fault, FaultControl, FaultView, NodeProblem,
            NodeView, PolicyControl, ProblemKind, Readiness, RemoteRegionView, UnknownRegion,
        },
        listener::{Connections, ServerTls, TURNED_AWAY_MAX},
    },
    clock::SystemClock,
    config::{BearerToken, ListenConfig},
    faults::{FaultInjector, FaultsRequest},
    guard::Mutexes,
    jwt::TokenVerifier,
    membership::Member,
    service::{Limiter, RateLimiter as _, RecentCheck, UsageError},
    store::Store,
    telemetry::Metrics,
    webhook::Webhooks,
};

/// A connected peer that has sent nothing for longer is half open: peers send every second.
const SILENCE_MAX: Micros = Micros::from_secs(3);
/// A region that acknowledges no changes for longer is cut off, or without its store.
const UNANSWERED_MAX: Micros = Micros::from_secs(3);

/// Connections that may be open at a time on a listener for operators.
pub const OPERATORS_MAX: usize = 256;

/// Connections that a node may have open beside those of its callers: of operators, and of clients that are being
/// refused.
pub const CONNECTIONS_BESIDE_CALLERS_MAX: usize = OPERATORS_MAX + 2 * TURNED_AWAY_MAX;

/// The connections of all listeners. Each has its own places, so that the clients of one cannot fill another.
#[derive(Clone)]
pub(super) struct Listeners {
    pub(super) http: Arc<Connections>,
    pub(super) grpc: Arc<Connections>,
    pub(super) webhook: Arc<Connections>,
    pub(super) admin: Arc<Connections>,
}

impl Listeners {
    pub(super) fn new(config: &ListenConfig) -> Self {
        let http = Connections::new(config.connections_max);
        Self {
            grpc: http.beside(config.grpc_connection_age),
            webhook: http.beside(config.grpc_connection_age).open_to_strangers(),
            http,
            admin: Connections::new(OPERATORS_MAX).open_to_strangers(),
        }
    }
}

/// The parts of a node that its status comes from.
pub(super) struct View {
    pub(super) version: &'static str,
    pub(super) engine: Arc<Engine<Mutexes>>,
    pub(super) limiter: Limiter,
    pub(super) store: Arc<Store>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) clock: SystemClock,
    pub(super) network: Arc<ClusterNetwork>,
    pub(super) faults: Option<Arc<FaultInjector>>,
    /// Set if the node has a source of policies.
    pub(super) policies: Option<Arc<NodePolicies>>,
    /// Set in `tidegate webhook`.
    pub(super) webhooks: Option<Arc<Webhooks>>,
    pub(super) policy_reload: ReloadState,
    pub(super) descriptor_reload: ReloadState,
    /// Held while policies or descriptors are replaced, so that neither change undoes the other.
    pub(super) policy_change: Mutex<()>,
    pub(super) certificate_reload: ReloadState,
    /// The certificate of both listeners, if they have one.
    pub(super) tls: Option<Arc<ServerTls>>,
    pub(super) listener_certificate_reload: ReloadState,
    pub(super) admin_token: Option<BearerToken>,
    /// Verifies the tokens of clients, if `identity.jwt` is set.
    pub(super) tokens: Option<Arc<TokenVerifier>>,
    pub(super) token_key_reload: ReloadState,
    pub(super) snapshots: Option<Arc<Snapshots>>,
    pub(super) listeners: Listeners,
    pub(super) draining: watch::Sender<bool>,
    pub(super) secret_agreed: watch::Sender<bool>,
    pub(super) callers: watch::Sender<CallerAccess>,
    pub(super) mismatches: Mutex<Mismatches>,
    pub(super) announced_resets: AnnouncedResets,
    /// The configured regions, and those that they have replaced.
    pub(super) region_names: Vec<ids::RegionName>,
    /// The regions in `cluster.regions`.
    pub(super) present_regions: Vec<ids::RegionName>,
    /// Whether `store.trust` is `assumed`.
    pub(super) is_trust_assumed: bool,
    /// Whether `cluster.unproven` is `open`.
    pub(super) opens_unproven: bool,
}

/// Whether connections to `listen.http` are accepted. Until the node can decide checks they are refused, so that load
/// balancers and clients use another node at once. In a backlog they would wait and time out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CallerAccess {
    /// The node is starting.
    Refused,
    /// The node can decide, or has waited long enough: the listener is about to open.
    Due,
    Accepted,
}

/// One node of another region, from membership and replication together.
struct RemoteNode {
    id: ids::NodeId,
    member: Option<Member>,
    peer: Option<PeerStatus>,
}

impl RemoteNode {
    fn state(&self) -> ConnectionState {
        match &self.peer {
            Some(peer) if peer.connected => match peer.staleness {
                Some(staleness) if staleness < SILENCE_MAX => ConnectionState::Connected,
                _ => ConnectionState::HalfOpen,
            },
            _ => ConnectionState::Missing,
        }
    }

    /// The node for operators. `addresses` has those of connected nodes. `is_relayed`: its counts can arrive through
    /// another node of its region.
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
                .map(|member| member.facts.policy_hash.clone())
                .filter(|hash| !hash.is_empty()),
        }
    }
}

/// Connected is best.
fn best(states: impl Iterator<Item = ConnectionState>) -> ConnectionState {
    let rank = |state: &ConnectionState| match state {
        ConnectionState::Connected => 2,
        ConnectionState::HalfOpen => 1,
        ConnectionState::Indirect | ConnectionState::Missing => 0,
    };
    states.max_by_key(rank).unwrap_or(ConnectionState::Missing)
}

impl View {
    /// Replaces the policies in force by what `change` makes of them, and returns their hash.
    pub(super) fn change_policies(&self, change: impl FnOnce(&PolicySet) -> PolicySet) -> Box<str> {
        let _alone = self.policy_change.lock();
        let policies = Arc::new(change(&self.limiter.policies()));
        // In this order: a new hash among the members starts a comparison with the policies in force.
        self.limiter.set_policies(Arc::clone(&policies));
        self.network.announce(|facts| facts.policy_hash = policies.hash.to_string());
        policies.hash.clone()
    }

    /// Whether clients should send checks here. The node answers them by `on_store_failure` if need be.
    pub(super) fn accepts_checks(&self) -> bool {
        *self.callers.borrow() == CallerAccess::Accepted && !*self.draining.borrow()
            // Each node would admit the whole limit, so a rollout with a wrong address or password must not go on.
            && self.store.has_worked() && self.limiter.has_started()
            // Such a node refuses what another node of its region would admit.
            && !self.engine.status(self.clock.now()).roster.is_shut_out
    }

    /// Whether all is well, for operators. An open circuit breaker does not make the node unready: all nodes of a region
    /// would be at once, and none could answer by `on_store_failure`.
    pub(super) fn is_ready(&self) -> bool {
        self.store.is_reachable() && self.accepts_checks()
    }

    /// The state of the store, as `/readyz` names it.
    fn store_state(&self) -> &'static str {
        let open = |guard: store_guard::CallAdmissionStatus| guard.state == BreakerState::Open;
        match (self.store.is_reachable(), self.store.guard_state()) {
            (false, _) => "unreachable",
            (true, _) if !self.store.unavailable().is_empty() => "partial",
            (true, Some(guard)) if open(guard) => "open",
            (true, _) => "ok",
        }
    }

    /// Whether each other region is connected to this node, or to a sibling that relays its changes.
    pub(super) fn region_states(&self) -> BTreeMap<String, ConnectionState> {
        let own = self.engine.session().id.region.as_str();
        let others = self.remote_nodes().into_iter().filter(|(region, _)| region != own);
        let mut states: BTreeMap<_, _> = others
            .map(|(region, nodes)| (region, best(nodes.iter().map(RemoteNode::state))))
            .collect();
        // Siblings share a store, so one link serves the whole region.
        let relayed = self
            .engine
            .other_regions(self.clock.now())
            .into_iter()
            .filter(|region| region.is_relayed);
        states.extend(relayed.map(|region| (region.name.to_string(), ConnectionState::Connected)));
        states
    }

    /// Nodes other than this one, by region. A configured region may have none.
    fn remote_nodes(&self) -> BTreeMap<String, Vec<RemoteNode>> {
        let own = &self.engine.session().id;
        let mut known: BTreeMap<_, RemoteNode> = BTreeMap::new();
        for member in self.network.members() {
            let id = member.id.clone();
            known.insert(id.clone(), RemoteNode { id, member: Some(member), peer: None });
        }
        for peer in self.engine.peers(self.clock.now()) {
            let id = peer.session.id.clone();
            let place = known.entry(id.clone());
            place.or_insert(RemoteNode { id, member: None, peer: None }).peer = Some(peer);
        }
        let configured = self.present_regions.iter().map(|region| (region.to_string(), Vec::new()));
        let mut regions: BTreeMap<String, Vec<RemoteNode>> = configured.collect();
        for node in known.into_values().filter(|node| node.id != *own) {
            regions.entry(node.id.region.to_string()).or_default().push(node);
        }
        regions
    }

    /// Other nodes, of this region too, that have other policies in force.
    pub(super) fn drifted_nodes(&self) -> Vec<DriftedNode> {
        let own = &self.engine.session().id;
        policy_drift::drifted_nodes(&self.network.members(), own, &self.limiter.policies().hash)
    }

    fn region(
        name: String,
        state: ConnectionState,
        nodes: &[RemoteNode],
        addresses: &BTreeMap<String, String>,
    ) -> RemoteRegionView {
        let connected = |node: &&RemoteNode| node.peer.as_ref().is_some_and(|peer| peer.connected);
        let staleness = |node: &RemoteNode| node.peer.as_ref().and_then(|peer| peer.staleness);
        let stalest = nodes.iter().filter(connected).map(staleness).max();
        let freshest = || nodes.iter().filter_map(staleness).min();
        let nearest = nodes
            .iter()
            .filter(connected)
            .filter_map(|node| node.peer.as_ref())
            .min_by_key(|peer| peer.round_trip.map_or(u64::MAX, |trip| trip.0));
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
}

impl Admin for View {
    fn region(&self) -> String {
        self.engine.session().id.region.to_string()
    }

    fn open_rights(&self) {
        self.engine.force_open();
    }

    fn reset(&self, attributes: &Attributes<'_>, limits: &[(&Policy, &Limit)]) -> bool {
        resets::begin(self, attributes, limits)
    }

    fn rights_are_open(&self) -> bool {
        rights::closed_parts(&self.engine.status(self.clock.now()).roster) == 0
    }

    fn ready(&self) -> Readiness {
        Readiness {
            ready: self.is_ready(),
            store: self.store_state().to_owned(),
            sync: if self.limiter.has_started() { "done" } else { "running" }.to_owned(),
            peers: self.region_states(),
            reasons: self.problems().into_iter().map(|problem| problem.text).collect(),
        }
    }

    fn problems(&self) -> Vec<NodeProblem> {
        let (reachable, has_started) = (self.store.is_reachable(), self.limiter.has_started());
        let refusal = self.limiter.recent_store_refusal();
        // Without traffic, a circuit breaker is half open most of the time.
        let is_on_trial =
            self.store.guard_state().is_some_and(|guard| guard.state == BreakerState::HalfOpen);
        let mut problems = Vec::new();
        let mut add = |kind, text| problems.push(NodeProblem { kind, text });
        if !reachable {
            let why = match self.store.last_error() {
                Some(refused) if refused.kind == StoreFailure::Refused => refused.to_string(),
                Some(error) => format!("{error}: see `store.url` or `store.url_file`"),
                None => {
                    "the store has not answered yet: see `store.url` or `store.url_file`".to_owned()
                }
            };
            add(ProblemKind::Store, why);
        } else if self.store_state() == "open" || (is_on_trial && refusal.is_some()) {
            let cause =
                refusal.map_or_else(|| "see the log".to_owned(), |refusal| refusal.to_string());
            add(
                ProblemKind::Store,
                format!("the store fails or is slow, so its circuit breaker is open: {cause}"),
            );
        } else if !*self.secret_agreed.borrow() {
            add(ProblemKind::Starting, "the region's secret is not known yet".to_owned());
        } else if !has_started {
            add(ProblemKind::Starting, "the node is connecting to its seeds".to_owned());
        } else if *self.callers.borrow() != CallerAccess::Accepted {
            add(ProblemKind::Starting, "`listen.http` is about to open".to_owned());
        }
        // For operators, like the reasons below: it does not make the node unready, since most callers are served.
        for why in self.store.unavailable().into_iter().filter(|_| reachable) {
            add(ProblemKind::Store, why);
        }
        let status = self.engine.status(self.clock.now());
        for (node, left) in &status.quarantined {
            let seconds = left.as_secs_ceil();
            let why = format!(
                "{node} is quarantined for another {seconds} s: it reported impossible values"
            );
            add(ProblemKind::Quarantine, why);
        }
        // This neither: starting a copy of a node must not stop the original.
        if let Some(peer) = self.network.refused_as_duplicate() {
            let name = &self.engine.session().id;
            let why = format!(
                "{peer} refuses this node, because another process runs as {name} (the log has its address): give \
                 each its own `node` and certificate, or stop one"
            );
            add(ProblemKind::DuplicateName, why);
        }
        // Nor this: all nodes would be unready while a new file reaches one after the other.
        let policy_hash = &self.limiter.policies().hash;
        for DriftedNode { node, hash } in self.drifted_nodes() {
            let why = format!(
                "{node} has different policies (hash {hash}) from this node ({policy_hash}): give both the same \
                 policies, descriptors and [envoy] settings"
            );
            add(ProblemKind::PolicyDrift, why);
        }
        if let Some(peer) = self.network.other_secret_at() {
            let why = format!(
                "the node at {peer} has a different secret, so the two do not connect: give both the same \
                 `cluster.secret_file`, or check `cluster.seeds` if it belongs to another installation"
            );
            add(ProblemKind::Mismatch, why);
        }
        for (node, mismatch) in self.mismatches.lock().reported() {
            add(ProblemKind::Mismatch, mismatch.reason(node));
        }
        if let Some(why) = rights::reason(self, &status) {
            add(ProblemKind::LimitsClosed, why);
        }
        let reloads = [
            &self.policy_reload,
            &self.descriptor_reload,
            &self.certificate_reload,
            &self.listener_certificate_reload,
            &self.token_key_reload,
        ];
        for why in reloads.into_iter().filter_map(ReloadState::reason) {
            add(ProblemKind::RejectedFile, why);
        }
        for (kind, why) in self.policies.iter().flat_map(|policies| policies.problems()) {
            add(kind, why);
        }
        for why in self.webhooks.iter().flat_map(|webhooks| webhooks.problems()) {
            add(ProblemKind::Webhooks, why);
        }
        if let Some(why) = super::certificates::expiry_problem(self) {
            add(ProblemKind::Certificate, why);
        }
        let peers = self.region_states();
        let silent = peers.iter().filter(|(_, state)| **state != ConnectionState::Connected);
        // Gossip still lists removed regions when a node starts.
        let is_expected = |region: &str| {
            let mut present = self.present_regions.iter();
            self.present_regions.is_empty() || present.any(|present| present.as_str() == region)
        };
        for (region, _) in silent.filter(|(region, _)| is_expected(region)) {
            let why = format!(
                "no counts arrive from region {region}: check that its nodes run, and that UDP gets through to \
                 `cluster.listen` on both sides"
            );
            add(ProblemKind::SilentRegion, why);
        }
        for region in self.engine.other_regions(self.clock.now()) {
            let is_connected = peers.get(region.name.as_str()) == Some(&ConnectionState::Connected);
            if is_connected && region.unanswered > UNANSWERED_MAX {
                let why = format!(
                    "region {} does not acknowledge this node's counts: check its store, and /readyz on its nodes",
                    region.name
                );
                add(ProblemKind::SilentRegion, why);
            }
        }
        if *self.draining.borrow() {
            add(ProblemKind::Stopping, "the node is stopping".to_owned());
        }
        problems
    }

    fn cluster(&self) -> ClusterView {
        let session = self.engine.session();
        let policy_hash = self.limiter.policies().hash.to_string();
        let addresses: BTreeMap<String, String> = self
            .network
            .connections()
            .into_iter()
            .map(|info| (info.session.id.to_string(), info.address.to_string()))
            .collect();
        let own = session.id.region.to_string();
        let mut regions = self.remote_nodes();
        let siblings = regions.remove(&own).unwrap_or_default();
        ClusterView {
            region: own,
            node: session.id.node.to_string(),
            boot: session.boot.0,
            version: self.version.to_owned(),
            agree: self.drifted_nodes().is_empty(),
            nodes: siblings.iter().map(|node| node.view(&addresses, false)).collect(),
            regions: self
                .region_states()
                .into_iter()
                .map(|(region, state)| {
                    let nodes = regions.remove(&region).unwrap_or_default();
                    Self::region(region, state, &nodes, &addresses)
                })
                .collect(),
            policy_hash,
        }
    }

    fn policies(&self) -> Arc<PolicySet> {
        self.limiter.policies()
    }

    fn webhooks(&self) -> Option<&Webhooks> {
        self.webhooks.as_deref()
    }

    fn policy_control(&self) -> Option<&dyn PolicyControl> {
        self.policies.is_some().then_some(self)
    }

    fn usage<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
    ) -> BoxFuture<'a, Result<Decision, UsageError>> {
        Box::pin(self.limiter.usage(attributes))
    }

    fn recent_checks(&self, caller: ids::Caller) -> Vec<RecentCheck> {
        self.limiter.recent_checks(caller)
    }

    fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    fn token(&self) -> Option<&BearerToken> {
        self.admin_token.as_ref()
    }

    fn faults(&self) -> Option<&dyn FaultControl> {
        self.faults.as_deref().map(|faults| faults as &dyn FaultControl)
    }

    fn render_metrics(&self) -> String {
        self.metrics.render(self.sample())
    }
}

impl FaultControl for FaultInjector {
    fn set(&self, to: &str, fault: Fault) -> Result<(), UnknownRegion> {
        let request = FaultsRequest {
            to: to.to_owned(),
            cut: fault.cut.unwrap_or(false),
            delay_ms: fault.delay_ms,
            jitter_ms: fault.jitter_ms,
            loss: fault.loss,
        };
        // Ranges were checked before.
        Self::set(self, &request).map(drop).map_err(|_| UnknownRegion(to.to_owned()))
    }

    fn table(&self) -> Vec<FaultView> {
        let rules = self.snapshot().to.into_iter();
        rules
            .map(|(to, rule)| FaultView {
                to,
                cut: rule.cut,
                delay_ms: rule.delay_ms,
                jitter_ms: rule.jitter_ms,
                loss: rule.loss,
            })
            .collect()
    }

    fn clear(&self) {
        Self::clear(self);
    }
}
