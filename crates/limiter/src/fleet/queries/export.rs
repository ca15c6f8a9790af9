//! Exports every caller's usage of a limit in one window, one slice at a time.
//!
//! Each region sends all of its entries for a slice, and they are merged as in replication. Totals are therefore exact
//! even while changes are in flight, or when one store has lost data that another still has.
//!
//! A [barrier](crate::fleet::barrier) first ensures that no node is ahead of its store. Store epochs are compared before and
//! after, because a store that lost data midway would silently return fewer rows. So would one that has evicted them.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use bincode::{Decode, Encode};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use hashbrown::HashMap;
use serde::{Deserialize, Serialize};
use tidegate_core::{
    check::MatchedLimit,
    ids::{Caller, CallerHasher, LimitId, RegionName, RegionNumber, Secret},
    policy::{Algorithm, BilledCount, Limit, Policy, PolicySet, Scope},
    store::{Counts, EntryKind, MAX_ENDED_HOLDS, MAX_HOLDS, Record, RecordKind},
    time::{CalendarUnit, ClusterTime, Micros, Window, WindowId},
};
use tidegate_store::directory::CallerSlice;
use tokio::{sync::OwnedSemaphorePermit, task, time};
use tokio_util::task::AbortOnDropHandle;

use super::{
    caller::{MAX_READS, find_limit},
    known_loss::KnownLosses,
};
use crate::{
    callers::{CallerId, Period, ProfileHistory, UtcTime, losses::Span, name_key},
    fleet::{
        Fleet, LimitChoice, QueryError, RegionError,
        barrier::{self, BARRIER_TIMEOUT, Barrier, NodeOutcome},
        gaps::Gap,
        losses::RegionLosses,
        rpc::{RegionQuery, RegionResponses},
    },
};

/// Number of slices fetched concurrently to hide latency.
const PREFETCH_SLICES: usize = 4;
/// Timeout for reading one slice from a region.
const SLICE_TIMEOUT: Duration = Duration::from_secs(20);
/// Attempts per region and slice. Together with the delay, enough to ride out a node restart.
const ATTEMPTS: u32 = 3;
const PAUSE: Duration = Duration::from_secs(1);
/// Maximum rows per batch. The export yields to checks between batches.
const MAX_ROWS: usize = 256;
/// How long after its end a window may still be charged, by checks in flight or regions whose clocks are behind.
const CLOSING_GRACE: Micros = Micros::from_secs(2);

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
    fn id_in(self, window: Window, began: ClusterTime) -> WindowId {
        let current = window.id_at(began);
        if self == Self::Previous { current.previous() } else { current }
    }
}

/// What to export, and which gaps to accept.
#[derive(Debug, Clone, Copy, Default)]
pub struct ExportOptions {
    /// The window to export.
    pub window: ExportWindow,
    /// Skips failed regions and nodes.
    pub allow_missing: bool,
    /// Goes on even if some of the window's usage is known or likely to be lost.
    pub allow_evictions: bool,
}

/// What may have made the records of a region's store incomplete.
#[derive(Debug, Encode, Decode)]
pub(crate) struct StoreHistory {
    /// Each shard's epoch and server. A scan may skip records if either changes.
    version: (Vec<u64>, Vec<String>),
    /// When Redis last evicted a key, in microseconds of its clock, or 0.
    evicted_at: u64,
    /// When Redis last may have evicted a key without a TTL, such as those of protected policies, or 0.
    evicted_any_at: u64,
}

/// A caller's quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CallerQuota {
    /// The limit does not apply, but usage is counted.
    Unlimited,
    /// Units per window.
    #[serde(untagged)]
    Units(u64),
}

// The derive macro does not support `untagged` on a single variant.
#[cfg(feature = "openapi")]
impl utoipa::PartialSchema for CallerQuota {
    fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::Schema> {
        use utoipa::openapi::{ObjectBuilder, OneOfBuilder, Type};

        let unlimited =
            ObjectBuilder::new().schema_type(Type::String).enum_values(Some(["unlimited"]));
        OneOfBuilder::new().item(u64::schema()).item(unlimited).into()
    }
}

#[cfg(feature = "openapi")]
impl utoipa::ToSchema for CallerQuota {}

