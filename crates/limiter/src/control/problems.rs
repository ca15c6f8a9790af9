//! What is wrong with a limiter, its store or its cluster.

use tidegate_cluster::transport::Transport;
use tidegate_core::{breaker::BreakerState, store_guard::StoreFailure, time::Micros};

use super::{ConnectionState, LimiterControl, NodeProblem, ProblemKind};
use crate::background::{
    certificates,
    policy_drift::{self, DriftedNode},
    strict::{self, StrictOutage},
};

/// A region that acknowledges no changes for longer is cut off, or without its store.
const UNANSWERED_MAX: Micros = Micros::from_secs(3);

impl LimiterControl {
    /// The state of the store, as `/readyz` names it.
    pub fn store_state(&self) -> &'static str {
        let store = self.limiter.store();
        match (store.is_reachable(), store.guard_state().map(|guard| guard.state)) {
            (false, _) => "unreachable",
            (true, _) if !store.unavailable().is_empty() => "partial",
            (true, Some(BreakerState::Open)) => "open",
            (true, _) => "ok",
        }
    }

    /// What is wrong, as sentences for operators.
    pub fn problems(&self) -> Vec<NodeProblem> {
        let (store, transport) = (self.limiter.store(), self.network.transport());
        let (reachable, has_started) = (store.is_reachable(), self.limiter.has_started());
        let refusal = self.limiter.recent_store_refusal();
        // Without traffic, a circuit breaker is half open most of the time.
        let is_on_trial =
            store.guard_state().is_some_and(|guard| guard.state == BreakerState::HalfOpen);
        let mut problems = Vec::new();
        let mut add = |kind, text| problems.push(NodeProblem { kind, text });
        if let Some(rejection) = store.rejection() {
            add(ProblemKind::Store, format!("this node rejects its store: {}", rejection.detail));
        } else if !reachable {
            let why = match store.last_error() {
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
            let why =
                format!("the store fails or is slow, so its circuit breaker is open: {cause}");
            add(ProblemKind::Store, why);
        } else if !self.progress.has_secret(&self.config) {
            add(ProblemKind::Starting, "the region's secret is not known yet".to_owned());
        } else if !has_started {
            add(ProblemKind::Starting, "the node is connecting to its seeds".to_owned());
        }
        // For operators, like the reasons below: it does not make the node unready, since most callers are served.
        for why in store.unavailable().into_iter().filter(|_| reachable) {
            add(ProblemKind::Store, why);
        }
        let status = self.limiter.status();
        for (node, left) in &status.quarantined {
            let seconds = left.as_secs_ceil();
            let why = format!(
                "{node} is quarantined for another {seconds} s: it reported impossible values"
            );
            add(ProblemKind::Quarantine, why);
        }
        // This neither: starting a copy of a node must not stop the original.
        if let Some(peer) = transport.and_then(Transport::refused_as_duplicate) {
            let name = &self.limiter.engine().session().id;
            let why = format!(
                "{peer} refuses this node, because another process runs as {name} (the log has its address): give \
                 each its own `node`, or stop one"
            );
            add(ProblemKind::DuplicateName, why);
        }
        // Nor this: all nodes would be unready while a new file reaches one after the other.
        let policy_hash = &self.limiter.policies().hash;
        for DriftedNode { node, hash } in policy_drift::current(&self.limiter, &self.network) {
            let why = format!(
                "{node} has different policies (hash {hash}) from this node ({policy_hash}): give both the same \
                 policies, descriptors and [envoy] settings"
            );
            add(ProblemKind::PolicyDrift, why);
        }
        if let Some(peer) = transport.and_then(Transport::other_secret_at) {
            let why = format!(
                "the node at {peer} has a different secret, so the two do not connect: give both the same \
                 `cluster.secret_file`, or check `cluster.seeds` if it belongs to another installation"
            );
            add(ProblemKind::Mismatch, why);
        }
        for node in self.mismatches.lock().reported() {
            let reason = format!(
                "{node} is in this region, but uses a different store from this node: give both the same \
                 `store.url` and `store.namespace`"
            );
            add(ProblemKind::Mismatch, reason);
        }
        match strict::outage(&self.limiter, &status) {
            Some(StrictOutage::Recovering(text)) => add(ProblemKind::Recovering, text),
            Some(StrictOutage::Suspended(text)) => add(ProblemKind::LimitsClosed, text),
            None => {}
        }
        if let Some(why) = self.certificate.state.reason() {
            add(ProblemKind::RejectedFile, why);
        }
        if let Some(why) = certificates::expiry_problem(&self.network) {
            add(ProblemKind::Certificate, why);
        }
        for (_, reason) in self.silent_regions() {
            add(ProblemKind::SilentRegion, reason);
        }
        problems
    }

    /// The regions that this node cannot replicate with, each with a message for operators.
    pub(crate) fn silent_regions(&self) -> Vec<(String, String)> {
        let mut problems = Vec::new();
        let peers = self.region_states();
        let silent = peers.iter().filter(|(_, state)| **state != ConnectionState::Connected);
        // Gossip still lists removed regions when a node starts.
        let present = self.present_regions();
        let is_expected =
            |region: &str| present.is_empty() || present.iter().any(|name| name.as_str() == region);
        for (region, _) in silent.filter(|(region, _)| is_expected(region)) {
            let why = format!(
                "no counts arrive from region {region}: check that its nodes run, and that UDP gets through to \
                 `cluster.listen` on both sides"
            );
            problems.push((region.clone(), why));
        }
        for region in self.limiter.engine().other_regions(self.limiter.clock().now()) {
            let is_connected = peers.get(region.name.as_str()) == Some(&ConnectionState::Connected);
            if is_connected && region.unanswered > UNANSWERED_MAX {
                let why = format!(
                    "region {} does not acknowledge this node's counts: check its store, and /readyz on its nodes",
                    region.name
                );
                problems.push((region.name.to_string(), why));
            }
        }
        problems
    }
}
