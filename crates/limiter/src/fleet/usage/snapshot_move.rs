//! Moves the snapshot of a node's memory store into the Redis that the node has been given.
//!
//! Every write is a merge, or fills a key that Redis lacks. So checks continue meanwhile, and a move that was interrupted
//! starts again from the beginning. Idempotency keys and open reservations stay behind.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tidegate_core::{
    ids::{CallerHasher, Secret, StoreEpoch},
    store::{StoreCommand, StoreShard},
    store_guard::Flow,
    time::Micros,
};
use tidegate_store::{
    Catalog, MemoryStore, StoreError,
    catalog::{CallerSlice, MAX_EVENTS, NewEvent, OVERRIDE_PAGES},
};
use tokio::time;
use tracing::info;

use crate::{
    background::write_failures::WriteFailures,
    callers::{MAX_UPDATES, Origin, UtcTime, names_of, store_histories},
    control::LimiterControl,
    fleet::nodes::{
        admission::Admissions,
        override_set::{Entry, Page},
        overrides::Overrides,
    },
    journal::JournalWriter,
    peers::RegionError,
    service::Limiter,
};

/// The pause after a failure, unless Redis is unreachable. Then only the connection is polled.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A record usually has one or two windows, so a call stays below the cost of a full batch of checks.
const RECORDS_PER_CALL: usize = 16;
const EVENTS_PER_CALL: usize = 128;
/// For this long, a repeated move does not queue an event again.
const EVENT_RETENTION: Micros = Micros::from_secs(86_400);

/// How many slices Redis has taken in these epochs.
#[derive(Default)]
struct MoveProgress {
    epochs: Vec<(StoreShard, StoreEpoch)>,
    slices: usize,
}

/// Moves a snapshot, with the lists that other jobs keep in it.
pub(crate) struct SnapshotMove {
    pub(crate) limiter: Limiter,
    pub(crate) control: Arc<LimiterControl>,
    pub(crate) journal: Arc<JournalWriter>,
    pub(crate) overrides: Overrides,
    pub(crate) admissions: Arc<Admissions>,
}

impl SnapshotMove {
    /// Returns once Redis has all of the snapshot, or at once if there is none.
    pub(crate) async fn move_snapshot(&self) {
        let moving = self.control.progress.moving_snapshot.lock().clone();
        let Some(snapshot) = moving else { return };
        let records = snapshot.store.records();
        info!(records, "moving the memory store's snapshot into Redis");

        let store = self.limiter.store();
        let failures = WriteFailures::default();
        let mut progress = MoveProgress::default();
        while let Err(error) = Box::pin(self.continue_move(&snapshot.store, &mut progress)).await {
            failures.report(&self.limiter, "move its snapshot into Redis", &error);
            if store.is_reachable() {
                time::sleep(RETRY_INTERVAL).await;
            }
            while !store.is_reachable() {
                time::sleep(POLL_INTERVAL).await;
            }
        }

        snapshot.retire().await;
        self.control.progress.moving_snapshot.lock().take();
        info!(records, "the memory store's snapshot has moved into Redis");
    }

    async fn continue_move(
        &self,
        source: &MemoryStore,
        progress: &mut MoveProgress,
    ) -> Result<(), RegionError> {
        let catalog = Catalog::Memory(source);
        self.move_overrides(catalog).await?;

        let store = self.limiter.store();
        loop {
            // A new epoch may lack what has moved so far.
            store.refresh_epochs().await?;
            let epochs = store.epochs();
            if epochs != progress.epochs {
                *progress = MoveProgress { epochs, slices: 0 };
            }
            if progress.slices == CallerSlice::COUNT {
                break;
            }

            let slice = CallerSlice::new(progress.slices);
            self.move_annotations(source, slice).await?;
            self.move_records(source, slice).await?;
            progress.slices += 1;
        }

        self.move_events(catalog).await?;
        // Redis may have had these lists before the move reached them.
        self.admissions.adopt_admissions(catalog).await?;
        self.journal.adopt_incidents(catalog).await
    }

    /// The overrides take effect on this node even if Redis fails.
    async fn move_overrides(&self, source: Catalog<'_>) -> Result<(), StoreError> {
        let now = UtcTime::from(self.limiter.cluster_time());
        let mut entries = Vec::new();
        for index in 0..OVERRIDE_PAGES {
            let (digest, bytes) = source.override_page(index).await?;
            // The snapshot has a checksum, and every release reads its predecessors' pages.
            let page = Page::decode(digest, &bytes).unwrap_or_default();
            entries
                .extend(page.live(now).map(|(id, live)| (id, Entry::Live(Box::new(live.clone())))));
        }
        self.overrides.accept(&entries).await
    }

    /// Merges labels. Any other annotation that Redis already has stays as it is.
    async fn move_annotations(
        &self,
        source: &MemoryStore,
        slice: CallerSlice,
    ) -> Result<(), StoreError> {
        let limiter = &self.limiter;
        let catalog = limiter.store().catalog();
        let policies = limiter.policies();
        let label_ids: BTreeSet<_> = policies.with_domains().map(|it| names_of(&it.id)).collect();

        let annotations = source.annotations_for_redis(slice);
        for chunk in annotations.chunks(MAX_UPDATES) {
            let conflicts = catalog.write_annotations(chunk).await?;
            let mut labels = Vec::new();
            for (annotation, stored) in chunk.iter().zip(conflicts) {
                if stored.is_some() && label_ids.contains(&annotation.key.limit) {
                    labels.push((annotation.key, annotation.bytes.clone()));
                }
            }

            let names = &limiter.callers().names;
            let now = limiter.cluster_time();
            store_histories(catalog, names, &labels, Origin::Import, Flow::Catalog, now).await?;
        }
        Ok(())
    }

    async fn move_records(
        &self,
        source: &MemoryStore,
        slice: CallerSlice,
    ) -> Result<(), StoreError> {
        let limiter = &self.limiter;
        let policies = limiter.policies();

        // A slice is within one shard, as a command of merges must be.
        let records = source.records_in(slice);
        for chunk in records.chunks(RECORDS_PER_CALL) {
            let now = limiter.clock().now();
            let mut merges = Vec::new();
            for (key, record) in chunk {
                merges.extend(limiter.engine().merges_of(&policies, now, *key, record.clone()));
            }
            if !merges.is_empty() {
                limiter.store().apply(&StoreCommand::new(merges)).await?;
            }
        }
        Ok(())
    }

    /// Queues the threshold events that were not delivered. Their own IDs have moved already, as annotations.
    async fn move_events(&self, source: Catalog<'_>) -> Result<(), StoreError> {
        let (queued, _) = source.lease_events(MAX_EVENTS, Micros::ZERO).await?;
        let mut events = Vec::new();
        for event in queued {
            let mut hasher = CallerHasher::new(&Secret([0; 16]));
            hasher.add_bytes(&event.bytes);
            events.push(NewEvent {
                id: hasher.finish(),
                remember: EVENT_RETENTION,
                bytes: event.bytes,
            });
        }

        for chunk in events.chunks(EVENTS_PER_CALL) {
            self.limiter.store().catalog().raise_events(chunk).await?;
        }
        Ok(())
    }
}
