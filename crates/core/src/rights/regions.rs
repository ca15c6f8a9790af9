//! The regions that share limits under rights, and their weights.
//!
//! Each configuration has a number, the *config epoch*, and knows the one before. A cluster begins with the one in its
//! nodes' settings. From then on the stores keep it, and nodes pass later ones on to each other.

use alloc::{
    boxed::Box,
    collections::BTreeSet,
    format,
    string::{String, ToString as _},
    sync::Arc,
    vec::Vec,
};

use bincode::{Decode, Encode};

use super::{RegionWeights, StoreConfig};
use crate::{
    ids::{ConfigEpoch, RegionName, RegionNumber},
    partition::mix,
    time::ClusterTime,
};

/// A configuration of the regions that share limits under rights.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Regions {
    epoch: ConfigEpoch,
    now: RegionWeights,
    /// The split of the epoch before. In the first epoch it equals `now`.
    before: RegionWeights,
    /// All regions split windows by `before` that begin then or later, until they adopt this configuration.
    before_since: ClusterTime,
    /// Regions of either split that no longer exist. The set only grows, so that nodes can merge it.
    gone: BTreeSet<RegionNumber>,
    /// All regions of both splits without `gone`, sorted.
    all: Box<[RegionNumber]>,
    /// The names of the regions of both splits, as far as they were given.
    names: BTreeSet<RegionName>,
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
        Self::new(ConfigEpoch(0), split.clone(), split, ClusterTime(0))
    }

    fn new(
        epoch: ConfigEpoch,
        before: RegionWeights,
        now: RegionWeights,
        before_since: ClusterTime,
    ) -> Self {
        let all: BTreeSet<_> = now.regions().chain(before.regions()).collect();
        let (all, gone, names) = (all.into_iter().collect(), BTreeSet::new(), BTreeSet::new());
        Self { epoch, now, before, before_since, gone, all, names, is_named: true }
    }

    /// The configuration that follows this one. All regions split windows by this one that begin at `agreed` or later.
    pub fn next(&self, split: RegionWeights, agreed: ClusterTime) -> Self {
        let next = Self::new(self.epoch.next(), self.now.clone(), split, agreed);
        let gone: Vec<_> =
            self.gone.iter().copied().filter(|region| !next.has_now(*region)).collect();
        next.with_names(self.names.iter().cloned()).without(gone)
    }

    /// Adds the names of regions. Names of other regions are ignored.
    pub fn with_names(mut self, names: impl IntoIterator<Item = RegionName>) -> Self {
        let known: Vec<_> =
            names.into_iter().filter(|name| self.has(RegionNumber::of(name))).collect();
        self.names.extend(known);
        self
    }

    /// Marks regions as gone for good, so that no other region waits for them. The last one stays.
    pub fn without(mut self, gone: impl IntoIterator<Item = RegionNumber>) -> Self {
        for region in gone {
            if self.has(region) && self.present().any(|other| other != region) {
                self.gone.insert(region);
            }
        }
        self.all = self.iter().filter(|region| !self.is_gone(*region)).collect();
        self
    }

    /// This configuration with the news in another one; `None` if that has none. News is a higher number, or further
    /// regions that are gone.
    pub fn merged(&self, other: &Self) -> Option<Self> {
        if other.epoch > self.epoch {
            return Some(other.clone());
        }
        if other.gone.is_subset(&self.gone) || !self.has_splits_of(other) {
            return None;
        }
        Some(self.clone().without(other.gone.iter().copied())).filter(|merged| merged != self)
    }

    /// Whether both have the same number, regions and weights.
    pub fn has_splits_of(&self, other: &Self) -> bool {
        (self.epoch, &self.now, &self.before) == (other.epoch, &other.now, &other.before)
    }

    /// Its number.
    pub const fn epoch(&self) -> ConfigEpoch {
        self.epoch
    }

    /// The start of the first windows that all regions split by the configuration before.
    pub(super) const fn before_since(&self) -> ClusterTime {
        self.before_since
    }

    /// The regions and weights of the present configuration.
    pub const fn weights(&self) -> &RegionWeights {
        &self.now
    }

    /// The names of the regions of this configuration and the one before, sorted.
    pub fn names(&self) -> impl Iterator<Item = &RegionName> {
        self.names.iter()
    }

    /// The names of the present regions that are not gone, sorted.
    pub fn present_names(&self) -> impl Iterator<Item = &RegionName> {
        self.names().filter(|name| self.present().any(|region| region == RegionNumber::of(name)))
    }

    fn present(&self) -> impl Iterator<Item = RegionNumber> {
        self.now.regions().filter(|region| !self.is_gone(*region))
    }

    /// The region whose store decides the next configuration. One store orders all changes, so that two operators cannot
    /// make different ones under one number.
    pub fn coordinator(&self) -> Option<RegionNumber> {
        self.present().next()
    }

    /// All regions of this configuration and the one before that still are, by number.
    pub fn iter(&self) -> impl Iterator<Item = RegionNumber> {
        self.all.iter().copied()
    }

    /// Whether a region is one of them, or was.
    pub fn has(&self, region: RegionNumber) -> bool {
        self.now.has(region) || self.before.has(region)
    }

    /// Whether a region may spend in any window: it is or was one of them, and is not gone.
    pub fn takes_part(&self, region: RegionNumber) -> bool {
        self.all.contains(&region)
    }

    /// Whether a region is one of the present configuration.
    pub fn has_now(&self, region: RegionNumber) -> bool {
        self.now.has(region)
    }

    /// Whether the operator has named a region as gone for good.
    pub fn is_gone(&self, region: RegionNumber) -> bool {
        self.gone.contains(&region)
    }

    /// The weight of a region; 0 if it has none.
    pub fn weight(&self, region: RegionNumber) -> u32 {
        self.now.weight(region)
    }

    /// The part of a region in a quantity by the present configuration.
    pub fn base(&self, quantity: u64, region: RegionNumber) -> u64 {
        self.now.base(quantity, region)
    }

    /// The expected split of a window that begins at `start`, by what a store has adopted.
    pub(crate) fn window_split(
        self: Arc<Self>,
        start: ClusterTime,
        adopted: Option<StoreConfig>,
    ) -> WindowSplit {
        let agreed = adopted.filter(|adopted| adopted.epoch >= self.epoch).and_then(|it| it.agreed);
        WindowSplit { is_new: agreed.is_some_and(|agreed| start >= agreed), regions: self }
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

    /// A hash of its number, regions and weights, by which nodes compare their configurations.
    pub fn fingerprint(&self) -> u64 {
        let numbers = self.now.numbers().chain([self.epoch.0]).chain(self.before.numbers());
        fingerprint(numbers)
    }

    /// What a node reports of its configuration. `is_stored`: it has come from a store, and not from the node's settings.
    pub(crate) fn summary(&self, is_stored: bool) -> ConfigSummary {
        let gone = fingerprint(self.gone.iter().map(|region| u64::from(region.0) + 1));
        ConfigSummary { epoch: self.epoch, is_stored, splits: self.fingerprint(), gone }
    }

    /// Its text in stores and frames, without spaces: `EPOCH:BEFORE_SINCE`, and for each region
    /// `,NUMBER:NAME:WEIGHT:WEIGHT_BEFORE:GONE`. What a region lacks is empty.
    pub fn to_text(&self) -> String {
        let describe = |region: RegionNumber| {
            let name = self.names().find(|name| RegionNumber::of(name) == region);
            let name = name.map_or("", RegionName::as_str);
            let [now, before] = [&self.now, &self.before].map(|split| {
                if split.has(region) { split.weight(region).to_string() } else { String::new() }
            });
            let gone = if self.is_gone(region) { "gone" } else { "" };
            format!(",{}:{name}:{now}:{before}:{gone}", region.0)
        };
        let regions: String = self.iter().chain(self.gone.iter().copied()).map(describe).collect();
        format!("{}:{}{regions}", self.epoch.0, self.before_since.0)
    }

    /// Reads [its text](Self::to_text); `None` if that is no configuration.
    pub fn from_text(text: &str) -> Option<Self> {
        let mut parts = text.split(',');
        let (epoch, since) = parts.next()?.split_once(':')?;
        let (mut now, mut before) = (Vec::new(), Vec::new());
        let (mut names, mut gone) = (Vec::new(), Vec::new());
        for part in parts {
            let [number, name, weight, weight_before, is_gone] =
                <[&str; 5]>::try_from(part.split(':').collect::<Vec<_>>()).ok()?;
            let region = RegionNumber(number.parse().ok()?);
            for (weights, weight) in [(&mut now, weight), (&mut before, weight_before)] {
                if !weight.is_empty() {
                    weights.push((region, weight.parse().ok()?));
                }
            }
            names.extend(RegionName::new(name).ok());
            gone.extend((!is_gone.is_empty()).then_some(region));
        }
        let (now, before) = (RegionWeights::new(&now).ok()?, RegionWeights::new(&before).ok()?);
        let (epoch, since) = (ConfigEpoch(epoch.parse().ok()?), ClusterTime(since.parse().ok()?));
        Some(Self::new(epoch, before, now, since).with_names(names).without(gone))
    }

    /// Whether another node can have made this configuration by `latest`. A store would keep a false one for ever.
    pub(crate) fn is_possible(&self, known: ConfigEpoch, latest: ClusterTime) -> bool {
        self.epoch.0 <= known.0.saturating_add(SKIPPED_MAX) && self.before_since <= latest
    }
}

