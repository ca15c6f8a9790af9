//! Diagnoses a node's relations with its peers.

use tidegate_cluster::{membership::GossipHealth, transport::Transport};
use tidegate_core::{engine::EngineStatus, time::Micros};

use super::{ConnectionState, LimiterControl};
use crate::{
    background::{
        policy_drift::{self, DriftedNode},
        regions::as_setting,
    },
    telemetry::{ProblemBoard, ProblemKind},
};

/// A region that acknowledges nothing for this long is partitioned or has lost its store.
const MAX_UNANSWERED: Micros = Micros::from_secs(3);

impl LimiterControl {
    pub(super) fn report_peers(
        &self,
        status: &EngineStatus,
        add: &mut impl FnMut(ProblemKind, String),
    ) {
        for (node, _) in &status.quarantined {
            let text = format!("{node} is quarantined: it reported impossible values");
            add(ProblemKind::Quarantine, text);
        }
        for (_, text) in self.silent_regions() {
            add(ProblemKind::SilentRegion, text);
        }
        if status.clock.alarm {
            let text = "the clock of this region's store is off by more than `cluster.max_clock_skew`, or was set \
                        back: synchronize the clocks of all stores and nodes with NTP";
            add(ProblemKind::ClockSkew, text.to_owned());
        }
        self.report_peer_conflicts(&mut *add);
        self.report_region_settings(status, add);
        self.report_gossip(add);
    }

    /// Reports that the settings of this node or a peer disagree with the regions in the stores.
    fn report_region_settings(
        &self,
        status: &EngineStatus,
        add: &mut impl FnMut(ProblemKind, String),
    ) {
        let stored = &status.config.regions;
        if self.config.regions().is_some_and(|own| own.weights() != stored.weights()) {
            let text = format!(
                "the regions are {}, according to the stores, and `cluster.regions` differs. Regions that lose all \
                 their stores are reinitialized from it: correct it, or change the regions with `tidegate cluster \
                 regions`",
                as_setting(stored)
            );
            add(ProblemKind::ClusterSettings, text);
        }
        for node in &status.config.otherwise {
            let text = format!(
                "{node} has other regions or weights than this node: give both the same `cluster.regions`"
            );
            add(ProblemKind::ClusterSettings, text);
        }
    }

    fn report_gossip(&self, add: &mut impl FnMut(ProblemKind, String)) {
        let Some(membership) = self.network.membership() else { return };
        let GossipHealth { silent_seeds, oversized_digests, crashes } = membership.health();

        // With a list of regions, a missing one is reported by name, and one seed that responds is enough.
        let seeds = self.config.cluster.as_ref().map_or(0, |cluster| cluster.seeds.len());
        if self.present_regions().is_empty() || silent_seeds.len() == seeds {
            for seed in silent_seeds {
                let text = format!(
                    "seed {seed} has never responded, so limits may not be shared with it: check that UDP gets \
                     through to it, or remove it from `cluster.seeds`"
                );
                add(ProblemKind::SilentSeed, text);
            }
        }

        self.board().track(
            ProblemKind::GossipSize,
            oversized_digests,
            "the list of nodes has outgrown a gossip message of 65,507 bytes, or soon will, and then nodes lose track \
             of each other: shorten the nodes' names, run fewer nodes, or stop those that keep restarting",
            ProblemBoard::RECURRING,
        );
        self.board().track(
            ProblemKind::Bug,
            crashes,
            "gossip has stopped and was restarted: report this, with the log around `gossip stopped`",
            ProblemBoard::ONE_OFF,
        );
    }

    /// Reports peers whose name, policies or secret conflict with this node's.
    fn report_peer_conflicts(&self, mut add: impl FnMut(ProblemKind, String)) {
        let transport = self.network.transport();

        // The node stays ready, because starting a copy of it must not stop the original.
        if let Some(peer) = transport.and_then(Transport::rejected_as_duplicate) {
            let name = &self.limiter.engine().incarnation().id;
            let reason = format!(
                "{peer} rejects this node, because another process runs as {name} (the log has its address): give \
                 each its own `node`, or stop one"
            );
            add(ProblemKind::DuplicateName, reason);
        }

        // It stays ready here too, or rolling out a policy file would make every node unready.
        let policy_hash = &self.limiter.policies().hash;
        for DriftedNode { node, hash } in policy_drift::current(&self.limiter, &self.network) {
            let reason = format!(
                "{node} has different policies (hash {hash}) from this node ({policy_hash}): give both the same \
                 policies, descriptors and [envoy] settings"
            );
            add(ProblemKind::PolicyDrift, reason);
        }

        if let Some(peer) = transport.and_then(Transport::other_secret_at) {
            let reason = format!(
                "the node at {peer} has a different secret or hash key, so the two do not connect: give both the same \
                 `cluster.secret_file` and `cluster.hash_key_file`, or check `cluster.seeds` if it belongs to another installation"
            );
            add(ProblemKind::Mismatch, reason);
        }
        if let Some(peer) = transport.and_then(Transport::other_authority_at) {
            let reason = format!(
                "the node at {peer} has a different secret or CA, so the two do not connect: give both the same \
                 `cluster.secret_file` and `cluster.ca`, or check `cluster.seeds` if it belongs to another installation"
            );
            add(ProblemKind::Mismatch, reason);
        }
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
            let reason = format!(
                "no counts arrive from region {region}: check that its nodes run, and that UDP gets through to \
                 `cluster.listen` on both sides"
            );
            problems.push((region.clone(), reason));
        }
        for region in self.limiter.engine().other_regions(self.limiter.clock().now()) {
            let is_connected = peers.get(region.name.as_str()) == Some(&ConnectionState::Connected);
            if is_connected && region.unanswered > MAX_UNANSWERED {
                let reason = format!(
                    "region {} does not acknowledge this node's counts: check its store, and /readyz on its nodes",
                    region.name
                );
                problems.push((region.name.to_string(), reason));
            }
        }
        problems
    }
}
