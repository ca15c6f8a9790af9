//! One shard of the cache, and what it evicts.

use std::sync::Arc;

use hashbrown::{HashMap, HashSet};
use tidegate_core::{
    ids::{Caller, LimitId},
    node_tables::{FairTable, Standing},
    time::{ClusterTime, MonoTime},
};
use tokio::sync::OwnedSemaphorePermit;

use crate::callers::open_runs::{OpenRuns, Stamps};

/// Memory budget per shard. The total of 32 MiB holds about 170,000 callers.
pub(super) const MAX_SHARD_BYTES: usize = 512 << 10;
/// Per-entry overhead, excluding the encoded profile.
const ENTRY_BYTES: usize = 128;
/// When the cache is full, only one in this many misses for a returning caller triggers a write.
pub(super) const SAMPLE: u64 = 16;

#[derive(Default)]
pub(super) struct NameShard {
    /// Shared fairly between policies.
    pub(super) by_caller: FairTable<Caller, CachedProfile>,
    /// Keyed by [`CachedProfile::number`].
    pub(super) unwritten: HashMap<LimitId, HashSet<Caller>>,
    /// The memory of the profiles that are not pinned.
    pub(super) bytes: usize,
    /// Number of calls to [`sample`](Self::sample).
    pub(super) misses: u64,
    /// Whether any profile has become unwritten since the last checkpoint.
    pub(super) has_unsaved: bool,
    pub(super) stamps: Stamps,
}

pub(super) struct CachedProfile {
    /// `None` unless it comes from a request with all its terms.
    pub(super) last_request: Option<RequestSummary>,
    pub(super) runs: OpenRuns,
    /// When the last count of its caller expires.
    pub(super) expires: ClusterTime,
    /// As in [`name_key`].
    pub(super) number: LimitId,
    /// An encoded history, since an outage may span the end of a window.
    pub(super) bytes: Arc<[u8]>,
    /// Its share of [`NameCache::pin_budget`], while it is pinned.
    pub(super) pin: Option<OwnedSemaphorePermit>,
    /// Whether the checkpoint file has it.
    pub(super) is_saved: bool,
}

#[derive(Clone, Copy)]
pub(super) struct RequestSummary {
    /// A hash of its labels, quotas, anchors and billing windows.
    pub(super) content: u64,
    pub(super) is_admitted: bool,
    pub(super) fresh_until: MonoTime,
    /// As in [`stamp_of`], if it has begun any runs.
    pub(super) stamp: Option<u32>,
}

impl CachedProfile {
    pub(super) fn memory_bytes(&self) -> usize {
        ENTRY_BYTES + self.bytes.len() + self.runs.memory_bytes()
    }

    /// Its part of [`NameShard::bytes`].
    pub(super) fn unpinned_bytes(&self) -> usize {
        if self.pin.is_some() { 0 } else { self.memory_bytes() }
    }
}

impl NameShard {
    pub(super) fn remove_if(&mut self, is_unwanted: impl Fn(&CachedProfile) -> bool) {
        let Self { by_caller, unwritten, bytes, .. } = self;
        by_caller.sweep_all(|caller, cached| {
            let is_removed = is_unwanted(cached);
            if is_removed {
                *bytes -= cached.unpinned_bytes();
                unwritten.entry(cached.number).or_default().remove(caller);
            }
            is_removed
        });
        unwritten.retain(|_, callers| !callers.is_empty());
    }

    pub(super) fn is_pinned(&self, caller: Caller) -> bool {
        self.by_caller.get(&caller).is_some_and(|cached| cached.pin.is_some())
    }

    /// Lets a profile be evicted, and returns the number of unwritten profiles evicted to make room for it.
    pub(super) fn unpin(&mut self, caller: Caller, is_billed: impl Fn(LimitId) -> bool) -> u64 {
        if self.is_pinned(caller)
            && let Some(cached) = self.by_caller.mark(&caller, Standing::New)
        {
            cached.pin = None;
            let bytes = self.bytes + cached.memory_bytes();
            let mut backlogs = self.unwritten.iter().filter(|(_, callers)| !callers.is_empty());
            // Making room could evict a billed profile that did not fit into the budget for pins.
            if bytes > MAX_SHARD_BYTES && backlogs.any(|(policy, _)| is_billed(*policy)) {
                cached
                    .last_request
                    .and_then(|it| it.stamp)
                    .inspect(|it| self.stamps.insert(caller, *it));
                self.by_caller.remove(&caller);
            } else {
                self.bytes = bytes;
            }
        }
        self.evict_excess()
    }

    pub(super) const fn is_crowded(&self) -> bool {
        self.bytes > MAX_SHARD_BYTES / 16 * 15
    }

    /// Counts a cache miss, and returns whether it is sampled.
    pub(super) const fn sample(&mut self) -> bool {
        self.misses += 1;
        self.misses.is_multiple_of(SAMPLE)
    }

    /// Inserts a profile, and returns the number of unwritten profiles evicted.
    pub(super) fn insert(&mut self, caller: Caller, cached: CachedProfile) -> u64 {
        self.bytes += cached.unpinned_bytes();
        self.has_unsaved = true;
        self.unwritten.entry(cached.number).or_default().insert(caller);
        let pinned = cached.pin.is_some().then_some(Standing::Pinned);
        if let Some(before) = self.by_caller.mark(&caller, pinned.unwrap_or(Standing::Returning)) {
            self.bytes -= before.unpinned_bytes();
            *before = cached;
        } else {
            self.by_caller.insert_unique(
                &caller,
                cached.number,
                pinned.unwrap_or(Standing::New),
                cached,
            );
        }
        self.evict_excess()
    }

    /// Returns the number of unwritten profiles evicted.
    pub(super) fn evict_excess(&mut self) -> u64 {
        let mut dropped = 0;
        while self.bytes > MAX_SHARD_BYTES
            && let Some((caller, evicted)) = self.by_caller.evict(|_| 0)
        {
            self.bytes -= evicted.memory_bytes();
            if self.unwritten.entry(evicted.number).or_default().remove(&caller) {
                dropped += 1;
            } else if let Some(stamp) = evicted.last_request.and_then(|request| request.stamp) {
                self.stamps.insert(caller, stamp);
            }
        }
        dropped
    }
}