/// The most configurations that a node can have missed.
const SKIPPED_MAX: u64 = 1 << 16;

/// How a node expects one window to be split among the regions. A window keeps the split that it began with.
///
/// This guides transfers and answers only. Each region's store knows its own part, and enforces it.
#[derive(Debug, Clone)]
pub(crate) struct WindowSplit {
    regions: Arc<Regions>,
    /// Whether it is split by the present configuration, and not by the one before.
    is_new: bool,
}

impl WindowSplit {
    fn weights(&self) -> &RegionWeights {
        if self.is_new { &self.regions.now } else { &self.regions.before }
    }

    /// Whether a region may give and receive units of the window. A removed one may while it has a part.
    pub(crate) fn can_transfer(&self, region: RegionNumber) -> bool {
        (self.regions.has_now(region) || self.weights().has(region))
            && !self.regions.is_gone(region)
    }

    /// The part of a region in a quantity.
    pub(crate) fn base(&self, quantity: u64, region: RegionNumber) -> u64 {
        self.weights().base(quantity, region)
    }

    /// All regions that can transfer, and their parts in a quantity. A region that has joined since has 0.
    pub(crate) fn bases(&self, quantity: u64) -> impl Iterator<Item = (RegionNumber, u64)> {
        let joined = self.regions.now.regions().filter(|region| !self.weights().has(*region));
        let all = self.weights().bases(quantity).chain(joined.map(|region| (region, 0)));
        all.filter(|(region, _)| self.can_transfer(*region))
    }
}

