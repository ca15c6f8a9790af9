//! One region's part of an export: reading a slice of its store.

use std::{collections::BTreeSet, ops::Range, sync::Arc};

use bincode::{Decode, Encode};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::Deserialize;
use tidegate_core::{
    billing::{Stream, StreamCounts},
    check::MatchedLimit,
    ids::{Caller, LimitId, RegionNumber},
    policy::{Limit, Policy},
    store::{MAX_ENDED_HOLDS, MAX_HOLDS, Record},
    time::{ClusterTime, Window, WindowId},
};
use tidegate_store::catalog::SliceRange;
use tokio::sync::Mutex;

use crate::{
    callers::{ProfileHistory, name_key},
    fleet::usage::{
        barrier::read_epochs,
        queries::{caller::MAX_READS, round::find_limit},
    },
    peers::{Query, RegionError},
    service::Limiter,
};

/// Possible causes of missing records in a region's store.
#[derive(Debug, Encode, Decode)]
pub(crate) struct StoreHistory {
    /// Each shard's epoch and server. A scan may skip records if either changes.
    pub(super) version: (Vec<u64>, Vec<String>),
    /// When Redis last evicted a key, in microseconds of its clock, or 0.
    pub(super) evicted_at: u64,
    /// When Redis last may have evicted a key without a TTL, such as those of protected policies, or 0.
    pub(super) evicted_any_at: u64,
}

/// One region's response.
#[derive(Debug, Default, Encode, Decode)]
pub(crate) struct SliceResponse {
    /// The number of the responding region.
    pub(super) region: u32,
    /// How many records it has read, including those without usage in the window.
    pub(super) records: usize,
    pub(super) entries: Vec<SliceEntry>,
    /// Encoded profiles by caller.
    pub(super) profiles: Vec<(Caller, Vec<u8>)>,
}

/// One record's entries in the exported window.
#[derive(Debug, Encode, Decode)]
pub(super) struct SliceEntry {
    /// As in the record's key, which includes the anchor.
    pub(super) caller: Caller,
    pub(super) counts: Vec<(Stream, StreamCounts)>,
    /// The number and the units of each credit.
    pub(super) credits: Vec<(u32, u64)>,
    /// The units that this region's open reservations hold, if there are any. A reservation may hold none.
    pub(super) reserved: Option<u64>,
}

impl SliceEntry {
    /// Reads one window of a record in the region `local`.
    pub(super) fn new(
        (caller, record): &(Caller, Record),
        is_unlimited: bool,
        window_id: WindowId,
        local: RegionNumber,
    ) -> Self {
        let entries =
            record.local_entries().into_iter().chain(record.entries.all().iter().copied());
        let in_window = entries.filter(|entry| entry.window_id == window_id);
        let counts = StreamCounts::of(in_window, local, is_unlimited);

        let holds = record.holds.iter().flat_map(|holds| holds.all());
        let open = holds.filter(|hold| hold.window_id == window_id && !hold.has_lapsed());
        Self {
            caller: *caller,
            counts: counts.collect(),
            credits: record.entries.credits(window_id).collect(),
            reserved: open.map(|hold| hold.amount).reduce(u64::saturating_add),
        }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.counts.is_empty() && self.credits.is_empty() && self.reserved.is_none()
    }
}

/// Possible causes of missing records in a region's store.
#[derive(Encode, Decode)]
pub(crate) struct StoreHistoryQuery;

impl Query for StoreHistoryQuery {
    const NAME: &str = "store_history";
    type Response = StoreHistory;
}

/// The counts and names in some parts of a slice.
#[derive(Debug, Clone, Encode, Decode)]
pub(crate) struct SliceQuery {
    pub(crate) policy: String,
    pub(crate) limit: u64,
    pub(crate) window: ExportWindow,
    /// When the export began, in microseconds of cluster time.
    pub(crate) began: u64,
    /// The numbers of a [`SliceRange`].
    pub(crate) parts: Range<usize>,
    /// The callers whose usage a node has dropped. They need their labels even if no store has a record.
    pub(crate) dropped: Vec<Caller>,
}

impl Query for SliceQuery {
    const NAME: &str = "slice";
    type Response = SliceResponse;
}

/// The window to export. For a limit with `anchor`, this is relative to each billing day.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, Encode, Decode)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum ExportWindow {
    /// The current window.
    #[default]
    Current,
    /// The previous window, available until the current one ends.
    Previous,
}

impl ExportWindow {
    /// The ID of the exported one among these windows, for an export that began at `began`.
    pub(crate) fn id_in(self, window: Window, began: ClusterTime) -> WindowId {
        let current = window.id_at(began);
        if self == Self::Previous { current.previous() } else { current }
    }
}

