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

use tidegate_core::{
    finality::{AffectedPeriod, Cause, Finality, GRACE, Journal, LimitTraits, Process, Span},
    ids::Caller,
    policy::{Algorithm, BilledCount, Limit, Policy, PolicySet},
    time::{CalendarUnit, ClusterTime, Window, WindowId},
};
use tidegate_store::catalog::SliceRange;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    task, time,
};
use tokio_util::task::AbortOnDropHandle;

use self::region::{ExportWindow, SliceQuery, SliceResponse, StoreHistory, StoreHistoryQuery};
use crate::{
    fleet::{
        LimitChoice, QueryError,
        usage::{
            barrier::{self, BARRIER_TIMEOUT, Barrier, NodeOutcome},
            incidents::SealQuery,
            orphans::{AlternativesQuery, OrphansQuery},
        },
    },
    journal::incidents::{self, IncidentState},
    peers::{Peers, Query, RegionResponses},
    service::Limiter,
};

pub use parts::SplitBy;
pub(crate) use row::id_fingerprint;
pub use row::{CallerQuota, ExportRow};

mod merge;
mod parts;
pub(crate) mod region;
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

/// The scope of an export, and the faults that it tolerates.
#[derive(Debug, Clone, Copy, Default)]
pub struct ExportOptions {
    /// The window to export.
    pub window: ExportWindow,
    /// Splits each row.
    pub by: Option<SplitBy>,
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
    limiter: Limiter,
    peers: Peers,
    policy: Arc<Policy>,
    limit: Limit,
    window: ExportWindow,
    split_by: Option<SplitBy>,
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
    finality: Arc<Finality>,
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

/// The process that an incident is about, if any.
const fn process_of(affected: &AffectedPeriod) -> Option<&Process> {
    match &affected.incident.cause {
        Cause::Crash(process) | Cause::WriteOff(process) | Cause::Duplicate(process) => {
            Some(process)
        }
        _ => None,
    }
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
        "a limit in shadow mode is a trial, not a bill: to bill without denying, give a tier `overage`, or make it \"unlimited\"".into()
    } else if limits.any(|other| other.is_version_of(limit) && other.id != limit.id) {
        "a canary changes how this limit counts, so some callers have other counts: abort it first"
            .into()
    } else {
        return None;
    })
}

/// Starts exports.
pub struct Exports {
    pub(crate) limiter: Limiter,
    pub(crate) peers: Peers,
    /// One for each export that may run.
    pub(crate) permits: Arc<Semaphore>,
}

