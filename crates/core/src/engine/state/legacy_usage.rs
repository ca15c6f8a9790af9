//! The usage of unlimited callers that release 0.5 kept in a limit's second counter.
//!
//! It belongs to the same count as the limit's own record, but the store sees only that one. Moving it would make a
//! node that is rolled back bill it twice, and reading it in each check would slow them all. So each node keeps a copy,
//! which its driver refreshes, and checks leave room for it.

use alloc::{boxed::Box, collections::BTreeMap, vec::Vec};
use core::sync::atomic::{AtomicBool, Ordering};

use crate::{
    algorithm::sliding_window::still_counts,
    check::plan::PlannedLimit,
    gcounter::{Entries, Entry, EpochTag},
    ids::{Caller, Key, LimitId},
    lock::{Lock, LockFamily},
    policy::Algorithm,
    sharding,
    store::Record,
    time::ClusterTime,
};

type Table = BTreeMap<LimitId, BTreeMap<Caller, Entries>>;

/// A node's copy of the second counters that count toward their limits' own records.
pub struct LegacyUsage<L: LockFamily> {
    shards: Box<[L::LockOf<Table>]>,
    /// Lets checks skip the locks once the last such window has ended.
    has_any: AtomicBool,
}

impl Record {
    /// Returns the usage of a second counter as entries that add up with those of the limit's own record.
    pub fn legacy_entries(&self) -> Entries {
        let all = self.local_entries().into_iter().chain(self.entries.all().iter().copied());
        // Both records may have counted in the same epoch, and equal tags would merge by their maximum.
        all.filter(|entry| entry.has_region() && entry.counts.net() > 0)
            .map(|entry| Entry { epoch: EpochTag(!entry.epoch.0), ..entry })
            .collect()
    }
}

impl<L: LockFamily> LegacyUsage<L> {
    pub(crate) fn new(shards: usize) -> Self {
        let shards = (0..shards).map(|_| Lock::new(Table::new())).collect();
        Self { shards, has_any: AtomicBool::new(false) }
    }

    /// Whether no limit has any.
    pub fn is_empty(&self) -> bool {
        !self.has_any.load(Ordering::Relaxed)
    }

    /// Replaces the [entries](Record::legacy_entries) of all callers of the limit with this configured ID. Calls must
    /// not overlap.
    pub fn replace(&self, limit: LimitId, callers: Vec<(Caller, Entries)>) {
        let mut parts = alloc::vec![BTreeMap::new(); self.shards.len()];
        for (caller, entries) in callers {
            parts[sharding::shard_of(caller, self.shards.len())].insert(caller, entries);
        }

        let mut has_any = false;
        for (shard, part) in self.shards.iter().zip(parts) {
            // The old part is dropped outside the lock.
            let _old = shard.with(|table| {
                let old =
                    if part.is_empty() { table.remove(&limit) } else { table.insert(limit, part) };
                has_any |= !table.is_empty();
                old
            });
        }
        self.has_any.store(has_any, Ordering::Relaxed);
    }

    /// Drops the copy for a record that has been reset, without waiting for the next refresh.
    pub(crate) fn forget(&self, key: Key) {
        self.with_callers(key, |callers| callers.remove(&key.caller));
    }

    /// The entries that add to those of a record.
    pub(crate) fn entries(&self, key: Key) -> Option<Entries> {
        self.with_callers(key, |callers| callers.get(&key.caller).cloned())
    }

    /// The units that count in a plan's window at `now`.
    #[inline]
    pub(crate) fn units(&self, plan: &PlannedLimit, now: ClusterTime) -> u64 {
        let units = self.with_callers(plan.key, |callers| {
            let entries = callers.get(&plan.key.caller)?;
            let limit = plan.limit();
            let slides = limit.algorithm == Algorithm::SlidingWindow;
            let before = if slides { entries.net(plan.window_id.previous()) } else { 0 };
            let before = still_counts(before, limit.window.nominal_length(), now);
            Some(entries.net(plan.window_id).saturating_add(before))
        });
        units.unwrap_or(0)
    }

    #[inline]
    fn with_callers<T>(
        &self,
        key: Key,
        visit: impl FnOnce(&mut BTreeMap<Caller, Entries>) -> Option<T>,
    ) -> Option<T> {
        if self.is_empty() {
            return None;
        }
        let shard = &self.shards[sharding::shard_of(key.caller, self.shards.len())];
        shard.with(|table| visit(table.get_mut(&key.limit)?))
    }
}
