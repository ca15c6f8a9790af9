//! Exports every caller's usage of a limit in one window, a few thousand callers at a time.
//!
//! Each region sends all of its entries for a range of callers, and they are merged as in replication. Totals are therefore exact
//! even while changes are in flight, or when one store has lost data that another still has.
//!
//! A [barrier](crate::fleet::usage::barrier) first ensures that no node is ahead of its store. Store epochs are compared before and
//! after, because a store that lost data midway would silently return fewer rows. So would one that has evicted them.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use bincode::Decode;
use tidegate_core::{
    ids::Caller,
    policy::{Algorithm, BilledCount, Limit, Policy, PolicySet},
    time::{CalendarUnit, ClusterTime, Micros, Window, WindowId},
};
use tidegate_store::catalog::SliceRange;
use tokio::{sync::OwnedSemaphorePermit, task, time};
use tokio_util::task::AbortOnDropHandle;

use self::region::{SliceResponse, StoreHistory};
use super::known_loss::KnownLosses;
use crate::{
    callers::losses::Span,
    fleet::{
        Fleet, LimitChoice, QueryError,
        peers::{
            messages::{Barrier, ExportWindow, RegionQuery, SliceQuery},
            routing::RegionResponses,
        },
        usage::{
            barrier::{self, BARRIER_TIMEOUT, NodeOutcome},
            gaps::Gap,
            losses::RegionLosses,
        },
    },
};

pub(crate) use row::id_fingerprint;
pub use row::{CallerQuota, ExportRow};

mod merge;
mod region;
mod row;

/// Number of ranges fetched concurrently to hide latency.
const PREFETCH_RANGES: usize = 8;
/// The records that a range should have. With ten million callers, a single part has about as many.
const RECORDS_PER_RANGE: usize = 2_048;
/// Timeout for reading one range from a region.
const SLICE_TIMEOUT: Duration = Duration::from_secs(20);
/// Attempts per region and range. Together with the delay, enough to ride out a node restart.
const ATTEMPTS: u32 = 3;
const PAUSE: Duration = Duration::from_secs(1);
/// Maximum rows per batch. The export yields to checks between batches.
const MAX_ROWS: usize = 256;
/// How long after its end a window may still be charged, by checks in flight or regions whose clocks are behind.
const CLOSING_GRACE: Micros = Micros::from_secs(2);

/// The scope of an export, and the gaps that it accepts.
#[derive(Debug, Clone, Copy, Default)]
pub struct ExportOptions {
    /// The window to export.
    pub window: ExportWindow,
    /// Skips failed regions and nodes.
    pub allow_missing: bool,
    /// Goes on even if some of the window's usage is known or likely to be lost.
    pub allow_evictions: bool,
}

/// The regions' responses for a range. They take a tenth of the memory of its rows.
struct RangeReading {
    /// It knows the regions that are missing from this range.
    job: ExportJob,
    range: SliceRange,
    responses: Vec<(String, SliceResponse)>,
}

/// Context shared by all ranges of an export.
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

/// An export in progress. It prefetches only a few ranges, so its memory does not depend on the number of callers.
pub struct Export {
    job: ExportJob,
    /// Each region's store before the first range was read.
    stores: BTreeMap<String, StoreHistory>,
    rows: VecDeque<ExportRow>,
    /// The first part that has not been requested.
    next_part: usize,
    /// The parts that have been read, and their records in the fullest region.
    parts_read: usize,
    records_read: usize,
    /// Spawned as tasks, because an unread response would stall replication.
    ahead: VecDeque<AbortOnDropHandle<Result<RangeReading, QueryError>>>,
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
    /// Starts an export and reads its first range.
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

        // One part shows how many fit into a range.
        let first = job.clone().read(SliceRange::new(0, 1).expect("it is the first")).await?;
        let mut export = Export {
            job,
            stores,
            rows: VecDeque::new(),
            next_part: 1,
            parts_read: 0,
            records_read: 0,
            ahead: VecDeque::new(),
            _permit: permit,
        };
        export.take(first).await;
        Ok(export)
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
            let parts = RECORDS_PER_RANGE * self.parts_read / self.records_read.max(1);
            while self.ahead.len() < PREFETCH_RANGES
                && let Some(range) = SliceRange::new(self.next_part, parts)
            {
                let read = tokio::spawn(self.job.clone().read(range));
                self.ahead.push_back(AbortOnDropHandle::new(read));
                self.next_part = range.numbers().end;
            }
            let Some(next) = self.ahead.pop_front() else {
                return self.verify_stores().await.map(|()| None);
            };
            self.take(next.await.expect("reading a range does not panic")?).await;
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

    async fn take(&mut self, RangeReading { job, range, responses }: RangeReading) {
        self.parts_read += range.numbers().len();
        self.records_read += responses.iter().map(|(_, one)| one.records).max().unwrap_or(0);
        self.job.mark_missing(job.missing.clone());

        // Merging takes milliseconds, and must not block checks.
        let merge = task::spawn_blocking(move || job.rows(range, responses));
        self.rows = merge.await.expect("merging does not panic");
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

    /// The callers in a range whose usage of the exported window a node has dropped.
    fn dropped_callers(&self, range: SliceRange) -> impl Iterator<Item = Caller> {
        self.losses.rows().filter_map(move |(caller, span)| {
            let window = caller.align(self.limit.window);
            let is_exported = span == Span::of(window, self.id_in(window));
            (is_exported && range.contains(caller)).then_some(caller)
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

    async fn read(mut self, range: SliceRange) -> Result<RangeReading, QueryError> {
        let query = RegionQuery::Slice(SliceQuery {
            policy: self.policy.id.to_string(),
            limit: self.limit.id.0,
            window: self.window,
            began: self.began.0,
            parts: range.numbers(),
            dropped: self.dropped_callers(range).collect(),
        });
        let responded = self.gather::<SliceResponse>(&query, SLICE_TIMEOUT).await?;
        // A record only keeps two windows, so continuing would silently omit the remaining callers.
        if self.has_expired() {
            return Err(QueryError::WindowExpired);
        }
        self.skip(self.unknown_regions(&responded))?;
        Ok(RangeReading { job: self, range, responses: responded })
    }
}
