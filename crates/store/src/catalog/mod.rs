//! A region's catalog: metadata stored alongside the counts so that operators can list callers.
//!
//! It holds **annotations** (bytes under a key, such as a caller's labels), **rankings** (the top callers by score), a
//! queue of **events**, and the addresses of **nodes**. Checks never wait for it. See [`Catalog`](crate::Catalog)
//! for the operations.

use std::{ops::Range, sync::Arc};

use tidegate_core::{
    ids::{Caller, Key, LimitId},
    store::{Record, StoreShard},
    time::{Micros, StoreTime},
};

use crate::StoreError;

pub(crate) use memory::MemoryCatalog;

mod memory;

/// The maximum number of callers in a ranking.
pub const MAX_RANKED: usize = 512;
/// The number of pages that hold run-time overrides. The store treats each as opaque bytes with a digest.
pub const OVERRIDE_PAGES: usize = 64;
/// The digest of a page of overrides whose stored digest is missing or unreadable.
pub const UNKNOWN_DIGEST: u64 = u64::MAX;
/// Returned in place of an annotation that the store cannot read. It is never replaced, and no valid payload.
pub const UNREADABLE: &[u8] = &[u8::MAX];
/// The maximum number of queued events per region.
pub const MAX_EVENTS: usize = 100_000;
/// The ID of the annotations that record which events were raised.
pub(crate) const MARKS: LimitId = LimitId::new(1, 0);

// The annotations that hold a region's lists. No event has one of these IDs.
/// The list of gaps that release 0.6 kept.
pub const GAPS_KEY: Key = Key { caller: Caller([0, 1]), limit: MARKS };
/// The billed counts that the store may have.
pub const BILLED_COUNTS_KEY: Key = Key { caller: Caller([0, 2]), limit: MARKS };
/// The list of losses that release 0.6 kept.
pub const LOSSES_KEY: Key = Key { caller: Caller([0, 3]), limit: MARKS };
/// The regions that may connect, although no configuration has them.
pub const ADMITTED_REGIONS_KEY: Key = Key { caller: Caller([0, 4]), limit: MARKS };
/// The region's [journal](tidegate_core::finality::Journal).
pub const JOURNAL_KEY: Key = Key { caller: Caller([0, 5]), limit: MARKS };

/// One of the equal partitions of the caller space. All stores use the same ones, so a slice can be summed across
/// regions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallerSlice(pub(crate) usize);

impl CallerSlice {
    /// The number of slices. With ten million callers, each holds about 156,000.
    pub const COUNT: usize = 64;

    /// The slice with this index, modulo [`COUNT`](Self::COUNT).
    pub const fn new(index: usize) -> Self {
        Self(index % Self::COUNT)
    }

    /// The slice that has a caller.
    pub const fn of(caller: Caller) -> Self {
        Self(StoreShard::of(caller, Self::COUNT).index())
    }

    /// Its index, below [`COUNT`](Self::COUNT).
    pub const fn index(self) -> usize {
        self.0
    }
}

/// Consecutive parts of one slice, for reading it in pieces. In Redis, each part is a hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SliceRange {
    /// Counted through the parts of all slices.
    first: usize,
    count: usize,
}

impl SliceRange {
    const PARTS_PER_SLICE: usize = 64;

    /// Up to `count` parts from `first` on, but at least one, and none of a later slice. `None` after the last part.
    pub fn new(first: usize, count: usize) -> Option<Self> {
        let count = count.clamp(1, Self::PARTS_PER_SLICE - first % Self::PARTS_PER_SLICE);
        (first < CallerSlice::COUNT * Self::PARTS_PER_SLICE).then_some(Self { first, count })
    }

    /// The numbers of its parts, among those of all slices.
    pub const fn numbers(self) -> Range<usize> {
        self.first..self.first + self.count
    }

    /// Whether it has a caller.
    pub fn contains(self, caller: Caller) -> bool {
        let part = StoreShard::of(caller, CallerSlice::COUNT * Self::PARTS_PER_SLICE).index();
        CallerSlice::of(caller) == self.slice()
            && self.parts().contains(&(part / CallerSlice::COUNT))
    }

    pub(crate) const fn slice(self) -> CallerSlice {
        CallerSlice(self.first / Self::PARTS_PER_SLICE)
    }

