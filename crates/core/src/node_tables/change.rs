//! A change: what one region sends another of a record.

use core::ops::RangeInclusive;

use super::RecordWindow;
use crate::{
    ids::{Caller, Key},
    policy::LimitSpec,
    store::{Entries, Entry, MAX_COUNT},
    time::{ClusterTime, WindowId},
};

/// Why entries are sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ChangeKind {
    /// The receiver may lack them: a repair, a part of a sweep, or a write-back. Their use may be of any age.
    Copy,
    /// They have just changed.
    Fresh,
}

/// Entries of a key in one window. They are totals, so a later change repairs the loss of an earlier one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Change {
    pub(crate) caller: Caller,
    pub(crate) spec: LimitSpec,
    pub(crate) window_id: WindowId,
    pub(crate) kind: ChangeKind,
    pub(crate) entries: Entries,
    /// The [weight](Self::weigh) of all that the sender's store has in the windows that count, for read repair.
    pub(crate) weight: u64,
    /// Of a bucket: when the sender's level has drained.
    pub(crate) empty_at: ClusterTime,
}

impl Change {
    /// A copy of all entries of a window.
    pub(crate) fn copy(
        caller: Caller,
        spec: LimitSpec,
        window_id: WindowId,
        all: &Entries,
    ) -> Self {
        Self {
            caller,
            spec,
            window_id,
            kind: ChangeKind::Copy,
            entries: all.of(window_id).copied().collect(),
            weight: Self::weigh(Self::weighed(&spec, window_id), all.all()),
            empty_at: ClusterTime(0),
        }
    }

    /// The windows that the weight of a change in the window `window_id` is of.
    pub(crate) const fn weighed(spec: &LimitSpec, window_id: WindowId) -> RangeInclusive<WindowId> {
        spec.oldest(window_id)..=window_id
    }

    /// A sum that grows with each charge, refund and transfer in some windows. A store with a smaller one lacks something.
    pub(crate) fn weigh<'a>(
        windows: RangeInclusive<WindowId>,
        entries: impl IntoIterator<Item = &'a Entry>,
    ) -> u64 {
        let entries = entries.into_iter().filter(|entry| windows.contains(&entry.window_id));
        let weights = entries.map(|entry| entry.counts.used + entry.counts.refunded + entry.given);
        weights.fold(0, |sum, weight| (sum + weight).min(MAX_COUNT))
    }

    pub(crate) const fn record(&self) -> RecordWindow {
        RecordWindow { key: self.key(), spec: self.spec, window_id: self.window_id }
    }

    pub(crate) const fn key(&self) -> Key {
        Key { caller: self.caller, limit: self.spec.limit }
    }

    /// Whether a receiver can still use it.
    pub(crate) fn is_relevant(&self, now: ClusterTime) -> bool {
        // The end of the last window shows by how much a limit was exceeded.
        let is_live = self.window_id.next() >= self.spec.window.latest().id_at(now);
        self.empty_at > now || is_live && !self.entries.is_empty()
    }

    /// The [load](Entries::load) of writing back one record, given the copies of its windows.
    pub(crate) fn record_load(copies: &[Self]) -> usize {
        // Each merge reads the whole record.
        let excess: usize = copies.iter().map(|copy| copy.entries.load() - 1).sum();
        1 + excess * copies.len()
    }

    /// Keeps the first `count` entries, and returns a change with the rest.
    pub(crate) fn split_off(&mut self, count: usize) -> Self {
        Self { entries: self.entries.split_off(count), ..*self }
    }

    /// Takes in an earlier change of the same key and window.
    pub(crate) fn absorb(&mut self, earlier: &Self) {
        earlier.entries.all().iter().for_each(|entry| self.entries.merge(*entry));
        self.weight = self.weight.max(earlier.weight);
        self.kind = self.kind.max(earlier.kind);
    }
}
