//! The catalog of the memory store. `redis/catalog.lua` does the same in Redis.

use std::{
    cmp::Reverse,
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use parking_lot::Mutex;
use tidegate_core::{
    ids::{Caller, Key, LimitId},
    store_guard::StoreFailure,
    time::{Micros, StoreTime},
};
use tidegate_system::clock::SystemClock;

use super::{
    Annotation, CallerSlice, LeasedEvent, MARKS, MAX_EVENTS, MAX_RANKED, NewEvent, OVERRIDE_PAGES,
    Scoring, SliceRange,
};
use crate::{StoreError, changed::Changed};

/// The annotations of one slice, with their expiry times.
type AnnotationTable = HashMap<Key, (StoreTime, Arc<[u8]>)>;

#[derive(Debug)]
pub(crate) struct MemoryCatalog {
    annotations: Box<[Mutex<AnnotationTable>]>,
    annotations_per_slice: usize,
    /// The digest and bytes of each page, by index.
    overrides: Mutex<HashMap<usize, (u64, Vec<u8>)>>,
    /// Makes a compare-and-swap atomic.
    swapping: Mutex<()>,
    rankings: Mutex<HashMap<String, MemoryRanking>>,
    /// An event that is not leased has the time at which it is due.
    events: Mutex<BTreeSet<LeasedEvent>>,
    /// Covers the store's records too, but not the rankings and leases, which no snapshot has.
    pub(crate) changed: Changed,
    clock: SystemClock,
}

#[derive(Debug, Default)]
struct MemoryRanking {
    /// The highest first.
    scores: Vec<(Caller, u64)>,
    expires: StoreTime,
}

impl MemoryCatalog {
    /// An empty catalog with room for a name and a mark for each record of its store.
    pub(crate) fn new(max_records: usize, clock: SystemClock) -> Self {
        Self {
            annotations: (0..CallerSlice::COUNT).map(|_| Mutex::default()).collect(),
            annotations_per_slice: 2 * max_records.div_ceil(CallerSlice::COUNT),
            overrides: Mutex::default(),
            swapping: Mutex::default(),
            rankings: Mutex::default(),
            events: Mutex::default(),
            changed: Changed::new(),
            clock,
        }
    }

    /// Stores an annotation. Returns false if the slice is full.
    fn put(&self, key: Key, expires: StoreTime, bytes: Arc<[u8]>) -> bool {
        let mut table = self.annotations[CallerSlice::of(key.caller).0].lock();
        let before = table.get(&key).map(|(expires, _)| *expires);
        let has_capacity = before.is_some() || table.len() < self.annotations_per_slice;
        if has_capacity {
            table.insert(key, (expires.max(before.unwrap_or_default()), bytes));
            self.changed.set();
        }
        has_capacity
    }

    pub(crate) fn override_digests(&self) -> Vec<u64> {
        let pages = self.overrides.lock();
        (0..OVERRIDE_PAGES).map(|index| pages.get(&index).map_or(0, |page| page.0)).collect()
    }

    pub(crate) fn override_page(&self, index: usize) -> (u64, Vec<u8>) {
        self.overrides.lock().get(&index).cloned().unwrap_or_default()
    }

    pub(crate) fn swap_override_page(
        &self,
        index: usize,
        expected: u64,
        digest: u64,
        bytes: Vec<u8>,
    ) -> bool {
        let mut pages = self.overrides.lock();
        let page = pages.entry(index).or_default();
        let matches = page.0 == expected;
        if matches {
            *page = (digest, bytes);
            self.changed.set();
        }
        matches
    }

    pub(crate) fn write_annotations(
        &self,
        annotations: &[Annotation],
    ) -> Result<Vec<Option<Vec<u8>>>, StoreError> {
        let _guard = self.swapping.lock();
        let now = self.clock.store_time();
        let mut conflicts = Vec::with_capacity(annotations.len());
        let mut is_full = false;
        for annotation in annotations {
            let stored = self.annotation(&annotation.key).unwrap_or_default();
            let matches = stored == annotation.replaces;
            // The last quarter is for the labels of bills, and for marks.
            let is_dropped = annotation.is_optional
                && stored.is_empty()
                && self.annotations[CallerSlice::of(annotation.key.caller).0].lock().len()
                    >= self.annotations_per_slice * 3 / 4;
            is_full |= matches
                && !is_dropped
                && !self.put(annotation.key, now + annotation.ttl, Arc::clone(&annotation.bytes));
            conflicts.push((!matches).then_some(stored));
        }
        if is_full { Err(StoreFailure::Full.into()) } else { Ok(conflicts) }
    }

    pub(crate) fn annotation(&self, key: &Key) -> Option<Vec<u8>> {
        let table = self.annotations[CallerSlice::of(key.caller).0].lock();
        let (expires, bytes) = table.get(key)?;
        (*expires > self.clock.store_time()).then(|| bytes.to_vec())
    }

    pub(crate) fn find_annotations(
        &self,
        limit: LimitId,
        range: SliceRange,
        text: &[u8],
    ) -> Vec<(Caller, Vec<u8>)> {
        let (now, table) = (self.clock.store_time(), self.annotations[range.slice().0].lock());
        let has_text = |bytes: &[u8]| {
            text.is_empty() || bytes.windows(text.len()).any(|part| part.eq_ignore_ascii_case(text))
        };
        let found = table.iter().filter(|(key, (expires, bytes))| {
            key.limit == limit && range.contains(key.caller) && *expires > now && has_text(bytes)
        });
        found.map(|(key, (_, bytes))| (key.caller, bytes.to_vec())).collect()
    }

    pub(crate) fn rank(
        &self,
        name: &str,
        scoring: Scoring,
        scores: &[(Caller, u64)],
        ttl: Micros,
    ) -> u64 {
        let mut all: HashMap<_, _> = self.ranking(name, MAX_RANKED).into_iter().collect();
        for (caller, score) in scores {
            let own = all.entry(*caller).or_default();
            *own = if scoring == Scoring::Add { own.saturating_add(*score) } else { *score };
        }
        let mut scores: Vec<_> = all.into_iter().collect();
        scores.sort_unstable_by_key(|(caller, score)| (Reverse(*score), caller.to_bytes()));
        scores.truncate(MAX_RANKED);
        let lowest = scores.get(MAX_RANKED - 1).map_or(0, |(_, score)| *score);
        let expires = self.clock.store_time() + ttl;
        self.rankings.lock().insert(name.to_owned(), MemoryRanking { scores, expires });
        lowest
    }

    pub(crate) fn ranking(&self, name: &str, count: usize) -> Vec<(Caller, u64)> {
        let rankings = self.rankings.lock();
        let live = rankings.get(name).filter(|ranking| ranking.expires > self.clock.store_time());
        live.iter().flat_map(|ranking| &ranking.scores).take(count).copied().collect()
    }

    pub(crate) fn raise_events(&self, events: &[NewEvent]) -> usize {
        let (now, mut queue) = (self.clock.store_time(), self.events.lock());
        let raise = |event: &&NewEvent| {
            let mark = Key { caller: event.id, limit: MARKS };
            self.annotation(&mark).is_some()
                || queue.len() < MAX_EVENTS
                    && self.put(mark, now + event.remember, [0].into())
                    && queue.insert(LeasedEvent { until: now, bytes: event.bytes.clone() })
        };
        events.iter().take_while(raise).count()
    }

    pub(crate) fn lease_events(&self, count: usize, ttl: Micros) -> (Vec<LeasedEvent>, usize) {
        let (now, mut queue) = (self.clock.store_time(), self.events.lock());
        let due = queue.iter().take(count).take_while(|event| event.until <= now).count();
        let renew = |_| queue.pop_first().map(|event| LeasedEvent { until: now + ttl, ..event });
        let leased: Vec<_> = (0..due).filter_map(renew).collect();
        queue.extend(leased.iter().cloned());
        (leased, queue.len())
    }

    pub(crate) fn finish_event(&self, event: &LeasedEvent, retry: Option<Micros>) {
        let mut queue = self.events.lock();
        self.changed.set();
        if let Some((event, retry)) = queue.take(event).zip(retry) {
            queue.insert(LeasedEvent { until: self.clock.store_time() + retry, ..event });
        }
    }

    /// Removes expired rankings, and expired annotations in one slice.
    pub(crate) fn sweep(&self, slice: CallerSlice) {
        let now = self.clock.store_time();
        // Expired labels must leave the snapshot too.
        let has_expired = |_: &Key, (expires, _): &mut (StoreTime, _)| *expires <= now;
        self.annotations[slice.0].lock().extract_if(has_expired).for_each(|_| self.changed.set());
        self.rankings.lock().retain(|_, ranking| ranking.expires > now);
    }

    /// Passes every annotation to `write`, for a snapshot. Rankings are rebuilt after a restart.
    pub(crate) fn copy_annotations<E>(
        &self,
        mut write: impl FnMut(&Key, StoreTime, &[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        for slice in &self.annotations {
            let table = slice.lock().clone();
            table.iter().try_for_each(|(key, (expires, bytes))| write(key, *expires, bytes))?;
        }
        Ok(())
    }

    /// Returns the live annotations of a slice, as writes of new keys.
    pub(crate) fn annotations_in(&self, slice: CallerSlice) -> Vec<Annotation> {
        let now = self.clock.store_time();
        let table = self.annotations[slice.0].lock();
        let live = table.iter().filter(|(_, (expires, _))| *expires > now);
        live.map(|(key, (expires, bytes))| Annotation {
            key: *key,
            ttl: expires.since(now),
            bytes: Arc::clone(bytes),
            replaces: Vec::new(),
            is_optional: false,
        })
        .collect()
    }

    /// Restores an annotation from a snapshot, unless it has expired.
    pub(crate) fn restore_annotation(&self, key: Key, expires: StoreTime, bytes: Vec<u8>) {
        if expires > self.clock.store_time() {
            self.put(key, expires, bytes.into());
        }
    }

    /// Returns every queued event, for a snapshot.
    pub(crate) fn copy_events(&self) -> Vec<Vec<u8>> {
        self.events.lock().iter().map(|event| event.bytes.clone()).collect()
    }

    /// Queues an event from a snapshot. It is due at once.
    pub(crate) fn restore_event(&self, bytes: Vec<u8>) {
        self.events.lock().insert(LeasedEvent { until: StoreTime(0), bytes });
    }
}