fn fingerprint(parts: impl Iterator<Item = u64>) -> u64 {
    parts.fold(0, |sum: u64, part| mix(sum ^ part).rotate_left(29))
}

/// What a node reports of its configuration. Frames carry it, so the fields are a part of the wire format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub(crate) struct ConfigSummary {
    pub(crate) epoch: ConfigEpoch,
    /// Whether it has come from a store, and not from the node's settings.
    pub(crate) is_stored: bool,
    /// A hash of its regions and weights.
    pub(crate) splits: u64,
    /// A hash of the regions that are gone.
    pub(crate) gone: u64,
}

impl ConfigSummary {
    /// Whether two configurations differ, and neither replaces the other.
    pub(crate) fn contradicts(&self, other: &Self) -> bool {
        (self.epoch, self.is_stored) == (other.epoch, other.is_stored)
            && self.splits != other.splits
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn name(index: usize) -> RegionName {
        RegionName::new(["eu", "us", "ap.south-1"][index]).expect("a name")
    }

    fn number(index: usize) -> RegionNumber {
        RegionNumber::of(&name(index))
    }

    fn split(indices: &[usize]) -> RegionWeights {
        RegionWeights::even(&indices.iter().copied().map(number).collect::<Vec<_>>()).expect("some")
    }

    fn three() -> Regions {
        Regions::first(split(&[0, 1, 2])).with_names((0..3).map(name))
    }

    #[test]
    fn a_configuration_is_read_from_its_text() {
        let second = three().without([number(1)]).next(split(&[0, 2]), ClusterTime(7));
        assert!(second.is_gone(number(1)));
        let third = second.next(split(&[2]), ClusterTime(9));
        assert_eq!(third.names().count(), 2);
        for regions in [three(), second, third] {
            assert_eq!(Regions::from_text(&regions.to_text()), Some(regions));
        }
    }

    #[test]
    fn a_higher_number_replaces_a_configuration_and_gone_regions_are_merged() {
        let (first, second) = (three(), three().next(split(&[0]), ClusterTime(0)));
        assert_eq!(first.merged(&second), Some(second.clone()));
        assert_eq!(second.merged(&first), None);
        let [a, b] = [1, 2].map(|index| second.clone().without([number(index)]));
        assert_eq!(a.merged(&b), b.merged(&a));
        assert!(a.merged(&b).is_some_and(|both| both.is_one()));
        assert!(!a.summary(true).contradicts(&b.summary(true)));

        let other = first.next(split(&[1]), ClusterTime(0)).without([number(2)]);
        assert_eq!(second.merged(&other), None);
        assert!(second.summary(true).contradicts(&other.summary(true)));
    }

    #[test]
    fn the_last_region_is_never_gone() {
        let regions = three().without((0..3).map(number));
        assert_eq!(regions.iter().collect::<Vec<_>>(), [number(2)]);
        assert_eq!(regions.coordinator(), Some(number(2)));
    }

    proptest! {
        #[test]
        fn any_text_is_refused_or_has_a_region(text in "[0-2]:[0-9](,[0-3]:[a-]?:[0-1]?:[0-1]?:g?){0,4}") {
            if let Some(regions) = Regions::from_text(&text) {
                prop_assert!(regions.coordinator().is_some());
                prop_assert_eq!(Regions::from_text(&regions.to_text()), Some(regions));
            }
        }
    }
}
