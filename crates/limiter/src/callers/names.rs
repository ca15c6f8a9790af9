//! The profiles that this node has seen lately (a write-behind cache).
//!
//! It spares the store a write for most checks, and restores the names of a store that has lost them.

use std::{
    collections::VecDeque,
    hash::{BuildHasher as _, Hash as _, Hasher as _},
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
    },
};

use hashbrown::{DefaultHashBuilder, HashMap, HashSet};
use parking_lot::Mutex;
use tidegate_core::{
    check::LimitVerdict,
    ids::{Caller, Key, LimitId},
    policy::Algorithm,
    time::{ClusterTime, Micros, MonoTime, Window},
};
use tidegate_store::directory::{CallerSlice, Note};
use tokio::sync::Notify;

use super::{DecidedRequest, Profile, limit_of, names_of, scores::REFUSALS_KEPT};
use crate::codec;

/// The memory of one shard: 32 MiB in all, which is about 200,000 callers.
const SHARD_BYTES_MAX: usize = 512 << 10;
/// What a cached profile takes beside its bytes.
const ENTRY_BYTES: usize = 128;
/// A profile is written again after this long, since another node may have written another one meanwhile.
const FRESH_MAX: Micros = Micros::from_secs(600);
/// With shorter windows, it is still written only once in this time.
const FRESH_MIN: Micros = Micros::from_secs(10);
/// How many callers without a count get a name in a second. An attacker can invent them at no cost.
const UNCOUNTED_MAX: u32 = 16;

/// Of the returning callers that a full cache lacks, one in this many has its profile written again.
const SAMPLE: u64 = 16;

/// Whether an earlier check has very probably stored the caller's name for as long as this count.
fn has_stored_name(verdict: &LimitVerdict) -> bool {
    // Other algorithms carry use over from the window before, whose name may expire sooner.
    let checks = if verdict.limit().algorithm == Algorithm::FixedWindow { 1 } else { 8 * SAMPLE };
    verdict.allowed && verdict.used > verdict.cost.max(1).saturating_mul(checks)
}

pub(crate) struct NameCache {
    shards: Box<[Mutex<NameShard>]>,
    hashes: DefaultHashBuilder,
    /// How many callers without a count have got a name in this second.
    uncounted: AtomicU32,
    /// Profiles that were evicted before the store had taken them.
    pub(crate) dropped: AtomicU64,
    /// Wakes the task that writes.
    pub(crate) has_unwritten: Notify,
}

#[derive(Default)]
struct NameShard {
    by_caller: HashMap<Caller, CachedProfile>,
    /// The order of eviction.
    oldest: VecDeque<Caller>,
    unwritten: HashSet<Caller>,
    bytes: usize,
    /// How often [`sample`](Self::sample) was called.
    misses: u64,
}

struct CachedProfile {
    /// A hash of its attributes, quantities and anchors.
    content: u64,
    fresh_until: MonoTime,
    /// When the last count of its caller expires.
    expires: MonoTime,
    /// As in [`names_of`].
    number: LimitId,
    bytes: Arc<[u8]>,
}

impl Default for NameCache {
    fn default() -> Self {
        Self {
            shards: (0..CallerSlice::COUNT).map(|_| Mutex::default()).collect(),
            hashes: DefaultHashBuilder::default(),
            uncounted: AtomicU32::new(0),
            dropped: AtomicU64::new(0),
            has_unwritten: Notify::new(),
        }
    }
}

impl NameCache {
    fn shard(&self, caller: Caller) -> &Mutex<NameShard> {
        &self.shards[CallerSlice::of(caller).index()]
    }

