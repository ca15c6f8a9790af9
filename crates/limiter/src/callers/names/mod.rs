//! A write-behind cache of recently seen caller profiles.
//!
//! It avoids a store write for most checks, and restores labels after the store loses them.
//!
//! The profiles of billed policies are *pinned* until they are written: they have their own memory budget, and are never
//! evicted. Long before that is used up, the cache is *congested*, and the requests that bring new callers wait.
//! Known callers' profiles are pinned in another budget, so the readings after midnight delay nobody.

use std::sync::{
    Arc,
    atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
};

use arc_swap::ArcSwap;
use hashbrown::{DefaultHashBuilder, HashSet};
use parking_lot::Mutex;
use tidegate_core::{
    check::{Decision, LimitVerdict},
    ids::{Caller, Key, LimitId, StoreEpoch},
    policy::PolicySet,
    store::StoreShard,
    time::ClusterTime,
};
use tidegate_store::catalog::CallerSlice;
use tokio::sync::{Notify, Semaphore};

use super::{HistoryUpdate, ProfileHistory, names_of, open_runs::OpenRuns};
use outbox::ProfileOutbox;
use shard::{CachedProfile, NameShard, RequestSummary};

mod flush;
mod observe;
mod outbox;
mod shard;
mod terms;
#[cfg(test)]
mod tests;

/// Memory budget for pinned profiles. Further ones share the shards' budget, and may be evicted.
const MAX_PINNED_BYTES: usize = 32 << 20;
/// The cache is congested beyond this many pinned bytes, or about 20,000 callers.
const CONGESTED_BYTES: usize = 4 << 20;

pub(crate) struct NameCache {
    shards: Box<[Mutex<NameShard>]>,
    hashes: DefaultHashBuilder,
    /// The policies with a billed limit, as in [`name_key`].
    billed: ArcSwap<HashSet<LimitId>>,
    /// One permit per byte of [`MAX_PINNED_BYTES`].
    pin_budget: Arc<Semaphore>,
    /// A separate budget for callers that have had usage before.
    known_pin_budget: Arc<Semaphore>,
    /// Wakes the requests that wait for the end of congestion.
    has_drained: Notify,
    /// Profiles recorded in this second for callers with no usage.
    uncounted: AtomicU32,
    /// Number of profiles evicted before they were written.
    pub(crate) dropped: AtomicU64,
    /// Wakes the writer task.
    pub(crate) has_unwritten: Notify,
    /// The store's epochs as of the last flush, or `None` if that failed.
    pub(crate) flushed: Mutex<Option<Vec<(StoreShard, StoreEpoch)>>>,
    /// Sequence numbers of the last flush that began, and of the last one that succeeded.
    pub(crate) started_flush: AtomicU64,
    pub(crate) completed_flush: AtomicU64,
    /// The policies whose backlog was too long for that flush, as in [`name_key`].
    pub(crate) postponed: Mutex<HashSet<LimitId>>,
    /// Stored changes for the other regions.
    pub(crate) to_regions: ProfileOutbox,
    /// Stored changes of terms for the other nodes of this region.
    pub(crate) to_siblings: ProfileOutbox,
}

/// Describes the request behind an update of a history, if there is one.
#[derive(Default)]
struct Latest {
    request: Option<RequestSummary>,
    runs: OpenRuns,
    /// Whether the caller had usage before, so that the store most likely has its labels.
    is_known: bool,
}

impl Default for NameCache {
    fn default() -> Self {
        Self {
            shards: (0..CallerSlice::COUNT).map(|_| Mutex::default()).collect(),
            hashes: DefaultHashBuilder::default(),
            billed: ArcSwap::default(),
            pin_budget: Arc::new(Semaphore::new(MAX_PINNED_BYTES)),
            known_pin_budget: Arc::new(Semaphore::new(MAX_PINNED_BYTES)),
            has_drained: Notify::new(),
            uncounted: AtomicU32::new(0),
            dropped: AtomicU64::new(0),
            has_unwritten: Notify::new(),
            flushed: Mutex::default(),
            started_flush: AtomicU64::new(0),
            completed_flush: AtomicU64::new(0),
            postponed: Mutex::default(),
            to_regions: ProfileOutbox::default(),
            to_siblings: ProfileOutbox::default(),
        }
    }
}

impl NameCache {
    fn shard(&self, caller: Caller) -> &Mutex<NameShard> {
        &self.shards[CallerSlice::of(caller).index()]
    }

    /// Pins the profiles of the billed ones among these policies from now on.
    pub(crate) fn protect(&self, policies: &PolicySet) {
        let billed = policies.billed_limits().map(|(policy, _)| names_of(&policy.id));
        self.billed.store(Arc::new(billed.collect()));
    }

    /// Whether a policy, as in [`name_key`], has a billed limit.
    pub(crate) fn is_billed(&self, policy: LimitId) -> bool {
        self.billed.load().contains(&policy)
    }

