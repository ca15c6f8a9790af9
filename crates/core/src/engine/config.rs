//! The configurations of regions, as a node sees them.

use alloc::vec::Vec;

use super::Engine;
use crate::{
    guard::{Guard, GuardFamily},
    ids::{ConfigEpoch, NodeId, RegionNumber},
    rights::StoreConfig,
    time::MonoTime,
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
    /// Connected nodes with a different configuration under the same number. While there are any, spending rights is
    /// suspended.
    pub otherwise: Vec<NodeId>,
}

impl<G: GuardFamily> Engine<G> {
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
