//! The configurations of regions, as a node sees them.

use alloc::vec::Vec;
use core::sync::atomic::Ordering;

use super::Engine;
use crate::{
    guard::{Guard, GuardFamily},
    ids::{ConfigEpoch, NodeId, RegionNumber},
    rights::{StoreConfig, WindowSplit},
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

impl<G: GuardFamily> Engine<G> {
    /// Records the configuration that the own region's store has adopted.
    pub(super) fn note_adopted(&self, adopted: Option<StoreConfig>) {
        self.agreed_from.store(self.regions.agreed_from(adopted).0, Ordering::Relaxed);
    }

    /// The expected split of a window that begins at `start`.
    pub(super) fn window_split(&self, start: ClusterTime) -> WindowSplit<'_> {
        self.regions.window_split(start, ClusterTime(self.agreed_from.load(Ordering::Relaxed)))
    }

    /// The status of this node's configuration of regions.
    pub(super) fn config_status(&self, now: MonoTime) -> ConfigStatus {
        let acting = self.acting(now);
        self.exchange.with(|exchange| {
            let adoptions = exchange.region_configs();
            let has = |region: &RegionNumber| {
                adoptions.of(*region).is_some_and(|adopted| adopted.epoch >= acting)
            };
            let agreed =
                acting == ConfigEpoch(0) || adoptions.agreed(&self.regions, acting).is_some();
            ConfigStatus {
                acting,
                configured: self.regions.epoch(),
                own: adoptions.of(self.own_region),
                agreed,
                missing: self.regions.iter().filter(|region| !agreed && !has(region)).collect(),
                otherwise: exchange.misconfigured_peers().map(|s| s.id.clone()).collect(),
            }
        })
    }
}