    fn pinned_bytes(&self) -> usize {
        MAX_PINNED_BYTES - self.pin_budget.available_permits()
    }

    #[inline]
    pub(crate) fn is_congested(&self) -> bool {
        self.pinned_bytes() > CONGESTED_BYTES
    }

    /// Completes when the cache is not congested.
    pub(crate) async fn decongested(&self) {
        loop {
            let drained = self.has_drained.notified();
            if !self.is_congested() {
                return;
            }
            drained.await;
        }
    }

    /// Whether a decision may be a caller's first usage of a billed limit, and its profile is still pinned.
    pub(crate) fn has_new_pinned_caller(&self, decision: &Decision) -> bool {
        decision.limits.iter().chain(&decision.hidden).any(|verdict| {
            let LimitVerdict { caller, used, cost, .. } = *verdict;
            verdict.limit().billed
                && (used <= cost || decision.degraded)
                && self.shard(caller).lock().is_pinned(caller)
        })
    }

    /// Returns the cached part of a caller's history.
    pub(crate) fn cached(&self, caller: Caller) -> ProfileHistory {
        let bytes =
            self.shard(caller).lock().by_caller.get(&caller).map(|it| Arc::clone(&it.bytes));
        bytes.and_then(|bytes| ProfileHistory::decode(&bytes)).unwrap_or_default()
    }

    /// Takes over an unwritten history from a stopping node.
    pub(crate) fn adopt(&self, (key, bytes): HistoryUpdate) {
        if let Some(history) = ProfileHistory::decode(&bytes) {
            self.insert(key, history, Latest::default());
        }
    }

    /// Tells this node and its siblings about stored changes of terms.
    pub(crate) fn announce(&self, changes: &[HistoryUpdate]) {
        let has_news = |(key, bytes): &&HistoryUpdate| {
            self.is_billed(key.limit)
                && ProfileHistory::decode(bytes).is_some_and(|it| it.has_several_terms())
        };
        let news: Vec<_> = changes.iter().filter(has_news).cloned().collect();
        if news.is_empty() {
            return;
        }

        news.iter().for_each(|update| self.end_runs(update.clone()));
        self.to_siblings.push(news);
    }

    /// Ends a caller's open runs, because other terms have applied since they began. If its next check here has the
    /// earlier terms again, it must take a reading too.
    pub(crate) fn end_runs(&self, (key, bytes): HistoryUpdate) {
        let mut shard = self.shard(key.caller).lock();
        shard.stamps.remove(key.caller);
        let is_cached = shard.by_caller.get(&key.caller).is_some();
        drop(shard);

        if let Some(history) = ProfileHistory::decode(&bytes).filter(|_| is_cached) {
            self.insert(key, history, Latest { is_known: true, ..Latest::default() });
        }
    }

    fn insert(&self, key: Key, mut history: ProfileHistory, latest: Latest) {
        let mut shard = self.shard(key.caller).lock();
        shard.stamps.remove(key.caller);
        if let Some(cached) = shard.by_caller.get(&key.caller) {
            let mut earlier = ProfileHistory::decode(&cached.bytes).unwrap_or_default();
            cached.runs.close(&mut earlier);
            history.merge(earlier);
        }
        let mut cached = CachedProfile {
            last_request: latest.request,
            runs: latest.runs,
            expires: history.expires(),
            number: key.limit,
            bytes: history.encode().into(),
            pin: None,
            is_saved: false,
        };
        if self.is_billed(key.limit) {
            let bytes = cached.memory_bytes() as u32;
            let budget = if latest.is_known { &self.known_pin_budget } else { &self.pin_budget };
            cached.pin = Arc::clone(budget).try_acquire_many_owned(bytes).ok();
        }
        let dropped = shard.insert(key.caller, cached);
        drop(shard);

        if dropped > 0 {
            self.dropped.fetch_add(dropped, Relaxed);
        }
        self.has_unwritten.notify_one();
    }

    /// Evicts expired profiles from one shard. Must be called once a second.
    pub(crate) fn evict_expired(&self, now: ClusterTime, slice: CallerSlice) {
        self.uncounted.store(0, Relaxed);
        self.shards[slice.index()].lock().remove_if(|cached| cached.expires <= now);
    }

    /// Forgets the profiles in these [groups](LimitId::group), whether or not they are written.
    pub(crate) fn discard(&self, groups: &[u32]) {
        for shard in &self.shards {
            shard.lock().remove_if(|cached| groups.contains(&cached.number.group()));
        }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        let unpinned = |shard: &NameShard| shard.bytes + shard.stamps.memory_bytes();
        self.pinned_bytes() + MAX_PINNED_BYTES - self.known_pin_budget.available_permits()
            + self.shards.iter().map(|shard| unpinned(&shard.lock())).sum::<usize>()
    }
}
