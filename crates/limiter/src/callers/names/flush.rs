//! Tracks which cached profiles the store and the checkpoint file lack.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use hashbrown::HashSet;
use tidegate_core::ids::{Key, LimitId};
use tidegate_store::Store;

use super::{NameCache, shard::NameShard};
use crate::callers::{HistoryUpdate, open_runs::Stamps};

impl NameCache {
    /// The histories that the store may lack, ordered by slice.
    pub(crate) fn unwritten(&self) -> Vec<HistoryUpdate> {
        let (updates, _) = self.next_flush(usize::MAX);
        updates
    }

    /// The unwritten histories that the checkpoint file lacks, which is all of them if it `is_new_file`. From now on they
    /// count as saved, so a save that fails must be followed by a new file.
    pub(crate) fn take_unsaved(&self, is_new_file: bool) -> Vec<HistoryUpdate> {
        let mut updates = Vec::new();
        for shard in &self.shards {
            let NameShard { by_caller, unwritten, has_unsaved, .. } = &mut *shard.lock();
            if !*has_unsaved && !is_new_file {
                continue;
            }

            *has_unsaved = false;
            by_caller.sweep_all(|&caller, cached| {
                if is_new_file || !cached.is_saved {
                    let limit = cached.number;
                    cached.is_saved = unwritten.get(&limit).is_some_and(|it| it.contains(&caller));
                    if cached.is_saved {
                        updates.push((Key { caller, limit }, Arc::clone(&cached.bytes)));
                    }
                }
                false
            });
        }
        updates
    }

    /// Up to `max` unwritten histories per slice and policy, ordered by slice, and the policies that have more.
    pub(crate) fn next_flush(&self, max: usize) -> (Vec<HistoryUpdate>, HashSet<LimitId>) {
        let mut updates = Vec::new();
        let mut postponed = HashSet::new();
        for shard in &self.shards {
            let shard = shard.lock();
            for (&limit, callers) in &shard.unwritten {
                updates.extend(callers.iter().take(max).filter_map(|&caller| {
                    let cached = shard.by_caller.get(&caller)?;
                    Some((Key { caller, limit }, Arc::clone(&cached.bytes)))
                }));
                if callers.len() > max {
                    postponed.insert(limit);
                }
            }
        }
        (updates, postponed)
    }

    /// Marks histories as written, unless they have changed in the meantime.
    pub(crate) fn mark_written(&self, updates: impl IntoIterator<Item = HistoryUpdate>) {
        for (Key { caller, limit }, bytes) in updates {
            let mut shard = self.shard(caller).lock();
            if shard.by_caller.get(&caller).is_some_and(|cached| cached.bytes == bytes) {
                shard.unwritten.entry(limit).or_default().remove(&caller);
                let dropped = shard.unpin(caller, |policy| self.is_billed(policy));
                self.dropped.fetch_add(dropped, Relaxed);
            }
        }
        if !self.is_congested() {
            self.has_drained.notify_waiters();
        }
    }

    /// Returns the number of a flush that covers all labels seen so far, or 0 if they are already written.
    pub(crate) fn request_flush(&self) -> u64 {
        if self.shards.iter().all(|shard| shard.lock().unwritten.values().all(HashSet::is_empty)) {
            return 0;
        }
        // A flush that is already running may have missed some.
        let next = self.started_flush.load(Relaxed) + 1;
        self.has_unwritten.notify_one();
        next
    }

    /// Whether `flush` is still pending for `policy`, or this node has labels that the store has rejected or may have
    /// lost.
    pub(crate) fn is_backlogged(&self, store: &Store, flush: u64, policy: Option<LimitId>) -> bool {
        let epochs = Some(store.epochs());
        self.completed_flush.load(Relaxed) < flush
            || self.memory_bytes() > 0 && *self.flushed.lock() != epochs
            || policy.is_some_and(|policy| self.postponed.lock().contains(&policy))
    }

    /// Marks all profiles as unwritten, since the store may have lost them.
    pub(crate) fn write_all_again(&self) {
        for shard in &self.shards {
            let NameShard { by_caller, unwritten, has_unsaved, stamps, .. } = &mut *shard.lock();
            (*has_unsaved, *stamps) = (true, Stamps::default());
            for (caller, cached) in by_caller.iter() {
                unwritten.entry(cached.number).or_default().insert(*caller);
            }
        }
    }
}