/// One caller's usage in a window. A caller whose billing day has changed has a row for each day.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ExportRow {
    /// The caller's ID.
    pub id: CallerId,
    /// The attributes in the policy's `labels`, or null if they are unknown.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub labels: Option<BTreeMap<String, String>>,
    /// Units charged and not refunded, including open reservations. A reset of the limit refunds all of them.
    pub used: u64,
    /// The usage of each region.
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, u64>))]
    pub regions: BTreeMap<Arc<str>, u64>,
    /// The start of the window (inclusive).
    pub window_start: UtcTime,
    /// The end of the window (exclusive).
    pub window_end: UtcTime,
    /// The regions that did not respond.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub missing_regions: Vec<String>,
    /// Together with `id`, a stable billing key within one limit. For a limit with `anchor`, its digits are `YYYYMMDD`:
    /// the year and month in which the period starts, and the billing day.
    pub window_id: u64,
    /// The policy's `id`, which defaults to its name.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub policy: Arc<str>,
    /// The limit's `id`, which defaults to its name.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub limit: Arc<str>,
    /// The caller's quota as of its last admitted request in the window, without credits. Null if that is unknown.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub quota: Option<CallerQuota>,
    /// The units that were granted on top of `quota`.
    pub credit: u64,
    /// The units of each credit, if there are any. The key lets an import restore it exactly once: its ID, after
    /// `REGION/` for a regional limit.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub credits: BTreeMap<String, u64>,
    /// Whether the window ended at least 2 s ago, the caller has no open reservation in it, no region or node is
    /// missing, no billed count is orphaned, and the row is not `incomplete`. An explicit refund can still lower `used`.
    #[serde(rename = "final")]
    pub is_final: bool,
    /// Present if some of its usage is known or likely to be lost, or may be in another count, so that `used` may be too low.
    #[serde(rename = "incomplete", skip_serializing_if = "std::ops::Not::not")]
    pub is_incomplete: bool,
    /// The part of each region's usage that open reservations hold, if there are any.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, u64>))]
    pub reserved: BTreeMap<Arc<str>, u64>,
    /// Identifies the secret and policy that `id` was hashed with, so that an import can verify them.
    pub fingerprint: String,
    /// The count that `used` was read from, as `discard` names it. It changes whenever a policy change restarts the
    /// count, so a lower `used` with another `count_id` is no refund.
    pub count_id: String,
}

/// A one-way fingerprint of the secret and policy `id` that callers are hashed with.
pub(crate) fn id_fingerprint(secret: &Secret, policy: &Policy) -> String {
    let hash = CallerHasher::new(secret).part("export fingerprint").part(&policy.id).finish();
    format!("{:016x}", hash.0[0])
}

#[derive(Debug, Clone, Encode, Decode)]
pub(crate) struct SliceQuery {
    policy: String,
    limit: u64,
    window: ExportWindow,
    /// When the export began, in microseconds of cluster time.
    began: u64,
    slice: u8,
    /// The callers whose usage a node has dropped. They need their labels even if no store has a record.
    dropped: Vec<Caller>,
}

/// One region's response.
#[derive(Debug, Default, Encode, Decode)]
pub(crate) struct SliceResponse {
    /// The number of the responding region.
    region: u32,
    entries: Vec<SliceEntry>,
    /// Encoded profiles by caller.
    profiles: Vec<(Caller, Vec<u8>)>,
}

/// One record's entries in the exported window.
#[derive(Debug, Encode, Decode)]
struct SliceEntry {
    /// As in the record's key, which includes the anchor.
    caller: Caller,
    is_unlimited: bool,
    counts: Vec<SliceCount>,
    /// The number and the units of each credit.
    credits: Vec<(u32, u64)>,
    /// The units that this region's open reservations hold, if there are any. A reservation may hold none.
    reserved: Option<u64>,
}

/// One region's usage in one epoch.
#[derive(Debug, Encode, Decode)]
struct SliceCount {
    region: u32,
    epoch: u32,
    used: u64,
    refunded: u64,
}

