//! One page of the replicated set: a last-writer-wins map with a bounded number of tombstones.

use std::collections::BTreeMap;

use bincode::{Decode, Encode};
use tidegate_core::ids::{Caller, CallerHasher, Secret};
use tidegate_store::catalog::{OVERRIDE_PAGES, UNKNOWN_DIGEST};

use super::Override;
use crate::{callers::UtcTime, codec};

/// The tombstones that a page keeps. Its floor stands in for older ones.
const MAX_TOMBSTONES: usize = 256;
/// The smallest difference between versions, in microseconds. Backups have millisecond precision.
const VERSION_STEP: u64 = 1_000;

/// The last write to an override.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub(crate) enum Entry {
    Live(Box<Override>),
    Removed(UtcTime),
}

impl Entry {
    fn version(&self) -> u64 {
        match self {
            Self::Live(live) => live.updated.0,
            Self::Removed(at) => at.0,
        }
    }

    /// A total order, in which a removal wins a tie.
    fn rank(&self) -> (u64, bool, Vec<u8>) {
        (self.version(), matches!(self, Self::Removed(_)), codec::encode(self))
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Page {
    /// The version of the newest tombstone that was dropped. An unknown entry that is no newer counts as removed, so
    /// no replica can bring one back, however long it was away.
    floor: u64,
    entries: BTreeMap<Caller, Entry>,
}

impl Page {
    /// The index of the page that holds an override.
    pub(crate) const fn index_of(id: Caller) -> usize {
        id.0[0] as usize % OVERRIDE_PAGES
    }

    /// Decodes a stored page. Returns `None` if it has another format, or does not match its digest.
    pub(crate) fn decode(digest: u64, bytes: &[u8]) -> Option<Self> {
        // It was never written, or an operator has removed it.
        if bytes.is_empty() {
            return Some(Self::default());
        }
        codec::decode(bytes)
            .filter(|page: &Self| digest == UNKNOWN_DIGEST || page.digest() == digest)
    }

    /// A hash of the contents, or 0 for a page that was never written.
    pub(crate) fn digest(&self) -> u64 {
        if *self == Self::default() {
            return 0;
        }
        let mut hasher = CallerHasher::new(&Secret([0; 16]));
        hasher.add_bytes(&codec::encode(self));
        hasher.finish().0[0]
    }

    /// The overrides that are neither removed nor expired.
    pub(crate) fn live(&self, now: UtcTime) -> impl Iterator<Item = (Caller, &Override)> {
        self.entries.iter().filter_map(move |(id, entry)| match entry {
            Entry::Live(live) if !live.has_expired(now) => Some((*id, &**live)),
            _ => None,
        })
    }

    /// A version that supersedes the known one, even if this node's clock is behind.
    pub(crate) fn next_version(&self, id: Caller, now: UtcTime) -> UtcTime {
        let known = self.entries.get(&id).map_or(0, Entry::version).max(self.floor);
        UtcTime((now.0 - now.0 % VERSION_STEP).max(known.saturating_add(VERSION_STEP)))
    }

    /// Whether `entry` is newer than what this page knows.
    pub(crate) fn accepts(&self, id: Caller, entry: &Entry) -> bool {
        match self.entries.get(&id) {
            Some(known) => entry != known && entry.rank() > known.rank(),
            None => entry.version() > self.floor,
        }
    }

    pub(crate) fn insert(&mut self, id: Caller, entry: Entry) {
        if self.accepts(id, &entry) {
            self.entries.insert(id, entry);
        }
    }

    pub(crate) fn merge(&mut self, other: Self) {
        self.entries
            .retain(|id, entry| entry.version() > other.floor || other.entries.contains_key(id));
        for (id, entry) in other.entries {
            self.insert(id, entry);
        }
        self.floor = self.floor.max(other.floor);
    }

    /// Turns expired overrides into tombstones, and drops the oldest tombstones.
    pub(crate) fn compact(&mut self, now: UtcTime) {
        let mut tombstones = Vec::new();
        for (id, entry) in &mut self.entries {
            if matches!(&*entry, Entry::Live(live) if !live.has_expired(now)) {
                continue;
            }
            let version = entry.version();
            *entry = Entry::Removed(UtcTime(version));
            tombstones.push((version, *id));
        }

        tombstones.sort_unstable();
        for (version, id) in tombstones.into_iter().rev().skip(MAX_TOMBSTONES) {
            self.entries.remove(&id);
            self.floor = self.floor.max(version);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{super::OverrideEffect, *};

    const ID: Caller = Caller([0, 0]);

    fn block(updated: u64, until: Option<u64>) -> Entry {
        Entry::Live(Box::new(Override {
            attribute: "user".into(),
            value: None,
            hash: String::new(),
            secret_id: 0,
            policy: None,
            effect: OverrideEffect::Block,
            until: until.map(UtcTime),
            note: None,
            updated: UtcTime(updated),
        }))
    }

    fn page(entry: Entry) -> Page {
        Page { floor: 0, entries: [(ID, entry)].into() }
    }

    fn merged(left: &Page, right: &Page) -> Page {
        let (mut forward, mut backward) = (left.clone(), right.clone());
        forward.merge(right.clone());
        backward.merge(left.clone());
        assert_eq!(forward, backward);
        forward
    }

    #[test]
    fn last_writer_wins_and_removal_wins_ties() {
        let removed = page(Entry::Removed(UtcTime(5)));
        assert_eq!(merged(&page(block(5, None)), &removed), removed);
        assert_eq!(merged(&page(block(6, None)), &removed), page(block(6, None)));
        assert!(removed.next_version(ID, UtcTime(0)).0 > 5);
    }

    #[test]
    fn stale_replica_cannot_revive_a_removed_or_expired_override() {
        for ending in [Entry::Removed(UtcTime(2)), block(2, Some(3))] {
            let kept = Caller([0, 1]);
            let mut stale = page(block(1, None));
            stale.insert(kept, block(1, None));

            let mut current = merged(&stale, &page(ending));
            for number in 1..=MAX_TOMBSTONES as u64 {
                current.insert(Caller([number, 0]), Entry::Removed(UtcTime(4)));
            }
            current.compact(UtcTime(5));

            assert!(!current.entries.contains_key(&ID) && current.entries.contains_key(&kept));
            assert_eq!(merged(&current, &stale), current);
            assert_eq!(merged(&current, &Page::default()), current);
        }
    }
}
