//! The entries of a record: a PN-counter whose actors are the regions' stores.
//!
//! ```text
//! record (limit, caller, window):  { (region, epoch) -> used, refunded }     merge: the larger of each number
//!                                  { (region, epoch, recipient) -> given }   transfers, under `strict` only
//! total = Σ used - Σ refunded
//! ```
//!
//! A store charges only the entry of its own region and its present epoch. After a loss it counts under a new epoch,
//! from zero. The old entry may then return from anywhere and in any order, and the sum is exact.

use alloc::vec::Vec;
use core::ops::Range;

use super::{COUNT_MAX, Counts};
use crate::{
    ids::{RegionNumber, StoreEpoch},
    time::{ClusterTime, Micros, WindowId},
};

/// The maximum number of local entries of a record in one window. Remote entries and credits each have the same,
/// separate limit, so neither can displace the other. It covers a daily epoch in each of 33 regions for 400 days.
pub const MAX_ENTRIES: usize = 16_384;
/// Above this many entries, a record's size dominates the cost of handling it.
const LARGE_RECORD_ENTRIES: usize = 128;
/// Redis takes about as long for this many entries as for a whole ordinary record.
const ENTRIES_PER_LOAD_UNIT: usize = 16;

/// A store's epoch in 32 bits, as entries name it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct EpochTag(pub u32);

impl EpochTag {
    /// Stands for an unknown epoch, as in the reply to a skipped operation. No store counts under it.
    pub const NONE: Self = Self(0);

    /// The tag of an epoch; never [`NONE`](Self::NONE). Two epochs share one with a chance of 1 in 4 billion.
    pub const fn of(epoch: StoreEpoch) -> Self {
        Self((epoch.0 % u32::MAX as u64) as u32 + 1)
    }
}

/// One region's usage of a key, or its transfers to one recipient, in one epoch and one window.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Entry {
    /// The region. A store and its nodes call their own one [`RegionNumber::OWN`].
    pub region: RegionNumber,
    /// The epoch of that region's store.
    pub epoch: EpochTag,
    /// The region that receives a transfer; [`RegionNumber::NONE`] for usage and credits.
    pub recipient: RegionNumber,
    /// The window.
    pub window_id: WindowId,
    /// Units that were charged and refunded.
    pub counts: Counts,
    /// Units that were refused, under `eventual` or while the caller was hot. With `used`, they are the region's demand.
    pub refused: u64,
    /// When the region had these counts; 0 unless the caller is hot.
    pub at: ClusterTime,
    /// Units given to `recipient`. A transfer has no other numbers.
    pub given: u64,
}

impl Default for Entry {
    fn default() -> Self {
        Self::new(RegionNumber::OWN, EpochTag::NONE, WindowId(0), Counts::default())
    }
}

impl Entry {
    /// An entry with nothing but counts.
    pub fn new(region: RegionNumber, epoch: EpochTag, window_id: WindowId, counts: Counts) -> Self {
        let recipient = RegionNumber::NONE;
        Self {
            region,
            epoch,
            recipient,
            window_id,
            counts,
            refused: 0,
            at: ClusterTime(0),
            given: 0,
        }
    }

    /// The total that `from` has given to `to` during one epoch of its store.
    pub fn transfer(
        from: RegionNumber,
        epoch: EpochTag,
        to: RegionNumber,
        window_id: WindowId,
        units: u64,
    ) -> Self {
        Self { recipient: to, given: units, ..Self::new(from, epoch, window_id, Counts::default()) }
    }

    /// Whether it records a transfer rather than usage or a credit.
    pub fn is_transfer(&self) -> bool {
        self.recipient != RegionNumber::NONE
    }

    /// Whether it is the local region's usage in `epoch`.
    pub fn is_local_usage_in(&self, epoch: EpochTag) -> bool {
        self.is_own() && self.epoch == epoch && !self.is_transfer()
    }

    /// An entry of [no region](RegionNumber::NONE), with a number of units. Those with the same tag count once.
    pub(crate) fn of_no_region(tag: EpochTag, window_id: WindowId, units: u64) -> Self {
        Self::new(RegionNumber::NONE, tag, window_id, Counts { used: units, refunded: units })
    }

    /// Records a window's [reset generation](Entries::reset_generation), in a field that is neither usage nor credit.
    pub(crate) fn reset_marker(window_id: WindowId, generation: u64) -> Self {
        Self {
            refused: generation.min(COUNT_MAX),
            ..Self::of_no_region(EpochTag::NONE, window_id, 0)
        }
    }