    /// Notes the profile of the caller whose first verdict this is, unless the store has it.
    pub(super) fn observe(
        &self,
        request: &DecidedRequest<'_, impl Fn() -> ClusterTime>,
        first: &LimitVerdict,
    ) {
        let (caller, now) = (first.caller, request.now);
        let Some(subject) = request.subject_of(first) else { return };
        let own = request.verdicts().filter(|verdict| verdict.caller == caller);
        let is_counted = own.clone().any(|verdict| verdict.used > 0);
        if !is_counted && !own.clone().any(|verdict| request.is_refusal(verdict)) {
            return;
        }
        let mut content = self.hashes.build_hasher();
        let shown =
            first.policy.shown(subject.attributes).inspect(|pair| pair.hash(&mut content)).count();
        // A report often has only the key. It must not replace the name that checks have brought.
        if shown == 0 || !request.is_check && shown < first.policy.show.len() {
            return;
        }
        own.clone()
            .map(LimitVerdict::limit)
            .for_each(|l| (l.id, l.quantity, l.ban).hash(&mut content));
        let anchors =
            own.clone().filter_map(|verdict| Some((limit_of(verdict).0, verdict.anchor?)));
        anchors.clone().for_each(|anchor| anchor.hash(&mut content));
        is_counted.hash(&mut content);
        let content = content.finish();
        let window_of =
            |one: &LimitVerdict| one.policy.ban_length(one.limit()).unwrap_or_else(|| one.window());
        let longest = own.clone().max_by_key(|one| window_of(one).usual_length()).unwrap_or(first);
        let is_due = {
            let shard = &mut *self.shard(caller).lock();
            match shard.by_caller.get(&caller) {
                Some(known) => known.content != content || now >= known.fresh_until,
                None if !shard.is_crowded() || !has_stored_name(longest) => true,
                // Most checks miss a crowded cache, and a write for each would cost the store a third more.
                None => shard.sample(),
            }
        };
        if !is_due || !is_counted && self.uncounted.fetch_add(1, Relaxed) >= UNCOUNTED_MAX {
            return;
        }

        let cluster = (request.cluster)();
        let window = window_of(longest);
        let fresh = window.end(window.id_at(cluster)).since(cluster).clamp(FRESH_MIN, FRESH_MAX);
        // It must outlast every count that is charged while it is fresh.
        let last_charge = cluster + fresh.saturating_sub(Micros(1));
        let kept = |window: Window| window.kept_until(window.end(window.id_at(last_charge)));
        // A running ban may be longer than the policy's current `ban`.
        let bans =
            own.clone().filter(|one| one.policy.is_ban()).map(|ban| cluster + ban.reset_after);
        let counts_end = own.clone().map(window_of).map(kept).chain(bans).max().unwrap_or(cluster);
        let lasts = if is_counted { counts_end.since(cluster) } else { fresh + REFUSALS_KEPT };
        let quantity = |verdict: &LimitVerdict| {
            let is_unlimited = verdict.policy.counts_unlimited();
            // The record has the credit.
            let (policy, index) = verdict.policy.without_credit(verdict.index);
            (is_unlimited || policy.is_adjusted(index)).then(|| {
                (limit_of(verdict).0, (!is_unlimited).then_some(policy.limit(index).quantity))
            })
        };
        let profile = Profile {
            noted_at: cluster.0 / 1_000_000,
            show: first.policy.shown(subject.attributes).collect(),
            quantities: own.filter_map(quantity).collect(),
            anchors: anchors.collect(),
        };
        let cached = CachedProfile {
            content,
            fresh_until: now + fresh,
            expires: now + lasts,
            number: names_of(&first.policy.id),
            bytes: codec::encode(&profile).into(),
        };
        let dropped = self.shard(caller).lock().insert(caller, cached);
        if dropped > 0 {
            self.dropped.fetch_add(dropped, Relaxed);
        }
        self.has_unwritten.notify_one();
    }

    /// Takes the profiles that the store lacks.
    pub(crate) fn take_unwritten(&self, now: MonoTime) -> Vec<Note> {
        let mut notes = Vec::new();
        for shard in &self.shards {
            let NameShard { by_caller, unwritten, .. } = &mut *shard.lock();
            notes.extend(std::mem::take(unwritten).into_iter().filter_map(|caller| {
                let cached = by_caller.get(&caller).filter(|cached| cached.expires > now)?;
                let (key, bytes) = (Key { caller, limit: cached.number }, cached.bytes.clone());
                Some(Note { key, lasts: cached.expires.since(now), bytes })
            }));
        }
        notes
    }

    /// Marks profiles as unwritten again, after the store has failed.
    pub(crate) fn write_again(&self, notes: &[Note]) {
        for caller in notes.iter().map(|note| note.key.caller) {
            let mut shard = self.shard(caller).lock();
            if shard.by_caller.contains_key(&caller) {
                shard.unwritten.insert(caller);
            } else {
                self.dropped.fetch_add(1, Relaxed);
            }
        }
        self.has_unwritten.notify_one();
    }

    /// Marks all profiles as unwritten, since the store may have lost them.
    pub(crate) fn write_all_again(&self) {
        for shard in &self.shards {
            let NameShard { oldest, unwritten, .. } = &mut *shard.lock();
            unwritten.extend(&*oldest);
        }
        self.has_unwritten.notify_one();
    }

    /// Forgets the expired profiles of one shard. Call it every second.
    pub(crate) fn sweep(&self, now: MonoTime, slice: CallerSlice) {
        self.uncounted.store(0, Relaxed);
        let NameShard { by_caller, oldest, unwritten, bytes, .. } =
            &mut *self.shards[slice.index()].lock();
        for (caller, expired) in by_caller.extract_if(|_, cached| cached.expires <= now) {
            *bytes -= expired.memory_bytes();
            unwritten.remove(&caller);
        }
        if oldest.len() > by_caller.len() {
            oldest.retain(|caller| by_caller.contains_key(caller));
        }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.shards.iter().map(|shard| shard.lock().bytes).sum()
    }
}

impl CachedProfile {
    fn memory_bytes(&self) -> usize {
        ENTRY_BYTES + self.bytes.len()
    }
}

impl NameShard {
    const fn is_crowded(&self) -> bool {
        self.bytes > SHARD_BYTES_MAX / 16 * 15
    }

    /// Whether this miss is one of the sample.
    const fn sample(&mut self) -> bool {
        self.misses += 1;
        self.misses.is_multiple_of(SAMPLE)
    }

    /// Adds a profile. Returns how many unwritten ones had to make room.
    fn insert(&mut self, caller: Caller, cached: CachedProfile) -> u64 {
        self.bytes += cached.memory_bytes();
        match self.by_caller.insert(caller, cached) {
            Some(before) => self.bytes -= before.memory_bytes(),
            None => self.oldest.push_back(caller),
        }
        self.unwritten.insert(caller);
        let mut dropped = 0;
        while self.bytes > SHARD_BYTES_MAX
            && let Some(oldest) = self.oldest.pop_front()
        {
            self.bytes -= self.by_caller.remove(&oldest).map_or(0, |gone| gone.memory_bytes());
            dropped += u64::from(self.unwritten.remove(&oldest));
        }
        dropped
    }
}
