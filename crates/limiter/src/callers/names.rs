//! A write-behind cache of recently seen caller profiles.
//!
//! It avoids a store write for most checks, and restores labels after the store loses them.
//!
//! The profiles of billed policies are *pinned* until they are written: they have their own memory budget, and are never
//! evicted. Long before that is used up, the cache is *congested*, and the requests that bring new callers wait.
//! Known callers' profiles are pinned in another budget, so the readings after midnight delay nobody.

use std::{
    hash::{BuildHasher, Hash as _, Hasher},
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
    },
};

use arc_swap::ArcSwap;
use hashbrown::{DefaultHashBuilder, HashMap, HashSet};
use parking_lot::Mutex;
use tidegate_core::{
    check::{Decision, LimitVerdict},
    ids::{Caller, Key, LimitId, RegionNumber, StoreEpoch},
    node_tables::{FairTable, Standing},
    policy::{Algorithm, Limit, PolicySet, attribute},
    store::StoreShard,
    time::{Anchor, ClusterTime, Micros, MonoTime, Window},
};
use tidegate_store::{Store, catalog::CallerSlice};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use super::{
    DecidedRequest, HistoryUpdate, Period, Profile, ProfileHistory, ResolvedCaller, Version,
    is_in_key, limit_of, name_key, names_of,
    open_runs::{OpenRuns, Stamps, stamp_of},
};

/// How long the profile of a caller without usage outlives its last refresh.
const UNCOUNTED_TTL: Micros = Micros::from_secs(900);
/// Memory budget per shard. The total of 32 MiB holds about 170,000 callers.
const MAX_SHARD_BYTES: usize = 512 << 10;
/// Memory budget for pinned profiles. Further ones share the shards' budget, and may be evicted.
const MAX_PINNED_BYTES: usize = 32 << 20;
/// The cache is congested beyond this many pinned bytes, or about 20,000 callers.
const CONGESTED_BYTES: usize = 4 << 20;
/// Per-entry overhead, excluding the encoded profile.
const ENTRY_BYTES: usize = 128;
/// Profiles are rewritten after this long, in case another node has overwritten them.
const MAX_FRESH: Micros = Micros::from_secs(600);
/// Minimum rewrite interval, even for shorter windows.
const MIN_FRESH: Micros = Micros::from_secs(10);
/// Maximum profiles stored per second for callers with no usage, which an attacker can invent for free.
const MAX_UNCOUNTED: u32 = 16;
/// A shorter window keeps its own labels only if it is the policy's longest. Each tracked window costs memory and writes.
const MIN_BILLING_WINDOW: Micros = Micros::from_secs(3_600);
/// The maximum number of changes waiting to be pushed to other regions. Anti-entropy delivers the rest.
const MAX_UNSENT: usize = 16_384;

/// When the cache is full, only one in this many misses for a returning caller triggers a write.
const SAMPLE: u64 = 16;

/// Whether an earlier check has most likely stored labels that will outlive this usage.
fn has_stored_name(verdict: &LimitVerdict) -> bool {
    // Other algorithms carry over usage from the previous window, whose labels may expire sooner.
    let checks = if verdict.limit().algorithm == Algorithm::FixedWindow { 1 } else { 8 * SAMPLE };
    verdict.allowed && verdict.used > verdict.cost.max(1).saturating_mul(checks)
}

pub(crate) struct NameCache {
    shards: Box<[Mutex<NameShard>]>,
    hashes: DefaultHashBuilder,
    /// The policies with a billed limit, as in [`name_key`].
    billed: ArcSwap<HashSet<LimitId>>,
    /// One permit per byte of [`MAX_PINNED_BYTES`].
    pin_budget: Arc<Semaphore>,
    /// The same for callers that have had usage before.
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
    unsent: Mutex<Vec<HistoryUpdate>>,
    pub(crate) has_unsent: Notify,
    /// Stored changes of terms that the region's other nodes have yet to hear of.
    unannounced: Mutex<Vec<HistoryUpdate>>,
    pub(crate) has_unannounced: Notify,
}

#[derive(Default)]
struct NameShard {
    /// Shared fairly between policies.
    by_caller: FairTable<Caller, CachedProfile>,
    /// Keyed by [`CachedProfile::number`].
    unwritten: HashMap<LimitId, HashSet<Caller>>,
    /// The memory of the profiles that are not pinned.
    bytes: usize,
    /// Number of calls to [`sample`](Self::sample).
    misses: u64,
    /// Whether any profile has become unwritten since the last checkpoint.
    has_unsaved: bool,
    stamps: Stamps,
}