impl SliceEntry {
    /// Reads one window of a record in the region `local`.
    fn new(
        (caller, record): &(Caller, Record),
        is_unlimited: bool,
        window_id: WindowId,
        local: RegionNumber,
    ) -> Self {
        let entries =
            record.local_entries().into_iter().chain(record.entries.all().iter().copied());
        let in_window = entries.filter(|entry| entry.window_id == window_id);
        let counts = in_window.filter_map(|entry| match entry.decode(RecordKind::Window) {
            EntryKind::Usage { region, epoch, counts, .. } if counts.used > 0 => Some(SliceCount {
                region: if entry.is_local() { local.0 } else { region.0 },
                epoch: epoch.0,
                used: counts.used,
                refunded: counts.refunded,
            }),
            _ => None,
        });

        let holds = record.holds.iter().flat_map(|holds| holds.all());
        let open = holds.filter(|hold| hold.window_id == window_id && !hold.has_lapsed());
        Self {
            caller: *caller,
            is_unlimited,
            counts: counts.collect(),
            credits: record.entries.credits(window_id).collect(),
            reserved: open.map(|hold| hold.amount).reduce(u64::saturating_add),
        }
    }

    const fn is_empty(&self) -> bool {
        self.counts.is_empty() && self.credits.is_empty() && self.reserved.is_none()
    }
}

/// What all regions know about one record's window.
#[derive(Default)]
struct MergedRecord {
    /// By region, epoch and whether the caller was unlimited.
    counts: BTreeMap<(u32, u32, bool), Counts>,
    /// As in [`ExportRow::credits`].
    credits: BTreeMap<String, u64>,
    /// By region.
    reserved: BTreeMap<u32, u64>,
}

type Profiles = HashMap<Caller, ProfileHistory>;

fn merge_profiles(responses: &[(String, SliceResponse)]) -> Profiles {
    let mut profiles = Profiles::new();
    for (caller, bytes) in responses.iter().flat_map(|(_, response)| &response.profiles) {
        profiles
            .entry(*caller)
            .or_default()
            .merge(ProfileHistory::decode(bytes).unwrap_or_default());
    }
    profiles
}

/// A slice's rows, and the regions missing from them.
type SliceResult = Result<(VecDeque<ExportRow>, Vec<String>), QueryError>;

/// Context shared by all slices of an export.
#[derive(Clone)]
struct ExportJob {
    fleet: Fleet,
    policy: Arc<Policy>,
    limit: Limit,
    window: ExportWindow,
    began: ClusterTime,
    /// The regions that are queried, and those that have failed before.
    regions: Vec<String>,
    missing: Vec<String>,
    /// Former regions, whose usage remains in the other regions' stores.
    removed: Vec<String>,
    missing_nodes: Vec<String>,
    /// Billed counts that the policies neither keep nor discard. No row is final while there are any.
    orphans: BTreeSet<String>,
    /// Whether one of them may have usage that belongs in these rows.
    is_split: bool,
    /// No missing node affects the windows that start at this time or later.
    complete_from: ClusterTime,
    /// The periods in which a node may have admitted usage that no store has.
    gaps: Vec<Gap>,
    losses: KnownLosses,
    allows_missing: bool,
    allows_evictions: bool,
}

/// An export in progress. It prefetches only a few slices ahead of its consumer.
pub struct Export {
    job: ExportJob,
    /// Each region's store before the first slice was read.
    stores: BTreeMap<String, StoreHistory>,
    rows: VecDeque<ExportRow>,
    next_slice: usize,
    /// Spawned as tasks, because an unread response would stall replication.
    ahead: VecDeque<AbortOnDropHandle<SliceResult>>,
    _permit: OwnedSemaphorePermit,
}

/// Explains why a limit's counters don't reflect its callers' full usage, or returns `None` if they do.
pub(crate) fn unexportable_reason(
    policies: &PolicySet,
    policy: &Policy,
    limit: &Limit,
) -> Option<String> {
    let versions = policies.policies.iter().filter(|version| version.is_version_of(policy));
    let mut limits = versions.clone().flat_map(|version| &version.limits);
    Some(if limit.algorithm == Algorithm::Concurrency {
        "a concurrency limit stores only what is in use now: export a fixed window of the policy"
            .into()
    } else if versions.clone().any(|version| version.shadow) {
        "a limit in shadow mode stops counting at its quota: to count without denying, give a tier `overage`, or make it \"unlimited\"".into()
    } else if limits.any(|other| other.is_version_of(limit) && other.id != limit.id) {
        "a canary changes how this limit counts, so some callers have other counts: abort it first"
            .into()
    } else {
        return None;
    })
}

