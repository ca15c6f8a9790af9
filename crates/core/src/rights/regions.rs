//! The regions that share limits under rights, as a node is configured.
//!
//! Each configuration has a number, the *config epoch*, and knows the one before.

use alloc::{boxed::Box, vec::Vec};

use bincode::{Decode, Encode};

use super::{RegionWeights, StoreConfig};
use crate::{
    ids::{ConfigEpoch, RegionNumber},
    partition::mix,
    time::ClusterTime,
};

/// The regions that share limits under rights, as a node is configured.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Regions {
    epoch: ConfigEpoch,
    now: RegionWeights,
    /// The split of the epoch before. In the first epoch it equals `now`.
    before: RegionWeights,
    /// Regions of the epoch before that no longer exist.
    gone: Vec<RegionNumber>,
    /// All regions of both configurations without `gone`, sorted. Every check reads how many there are.
    all: Box<[RegionNumber]>,
    /// Until then the epoch before is in force.
    effective: ClusterTime,
    /// Whether the operator has named them.
    is_named: bool,
}

impl Regions {
    /// The configuration of a node without other regions. It shares no limits under rights.
    pub fn alone(region: RegionNumber) -> Self {
        let split = RegionWeights::even(&[region]).expect("one region is a split");
        Self { is_named: false, ..Self::first(split) }
    }

    /// Whether the operator has named the regions that share limits under rights.
    pub const fn share_limits(&self) -> bool {
        self.is_named
    }

    /// The regions of a cluster that has never been reconfigured.
    pub fn first(split: RegionWeights) -> Self {
        Self::next(ConfigEpoch(0), split.clone(), split, &[], ClusterTime(0))
    }

    /// The configuration with this number, 1 or more, that takes the place of another at `effective`.
    pub fn next(
        epoch: ConfigEpoch,
        before: RegionWeights,
        now: RegionWeights,
        gone: &[RegionNumber],
        effective: ClusterTime,
    ) -> Self {
        let left = before.regions().filter(|region| !now.has(*region));
        let mut all: Vec<_> = now.regions().chain(left).collect();
        all.retain(|region| !gone.contains(region));
        all.sort_unstable();
        Self { epoch, now, before, gone: gone.to_vec(), all: all.into(), effective, is_named: true }
    }

    /// Its number.
    pub const fn epoch(&self) -> ConfigEpoch {
        self.epoch
    }

    /// The number of the configuration that is in force at a cluster time.
    pub fn acting(&self, at: ClusterTime) -> ConfigEpoch {
        if at < self.effective { self.epoch.previous() } else { self.epoch }
    }

    /// All regions of this configuration and the one before that still are, by number.
    pub fn iter(&self) -> impl Iterator<Item = RegionNumber> {
        self.all.iter().copied()
    }

    /// Whether a region is one of them, or was.
    pub fn has(&self, region: RegionNumber) -> bool {
        self.now.has(region) || self.before.has(region)
    }

    /// Whether a region is one of the present configuration.
    pub fn has_now(&self, region: RegionNumber) -> bool {
        self.now.has(region)
    }

    /// Whether the operator has named a region as gone for good.
    pub(crate) fn is_gone(&self, region: RegionNumber) -> bool {
        self.gone.contains(&region)
    }

    /// The weight of a region; 0 if it has none.
    pub fn weight(&self, region: RegionNumber) -> u32 {
        self.now.weight(region)
    }

    /// The part of a region in the whole by its weight in the configuration that is `acting`, 0 to 1.
    pub fn share(&self, region: RegionNumber, acting: ConfigEpoch) -> f64 {
        if acting == self.epoch { self.now.share(region) } else { self.before.share(region) }
    }

    /// The part of a region in a quantity by the present configuration.
    pub fn base(&self, quantity: u64, region: RegionNumber) -> u64 {
        self.now.base(quantity, region)
    }

    /// The start of the first windows that all regions split by the present configuration, by what a store has
    /// adopted. It is the end of time until that is agreed.
    pub(crate) fn agreed_from(&self, adopted: Option<StoreConfig>) -> ClusterTime {
        if self.epoch == ConfigEpoch(0) {
            return ClusterTime(0);
        }
        let present = adopted.filter(|adopted| adopted.epoch >= self.epoch);
        present.and_then(|adopted| adopted.agreed).unwrap_or(ClusterTime(u64::MAX))
    }

