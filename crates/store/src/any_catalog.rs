//! Backend-independent access to the [catalog](crate::catalog).

use std::{collections::BTreeSet, fmt::Display, str::FromStr};

use tidegate_core::{
    ids::{Caller, Key, LimitId},
    store::Record,
    store_guard::{Flow, StoreFailure},
    time::Micros,
};

use crate::{
    MemoryStore, RedisStore, Store, StoreError,
    catalog::{
        Annotation, CallerSlice, LeasedEvent, MARKS, NewEvent, Scoring, SliceRange, SliceRecords,
        UNREADABLE,
    },
};

/// A store's catalog. Every method fails if the store does not respond, and writes can then be retried.
#[derive(Clone, Copy)]
pub enum Catalog<'a> {
    /// In this process.
    Memory(&'a MemoryStore),
    /// In the region's Redis.
    Redis(&'a RedisStore),
}

impl Store {
    /// Returns the catalog, which holds everything other than counts.
    pub fn catalog(&self) -> Catalog<'_> {
        match self {
            Self::Memory(memory) => Catalog::Memory(memory),
            Self::Redis(redis) => Catalog::Redis(redis),
        }
    }
}

impl Catalog<'_> {
    /// Returns a limit's live records in one slice, without pausing checks. A caller may appear twice. Fails if a
    /// value cannot be read.
    pub async fn records(
        self,
        limit: LimitId,
        slice: impl Into<SliceRange>,
    ) -> Result<Vec<(Caller, Record)>, StoreError> {
        let SliceRecords { readable, damage } = self.readable_records(limit, slice).await?;
        damage.map_or(Ok(readable), Err)
    }

    /// Like [`records`](Self::records), for work that can go on without some callers.
    pub async fn readable_records(
        self,
        limit: LimitId,
        slice: impl Into<SliceRange>,
    ) -> Result<SliceRecords, StoreError> {
        let slice = slice.into();
        match self {
            Self::Memory(memory) => {
                Ok(SliceRecords { readable: memory.read_slice(limit, slice).await, damage: None })
            }
            Self::Redis(redis) => redis.read_slice(limit, slice).await,
        }
    }

    /// Returns those of these [groups](LimitId::group) that may have records in a slice, without reading any.
    pub async fn find_groups(
        self,
        slice: CallerSlice,
        groups: &BTreeSet<u32>,
    ) -> Result<BTreeSet<u32>, StoreError> {
        match self {
            Self::Memory(memory) => Ok(memory.find_groups(slice, groups)),
            Self::Redis(redis) => redis.find_groups(slice, groups).await,
        }
    }

    /// Lists an annotation in [`Store::unreadable`] until it passes `is_readable` or is removed. Returns the error for
    /// the operation that needed it.
    pub fn report_annotation(self, key: &Key, is_readable: fn(&[u8]) -> bool) -> StoreError {
        match self {
            // Only this process writes to it, and it has checked its snapshot.
            Self::Memory(_) => StoreFailure::Record.into(),
            Self::Redis(redis) => redis.suspect_annotation(key, is_readable),
        }
    }

    /// Lists a queued event in [`Store::unreadable`] until it is removed.
    pub fn report_event(self, event: &LeasedEvent) {
        if let Self::Redis(redis) = self {
            redis.suspect_event(&event.bytes);
        }
    }

    /// Names the place where the pages of overrides are stored, for operators.
    pub fn overrides_key(self) -> String {
        match self {
            Self::Memory(_) => "the memory store".to_owned(),
            Self::Redis(redis) => redis.overrides_key(),
        }
    }

    /// Registers a node's address or name for `ttl`. Returns all registrations that parse as `T`.
    pub async fn announce_node<T: Display + FromStr>(
        self,
        node: T,
        ttl: Micros,
    ) -> Result<Vec<T>, StoreError> {
        match self {
            Self::Memory(_) => Ok(vec![node]),
            Self::Redis(redis) => redis.announce_node(node, ttl).await,
        }
    }

    /// Returns the digest of each page of overrides. It is 0 for a page that was never written.
    pub async fn override_digests(self) -> Result<Vec<u64>, StoreError> {
        match self {
            Self::Memory(memory) => Ok(memory.catalog.override_digests()),
            Self::Redis(redis) => redis.override_digests().await,
        }
    }

    /// Returns the digest and bytes of a page, whose index is below [`OVERRIDE_PAGES`](crate::catalog::OVERRIDE_PAGES).
    pub async fn override_page(self, index: usize) -> Result<(u64, Vec<u8>), StoreError> {
        match self {
            Self::Memory(memory) => Ok(memory.catalog.override_page(index)),
            Self::Redis(redis) => redis.override_page(index).await,
        }
    }

    /// Replaces a page if its digest is still `expected`, and returns whether it was. Pages never expire.
    pub async fn swap_override_page(
        self,
        index: usize,
        expected: u64,
        digest: u64,
        bytes: Vec<u8>,
    ) -> Result<bool, StoreError> {
        match self {
            Self::Memory(memory) => {
                Ok(memory.catalog.swap_override_page(index, expected, digest, bytes))
            }
            Self::Redis(redis) => redis.swap_override_page(index, expected, digest, bytes).await,
        }
    }

    /// Writes annotations with compare-and-swap. For each, returns `None` on success or the stored bytes on a conflict.
    pub async fn write_annotations(
        self,
        annotations: &[Annotation],
    ) -> Result<Vec<Option<Vec<u8>>>, StoreError> {
        self.write_annotations_in(Flow::Catalog, annotations).await
    }

    /// Like [`write_annotations`](Self::write_annotations), with the priority of `flow`.
    pub async fn write_annotations_in(
        self,
        flow: Flow,
        annotations: &[Annotation],
    ) -> Result<Vec<Option<Vec<u8>>>, StoreError> {
        match self {
            Self::Memory(memory) => memory.catalog.write_annotations(annotations),
            Self::Redis(redis) => redis.write_annotations(flow, annotations).await,
        }
    }

    /// Returns the annotation for each key.
    pub async fn annotations(self, keys: &[Key]) -> Result<Vec<Option<Vec<u8>>>, StoreError> {
        match self {
            Self::Memory(memory) => {
                Ok(keys.iter().map(|key| memory.catalog.annotation(key)).collect())
            }
            Self::Redis(redis) => redis.read_annotations(keys).await,
        }
    }

    /// Returns the annotations in a slice that contain `text`, ignoring ASCII case. Empty text matches all of them.
    pub async fn find_annotations(
        self,
        limit: LimitId,
        slice: impl Into<SliceRange>,
        text: &[u8],
    ) -> Result<Vec<(Caller, Vec<u8>)>, StoreError> {
        let slice = slice.into();
        match self {
            Self::Memory(memory) => {
                // Yield so that searching all slices does not starve checks.
                tokio::task::yield_now().await;
                Ok(memory.catalog.find_annotations(limit, slice, text))
            }
            Self::Redis(redis) => redis.find_annotations(limit, slice, text).await,
        }
    }

    /// Adds 1 to [`MAX_RANKED`](crate::catalog::MAX_RANKED) scores below 2^53 to a ranking and sets its TTL. Returns
    /// the lowest score if the ranking is full, or 0.
    pub async fn rank(
        self,
        ranking: &str,
        scoring: Scoring,
        scores: &[(Caller, u64)],
        ttl: Micros,
    ) -> Result<u64, StoreError> {
        match self {
            Self::Memory(memory) => Ok(memory.catalog.rank(ranking, scoring, scores, ttl)),
            Self::Redis(redis) => redis.rank(ranking, scoring, scores, ttl).await,
        }
    }

    /// The first `count` callers of a ranking, the highest score first.
    pub async fn ranking(
        self,
        ranking: &str,
        count: usize,
    ) -> Result<Vec<(Caller, u64)>, StoreError> {
        match self {
            Self::Memory(memory) => Ok(memory.catalog.ranking(ranking, count)),
            Self::Redis(redis) => redis.read_ranking(ranking, count).await,
        }
    }

    /// Whether an event with each of these IDs was queued before.
    pub async fn were_raised(self, ids: &[Caller]) -> Result<Vec<bool>, StoreError> {
        let key = |id: &Caller| match self {
            Self::Memory(_) => Key { caller: *id, limit: MARKS },
            Self::Redis(_) => RedisStore::mark_of(*id),
        };
        let keys: Vec<_> = ids.iter().map(key).collect();
        let marks = self.annotations(&keys).await?;
        for (key, mark) in keys.iter().zip(&marks) {
            if mark.as_deref() == Some(UNREADABLE) {
                self.report_annotation(key, |_| true);
            }
        }
        Ok(marks.iter().map(Option::is_some).collect())
    }

    /// Queues up to 128 events in order, skipping duplicate IDs. Returns how many were handled before the queue filled
    /// up.
    pub async fn raise_events(self, events: &[NewEvent]) -> Result<usize, StoreError> {
        match self {
            Self::Memory(memory) => Ok(memory.catalog.raise_events(events)),
            Self::Redis(redis) => redis.raise_events(events).await,
        }
    }

    /// Leases up to `count` events that are due, the longest waiting first. Also returns the length of the queue.
    pub async fn lease_events(
        self,
        count: usize,
        ttl: Micros,
    ) -> Result<(Vec<LeasedEvent>, usize), StoreError> {
        match self {
            Self::Memory(memory) => Ok(memory.catalog.lease_events(count, ttl)),
            Self::Redis(redis) => redis.lease_events(count, ttl).await,
        }
    }

    /// Removes an event from the queue, or makes it due again after `retry`.
    pub async fn finish_event(
        self,
        event: &LeasedEvent,
        retry: Option<Micros>,
    ) -> Result<(), StoreError> {
        match self {
            Self::Memory(memory) => {
                memory.catalog.finish_event(event, retry);
                Ok(())
            }
            Self::Redis(redis) => redis.finish_event(event, retry).await,
        }
    }
}
