//! Changes to the region weights. [`Regions`] explains why they are safe.
//!
//! ```text
//! proposal ─► coordinator's store ─► all nodes ─► their stores ─► agreed by any node
//! ```
//!
//! [Recovery](crate::engine::StoreRecovery) makes the store calls, because the weights are part of each shard's state.

use alloc::{sync::Arc, vec::Vec};

use crate::{
    engine::{NodeState, Peers},
    ids::{ConfigEpoch, NodeId, RegionName, RegionNumber},
    lock::{Lock, LockFamily},
    region_weights::{RegionWeights, Regions},
    replication::Replication,
    time::{ClusterTime, Micros, MonoTime},
};

/// A proposal must not take effect long after its operator has given up.
const PROPOSAL_TTL: Micros = Micros::from_secs(3);

/// The status of a node's configuration of regions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigStatus {
    /// The newest configuration that the node knows.
    pub regions: Arc<Regions>,
    /// Whether it comes from a store rather than the node's file.
    pub is_stored: bool,
    /// The newest configuration that every shard of the local store is known to have.
    pub stored_epoch: Option<ConfigEpoch>,
    /// Whether every region has stored it.
    pub agreed: bool,
    /// The regions that agreement is waiting for.
    pub missing: Vec<RegionNumber>,
    /// Connected nodes with different weights under the same number. They suspend `strict` limits.
    pub otherwise: Vec<NodeId>,
}

/// The regions that share `strict` limits, and their weights.
pub struct Weights<L: LockFamily> {
    node: Arc<NodeState<L>>,
    peers: Arc<Peers<L>>,
    /// A configuration that the store has not accepted yet, and when it expires.
    proposal: L::LockOf<Option<(Arc<Regions>, MonoTime)>>,
}

impl<L: LockFamily> Weights<L> {
    pub(crate) fn new(node: Arc<NodeState<L>>, peers: Arc<Peers<L>>) -> Self {
        Self { node, peers, proposal: Lock::new(None) }
    }

    /// The newest configuration of regions that this node knows.
    pub fn regions(&self) -> Arc<Regions> {
        self.node.regions.get()
    }

    /// Proposes the weights that follow configuration `after`. `names` must include those of new regions.
    ///
    /// Returns false unless this node is in the [coordinator](Regions::coordinator), its clock is trusted, and `after`
    /// is its newest configuration and agreed. The proposal is still dropped if another one wins or the store is
    /// recovering: [`regions`](Self::regions) shows the outcome.
    pub fn propose_regions(
        &self,
        now: MonoTime,
        after: ConfigEpoch,
        weights: RegionWeights,
        names: Vec<RegionName>,
    ) -> bool {
        let ConfigStatus { regions, is_stored, agreed, .. } = self.config_status();
        let is_coordinator = regions.coordinator() == Some(self.node.local_region);
        if !(is_coordinator && is_stored && agreed && regions.epoch() == after) {
            return false;
        }
        let Some(from) = self.unused_from(now) else { return false };

        let next = Arc::new(regions.next(weights, from).with_names(names));
        self.proposal.with(|proposal| *proposal = Some((next, now + PROPOSAL_TTL)));
        true
    }

    /// Marks regions as gone for good, on all nodes. It does nothing until a store has a configuration.
    ///
    /// If such a region still admits requests, limits can be exceeded.
    pub fn declare_gone(&self, now: MonoTime, gone: &[RegionNumber]) {
        self.update(now, |replication| {
            let regions = Regions::clone(replication.configuration()).without(gone.iter().copied());
            replication.is_configuration_stored() && replication.merge_regions(&regions)
        });
    }

    /// The status of this node's configuration of regions.
    pub fn config_status(&self) -> ConfigStatus {
        self.peers.replication.with(|replication| {
            let regions = replication.configuration();
            let agreed = regions.agreed_from().is_some();
            let is_missing =
                |region: &RegionNumber| !agreed && replication.unused_from(*region).is_none();
            ConfigStatus {
                regions: Arc::clone(regions),
                is_stored: replication.is_configuration_stored(),
                stored_epoch: replication.store_report().config,
                agreed,
                missing: regions.iter().filter(is_missing).collect(),
                otherwise: replication.misconfigured_peers().map(|peer| peer.id.clone()).collect(),
            }
        })
    }

    /// The proposal that is waiting for the store, if any.
    pub(crate) fn proposal(&self, now: MonoTime) -> Option<Arc<Regions>> {
        let (regions, expires) = self.proposal.with(|proposal| proposal.clone())?;
        (now < expires && regions.epoch() > self.regions().epoch()).then_some(regions)
    }

    /// Runs `change`, and publishes the result to checks and peers if it returns true.
    pub(crate) fn update(&self, now: MonoTime, change: impl FnOnce(&mut Replication) -> bool) {
        self.peers.replication.with(|replication| {
            if change(replication) {
                self.peers.refresh_view(now, replication);
                self.peers.pacing.want_frames();
            }
        });
    }

    /// A time from which no window has been used yet. `None` while the clock may be wrong.
    pub(crate) fn unused_from(&self, now: MonoTime) -> Option<ClusterTime> {
        let regions = self.regions();
        let is_other =
            |region: &RegionNumber| *region != self.node.local_region && !regions.has_left(*region);
        let others = regions.iter().filter(is_other).count();

        let furthest = self.node.clock.with(|clock| {
            clock.settle_by_store(now, others);
            clock.furthest(now, others == 0).filter(|_| others == 0 || clock.is_trusted(now))
        })?;
        // A sibling's clock may be slightly ahead.
        Some(furthest + self.node.settings.max_clock_skew)
    }
}
