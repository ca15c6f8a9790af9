//! How a region's part of the quantity changes with the configurations of regions, and how all regions go from one to
//! the next while they run.
//!
//! A window keeps the split that it began with. A region's store *adopts* a configuration for windows that are still
//! unused. From then on the region has the smaller of its two parts, so that the parts of a window never add up to more
//! than the quantity (INV-12), whatever the others have adopted. When all regions are known to have adopted it, it is
//! *agreed*, and each has its new part in windows that begin later than the last adoption.

use alloc::{collections::BTreeMap, vec::Vec};

use super::Regions;
use crate::{
    ids::{ConfigEpoch, RegionNumber},
    time::ClusterTime,
};

/// Most parts that a store keeps: two for each configuration that changes while a window lasts.
const SHARES_MAX: usize = 16;

/// A region's part of the quantity, in windows that begin at `from` or later.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct RegionShare {
    /// The beginning of the first such window.
    pub from: ClusterTime,
    /// By which configuration.
    pub epoch: ConfigEpoch,
    /// Whether all regions split these windows so. If not, the region has at most its part by the configuration before.
    pub agreed: bool,
    /// The region's weight in it.
    pub weight: u32,
    /// The sum of all weights in it.
    pub total: u64,
}

/// A region's parts, by the beginning of windows. Empty if the store has none.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct RegionShares(Vec<RegionShare>);

impl RegionShares {
    /// Takes parts that are sorted by `from`.
    pub fn from_sorted(shares: Vec<RegionShare>) -> Self {
        Self(shares)
    }

    /// The parts of a store that begins without any, for windows that begin at `from` or later. Unless the regions have
    /// never changed, the region has no part until it is agreed.
    pub fn begin(regions: &Regions, own: RegionNumber, from: ClusterTime) -> Self {
        // The region may have adopted it before, also if it is not in force yet.
        let epoch = regions.epoch();
        let (weight, total) = regions.split(epoch).map_or((0, 1), |split| split.fraction(own));
        // All regions begin with the first configuration.
        let agreed = epoch == ConfigEpoch(0);
        Self(Vec::from([RegionShare { from, epoch, agreed, weight, total }]))
    }

    /// All, sorted by `from`.
    pub fn all(&self) -> &[RegionShare] {
        &self.0
    }

    /// The newest configuration that was adopted, from when on, and from when on it is agreed.
    pub fn newest(&self) -> StoreConfig {
        let Some(last) = self.0.last() else { return StoreConfig::first() };
        let first = self.0.iter().find(|share| share.epoch == last.epoch);
        let from = first.map_or(last.from, |first| first.from);
        StoreConfig { epoch: last.epoch, from, agreed: last.agreed.then_some(last.from) }
    }

    /// Whether a node whose newest known configuration is `config` may spend in a window that begins at `start`. It
    /// must have the window's split.
    pub fn allows_spending(&self, config: ConfigEpoch, start: ClusterTime) -> bool {
        let newest = self.newest();
        config >= newest.epoch || (start < newest.from && config.next() >= newest.epoch)
    }

    /// Adopts the configuration of a node for windows that begin at `from` or later, once the one before is agreed.
    /// Returns whether anything changed.
    pub fn adopt(&mut self, regions: &Regions, own: RegionNumber, from: ClusterTime) -> bool {
        let (epoch, newest) = (regions.epoch(), self.newest());
        if epoch <= newest.epoch || newest.agreed.is_none_or(|agreed| from < agreed) {
            return false;
        }
        let share = |epoch, from, agreed| {
            let (weight, total) = regions.split(epoch)?.fraction(own);
            Some(RegionShare { from, epoch, agreed, weight, total })
        };
        self.0.extend(share(epoch, from, false));
        self.trim();
        true
    }

    /// Notes that all regions have adopted a configuration, for windows that begin at `from` or later. Returns whether
    /// anything changed.
    pub fn agree(&mut self, epoch: ConfigEpoch, from: ClusterTime) -> bool {
        let Some(last) = self.0.last_mut().filter(|last| last.epoch == epoch && !last.agreed)
        else {
            return false;
        };
        let agreed = RegionShare { from: from.max(last.from), agreed: true, ..*last };
        if agreed.from == last.from {
            *last = agreed;
        } else {
            self.0.push(agreed);
        }
        self.trim();
        true
    }

    fn trim(&mut self) {
        let over = self.0.len().saturating_sub(SHARES_MAX);
        self.0.drain(..over);
    }

    /// Takes the later of two states of one store.
    pub fn merge(&mut self, other: &Self) {
        let progress = |shares: &Self| {
            let newest = shares.newest();
            (newest.epoch, newest.agreed.is_some())
        };
        if self.0.is_empty() || progress(other) > progress(self) {
            self.clone_from(other);
        }
    }