    /// The expected split of a window that begins at `start`. See [`agreed_from`](Self::agreed_from).
    pub(crate) fn window_split(
        &self,
        start: ClusterTime,
        agreed_from: ClusterTime,
    ) -> WindowSplit<'_> {
        let weights = if start < agreed_from { &self.before } else { &self.now };
        WindowSplit { regions: self, weights }
    }

    /// The largest part that a region can have in a quantity, by this configuration or the one before.
    pub fn largest_base(&self, quantity: u64, region: RegionNumber) -> u64 {
        self.now.base(quantity, region).max(self.before.base(quantity, region))
    }

    /// Whether there is no other region.
    pub fn is_one(&self) -> bool {
        self.all.len() == 1
    }

    /// The most that all regions together may overdraw, by either configuration.
    pub fn overdrafts(&self, quantity: u64, per_million: u32) -> u64 {
        let all = |split: &RegionWeights| {
            split
                .regions()
                .map(|region| split.overdraft(quantity, per_million, region))
                .sum::<u64>()
        };
        all(&self.now).max(all(&self.before))
    }

    /// The regions and weights of the configuration with a number; `None`: this node does not know it.
    pub(super) fn split(&self, epoch: ConfigEpoch) -> Option<&RegionWeights> {
        if epoch == self.epoch {
            Some(&self.now)
        } else {
            (epoch.next() == self.epoch).then_some(&self.before)
        }
    }

    /// Numbers by which nodes check that they are configured alike.
    pub fn fingerprints(&self) -> ConfigFingerprints {
        // Regions that are gone are left out: operators name them later, one node after the other.
        ConfigFingerprints {
            epoch: self.epoch,
            now: fingerprint(self.now.numbers()),
            before: fingerprint(self.before.numbers()),
            rest: fingerprint([self.effective.0].into_iter()),
        }
    }
}

/// How a node expects one window to be split among the regions. A window keeps the split that it began with.
///
/// This guides transfers and answers only. Each region's store knows its own part, and enforces it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WindowSplit<'a> {
    regions: &'a Regions,
    weights: &'a RegionWeights,
}

impl WindowSplit<'_> {
    /// Whether a region may give and receive units of the window. A removed one may while it has a part.
    pub(crate) fn can_transfer(self, region: RegionNumber) -> bool {
        self.regions.has_now(region) || (self.weights.has(region) && !self.regions.is_gone(region))
    }

    /// The part of a region in a quantity.
    pub(crate) fn base(self, quantity: u64, region: RegionNumber) -> u64 {
        self.weights.base(quantity, region)
    }

    /// All regions that can transfer, and their parts in a quantity. A region that has joined since has 0.
    pub(crate) fn bases(self, quantity: u64) -> impl Iterator<Item = (RegionNumber, u64)> {
        let joined = self.regions.now.regions().filter(move |region| !self.weights.has(*region));
        let all = self.weights.bases(quantity).chain(joined.map(|region| (region, 0)));
        all.filter(move |(region, _)| self.can_transfer(*region))
    }
}

fn fingerprint(parts: impl Iterator<Item = u64>) -> u64 {
    parts.fold(0, |sum: u64, part| mix(sum ^ part).rotate_left(29))
}

/// Fingerprints of a configuration, for comparing nodes. Frames carry them, so the fields are a part of the wire format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct ConfigFingerprints {
    /// Its number.
    pub epoch: ConfigEpoch,
    /// The fingerprint of its regions and weights.
    pub now: u64,
    /// The fingerprint of the previous regions and weights.
    pub before: u64,
    /// The fingerprint of the time at which it takes effect.
    pub rest: u64,
}

impl ConfigFingerprints {
    /// Whether two nodes mean different configurations by one number, be it their present one or the one before.
    pub fn contradicts(&self, other: &Self) -> bool {
        if self.epoch == other.epoch {
            self != other
        } else if self.epoch.next() == other.epoch {
            self.now != other.before
        } else {
            other.epoch.next() == self.epoch && other.now != self.before
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_may_differ_in_which_regions_are_gone() {
        let [a, b, c] = [1, 2, 3].map(RegionNumber);
        let regions = |gone: &[RegionNumber]| {
            let (before, now) = (RegionWeights::even(&[a, b, c]), RegionWeights::even(&[a]));
            let (before, now) = (before.expect("a split"), now.expect("a split"));
            Regions::next(ConfigEpoch(1), before, now, gone, ClusterTime(0)).fingerprints()
        };
        assert!(!regions(&[b, c]).contradicts(&regions(&[])));
    }
}
