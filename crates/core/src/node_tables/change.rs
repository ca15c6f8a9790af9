//! Changes: the record deltas that regions send each other.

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
    /// A resend for read repair, anti-entropy or a restore. The usage may be of any age.
    Copy,
    /// The entries have just changed.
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
    /// The [weight](Self::weigh) of the sender's whole record in the relevant windows, for read repair.
    pub(crate) weight: u64,
    /// For a token bucket, when the sender's level reaches zero.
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

    /// Returns the windows covered by the weight of a change in `window_id`.
    pub(crate) const fn weighed(spec: &LimitSpec, window_id: WindowId) -> RangeInclusive<WindowId> {
        spec.oldest(window_id)..=window_id
    }

    /// Sums all charges, refunds and transfers in `windows`. A store with a lower weight is missing updates.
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
        // The previous window's final counts are needed to measure over-admission.
        let is_live = self.window_id.next() >= self.spec.window.latest().id_at(now);
        self.empty_at > now || is_live && !self.entries.is_empty()
    }

    /// Keeps the first `count` entries, and returns a change with the rest.
    pub(crate) fn split_off(&mut self, count: usize) -> Self {
        Self { entries: self.entries.split_off(count), ..*self }
    }

    /// Merges in an earlier change for the same key and window.
    pub(crate) fn absorb(&mut self, earlier: &Self) {
        earlier.entries.all().iter().for_each(|entry| self.entries.merge(*entry));
        self.weight = self.weight.max(earlier.weight);
        self.kind = self.kind.max(earlier.kind);
    }
}