struct CachedProfile {
    /// `None` unless it comes from a request with all its terms.
    last_request: Option<RequestSummary>,
    runs: OpenRuns,
    /// When the last count of its caller expires.
    expires: ClusterTime,
    /// As in [`name_key`].
    number: LimitId,
    /// An encoded history, since an outage may span the end of a window.
    bytes: Arc<[u8]>,
    /// Its share of [`NameCache::pin_budget`], while it is pinned.
    pin: Option<OwnedSemaphorePermit>,
    /// Whether the checkpoint file has it.
    is_saved: bool,
}

/// Describes the request behind an update of a history, if there is one.
#[derive(Default)]
struct Latest {
    request: Option<RequestSummary>,
    runs: OpenRuns,
    /// Whether the caller had usage before, so that the store most likely has its labels.
    is_known: bool,
}

#[derive(Clone, Copy)]
struct RequestSummary {
    /// A hash of its labels, quotas, anchors and billing windows.
    content: u64,
    is_admitted: bool,
    fresh_until: MonoTime,
    /// As in [`stamp_of`], if it has begun any runs.
    stamp: Option<u32>,
}

fn is_billing_window(verdict: &LimitVerdict) -> bool {
    verdict.limit().window.nominal_length() >= MIN_BILLING_WINDOW
}

/// The limit's window, or the ban duration.
fn window_of(verdict: &LimitVerdict) -> Window {
    verdict.policy.ban_length(verdict.limit()).unwrap_or_else(|| verdict.window())
}

/// The verdict's entry in [`Profile::anchors`].
fn anchor_of(verdict: &LimitVerdict) -> Option<(u64, Anchor)> {
    Some((limit_of(verdict).0, verdict.anchor?))
}

/// The verdict's entry in [`Profile::quotas`], unless the caller has the default quota.
fn custom_quota(verdict: &LimitVerdict) -> Option<(u64, Option<u64>)> {
    if verdict.limit().is_unlimited() {
        return Some((limit_of(verdict).0, None));
    }
    // The record already has the credit.
    let (policy, index) = verdict.policy.without_credit(verdict.index);
    policy.is_adjusted(index).then(|| (limit_of(verdict).0, Some(policy.limit(index).quota)))
}

/// Hashes a caller's quotas, anchors and billing windows.
fn hash_terms<'a>(
    verdicts: impl Iterator<Item = &'a LimitVerdict> + Clone,
    hasher: &mut impl Hasher,
) {
    for limit in verdicts.clone().map(LimitVerdict::limit) {
        (limit.id, limit.quota, limit.enforcement as u8, limit.billed, limit.keeps_days, limit.ban)
            .hash(hasher);
    }
    for anchor in verdicts.clone().filter_map(anchor_of) {
        anchor.hash(hasher);
    }
    for verdict in verdicts.filter(|verdict| is_billing_window(verdict)) {
        verdict.window_id.hash(hasher);
    }
}

/// How long a profile must live to outlast all usage that is charged while it is `fresh`.
fn usage_ttl<'a>(
    verdicts: impl Iterator<Item = &'a LimitVerdict> + Clone,
    now: ClusterTime,
    fresh: Micros,
) -> Micros {
    let last_charge = now + fresh.saturating_sub(Micros(1));
    let kept_until = |window: Window| window.kept_until(window.end(window.id_at(last_charge)));
    // An active ban may be longer than the policy's current `ban`.
    let bans =
        verdicts.clone().filter(|verdict| verdict.policy.is_ban()).map(|ban| now + ban.reset_after);
    verdicts.map(window_of).map(kept_until).chain(bans).max().unwrap_or(now).since(now)
}