impl Fleet {
    /// Starts an export and reads its first slice.
    ///
    /// # Errors
    ///
    /// Fails if `choice` is not an exportable limit of a policy with `labels`, two exports are already running on this
    /// node, a region is missing or has lost usage, or a connected node has unwritten usage.
    pub async fn export(
        &self,
        choice: LimitChoice<'_>,
        options: ExportOptions,
    ) -> Result<Export, QueryError> {
        let policies = self.limiter().policies();
        let (policy, limit) = choice.resolve(&policies)?;
        unexportable_reason(&policies, policy, limit)
            .map_or(Ok(()), |reason| Err(QueryError::Unsupported(reason)))?;
        let permit = self.exports.clone().try_acquire_owned().map_err(|_| QueryError::Busy)?;
        let regions = self.regions();
        let mut removed: Vec<_> =
            self.limiter().engine().weights().regions().names().map(ToString::to_string).collect();
        removed.retain(|region| !regions.contains(region));
        let mut job = ExportJob {
            fleet: self.clone(),
            policy: Arc::clone(policy),
            limit: limit.clone(),
            window: options.window,
            began: self.limiter().cluster_time(),
            regions,
            missing: Vec::new(),
            removed,
            missing_nodes: Vec::new(),
            orphans: BTreeSet::new(),
            is_split: false,
            complete_from: ClusterTime(0),
            gaps: Vec::new(),
            losses: KnownLosses::default(),
            allows_missing: options.allow_missing,
            allows_evictions: options.allow_evictions,
        };

        let stores = job.inspect_stores().await?;
        job.wait_for_nodes().await?;
        job.read_losses().await?;
        job.find_other_counts(&policies).await?;

        let first = job.clone().read(0).await;
        let mut export = Export {
            job,
            stores,
            rows: VecDeque::new(),
            next_slice: 1,
            ahead: VecDeque::new(),
            _permit: permit,
        };
        export.take(first)?;
        Ok(export)
    }

    pub(crate) async fn store_history(&self) -> Result<StoreHistory, RegionError> {
        let epochs = self.read_epochs().await?;
        let evictions = self.limiter().store().read_evictions().await?;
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
        let policies = self.limiter().policies();
        let limit = find_limit(&policies, query.limit)?;
        let _guard = self.reading.lock().await;
        let directory = self.limiter().store().directory();
        let slice = CallerSlice::new(query.slice.into());
        let local = RegionNumber::of(&self.control.config().id.region);

        let mut entries = Vec::new();
        for (id, is_unlimited) in [(limit.1.id, false), (limit.1.id.unlimited(), true)] {
            for record in self.records_without_expired_holds(limit, id, slice).await? {
                let window = record.0.align(limit.1.window);
                let window_id = query.window.id_in(window, ClusterTime(query.began));
                entries.push(SliceEntry::new(&record, is_unlimited, window_id, local));
            }
        }
        entries.retain(|entry| !entry.is_empty());

        let callers = entries.iter().map(|entry| entry.caller).chain(query.dropped.iter().copied());
        let callers: BTreeSet<_> = callers.map(Caller::without_anchor).collect();
        let keys: Vec<_> = callers.iter().map(|caller| name_key(&query.policy, *caller)).collect();
        let annotations = callers.into_iter().zip(directory.annotations(&keys).await?);
        let profiles: Vec<_> =
            annotations.filter_map(|(caller, note)| Some((caller, note?))).collect();
        // A row without its labels would be billed to nobody.
        for (caller, bytes) in &profiles {
            ProfileHistory::from_store(directory, name_key(&query.policy, *caller), bytes)?;
        }
        Ok(SliceResponse { region: local.0, entries, profiles })
    }