/// Reads this region's store for exports.
pub(crate) struct ExportSource {
    pub(crate) limiter: Limiter,
    pub(crate) region: RegionNumber,
    /// Shared by exports and searches, which take turns to limit the load on the store.
    pub(crate) reading: Arc<Mutex<()>>,
}

impl ExportSource {
    pub(crate) async fn store_history(&self) -> Result<StoreHistory, RegionError> {
        let epochs = read_epochs(&self.limiter).await?;
        let evictions = self.limiter.store().read_evictions().await?;
        Ok(StoreHistory {
            version: (epochs, evictions.servers),
            evicted_at: evictions.last.0,
            evicted_any_at: evictions.last_unsafe.0,
        })
    }

    /// Reads a slice of this region's store.
    pub(crate) async fn local_slice(
        &self,
        query: &SliceQuery,
    ) -> Result<SliceResponse, RegionError> {
        // A region with different policies may have counted under a different limit ID.
        let policies = self.limiter.policies();
        let limit = find_limit(&policies, query.limit)?;
        let _guard = self.reading.lock().await;
        let catalog = self.limiter.store().catalog();
        let slice = SliceRange::new(query.parts.start, query.parts.len());
        let slice = slice.ok_or(RegionError::Undecodable)?;
        let local = self.region;

        let mut entries = Vec::new();
        for (id, is_unlimited) in [(limit.1.id, false), (limit.1.id.unlimited(), true)] {
            for record in self.records_without_expired_holds(limit, id, slice).await? {
                let window = record.0.align(limit.1.window);
                let window_id = query.window.id_in(window, ClusterTime(query.began));
                entries.push(SliceEntry::new(&record, is_unlimited, window_id, local));
            }
        }
        let records = entries.len();
        entries.retain(|entry| !entry.is_empty());

        let callers = entries.iter().map(|entry| entry.caller).chain(query.dropped.iter().copied());
        let callers: BTreeSet<_> = callers.map(Caller::without_anchor).collect();
        let keys: Vec<_> = callers.iter().map(|caller| name_key(&query.policy, *caller)).collect();
        let annotations = callers.into_iter().zip(catalog.annotations(&keys).await?);
        let profiles: Vec<_> =
            annotations.filter_map(|(caller, note)| Some((caller, note?))).collect();
        // A row without its labels would be billed to nobody.
        for (caller, bytes) in &profiles {
            ProfileHistory::from_store(catalog, name_key(&query.policy, *caller), bytes)?;
        }
        Ok(SliceResponse { region: local.0, records, entries, profiles })
    }

    /// Reads a slice's records after releasing expired holds. The store only refunds them when the record is next
    /// touched, and a caller that never returns must not be billed for them.
    async fn records_without_expired_holds(
        &self,
        (policy, limit): (&Policy, &Limit),
        id: LimitId,
        slice: SliceRange,
    ) -> Result<Vec<(Caller, Record)>, RegionError> {
        let catalog = self.limiter.store().catalog();
        let read = async || catalog.records(id, slice).await.map_err(RegionError::Store);
        let now = self.limiter.cluster_time();
        let mut before = Vec::new();
        // Each transaction releases a limited number of holds. Rereading the slice costs far more, so double the
        // transactions each round.
        for round in 0..=MAX_HOLDS.div_ceil(MAX_ENDED_HOLDS).ilog2() {
            let records = read().await?;
            let first_expired = |(caller, record): &(Caller, Record)| {
                let hold = record.holds.as_ref()?.all().first()?;
                (hold.ends.0 <= now.0).then_some((*caller, hold.id))
            };
            let expired: Vec<_> = records.iter().filter_map(first_expired).collect();
            // Stop without progress, too: the store's clock may not have reached the expiry yet.
            if expired.is_empty() || expired == before {
                return Ok(records);
            }
            // Reading a record releases its expired holds.
            let counter = if id == limit.id { limit.clone() } else { limit.second_counter() };
            let policy = Arc::new(policy.derive(vec![counter]));
            let peek = async |caller| {
                let matched = MatchedLimit { policy: Arc::clone(&policy), caller, cost: 1 };
                self.limiter.peek(&[matched]).await.map(drop)
            };
            for _ in 0..1 << round {
                let peeks: Vec<_> = expired.iter().map(|(caller, _)| peek(*caller)).collect();
                stream::iter(peeks).buffer_unordered(MAX_READS).try_collect::<()>().await?;
            }
            before = expired;
        }
        read().await
    }
}