/// The windows that take their labels from an admitted request, with their quotas.
fn labeled_windows<'a>(
    verdicts: impl Iterator<Item = &'a LimitVerdict> + Clone,
) -> impl Iterator<Item = (Period, u64)> {
    let exported = verdicts.filter(|verdict| {
        !verdict.policy.is_ban() && verdict.limit().algorithm != Algorithm::Concurrency
    });
    let length = |verdict: &LimitVerdict| verdict.limit().window.nominal_length();
    let longest = exported.clone().map(length).max();
    exported
        .filter(move |verdict| is_billing_window(verdict) || Some(length(verdict)) == longest)
        .map(|verdict| {
            let (policy, index) = verdict.policy.without_credit(verdict.index);
            (Period::of(verdict), policy.limit(index).quota)
        })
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
            unsent: Mutex::default(),
            has_unsent: Notify::new(),
            unannounced: Mutex::default(),
            has_unannounced: Notify::new(),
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

    /// Records a caller's profile, unless it is already stored. `first` is the caller's first verdict.
    pub(super) fn observe(
        &self,
        request: &DecidedRequest<'_, impl Fn() -> ClusterTime>,
        first: &LimitVerdict,
    ) {
        let caller = first.caller;
        let now = request.now;
        let Some(subject) = request.subject_of(first) else { return };
        let verdicts = request.verdicts().filter(|verdict| verdict.caller == caller);

        // A caller without usage or denials appears in no listing, so it needs no name.
        let is_admitted = !request.is_check || request.decision.allowed;
        // Usage that is queued, in flight or yet to be settled may not be part of `used`.
        let is_pending = request.decision.degraded || request.decision.reservation.is_some();
        let is_counted =
            is_admitted && is_pending || verdicts.clone().any(|verdict| verdict.used > 0);
        if !is_counted && !verdicts.clone().any(|verdict| request.is_denial(verdict)) {
            return;
        }

        // Most requests change nothing, and a hash shows that without allocating a profile.
        let labels = || first.policy.shown(subject.attributes);
        let mut hasher = self.hashes.build_hasher();
        let shown = labels().inspect(|pair| pair.hash(&mut hasher)).count();
        // Reports often carry only the key, and must not overwrite the terms from checks.
        let is_bare_report = !request.is_check
            && shown < first.policy.labels.len()
            && labels().all(|(name, _)| is_in_key(&first.policy, name))
            && verdicts.clone().all(|verdict| verdict.anchor.is_none());
        if shown == 0 || is_bare_report && !verdicts.clone().any(|verdict| verdict.limit().billed) {
            return;
        }
        hash_terms(verdicts.clone(), &mut hasher);
        is_counted.hash(&mut hasher);
        let content = hasher.finish();

        let longest =
            verdicts.clone().max_by_key(|one| window_of(one).nominal_length()).unwrap_or(first);
        let read =
            verdicts.clone().filter(|it| is_admitted && it.policy.takes_readings(it.limit()));
        let is_outdated = |cached: &mut CachedProfile| {
            let has_other_profile = if is_bare_report {
                // Any profile names the caller, as long as it outlasts this usage.
                cached.expires
                    < longest.window().kept_until(longest.window().end(longest.window_id))
            } else {
                // Only admitted requests label their windows, so an admission that follows a denial must also be written.
                cached.last_request.is_none_or(|last| {
                    last.content != content
                        || now >= last.fresh_until
                        || is_admitted && !last.is_admitted
                })
            };
            has_other_profile || !cached.runs.extend(read.clone(), &request.cluster)
        };
        let stamp = || {
            read.clone().next()?;
            Some(stamp_of(&self.hashes, content, read.clone(), &request.cluster))
        };
        if !self.is_write_due(longest, is_outdated, stamp) {
            return;
        }
        // An attacker can invent denied callers at no cost.
        if !is_counted && self.uncounted.fetch_add(1, Relaxed) >= MAX_UNCOUNTED {
            return;
        }

        let cluster = (request.cluster)();
        let window = window_of(longest);
        let fresh = window.end(window.id_at(cluster)).since(cluster).clamp(MIN_FRESH, MAX_FRESH);
        let ttl = if is_counted {
            usage_ttl(verdicts.clone(), cluster, fresh)
        } else {
            fresh + UNCOUNTED_TTL
        };

        let profile = Profile {
            version: if is_bare_report { Version::Unset } else { Version::Request(cluster.0) },
            labels: labels().map(|(name, value)| (name.into(), value.into())).collect(),
            quotas: verdicts.clone().filter_map(custom_quota).collect(),
            anchors: verdicts.clone().filter_map(anchor_of).collect(),
        };
        // A report without a tier gets the default quotas, but does not change the caller's plan.
        let lacks_tier = !request.is_check
            && !first.policy.underlying().tiers.is_empty()
            && attribute(subject.attributes, "tier").is_none()
            && profile.tier().is_empty();
        let tier = (!is_bare_report && !lacks_tier).then(|| profile.tier().to_owned());

        let windows = labeled_windows(verdicts.clone()).filter(|_| is_admitted && !is_bare_report);
        let mut history = ProfileHistory::new(profile, windows, cluster + ttl);
        let runs =
            OpenRuns::begin(&mut history, read.clone(), request.region, tier.as_deref(), cluster);
        let summary =
            RequestSummary { content, is_admitted, fresh_until: now + fresh, stamp: stamp() };
        let is_known = !request.decision.degraded && longest.used > longest.cost;
        let latest = Latest { request: (!is_bare_report).then_some(summary), runs, is_known };
        self.insert(name_key(&first.policy.id, caller), history, latest);
    }

    /// Labels the period that was credited, which may have no requests yet. Any request takes precedence.
    pub(crate) fn observe_credit(
        &self,
        caller: &ResolvedCaller<'_>,
        limit: &Limit,
        quota: u64,
        now: ClusterTime,
    ) {
        let given: Vec<_> =
            caller.attributes.iter().map(|(name, value)| (&**name, &**value)).collect();
        let given = caller.policy.shown(&given).map(|(name, value)| (name.into(), value.into()));
        let labels =
            caller.stored.as_ref().map_or_else(|| given.collect(), |stored| stored.labels.clone());
        let profile = Profile { version: Version::Credit(now.0), labels, ..caller.profile.clone() };
        if profile.labels.is_empty() {
            return;
        }

        let anchor = caller.anchor(limit);
        let window = limit.window.at_anchor(anchor);
        let period = Period { limit: limit.id, anchor, window_id: window.id_at(now) };
        let history = ProfileHistory::new(
            profile,
            [(period, quota)],
            window.kept_until(window.end(period.window_id)),
        );
        self.insert(name_key(&caller.policy.id, caller.id), history, Latest::default());
    }

    /// [Backdates](tidegate_core::billing::Readings::backdate) a refund, if the caller's plan has changed since its charge.
    pub(crate) fn observe_refund(
        &self,
        after: &[LimitVerdict],
        region: RegionNumber,
        max_units: u64,
    ) {
        for verdict in after.iter().filter(|it| it.limit().allows_overage()) {
            let caller = verdict.caller.without_anchor();
            let mut history = self.cached(caller);
            let readings = history.readings.get_mut(&Period::of(verdict));
            if readings.is_some_and(|readings| readings.backdate(verdict, region, max_units)) {
                let latest = Latest { is_known: true, ..Latest::default() };
                self.insert(name_key(&verdict.policy.id, caller), history, latest);
            }
        }
    }

    /// Whether the store may lack a request's profile. `longest` is the verdict with the longest window.
    fn is_write_due(
        &self,
        longest: &LimitVerdict,
        is_outdated: impl FnOnce(&mut CachedProfile) -> bool,
        stamp: impl FnOnce() -> Option<u32>,
    ) -> bool {
        let caller = longest.caller;
        let shard = &mut *self.shard(caller).lock();
        let standing = if shard.is_pinned(caller) { Standing::Pinned } else { Standing::Returning };
        match shard.by_caller.mark(&caller, standing).map(is_outdated) {
            Some(is_outdated) => is_outdated,
            None if !shard.is_crowded() || !has_stored_name(longest) => true,
            None if stamp().is_some_and(|stamp| shard.stamps.get(caller) != Some(stamp)) => true,
            // Most checks miss an overfull cache, and writing on every miss would increase store load by a third.
            None => shard.sample(),
        }
    }

    /// What this node has cached of a caller's history.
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
        let mut unannounced = self.unannounced.lock();
        unannounced.extend(news);
        unannounced.truncate(MAX_UNSENT);
        self.has_unannounced.notify_one();
    }

    pub(crate) fn take_unannounced(&self) -> Vec<HistoryUpdate> {
        std::mem::take(&mut self.unannounced.lock())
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

    /// Queues stored changes for the other regions.
    pub(crate) fn replicate(&self, changes: Vec<HistoryUpdate>) {
        let mut unsent = self.unsent.lock();
        unsent.extend(changes);
        unsent.truncate(MAX_UNSENT);
        self.has_unsent.notify_one();
    }

    pub(crate) fn take_unsent(&self) -> Vec<HistoryUpdate> {
        std::mem::take(&mut self.unsent.lock())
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

impl CachedProfile {
    fn memory_bytes(&self) -> usize {
        ENTRY_BYTES + self.bytes.len() + self.runs.memory_bytes()
    }

    /// Its part of [`NameShard::bytes`].
    fn unpinned_bytes(&self) -> usize {
        if self.pin.is_some() { 0 } else { self.memory_bytes() }
    }
}

impl NameShard {
    fn remove_if(&mut self, is_unwanted: impl Fn(&CachedProfile) -> bool) {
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

    fn is_pinned(&self, caller: Caller) -> bool {
        self.by_caller.get(&caller).is_some_and(|cached| cached.pin.is_some())
    }

    /// Lets a profile be evicted, and returns the number of unwritten profiles evicted to make room for it.
    fn unpin(&mut self, caller: Caller, is_billed: impl Fn(LimitId) -> bool) -> u64 {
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

    const fn is_crowded(&self) -> bool {
        self.bytes > MAX_SHARD_BYTES / 16 * 15
    }

    /// Counts a cache miss, and returns whether it is sampled.
    const fn sample(&mut self) -> bool {
        self.misses += 1;
        self.misses.is_multiple_of(SAMPLE)
    }

    /// Inserts a profile, and returns the number of unwritten profiles evicted.
    fn insert(&mut self, caller: Caller, cached: CachedProfile) -> u64 {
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
    fn evict_excess(&mut self) -> u64 {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_neither_evicts_nor_postpones_other_policies() {
        let paying = LimitId(1);
        let flooded = LimitId(2);
        let names = NameCache::default();
        let mut dropped = 0;
        for n in 0..10_000 {
            let cached = CachedProfile {
                last_request: None,
                runs: OpenRuns::default(),
                expires: ClusterTime(1),
                number: if n < 3 { paying } else { flooded },
                bytes: vec![0_u8; 64].into(),
                pin: None,
                is_saved: false,
            };
            dropped += names.shards[0].lock().insert(Caller([n, 0]), cached);
        }
        assert!(dropped > 0);

        let (updates, postponed) = names.next_flush(8);
        assert_eq!(updates.iter().filter(|(key, _)| key.limit == paying).count(), 3);
        assert_eq!(updates.len(), 3 + 8);
        assert_eq!(Vec::from_iter(postponed), [flooded]);
    }

    const POLICIES: &str = "[[policy]]\nname = 'plan'\nkey = ['customer']\nlabels = ['customer']\n\
                            limit = [{ name = 'monthly', quota = 9, window = 'month' }]";

    /// Inserts a profile of about 8 KiB for each caller, all in one shard.
    fn fill(names: &NameCache, policy: &str, callers: std::ops::Range<u64>) {
        let labels = vec![("customer".into(), "x".repeat(8_000))];
        let history =
            ProfileHistory::new(Profile { labels, ..Profile::default() }, [], ClusterTime(1));
        for n in callers {
            names.insert(name_key(policy, Caller([n, 0])), history.clone(), Latest::default());
        }
    }

    fn billed_cache() -> NameCache {
        let names = NameCache::default();
        names.protect(&PolicySet::parse(POLICIES).unwrap());
        names
    }

    #[tokio::test]
    async fn billed_profiles_stay_until_written_and_displace_no_others() {
        use futures_util::FutureExt as _;

        let names = billed_cache();
        fill(&names, "other", 0..10);
        fill(&names, "plan", 1_000..2_000);
        fill(&names, "plan", 1_000..1_100);
        assert_eq!((names.unwritten().len(), names.dropped.load(Relaxed)), (1_010, 0));

        fill(&names, "flood", 2_000..3_000);
        let unwritten = names.unwritten();
        assert_eq!(unwritten.iter().filter(|(key, _)| names.is_billed(key.limit)).count(), 1_000);

        let mut waiter = Box::pin(names.decongested());
        assert!((&mut waiter).now_or_never().is_none());
        names.mark_written(unwritten);
        assert!(waiter.now_or_never().is_some());
        assert_eq!(names.pinned_bytes(), 0);
        assert!(names.memory_bytes() <= MAX_SHARD_BYTES);
    }

    #[test]
    fn a_checkpoint_file_gets_each_unwritten_profile_once() {
        let names = billed_cache();
        fill(&names, "plan", 0..10);
        assert_eq!(names.take_unsaved(true).len(), 10);
        assert!(names.take_unsaved(false).is_empty());

        fill(&names, "plan", 9..12);
        assert_eq!(names.take_unsaved(false).len(), 3);

        names.mark_written(names.unwritten().into_iter().take(4));
        assert_eq!(names.take_unsaved(true).len(), 8);
        names.write_all_again();
        assert_eq!(names.take_unsaved(false).len(), 4);
    }

    #[test]
    fn billed_profiles_are_bounded_if_nothing_is_written() {
        let names = billed_cache();
        fill(&names, "plan", 0..5_000);
        assert!(names.memory_bytes() <= MAX_PINNED_BYTES + MAX_SHARD_BYTES);
        assert_eq!(names.unwritten().len() as u64 + names.dropped.load(Relaxed), 5_000);

        // Writing the pinned ones must not evict the others.
        let dropped = names.dropped.load(Relaxed);
        let mut pinned = names.unwritten();
        pinned.retain(|(key, _)| names.shard(key.caller).lock().is_pinned(key.caller));
        names.mark_written(pinned.into_iter().skip(1));
        assert_eq!(names.dropped.load(Relaxed), dropped);

        names.discard(&[names_of("plan").group()]);
        assert_eq!(names.memory_bytes(), 0);
    }
}
