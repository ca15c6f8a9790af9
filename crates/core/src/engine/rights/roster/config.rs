//! The configurations of regions, as a node sees them.

use alloc::{sync::Arc, vec::Vec};
use core::sync::atomic::Ordering;

use super::Membership;
use crate::{
    guard::{Guard, GuardFamily},
    ids::{ConfigEpoch, NodeId, RegionNumber},
    rights::{RegionShares, StoreConfig, WindowSplit},
    time::{ClusterTime, MonoTime},
};

/// The status of a node's configuration of regions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigStatus {
    /// The configuration that the node uses.
    pub acting: ConfigEpoch,
    /// The configuration in the node's settings. It is later than `acting` until it takes effect.
    pub configured: ConfigEpoch,
    /// What the own region has adopted; `None` as long as the store was not read.
    pub own: Option<StoreConfig>,
    /// Whether all regions split windows by it, or will soon.
    pub agreed: bool,
    /// Regions that have not adopted it, as far as is known, while it is not agreed.
    pub missing: Vec<RegionNumber>,
    /// Connected nodes with a different configuration under the same number, or of a region that is named as gone.
    /// While there are any, spending rights is suspended.
    pub otherwise: Vec<NodeId>,
}

impl<G: GuardFamily> Membership<G> {
    /// Records the configuration that the own region's store has adopted.
    pub(super) fn note_adopted(&self, adopted: Option<StoreConfig>) {
        self.agreed_from.store(self.node.regions.agreed_from(adopted).0, Ordering::Relaxed);
    }

    /// The expected split of a window that begins at `start`.
    pub(crate) fn window_split(&self, start: ClusterTime) -> WindowSplit<'_> {
        self.node.regions.window_split(start, ClusterTime(self.agreed_from.load(Ordering::Relaxed)))
    }

    /// The status of this node's configuration of regions.
    pub(crate) fn config_status(&self, now: MonoTime) -> ConfigStatus {
        let acting = self.config_in_force(now);
        self.peers.replication.with(|replication| {
            let configs = replication.region_configs();
            let has = |region: &RegionNumber| {
                configs.of(*region).is_some_and(|adopted| adopted.epoch >= acting)
            };
            let agreed =
                acting == ConfigEpoch(0) || configs.agreed(&self.node.regions, acting).is_some();
            let missing = self.node.regions.iter().filter(|region| !agreed && !has(region));
            ConfigStatus {
                acting,
                configured: self.node.regions.epoch(),
                own: configs.of(self.node.own_region),
                agreed,
                missing: missing.collect(),
                otherwise: replication.misconfigured_peers().map(|s| s.id.clone()).collect(),
            }
        })
    }

    /// The region's parts of the quantity, as its store has them.
    pub(crate) fn shares(&self) -> Arc<RegionShares> {
        self.shares.with(|shares| Arc::clone(shares))
    }

    /// The number of the configuration that is in force.
    pub(crate) fn config_in_force(&self, now: MonoTime) -> ConfigEpoch {
        if self.node.regions.epoch() == ConfigEpoch(0) {
            return ConfigEpoch(0);
        }
        self.node.regions.acting(self.node.cluster_time(now))
    }
}
