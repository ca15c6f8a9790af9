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

/// Most parts that a store keeps. Each change adds up to two.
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

    /// Adopts a later configuration for windows that begin at `from` or later. Without `from`, the region gives up its
    /// parts of all earlier windows too. Returns whether anything changed.
    pub fn adopt(
        &mut self,
        regions: &Regions,
        own: RegionNumber,
        from: Option<ClusterTime>,
    ) -> bool {
        let (epoch, newest) = (regions.epoch(), self.newest().epoch);
        if epoch <= newest {
            return false;
        }
        // Other regions have not waited for a region that was gone, so they may have shared its parts long ago.
        let was_awaited = regions.takes_part(own) && epoch == newest.next();
        let Some(from) = from.filter(|_| was_awaited) else {
            *self = Self::begin(regions, own, ClusterTime(0));
            return true;
        };
        // This store may not have noted yet that the configuration before is agreed. Earlier windows keep its old part.
        let last = self.0.last().map(|last| last.from).unwrap_or_default();
        let from = from.max(regions.before_since()).max(last);
        self.0.extend(Self::begin(regions, own, from).0);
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

    /// Makes room by joining two old parts into the smaller one. It chooses the pair that held for the shortest time,
    /// since a window of a month has seldom begun then.
    fn trim(&mut self) {
        if self.0.len() <= SHARES_MAX {
            return;
        }
        // The last four belong to the two configurations whose exact splits nodes know.
        let length = |at: &usize| self.0[at + 2].from.since(self.0[*at].from);
        let Some(at) = (0..self.0.len() - 5).min_by_key(length) else { return };
        let fraction = |share: &RegionShare| (share.weight, share.total);
        // A part that was not agreed is bounded by the one before it.
        let before = self.before(at).map_or((0, 1), fraction);
        let before = (!self.0[at].agreed).then_some(before);
        let smallest = self.0[at..=at + 1].iter().map(fraction).chain(before).min_by(|a, b| {
            (u128::from(a.0) * u128::from(b.1)).cmp(&(u128::from(b.0) * u128::from(a.1)))
        });
        let ((weight, total), from) = (smallest.unwrap_or((0, 1)), self.0.remove(at).from);
        self.0[at] = RegionShare { from, agreed: true, weight, total, ..self.0[at] };
    }

    /// The part before the one with this index. `None` if the store has skipped a configuration, or has lost its parts.
    fn before(&self, at: usize) -> Option<&RegionShare> {
        let before = &self.0[at.checked_sub(1)?];
        (before.epoch.next() >= self.0[at].epoch).then_some(before)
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
            // The store has lost the split of this window. After so many changes, the node does not know it either.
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
        self.before(at).map_or(0, |before| of(share).min(of(before)))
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
    pub fn merge(&mut self, other: &Self) -> bool {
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
        // A store that was lost has forgotten when it adopted, so the others' agreement may be later than all reports.
        let earliest = reported.unwrap_or_default();
        regions.iter().map(from).try_fold(earliest, |last, from| Some(last.max(from?)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::rights::RegionWeights;

    #[test]
    fn a_report_of_agreement_stands_in_for_a_silent_removed_region_only() {
        let [eu, us, ap] = [1, 2, 3].map(RegionNumber);
        let split = |regions: &[RegionNumber]| RegionWeights::even(regions).expect("a split");
        let (epoch, from) = (ConfigEpoch(1), ClusterTime(7));
        let regions = Regions::first(split(&[eu, us, ap])).next(split(&[eu, us]), from);
        let mut configs = RegionConfigs::default();
        configs.note(us, &StoreConfig { epoch, from, agreed: Some(ClusterTime(9)) });
        assert_eq!(configs.agreed(&regions, epoch), None, "eu has not reported");
        configs.note(eu, &StoreConfig { epoch, from, agreed: None });
        assert_eq!(configs.agreed(&regions, epoch), Some(ClusterTime(9)));
        configs.note(ap, &StoreConfig::first());
        assert_eq!(configs.agreed(&regions, epoch), None, "ap runs with the old configuration");
    }

    fn changed(shares: &mut RegionShares, regions: &Regions, own: u32, at: u64) -> Regions {
        let split = RegionWeights::new(&[(RegionNumber(1), own), (RegionNumber(2), 10 - own)]);
        let next = regions.next(split.expect("a split"), ClusterTime(0));
        assert!(shares.adopt(&next, RegionNumber(1), Some(ClusterTime(at))));
        assert!(shares.agree(next.epoch(), ClusterTime(at + 1)));
        next
    }

    fn base(shares: &RegionShares, regions: &Regions, start: u64) -> u64 {
        shares.part(regions, ClusterTime(start), |weights| weights.base(100, RegionNumber(1)))
    }

    fn halves() -> (RegionShares, Regions) {
        let regions = Regions::first(RegionWeights::even(&[1, 2].map(RegionNumber)).expect("two"));
        (RegionShares::begin(&regions, RegionNumber(1), ClusterTime(0)), regions)
    }

    proptest! {
        #[test]
        fn many_changes_raise_no_part_and_a_long_window_keeps_its_own(
            changes in prop::collection::vec((0..=10_u32, 2..20_u64), 30),
        ) {
            let ((mut shares, mut regions), mut at) = (halves(), 10_000);
            // The most that the region may have in windows from a time on.
            let mut most = Vec::from([(0, 50)]);
            for (own, pause) in changes {
                at += pause;
                regions = changed(&mut shares, &regions, own, at);
                let (old, new) = (most[most.len() - 1].1, u64::from(own) * 10);
                most.extend([(at, old.min(new)), (at + 1, new)]);
            }
            prop_assert_eq!(shares.all().len(), SHARES_MAX);
            for (start, most) in &most {
                prop_assert!(base(&shares, &regions, *start) <= *most);
            }
            prop_assert_eq!(base(&shares, &regions, 5_000), 50);
            prop_assert_eq!(base(&shares, &regions, at + 1), most[most.len() - 1].1);
        }
    }

    #[test]
    fn a_region_that_was_gone_has_no_part_of_earlier_windows() {
        let ((shares, first), own) = (halves(), RegionNumber(1));
        let alone = RegionWeights::even(&[RegionNumber(2)]).expect("one");
        let without = first.clone().without([own]).next(alone, ClusterTime(0));
        let again = without.next(first.weights().clone(), ClusterTime(10));
        for seen in [&[&without, &again][..], &[&again]] {
            let mut shares = shares.clone();
            seen.iter()
                .for_each(|regions| assert!(shares.adopt(regions, own, Some(ClusterTime(100)))));
            shares.agree(again.epoch(), ClusterTime(100));
            assert_eq!([50, 100].map(|start| base(&shares, &again, start)), [0, 50]);
        }
    }
}