    /// The numbers of its parts within their slice.
    pub(crate) const fn parts(self) -> Range<usize> {
        let first = self.first % Self::PARTS_PER_SLICE;
        first..first + self.count
    }
}

impl From<CallerSlice> for SliceRange {
    fn from(slice: CallerSlice) -> Self {
        Self { first: slice.0 * Self::PARTS_PER_SLICE, count: Self::PARTS_PER_SLICE }
    }
}

/// Divides a slice into ranges of a few thousand callers, so that no step of a scan grows with their number.
#[derive(Debug, Clone, Copy)]
pub struct SliceWalk {
    next: Option<SliceRange>,
    /// The parts that hold about [`CALLERS`](Self::CALLERS), judging by the last range.
    parts: usize,
}

impl SliceWalk {
    /// A node decodes this many in a few milliseconds.
    const CALLERS: usize = 4_096;

    /// Begins with a single part.
    pub fn new(slice: CallerSlice) -> Self {
        Self { next: None, parts: 1 }.on_to(slice)
    }

    /// Begins another slice of the same callers.
    #[must_use]
    pub fn on_to(self, slice: CallerSlice) -> Self {
        Self { next: SliceRange::new(SliceRange::from(slice).first, self.parts), ..self }
    }

    /// The range to read, or `None` at the end of the slice.
    pub const fn range(self) -> Option<SliceRange> {
        self.next
    }

    /// Moves past a range in which this many callers were found.
    pub fn advance(&mut self, callers: usize) {
        let Some(read) = self.next else { return };
        self.parts = Self::CALLERS * read.count / callers.max(1);
        self.next = SliceRange::new(read.numbers().end, self.parts)
            .filter(|next| next.slice() == read.slice());
    }
}

/// A limit's live records in one slice. A caller may appear twice.
#[derive(Debug)]
pub struct SliceRecords {
    /// The records that could be read.
    pub readable: Vec<(Caller, Record)>,
    /// Describes one of the others, if there are any.
    pub damage: Option<StoreError>,
}

/// Bytes to store under a key. Overwriting an annotation never shortens its lifetime.
#[derive(Debug, Clone)]
pub struct Annotation {
    /// The key, whose `limit` is alone in its [group](LimitId::group).
    pub key: Key,
    /// The minimum time to keep the annotation.
    pub ttl: Micros,
    /// 1 byte to 64 KiB.
    pub bytes: Arc<[u8]>,
    /// The expected current value. Empty if the key must not exist.
    pub replaces: Vec<u8>,
    /// Whether a new key is silently dropped once its group has filled its share of the store.
    pub is_optional: bool,
}

/// How scores enter a ranking.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scoring {
    /// Each replaces the caller's score.
    Replace,
    /// Each is added to the caller's score.
    Add,
}

/// An event for the queue.
#[derive(Debug, Clone)]
pub struct NewEvent {
    /// Events with the same ID are queued once.
    pub id: Caller,
    /// How long the ID is remembered.
    pub remember: Micros,
    /// The payload: at most 4,096 bytes, and unique to this ID.
    pub bytes: Vec<u8>,
}

/// An event that a node has leased. It returns to the queue unless it is [finished](crate::Catalog::finish_event) in time.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeasedEvent {
    pub(crate) until: StoreTime,
    /// The bytes that were queued.
    pub bytes: Vec<u8>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_walk_reads_each_part_once_and_few_callers_at_a_time() {
        for (callers_per_part, steps) in
            [(0, 64 + 1), (50, 64 + 1), (2_441, 4_096), (50_000, 4_096)]
        {
            let (mut walk, mut ranges) = (SliceWalk::new(CallerSlice::new(0)), Vec::new());
            for slice in (0..CallerSlice::COUNT).map(CallerSlice::new) {
                walk = walk.on_to(slice);
                while let Some(range) = walk.range() {
                    assert_eq!(range.slice(), slice);
                    assert!(
                        range.count == 1 || range.count * callers_per_part <= SliceWalk::CALLERS
                    );
                    walk.advance(range.count * callers_per_part);
                    ranges.push(range.numbers());
                }
            }
            assert_eq!(ranges.len(), steps);
            assert!(ranges.into_iter().flatten().eq(0..4_096));
        }
    }
}