impl Exports {
    /// Starts an export and reads its first range.
    ///
    /// # Errors
    ///
    /// Fails if `choice` is not an exportable limit of a policy with `labels`, two exports are already running on this
    /// node, a region is missing or has lost usage, or a connected node has unwritten usage.
    pub async fn start(
        &self,
        choice: LimitChoice<'_>,
        options: ExportOptions,
    ) -> Result<Export, QueryError> {
        let policies = self.limiter.policies();
        let (policy, limit) = choice.resolve(&policies)?;
        unexportable_reason(&policies, policy, limit)
            .or_else(|| options.by?.obstacle(policy, limit).map(Into::into))
            .map_or(Ok(()), |reason| Err(QueryError::Unsupported(reason)))?;
        let permit = self.permits.clone().try_acquire_owned().map_err(|_| QueryError::Busy)?;
        let regions = self.peers.regions();
        let mut removed: Vec<_> =
            self.limiter.engine().weights().regions().names().map(ToString::to_string).collect();
        removed.retain(|region| !regions.contains(region));
        let mut job = ExportJob {
            limiter: self.limiter.clone(),
            peers: self.peers.clone(),
            policy: Arc::clone(policy),
            limit: limit.clone(),
            window: options.window,
            split_by: options.by,
            began: self.limiter.cluster_time(),
            regions,
            missing: Vec::new(),
            removed,
            missing_nodes: Vec::new(),
            orphans: BTreeSet::new(),
            is_split: false,
            finality: Arc::default(),
            allows_missing: options.allow_missing,
            allows_evictions: options.allow_evictions,
        };

        let stores = job.inspect_stores().await?;
        let nodes = job.wait_for_nodes().await?;
        job.seal(nodes).await?;
        job.require_no_blocker(&policies)?;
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

    /// Nodes that are silent or were skipped, or have an open incident, as `region/name`. Their usage may be missing from the export.
    pub fn missing_nodes(&self) -> &[String] {
        &self.job.missing_nodes
    }

    /// The IDs of the incidents in the exported windows, whether or not they are accepted.
    pub fn incidents(&self) -> BTreeSet<String> {
        self.job.finality.incidents(self.job.span()).map(|it| it.id.to_string()).collect()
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
            let evicted_at = |store: &StoreHistory| {
                if self.job.policy.is_protected() { store.evicted_any_at } else { store.evicted_at }
            };
            // After earlier evictions, the rows are marked as incomplete.
            let has_evicted = |before: &StoreHistory| {
                evicted_at(before) < evicted_at(&store)
                    && !(self.job.allows_evictions
                        && ClusterTime(evicted_at(before)) >= self.job.span().from)
            };
            if self
                .stores
                .get(&region)
                .is_none_or(|before| before.version != store.version || has_evicted(before))
            {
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
        window.id_at(self.limiter.cluster_time()) > self.id_in(window).next()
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
        self.finality.incidents(self.span()).flat_map(move |dropped| {
            dropped.callers().into_iter().flatten().copied().filter(move |caller| {
                let window = caller.align(self.limit.window);
                dropped.incident.period == Span::of(window, self.id_in(window))
                    && range.contains(*caller)
            })
        })
    }

    /// The time through which exported windows can be final.
    fn ended_through(&self) -> ClusterTime {
        match self.window {
            ExportWindow::Current => ClusterTime(0),
            ExportWindow::Previous => self.span().until.min(self.began - GRACE),
        }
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
    async fn ask<Q: Query>(
        &mut self,
        query: &Q,
        timeout: Duration,
    ) -> Result<Vec<(String, Q::Response)>, QueryError> {
        let mut responses = self.peers.gather(&self.regions, query, timeout).await;
        for _ in 1..ATTEMPTS {
            if !responses.missing.is_empty() {
                time::sleep(PAUSE).await;
                let again = self.peers.gather(&responses.missing_regions(), query, timeout).await;
                responses.responded.extend(again.responded);
                responses.missing = again.missing;
            }
        }

        let RegionResponses { responded, missing } = responses.unless_empty()?;
        self.skip(missing)?;
        Ok(responded)
    }

    async fn inspect_stores(&mut self) -> Result<BTreeMap<String, StoreHistory>, QueryError> {
        Ok(self.ask(&StoreHistoryQuery, BARRIER_TIMEOUT).await?.into_iter().collect())
    }

    /// Runs the barrier on every connected node.
    async fn wait_for_nodes(&mut self) -> Result<Vec<NodeOutcome>, QueryError> {
        let query = Barrier {
            limit: self.limit.id.0,
            window_ids: self.oldest_window().0..=self.id_in(self.limit.window).0,
            report_through: self.ended_through(),
        }
        .on_every_node();
        let responses = self.ask(&query, BARRIER_TIMEOUT).await?;
        let outcomes: Vec<_> = responses.into_iter().flat_map(|(_, nodes)| nodes.results).collect();
        if !self.allows_missing {
            barrier::require_all(&outcomes)?;
        }
        Ok(outcomes)
    }

    /// Seals the ended windows in each region's journal, and finds out which rows are final.
    async fn seal(&mut self, nodes: Vec<NodeOutcome>) -> Result<(), QueryError> {
        let (drained, skipped): (Vec<_>, Vec<_>) =
            nodes.into_iter().partition(|(_, result)| result.is_ok());
        let drained: Vec<Process> = drained.into_iter().map(|(process, _)| process).collect();
        let is_whole = skipped.is_empty() && self.missing.is_empty();
        let until = if is_whole { self.ended_through() } else { ClusterTime(0) };
        let query = SealQuery { until, drained: drained.clone() };
        let regions = self.ask(&query, BARRIER_TIMEOUT).await?;

        let complete_through =
            regions.iter().map(|(_, it)| it.complete_through).min().unwrap_or_default();
        // A missing region is assumed to have kept its copy.
        let (empty, span) = (Journal::default(), self.span());
        let journals = regions.iter().map(|(region, sealed)| (region, &sealed.journal));
        let journals =
            incidents::numbered(journals.chain(self.missing.iter().map(|region| (region, &empty))));
        let limit = LimitTraits::of(&self.policy, &self.limit);
        self.finality = Arc::new(Finality::new(limit, &journals, complete_through));

        let lagging =
            journals.iter().flat_map(|(_, journal)| journal.lagging(span.until, &drained));
        let lagging =
            lagging.map(|(process, _)| process).chain(skipped.iter().map(|(process, _)| process));
        let processes = lagging.chain(self.finality.blockers(span).filter_map(process_of));
        let unlisted = regions.iter().flat_map(|(_, sealed)| &sealed.unlisted);
        let nodes: BTreeSet<_> = processes.map(|process| &process.node).chain(unlisted).collect();
        self.missing_nodes = nodes.into_iter().cloned().collect();
        Ok(())
    }

    /// Fails if an open incident may have lost the usage of callers that no row names.
    fn require_no_blocker(&self, policies: &PolicySet) -> Result<(), QueryError> {
        // The node of an incident is also a missing one, so either option tolerates it.
        let is_tolerated = |it: &AffectedPeriod| {
            self.allows_evictions || self.allows_missing && process_of(it).is_some()
        };
        let blockers: Vec<_> =
            self.finality.blockers(self.span()).filter(|it| !is_tolerated(it)).collect();
        let Some(latest) = blockers.iter().max_by_key(|it| it.incident.period.until) else {
            return Ok(());
        };

        Err(QueryError::Loss(format!(
            "in region {}, {}. If Redis has lost data, import your last export of the current window. Then accept what is left with {}",
            self.region_names().get(&latest.region.0).map_or("", |name| name),
            incidents::describe(&latest.incident, IncidentState::Open, policies),
            incidents::accept_command(blockers.iter().map(|it| it.id.to_string())),
        )))
    }

    /// Records the billed counts that `policies` do not account for, unless they are only other nodes' extra limits.
    async fn find_other_counts(&mut self, policies: &PolicySet) -> Result<(), QueryError> {
        // A node with another version of the policies puts its share of the usage in another count.
        let query = AlternativesQuery(BilledCount::new(&self.policy, &self.limit)).on_every_node();
        let regions = self.ask(&query, SLICE_TIMEOUT).await?;
        let alternatives = regions.into_iter().flat_map(|(_, nodes)| nodes.successes()).flatten();
        for count in alternatives.filter(|count| !policies.accounts_for(count)) {
            self.is_split = true;
            self.orphans.insert(count.name());
        }

        let regions = self.ask(&OrphansQuery, SLICE_TIMEOUT).await?;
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
        let query = SliceQuery {
            policy: self.policy.id.to_string(),
            limit: self.limit.id.0,
            window: self.window,
            began: self.began.0,
            parts: range.numbers(),
            dropped: self.dropped_callers(range).collect(),
        };
        let responded = self.ask(&query, SLICE_TIMEOUT).await?;
        // A record only keeps two windows, so continuing would silently omit the remaining callers.
        if self.has_expired() {
            return Err(QueryError::WindowExpired);
        }
        self.skip(self.unknown_regions(&responded))?;
        Ok(RangeReading { job: self, range, responses: responded })
    }
}