    /// A tombstone for the bans that end between two times. Its tag is the start of that range in Unix seconds, and
    /// its units are the length in microseconds.
    pub(crate) fn ban_tombstone(
        window_id: WindowId,
        from: ClusterTime,
        until: ClusterTime,
    ) -> Self {
        let seconds = from.0 / 1_000_000;
        let length = until.since(ClusterTime(seconds * 1_000_000));
        Self::of_no_region(EpochTag(seconds as u32), window_id, length.0)
    }

    /// The range of a [tombstone](Self::ban_tombstone). A bucket's other entries have none, or one in 1970.
    pub(crate) fn lifted_ban_ends(&self) -> Option<Range<ClusterTime>> {
        let from = ClusterTime(0) + Micros::from_secs(self.epoch.0.into());
        (!self.has_region()).then(|| from..from + Micros(self.counts.used))
    }

    /// Whether a region has counted it.
    pub fn has_region(&self) -> bool {
        self.region != RegionNumber::NONE
    }

    /// What names it in a record, and orders the entries there.
    pub const fn name(&self) -> (WindowId, RegionNumber, EpochTag, RegionNumber) {
        (self.window_id, self.region, self.epoch, self.recipient)
    }

    /// Whether it is of the store's own region.
    pub fn is_own(&self) -> bool {
        self.region == RegionNumber::OWN
    }

    /// Whether it has counted nothing, and is not worth keeping.
    pub const fn is_empty(&self) -> bool {
        self.counts.used == 0 && self.refused == 0 && self.given == 0
    }

    /// Whether a store can have written it (INV-3).
    pub fn is_sound(&self) -> bool {
        let numbers = [self.counts.used, self.refused, self.at.0];
        let is_well_formed = if self.is_transfer() {
            self.has_region()
                && self.recipient != self.region
                && self.given <= COUNT_MAX
                && numbers == [0; 3]
        } else {
            self.given == 0 && numbers.iter().all(|n| *n <= COUNT_MAX)
        };
        is_well_formed && self.counts.refunded <= self.counts.used
    }

    /// The CRDT's merge of two copies: commutative, associative and idempotent (INV-2).
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self {
            counts: self.counts.max(other.counts),
            refused: self.refused.max(other.refused),
            given: self.given.max(other.given),
            at: self.at.max(other.at),
            ..self
        }
    }
}

/// The groups that [`MAX_ENTRIES`] applies to, in the order of their region numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Origin {
    Local,
    Remote,
    Credit,
}

impl Origin {
    const fn of(entry: &Entry) -> Self {
        match entry.region {
            RegionNumber::OWN => Self::Local,
            RegionNumber::NONE => Self::Credit,
            _ => Self::Remote,
        }
    }
}

/// Entries of one key, ordered by their [names](Entry::name).
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct Entries(Vec<Entry>);

impl Entries {
    /// No entries.
    pub const fn new() -> Self {
        Self(Vec::new())
    }

    /// All entries.
    pub fn all(&self) -> &[Entry] {
        &self.0
    }

    /// Whether there is none.
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The entries of a window.
    pub fn of(&self, window_id: WindowId) -> impl Iterator<Item = &Entry> + Clone {
        self.0.iter().filter(move |entry| entry.window_id == window_id)
    }

    /// The net use of all entries in a window, at most [`COUNT_MAX`].
    pub fn net(&self, window_id: WindowId) -> u64 {
        self.of(window_id).fold(0, |sum, entry| (sum + entry.counts.net()).min(COUNT_MAX))
    }

    /// The entries of a fixed window's credits.
    pub(crate) fn credits(&self, window_id: WindowId) -> impl Iterator<Item = &Entry> {
        self.of(window_id).filter(|entry| !entry.has_region() && entry.counts.used > 0)
    }

    /// The sum of a fixed window's credits, at most [`COUNT_MAX`].
    pub fn credit(&self, window_id: WindowId) -> u64 {
        self.credits(window_id).fold(0, |sum, entry| (sum + entry.counts.used).min(COUNT_MAX))
    }

    /// How often a window was reset, if its limit has `notify`. Concurrent resets count once.
    pub fn reset_generation(&self, window_id: WindowId) -> u64 {
        self.find(&Entry::reset_marker(window_id, 0)).map_or(0, |marker| marker.refused)
    }

    /// The net use of one region in a window, over all epochs of its store.
    pub fn net_of(&self, region: RegionNumber, window_id: WindowId) -> u64 {
        let entries = self.of(window_id).filter(|entry| entry.region == region);
        entries.map(|entry| entry.counts.net()).fold(0, u64::saturating_add)
    }

    /// Units that `from` has given to `to` in a window, over all epochs; at most [`COUNT_MAX`].
    pub fn given(&self, from: RegionNumber, to: RegionNumber, window_id: WindowId) -> u64 {
        self.sum_given(window_id, |entry| entry.region == from && entry.recipient == to)
    }