    /// The region's part in a window that begins at `start`. `part` computes it from a split. `regions` is the node's
    /// configuration. Of older ones only the own weight is known.
    pub fn part(
        &self,
        regions: &Regions,
        start: ClusterTime,
        part: impl Fn(ShareWeights<'_>) -> u64,
    ) -> u64 {
        let of = |share: &RegionShare| match regions.split(share.epoch) {
            Some(split) => part(ShareWeights::Split(split)),
            None => part(ShareWeights::Fraction(share.weight, share.total)),
        };
        let Some(at) = self.0.iter().rposition(|share| share.from <= start) else {
            // What the region had in a window that began before the oldest part may have been trimmed.
            if self.0.len() == SHARES_MAX {
                return 0;
            }
            let known = [regions.split(regions.epoch()), regions.split(regions.epoch().previous())];
            let parts = known.into_iter().flatten().map(|split| part(ShareWeights::Split(split)));
            return parts.min().unwrap_or(0);
        };
        let share = &self.0[at];
        if share.agreed {
            return of(share);
        }
        // Other regions may still split by the configuration before this one. A store that has skipped that one, or has
        // lost its parts, does not know which: it has none until all regions have adopted the new one.
        let before = at.checked_sub(1).map(|before| &self.0[before]);
        let before = before.filter(|before| before.epoch.next() >= share.epoch);
        before.map_or(0, |before| of(share).min(of(before)))
    }
}

/// The weights that a region's part is computed from.
#[derive(Debug, Clone, Copy)]
pub enum ShareWeights<'a> {
    /// All regions and their weights.
    Split(&'a super::RegionWeights),
    /// The region's weight and the sum of all.
    Fraction(u32, u64),
}

impl ShareWeights<'_> {
    /// The base of a region.
    pub fn base(self, quantity: u64, region: RegionNumber) -> u64 {
        match self {
            Self::Split(split) => split.base(quantity, region),
            Self::Fraction(weight, total) => super::split::part(quantity, weight, total, 1_000_000),
        }
    }

    /// The overdraft of a region.
    pub fn overdraft(self, quantity: u64, per_million: u32, region: RegionNumber) -> u64 {
        match self {
            Self::Split(split) => split.overdraft(quantity, per_million, region),
            Self::Fraction(weight, total) => {
                super::split::part(quantity, weight, total, per_million)
            }
        }
    }
}

/// The newest configuration that a region's store has adopted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct StoreConfig {
    /// Its number.
    pub epoch: ConfigEpoch,
    /// For windows that begin then or later.
    pub from: ClusterTime,
    /// All regions use it in windows that begin then or later; `None`: not known yet.
    pub agreed: Option<ClusterTime>,
}

impl StoreConfig {
    /// The first configuration, by which all windows are split.
    pub const fn first() -> Self {
        let start = ClusterTime(0);
        Self { epoch: ConfigEpoch(0), from: start, agreed: Some(start) }
    }

    /// Takes the later of two states of one store. Returns whether anything changed.
    pub(super) fn merge(&mut self, other: &Self) -> bool {
        let progress = |adopted: &Self| (adopted.epoch, adopted.agreed.is_some(), adopted.from);
        let is_later = progress(other) > progress(self);
        if is_later {
            *self = *other;
        }
        is_later
    }
}

/// The newest configuration of each region's store, as reported to one node.
#[derive(Debug, Clone, Default)]
pub struct RegionConfigs(BTreeMap<RegionNumber, StoreConfig>);

impl RegionConfigs {
    /// Notes a region's report. Returns whether it is new.
    pub fn note(&mut self, region: RegionNumber, adopted: &StoreConfig) -> bool {
        match self.0.get_mut(&region) {
            Some(known) => known.merge(adopted),
            None => self.0.insert(region, *adopted).is_none(),
        }
    }

    /// What is known of a region.
    pub fn of(&self, region: RegionNumber) -> Option<StoreConfig> {
        self.0.get(&region).copied()
    }

    /// The start of the first windows that all regions split by this configuration. `None` until all regions, except
    /// those that are gone, are known to have adopted it or a later one.
    ///
    /// A removed region reports nothing once it has stopped. It has adopted the configuration if another region
    /// reports that as agreed.
    pub fn agreed(&self, regions: &Regions, epoch: ConfigEpoch) -> Option<ClusterTime> {
        let with_it = self.0.values().filter(|adopted| adopted.epoch == epoch);
        let reported = with_it.filter_map(|adopted| adopted.agreed).max();
        let from = |region| match self.of(region) {
            Some(adopted) => (adopted.epoch >= epoch).then_some(adopted.from),
            None => reported.filter(|_| !regions.has_now(region)),
        };
        regions.iter().map(from).try_fold(ClusterTime(0), |last, from| Some(last.max(from?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rights::RegionWeights;

    #[test]
    fn a_report_of_agreement_stands_in_for_a_silent_removed_region_only() {
        let [eu, us, ap] = [1, 2, 3].map(RegionNumber);
        let split = |regions: &[RegionNumber]| RegionWeights::even(regions).expect("a split");
        let (epoch, from) = (ConfigEpoch(1), ClusterTime(7));
        let regions = Regions::next(epoch, split(&[eu, us, ap]), split(&[eu, us]), &[], from);
        let mut configs = RegionConfigs::default();
        configs.note(us, &StoreConfig { epoch, from, agreed: Some(ClusterTime(9)) });
        assert_eq!(configs.agreed(&regions, epoch), None, "eu has not reported");
        configs.note(eu, &StoreConfig { epoch, from, agreed: None });
        assert_eq!(configs.agreed(&regions, epoch), Some(ClusterTime(9)));
        configs.note(ap, &StoreConfig::first());
        assert_eq!(configs.agreed(&regions, epoch), None, "ap runs with the old configuration");
    }
}