    /// Reads a slice's records after releasing expired holds. The store only refunds them when the record is next
    /// touched, and a caller that never returns must not be billed for them.
    async fn records_without_expired_holds(
        &self,
        (policy, limit): (&Policy, &Limit),
        id: LimitId,
        slice: CallerSlice,
    ) -> Result<Vec<(Caller, Record)>, RegionError> {
        let directory = self.limiter().store().directory();
        let read = async || directory.records(id, slice).await.map_err(RegionError::Store);
        let now = self.limiter().cluster_time();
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
                self.limiter().peek(&[matched]).await.map(drop)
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

impl Export {
    /// The name of the exported policy.
    pub fn policy_name(&self) -> &str {
        &self.job.policy.name
    }

    /// The name of the exported limit.
    pub fn limit_name(&self) -> &str {
        &self.job.limit.name
    }

    /// The regions that have failed to respond so far.
    pub fn missing_regions(&self) -> &[String] {
        &self.job.missing
    }

    /// Nodes that were unreachable or skipped, or crashed during a store outage, as `region/name`. Their usage may be missing from the export.
    pub fn missing_nodes(&self) -> &[String] {
        &self.job.missing_nodes
    }

    /// The billed counts that the policies neither keep nor discard. No row is final while there are any.
    pub fn orphaned_counts(&self) -> Vec<&str> {
        self.job.orphans.iter().map(String::as_str).collect()
    }

    /// The regions that have responded so far.
    pub fn regions(&self) -> &[String] {
        &self.job.regions
    }

    /// The removed regions that are not queried, but whose replicated usage may appear in rows.
    pub fn removed_regions(&self) -> &[String] {
        &self.job.removed
    }

    /// The names of the label attributes.
    pub fn labels(&self) -> &[Box<str>] {
        &self.job.policy.labels
    }

    /// Returns the next batch of rows, or `None` when the export is complete.
    ///
    /// # Errors
    ///
    /// Fails if a region is missing or has lost data, or the window has expired. The rows returned
    /// so far are then incomplete.
    pub async fn next_rows(&mut self) -> Result<Option<Vec<ExportRow>>, QueryError> {
        task::yield_now().await;
        while self.rows.is_empty() {
            while self.ahead.len() < PREFETCH_SLICES && self.next_slice < CallerSlice::COUNT {
                let read = tokio::spawn(self.job.clone().read(self.next_slice as u8));
                self.ahead.push_back(AbortOnDropHandle::new(read));
                self.next_slice += 1;
            }
            let Some(next) = self.ahead.pop_front() else {
                return self.verify_stores().await.map(|()| None);
            };
            self.take(next.await.expect("reading a slice does not panic"))?;
        }
        Ok(Some(self.rows.drain(..MAX_ROWS.min(self.rows.len())).collect()))
    }

    async fn verify_stores(&mut self) -> Result<(), QueryError> {
        for (region, store) in self.job.inspect_stores().await? {
            if self.stores.get(&region).is_none_or(|before| before.version != store.version) {
                return Err(QueryError::StoreChanged(region));
            }
        }
        Ok(())
    }

    fn take(&mut self, slice: SliceResult) -> Result<(), QueryError> {
        let (rows, missing) = slice?;
        self.job.mark_missing(missing);
        self.rows = rows;
        Ok(())
    }
}

impl ExportJob {
    fn id_in(&self, window: Window) -> WindowId {
        self.window.id_in(window, self.began)
    }

    /// Whether the counts of the exported window may be gone for some caller.
    fn has_expired(&self) -> bool {
        let window = match self.limit.window.unit() {
            // Some callers' billing periods may roll over at every midnight.
            Some((_, zone)) if self.limit.anchor.is_some() => {
                Window::calendar(CalendarUnit::Day, zone)
            }
            _ => self.limit.window,
        };
        window.id_at(self.fleet.limiter().cluster_time()) > self.id_in(window).next()
    }

    /// The oldest window that is exported for any billing day.
    fn oldest_window(&self) -> WindowId {
        let oldest = self.limit.window.oldest_running_at(self.began);
        if self.window == ExportWindow::Previous { oldest.previous() } else { oldest }
    }

    /// The period that the exported windows of all billing days cover.
    fn span(&self) -> Span {
        let window = self.limit.window;
        let until = match (window.unit(), self.window) {
            // Billing periods roll over at midnight.
            (Some((_, zone)), ExportWindow::Previous) if self.limit.anchor.is_some() => {
                let days = Window::calendar(CalendarUnit::Day, zone);
                days.start(days.id_at(self.began))
            }
            _ => window.end(self.id_in(window)),
        };
        Span { from: window.start(self.oldest_window()), until }
    }

    /// The callers in a slice whose usage of the exported window a node has dropped.
    fn dropped_callers(&self, slice: u8) -> impl Iterator<Item = Caller> {
        self.losses.rows().filter_map(move |(caller, span)| {
            let window = caller.align(self.limit.window);
            let is_exported = span == Span::of(window, self.id_in(window));
            (is_exported && CallerSlice::of(caller).index() == usize::from(slice)).then_some(caller)
        })
    }

    /// Whether only open reservations can still change a window's rows.
    fn is_closed(&self, window: Window, window_id: WindowId) -> bool {
        window.end(window_id) + CLOSING_GRACE <= self.began
            && self.missing.is_empty()
            && self.complete_from <= window.start(window_id)
            && !self
                .gaps
                .iter()
                .any(|gap| gap.overlaps(window.start(window_id), window.end(window_id)))
    }

    fn mark_missing(&mut self, regions: Vec<String>) {
        self.regions.retain(|region| !regions.contains(region));
        self.missing.extend(regions);
        self.missing.sort_unstable();
        self.missing.dedup();
    }

    /// Continues without the failed regions, if the operator has allowed that.
    fn skip(&mut self, failures: Vec<(String, String)>) -> Result<(), QueryError> {
        if !failures.is_empty() && !self.allows_missing {
            return Err(QueryError::MissingRegions(failures));
        }
        self.mark_missing(failures.into_iter().map(|(region, _)| region).collect());
        Ok(())
    }

    /// Queries the remaining regions, with retries.
    async fn gather<T: Decode<()>>(
        &mut self,
        query: &RegionQuery,
        timeout: Duration,
    ) -> Result<Vec<(String, T)>, QueryError> {
        let mut responses = self.fleet.gather(&self.regions, query, timeout).await;
        for _ in 1..ATTEMPTS {
            if !responses.missing.is_empty() {
                time::sleep(PAUSE).await;
                let again = self.fleet.gather(&responses.missing_regions(), query, timeout).await;
                responses.responded.extend(again.responded);
                responses.missing = again.missing;
            }
        }

        let RegionResponses { responded, missing } = responses.unless_empty()?;
        self.skip(missing)?;
        Ok(responded)
    }

    /// Reads each region's history, and fails if the window may have lost usage to evictions.
    async fn inspect_stores(&mut self) -> Result<BTreeMap<String, StoreHistory>, QueryError> {
        let stores: Vec<(String, StoreHistory)> =
            self.gather(&RegionQuery::StoreHistory, BARRIER_TIMEOUT).await?;
        let mut evictions = KnownLosses::default();
        for (region, store) in &stores {
            let evicted_at =
                if self.policy.is_protected() { store.evicted_any_at } else { store.evicted_at };
            if evicted_at > 0 {
                // Redis's clock may be behind.
                evictions.add_evictions(region, ClusterTime(evicted_at) + CLOSING_GRACE);
            }
        }
        self.require_none(&evictions)?;
        self.losses = evictions;
        Ok(stores.into_iter().collect())
    }

    fn require_none(&self, losses: &KnownLosses) -> Result<(), QueryError> {
        if self.allows_evictions { Ok(()) } else { losses.require_none(self.span()) }
    }

    /// Runs the barrier, and records the nodes that have not passed it.
    async fn wait_for_nodes(&mut self) -> Result<(), QueryError> {
        let window_ids = self.oldest_window().0..=self.id_in(self.limit.window).0;
        let barrier = Barrier { limit: self.limit.id.0, window_ids };
        let query = RegionQuery::RegionBarrier(barrier);
        let mut outcomes = Vec::new();
        // Twice, because a node can drain by handing its usage to one that has already passed.
        for _ in 0..2 {
            let responses = self.gather::<Vec<NodeOutcome>>(&query, BARRIER_TIMEOUT).await?;
            outcomes = responses.into_iter().flat_map(|(_, nodes)| nodes).collect();
            match barrier::require_all(&outcomes) {
                Err(_) if self.allows_missing => break,
                result => result?,
            }
        }

        // Only the fleet status remembers nodes that vanished without shutting down.
        let mut missing = BTreeSet::new();
        let fleet = self.fleet.fleet_status().await;
        for status in &fleet.regions {
            missing
                .extend(status.nodes.iter().map(|node| format!("{}/{}", status.region, node.node)));
        }
        for (node, result) in outcomes {
            if result.is_ok() {
                missing.remove(&node);
            } else {
                missing.insert(node);
            }
        }
        if !missing.is_empty() {
            self.complete_from = ClusterTime(u64::MAX);
        }

        let earliest_start = self.limit.window.start(self.oldest_window());
        for (node, &stopped_by) in &fleet.replaced {
            if earliest_start < stopped_by {
                missing.insert(node.clone());
                self.complete_from = self.complete_from.max(stopped_by);
            }
        }

        self.missing_nodes = missing.into_iter().collect();
        Ok(())
    }

    /// Reads what the regions lack, and fails if that affects the window. The barrier has made every node record its part.
    async fn read_losses(&mut self) -> Result<(), QueryError> {
        let regions = self.gather::<RegionLosses>(&RegionQuery::Losses, BARRIER_TIMEOUT).await?;
        self.losses.add_regions(&self.limit, &regions, !self.missing.is_empty());
        self.require_none(&self.losses)?;

        // The node of a gap is also a missing one, so either option accepts it.
        self.losses.add_gaps(&regions);
        if !self.allows_missing {
            self.require_none(&self.losses)?;
        }

        let Span { from, until } = self.span();
        self.gaps = regions.into_iter().flat_map(|(_, region)| region.gaps).collect();
        let relevant = self.gaps.iter().filter(|gap| gap.overlaps(from, until));
        self.missing_nodes.extend(relevant.map(|gap| gap.process.node.clone()));
        self.missing_nodes.sort_unstable();
        self.missing_nodes.dedup();
        Ok(())
    }

    /// Records the billed counts that `policies` do not account for, unless they are only other nodes' extra limits.
    async fn find_other_counts(&mut self, policies: &PolicySet) -> Result<(), QueryError> {
        // A node with another version of the policies puts its share of the usage in another count.
        let query = RegionQuery::RegionAlternatives(BilledCount::new(&self.policy, &self.limit));
        let regions = self.gather::<BTreeSet<BilledCount>>(&query, SLICE_TIMEOUT).await?;
        let alternatives = regions.into_iter().flat_map(|(_, counts)| counts);
        for count in alternatives.filter(|count| !policies.accounts_for(count)) {
            self.is_split = true;
            self.orphans.insert(count.name());
        }

        let regions =
            self.gather::<Option<Vec<BilledCount>>>(&RegionQuery::Orphans, SLICE_TIMEOUT).await?;
        for (_, orphans) in regions {
            let Some(orphans) = orphans else {
                self.orphans.insert("unknown".to_owned());
                continue;
            };
            // An orphan of this policy may be this limit's count, from before it started again at zero.
            self.is_split |= orphans.iter().any(|count| self.policy.is_known_as(count.policy_id()));
            self.orphans.extend(orphans.iter().map(BilledCount::name));
        }
        Ok(())
    }

    async fn read(mut self, slice: u8) -> SliceResult {
        let query = RegionQuery::Slice(SliceQuery {
            policy: self.policy.id.to_string(),
            limit: self.limit.id.0,
            window: self.window,
            began: self.began.0,
            slice,
            dropped: self.dropped_callers(slice).collect(),
        });
        let responded = self.gather::<SliceResponse>(&query, SLICE_TIMEOUT).await?;
        // A record only keeps two windows, so continuing would silently omit the remaining callers.
        if self.has_expired() {
            return Err(QueryError::WindowExpired);
        }
        self.skip(self.unknown_regions(&responded))?;

        // Merging takes tens of milliseconds with a million callers, and must not block checks.
        let merge = task::spawn_blocking(move || (self.rows(slice, responded), self.missing));
        Ok(merge.await.expect("merging does not panic"))
    }

    /// Returns regions that have usage but are unknown to gossip. With `cluster.regions` set, such regions were removed
    /// and are not reported.
    fn unknown_regions(&self, responses: &[(String, SliceResponse)]) -> Vec<(String, String)> {
        if !self.fleet.control.present_regions().is_empty() {
            return Vec::new();
        }
        let names = self.region_names();
        let counts =
            responses.iter().flat_map(|(_, one)| &one.entries).flat_map(|entry| &entry.counts);
        let unknown: BTreeSet<_> =
            counts.map(|count| count.region).filter(|one| !names.contains_key(one)).collect();
        let reason = "it has usage, but is unknown to this node: set `cluster.regions`";
        unknown
            .into_iter()
            .map(|region| (RegionNumber(region).placeholder_name(), reason.to_owned()))
            .collect()
    }

    /// The names of the regions, by their numbers.
    fn region_names(&self) -> HashMap<u32, Arc<str>> {
        let known = self
            .regions
            .iter()
            .chain(&self.missing)
            .chain(&self.removed)
            .filter_map(|name| RegionName::new(name).ok());
        known.map(|name| (RegionNumber::of(&name).0, name.as_str().into())).collect()
    }

    /// Merges the regions' entries as replication would.
    fn merge(&self, responses: Vec<(String, SliceResponse)>) -> BTreeMap<Caller, MergedRecord> {
        // Other algorithms use the entries of credits for bans and markers.
        let has_credits = self.limit.algorithm == Algorithm::FixedWindow;
        let mut records: BTreeMap<_, MergedRecord> = BTreeMap::new();
        for (name, response) in responses {
            let prefix = if self.limit.scope == Scope::Region { name + "/" } else { String::new() };
            for SliceEntry { caller, is_unlimited, counts, credits, reserved } in response.entries {
                let record = records.entry(caller).or_default();
                for SliceCount { region, epoch, used, refunded } in counts {
                    let known = record.counts.entry((region, epoch, is_unlimited)).or_default();
                    *known = known.max(Counts { used, refunded: refunded.min(used) });
                }
                for (number, units) in credits.into_iter().filter(|_| has_credits) {
                    let known = record.credits.entry(format!("{prefix}{number:08x}")).or_default();
                    *known = units.max(*known);
                }
                if let Some(units) = reserved {
                    let known = record.reserved.entry(response.region).or_default();
                    *known = known.saturating_add(units);
                }
            }
        }
        records
    }

    /// Builds a row for each caller that has or had usage, or has credits.
    fn rows(&self, slice: u8, responses: Vec<(String, SliceResponse)>) -> VecDeque<ExportRow> {
        let profiles = merge_profiles(&responses);
        let names = self.region_names();
        // A region's counts remain after it is removed from the cluster.
        let name_of = |region: u32| {
            let placeholder = || RegionNumber(region).placeholder_name().into();
            names.get(&region).cloned().unwrap_or_else(placeholder)
        };
        let policy_id: Arc<str> = (*self.policy.id).into();
        let limit_id: Arc<str> = self.limit.stable_id().into();
        let fingerprint = id_fingerprint(&self.fleet.limiter().secret(), &self.policy);
        let count_id = BilledCount::new(&self.policy, &self.limit).name();

        let mut records = self.merge(responses);
        for caller in self.dropped_callers(slice) {
            records.entry(caller).or_default();
        }

        let mut rows = VecDeque::new();
        for (stored, MergedRecord { counts, credits, reserved }) in records {
            let mut regions = BTreeMap::<_, u64>::new();
            for ((region, ..), counts) in counts.into_iter().filter(|(_, counts)| counts.net() > 0)
            {
                let used = regions.entry(name_of(region)).or_default();
                *used = used.saturating_add(counts.net());
            }
            let held =
                reserved.iter().filter(|(_, units)| **units > 0).filter_map(|(region, units)| {
                    let (name, used) = regions.get_key_value(&name_of(*region))?;
                    Some((Arc::clone(name), *units.min(used)))
                });

            let caller = stored.without_anchor();
            let window = stored.align(self.limit.window);
            let window_id = self.id_in(window);
            let period = Period { limit: self.limit.id, anchor: window.anchor(), window_id };
            let history = profiles.get(&caller);
            let (profile, quota) = history.and_then(|it| it.bill(&self.limit, period)).unzip();
            let has_loss = self.losses.affects(stored, Span::of(window, window_id));
            let is_incomplete = has_loss || self.is_split;
            // Usage that was refunded in full keeps its row. A check that was denied and rolled back has no labels.
            let was_admitted =
                profile.is_some() || history.is_some_and(ProfileHistory::has_only_reports);
            if regions.is_empty() && credits.is_empty() && !was_admitted && !has_loss {
                continue;
            }
            let profile = profile.or_else(|| history?.name(&self.policy));

            rows.push_back(ExportRow {
                id: CallerId(caller),
                labels: profile.map(|profile| profile.shown_by(&self.policy)),
                used: regions.values().copied().fold(0, u64::saturating_add),
                reserved: held.collect(),
                regions,
                window_start: window.start(window_id).into(),
                window_end: window.end(window_id).into(),
                missing_regions: self.missing.clone(),
                window_id: window.public_id(window_id),
                policy: Arc::clone(&policy_id),
                limit: Arc::clone(&limit_id),
                quota: quota.map(|quota| quota.map_or(CallerQuota::Unlimited, CallerQuota::Units)),
                credit: credits.values().copied().fold(0, u64::saturating_add),
                credits,
                is_final: self.is_closed(window, window_id)
                    && reserved.is_empty()
                    && self.orphans.is_empty()
                    && !is_incomplete,
                is_incomplete,
                fingerprint: fingerprint.clone(),
                count_id: count_id.clone(),
            });
        }
        rows
    }
}