    /// Units that a region has given to all others in a window; at most [`COUNT_MAX`].
    pub fn given_by(&self, region: RegionNumber, window_id: WindowId) -> u64 {
        self.sum_given(window_id, |entry| entry.region == region)
    }

    /// Units that a region has received from all others in a window; at most [`COUNT_MAX`].
    pub fn given_to(&self, region: RegionNumber, window_id: WindowId) -> u64 {
        self.sum_given(window_id, |entry| entry.recipient == region)
    }

    /// A region's allocation in a window: its `base` share, plus incoming transfers, minus outgoing ones.
    pub fn held(&self, region: RegionNumber, base: u64, window_id: WindowId) -> u64 {
        let acquired = base.saturating_add(self.given_to(region, window_id)).min(COUNT_MAX);
        acquired.saturating_sub(self.given_by(region, window_id))
    }

    fn sum_given(&self, window_id: WindowId, matches: impl Fn(&Entry) -> bool) -> u64 {
        let entries = self.of(window_id).filter(|entry| matches(entry));
        entries.fold(0, |sum, entry| (sum + entry.given).min(COUNT_MAX))
    }

    /// The entry with the same [name](Entry::name) as `other`.
    pub fn find(&self, other: &Entry) -> Option<&Entry> {
        let at = self.0.binary_search_by_key(&other.name(), Entry::name).ok()?;
        self.0.get(at)
    }

    /// Merges an entry. A new one is ignored if it is empty, or would exceed [`MAX_ENTRIES`].
    pub fn merge(&mut self, new: Entry) {
        match self.0.binary_search_by_key(&new.name(), Entry::name) {
            Ok(at) => self.0[at] = self.0[at].merge(new),
            Err(_) if new.is_empty() || !self.has_capacity(new.window_id, Origin::of(&new)) => {}
            Err(at) => {
                if self.0.len() == self.0.capacity() {
                    // Most records have a few entries for a long time, so doubling would waste much of their memory.
                    self.0.reserve_exact(1 + self.0.len() / 8);
                }
                self.0.insert(at, new);
            }
        }
    }

    /// Whether a window has reached [`MAX_ENTRIES`], so that usage in further epochs may not be counted.
    pub(crate) fn is_full(&self, window_id: WindowId) -> bool {
        let origins = [Origin::Local, Origin::Remote, Origin::Credit];
        !origins.into_iter().all(|origin| self.has_capacity(window_id, origin))
    }

    fn has_capacity(&self, window_id: WindowId, origin: Origin) -> bool {
        if self.0.len() < MAX_ENTRIES {
            return true;
        }
        let group = |entry: &Entry| (entry.window_id, Origin::of(entry));
        let start = self.0.partition_point(|entry| group(entry) < (window_id, origin));
        let end = self.0.partition_point(|entry| group(entry) <= (window_id, origin));
        end - start < MAX_ENTRIES
    }

    /// How many ordinary records these entries count as in a batch or a queue; at least 1.
    pub const fn load(&self) -> usize {
        if self.0.len() > LARGE_RECORD_ENTRIES { self.0.len() / ENTRIES_PER_LOAD_UNIT } else { 1 }
    }

    /// Keeps the first `count` entries, and returns the rest.
    pub(crate) fn split_off(&mut self, count: usize) -> Self {
        let rest = self.0.split_off(count.min(self.0.len()));
        self.0.shrink_to_fit();
        Self(rest)
    }

    /// Drops the entries of windows before `window_id`.
    pub(crate) fn drop_before(&mut self, window_id: WindowId) {
        self.0.retain(|entry| entry.window_id >= window_id);
    }

    /// Refunds up to `amount` of the own region's entries in a window, and returns how much.
    pub(super) fn refund_own(&mut self, window_id: WindowId, amount: u64) -> u64 {
        let mut left = amount;
        for entry in
            self.0.iter_mut().filter(|entry| entry.window_id == window_id && entry.is_own())
        {
            let part = left.min(entry.counts.net());
            entry.counts.refunded += part;
            left -= part;
        }
        amount - left
    }

    /// Heap bytes that it owns.
    pub(crate) fn memory_bytes(&self) -> usize {
        // By length, so that a copy has the same size.
        self.0.len() * size_of::<Entry>()
    }
}

impl FromIterator<Entry> for Entries {
    fn from_iter<I: IntoIterator<Item = Entry>>(entries: I) -> Self {
        let mut all = Self::new();
        entries.into_iter().for_each(|entry| all.merge(entry));
        all
    }
}
