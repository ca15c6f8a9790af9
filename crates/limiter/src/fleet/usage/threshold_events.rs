//! Confirms threshold crossings against settled usage, and queues their events.
//!
//! Replicated counts include open reservations, and only the region that made one knows that it is open. So before an
//! event fires, each region where the caller has usage reports how much of it is reserved. If a region stays
//! unreachable, its replicated count is used instead: an early event is better than none.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bincode::{Decode, Encode};
use futures_util::{StreamExt as _, future::join_all, stream};
use parking_lot::Mutex;
use tidegate_core::{
    check::{LimitVerdict, MatchedLimit},
    ids::{Caller, LimitId, RegionName, RegionNumber},
    policy::Algorithm,
    time::{Micros, MonoTime, WindowId},
};
use tidegate_store::{StoreError, catalog::NewEvent};
use tidegate_system::log_throttle::LogThrottle;
use tokio::time;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::{
    background::write_failures::WriteFailures,
    callers::{Crossing, Profile, name_key, reached},
    peers::{Peers, Query},
    service::Limiter,
};

/// The maximum number of crossings in a query, and of events in a store call.
const BATCH_SIZE: usize = 128;
/// Reads share the store's call limit with checks.
const MAX_CONCURRENT_READS: usize = 16;
const REGION_TIMEOUT: Duration = Duration::from_secs(2);
const CONFIRM_INTERVAL: Duration = Duration::from_secs(1);
/// Every check resubmits an unconfirmed crossing. This pause limits the reads that a busy caller can cause.
const UNCONFIRMED_PAUSE: Duration = Duration::from_millis(250);
/// How long events wait for an unreachable region.
const OUTAGE_GRACE: Micros = Micros::from_secs(10);
/// Failures further apart than this belong to separate outages.
const OUTAGE_GAP: Micros = Micros::from_secs(60);

/// One region's usage and open reservations, read atomically from its store.
#[derive(Debug, Clone, Copy, Encode, Decode)]
pub(crate) struct RegionUsage {
    net: u64,
    reserved: u64,
    reset_generation: u64,
}

impl RegionUsage {
    /// Treats all of a region's replicated usage as settled.
    fn replicated(
        verdict: &LimitVerdict,
        region: RegionNumber,
        window_id: WindowId,
    ) -> Option<Self> {
        let net = verdict.record.as_ref()?.entries.net_of(region, window_id);
        Some(Self { net, reserved: 0, ..Self::new(verdict, window_id)? })
    }

    fn new(verdict: &LimitVerdict, window_id: WindowId) -> Option<Self> {
        let record = verdict.record.as_ref()?;
        Some(Self {
            net: record.entries.net_of(RegionNumber::LOCAL, window_id),
            reserved: record.reserved,
            reset_generation: record.entries.reset_generation(window_id),
        })
    }
}

/// The responses of one remote region, by index in the batch. `None` if it could not read that caller.
type RemoteUsage = (RegionNumber, BTreeMap<usize, Option<RegionUsage>>);

/// Tracks the regions that fail to report their usage.
#[derive(Default)]
struct Outages {
    /// The times of each region's first and latest failure.
    failures: Mutex<BTreeMap<RegionNumber, (MonoTime, MonoTime)>>,
    log: LogThrottle,
}

impl Outages {
    /// Records the outcome of a query, and returns whether the region has been failing for the whole grace period.
    fn record(&self, region: RegionNumber, has_failed: bool, now: MonoTime) -> bool {
        let mut failures = self.failures.lock();
        let ongoing = failures.remove(&region).filter(|(_, latest)| now < *latest + OUTAGE_GAP);
        if !has_failed {
            return false;
        }
        let first = ongoing.map_or(now, |(first, _)| first);
        failures.insert(region, (first, now));
        now >= first + OUTAGE_GRACE
    }
}

/// Identifies a caller's usage of one limit in one window.
#[derive(Debug, Clone, Encode, Decode)]
pub(crate) struct UsageQuery {
    pub(crate) limit: u64,
    /// As in the record's key.
    pub(crate) caller: [u8; 16],
    pub(crate) window_id: u64,
    /// Excludes credits.
    pub(crate) quota: u64,
}

impl UsageQuery {
    fn new(crossing: &Crossing) -> Self {
        Self {
            limit: crossing.limit().id.0,
            caller: crossing.key().caller.to_bytes(),
            window_id: crossing.window_id.0,
            quota: crossing.limit().quota.saturating_sub(crossing.credit),
        }
    }
}

/// A region's usage and open reservations, for callers that have crossed a threshold.
#[derive(Encode, Decode)]
pub(crate) struct SettledUsageQuery(pub(crate) Vec<UsageQuery>);

impl Query for SettledUsageQuery {
    const NAME: &str = "settled_usage";
    type Response = Vec<Option<RegionUsage>>;
}

/// Confirms crossings, and queues their events.
pub(crate) struct ThresholdEvents {
    pub(crate) limiter: Limiter,
    pub(crate) peers: Peers,
}

impl ThresholdEvents {
    /// Turns crossings into events until `stop`, and then drains the queue for up to a second.
    pub(crate) async fn raise_events(&self, stop: &CancellationToken) {
        let thresholds = &self.limiter.callers().thresholds;
        let failures = WriteFailures::default();
        let outages = Outages::default();

        let first_attempts = async {
            loop {
                let batch = thresholds.take(BATCH_SIZE);
                if !batch.is_empty() {
                    let batch = self.skip_raised(batch).await;
                    if !self.process_crossings(batch, &failures, &outages).await {
                        time::sleep(UNCONFIRMED_PAUSE).await;
                    }
                } else if stop.is_cancelled() {
                    return;
                } else {
                    stop.run_until_cancelled(thresholds.has_waiting.notified()).await;
                }
            }
        };
        // A reservation may expire, or be settled through another node, without this node seeing a request.
        let retries = async {
            loop {
                thresholds.has_retries.notified().await;
                time::sleep(CONFIRM_INTERVAL).await;
                for batch in thresholds.take_retries().chunks(BATCH_SIZE) {
                    self.process_crossings(batch.to_vec(), &failures, &outages).await;
                    time::sleep(UNCONFIRMED_PAUSE).await;
                }
            }
        };
        let shutdown = async {
            stop.run_until_cancelled(Box::pin(retries)).await;
            time::sleep(CONFIRM_INTERVAL).await;
        };
        tokio::select! {
            () = Box::pin(first_attempts) => {}
            () = shutdown => {}
        }
    }

    /// Drops crossings whose events have fired. Most have, because every node sees a caller above a threshold.
    async fn skip_raised(&self, mut batch: Vec<Crossing>) -> Vec<Crossing> {
        let secret = self.limiter.hash_key();
        let thresholds = batch.iter().flat_map(|crossing| crossing.thresholds(secret));
        let ids: Vec<_> = thresholds.map(|(_, id)| id).collect();

        // This only saves work: the store also deduplicates when it queues an event.
        if let Ok(marks) = self.limiter.store().catalog().were_raised(&ids).await {
            let mut marks = marks.into_iter();
            batch.retain(|crossing| {
                marks.by_ref().take(crossing.level()).filter(|is_raised| !is_raised).count() > 0
            });
        }
        batch
    }

    /// Queues the events that settled usage confirms, and schedules retries. Returns whether all are done.
    async fn process_crossings(
        &self,
        mut batch: Vec<Crossing>,
        failures: &WriteFailures,
        outages: &Outages,
    ) -> bool {
        let limiter = &self.limiter;
        let thresholds = &limiter.callers().thresholds;
        batch.retain(|crossing| limiter.policies().limit(crossing.limit().id).is_some());

        let queries: Vec<_> = batch.iter().map(UsageQuery::new).collect();
        let local = self.peek_usage(&queries).await;
        let mut remote = self.query_remote_usage(&queries, &local).await;
        self.fill_in_unreachable(&mut remote, &batch, &local, outages);

        let mut is_done = true;
        let mut confirmed = Vec::new();
        for (index, (crossing, verdict)) in batch.into_iter().zip(local).enumerate() {
            let regions =
                remote.iter().filter_map(|(region, usage)| Some((*region, *usage.get(&index)?)));
            let retry = match verdict.and_then(|verdict| confirm(&crossing, &verdict, regions)) {
                Some((settled, retry)) => {
                    confirmed.push(settled);
                    retry
                }
                None => Some(crossing.clone()),
            };
            if let Some(retry) = retry {
                is_done = false;
                thresholds.rearm(&crossing);
                thresholds.retry(retry);
            }
        }

        confirmed.retain(|crossing| crossing.level() > 0);
        if let Err(error) = self.queue_events(&mut confirmed).await {
            failures.report(limiter, "queue threshold events", &error);
            confirmed.into_iter().for_each(|crossing| thresholds.retry(crossing));
            return false;
        }
        is_done
    }

    /// Substitutes replicated counts for missing responses after the grace period, or if the window ends within it.
    fn fill_in_unreachable(
        &self,
        remote: &mut [RemoteUsage],
        batch: &[Crossing],
        local: &[Option<LimitVerdict>],
        outages: &Outages,
    ) {
        let now = self.limiter.clock().now();
        let horizon = self.limiter.cluster_time() + OUTAGE_GRACE;

        for (region, responses) in remote {
            let is_overdue = outages.record(*region, responses.values().any(Option::is_none), now);
            for (&index, usage) in responses.iter_mut().filter(|(_, usage)| usage.is_none()) {
                let crossing = &batch[index];
                let Some(verdict) = &local[index] else { continue };
                if is_overdue || crossing.window().end(crossing.window_id) <= horizon {
                    *usage = RegionUsage::replicated(verdict, *region, crossing.window_id);
                    if let Some(times) = outages.log.take_count(now) {
                        warn!(
                            times,
                            "a region is unreachable: threshold events may count its open reservations"
                        );
                    }
                }
            }
        }
    }

    /// Reads callers from the local store. An element is `None` if the read failed or the limit is unknown.
    async fn peek_usage(&self, queries: &[UsageQuery]) -> Vec<Option<LimitVerdict>> {
        let reads: Vec<_> = queries.iter().take(BATCH_SIZE).map(|one| self.peek_one(one)).collect();
        stream::iter(reads).buffered(MAX_CONCURRENT_READS).collect().await
    }

    async fn peek_one(&self, query: &UsageQuery) -> Option<LimitVerdict> {
        let policies = self.limiter.policies();
        let (policy, limit) = policies.limit(LimitId(query.limit))?;
        let matched = MatchedLimit {
            policy: Arc::new(policy.only(limit, Some(query.quota))),
            caller: Caller::from_bytes(query.caller),
            cost: 1,
        };
        self.limiter.peek(&[matched]).await.ok()?.pop()
    }

    /// Responds to [`SettledUsageQuery`].
    pub(crate) async fn region_usage(&self, queries: &[UsageQuery]) -> Vec<Option<RegionUsage>> {
        let verdicts = self.peek_usage(queries).await.into_iter().zip(queries);
        verdicts
            .map(|(verdict, query)| RegionUsage::new(&verdict?, WindowId(query.window_id)))
            .collect()
    }

    /// Queries each remote region about the callers that have usage there.
    async fn query_remote_usage(
        &self,
        queries: &[UsageQuery],
        local: &[Option<LimitVerdict>],
    ) -> Vec<RemoteUsage> {
        let requests = self.peers.regions().into_iter().map(|name| async move {
            // Entries name the local region `LOCAL`, so it never matches here.
            let region = RegionNumber::of(&RegionName::new(&name).ok()?);
            let has_usage = |index: &usize| {
                let record = local[*index].as_ref().and_then(|verdict| verdict.record.as_ref());
                record.is_some_and(|record| record.entries.all().iter().any(|e| e.region == region))
            };
            let indices: Vec<_> = (0..local.len()).filter(has_usage).collect();
            if indices.is_empty() {
                return None;
            }

            let query = SettledUsageQuery(indices.iter().map(|i| queries[*i].clone()).collect());
            let responses = self.peers.gather(&[name], &query, REGION_TIMEOUT).await;
            let mut usage = responses.responded.into_iter().flat_map(|(_, usage)| usage);
            Some((region, indices.into_iter().map(|i| (i, usage.next().flatten())).collect()))
        });
        join_all(requests).await.into_iter().flatten().collect()
    }

    /// Queues an event for every threshold reached. The store ignores those that it has queued before.
    async fn queue_events(&self, crossings: &mut [Crossing]) -> Result<(), StoreError> {
        let catalog = self.limiter.store().catalog();
        let thresholds = &self.limiter.callers().thresholds;
        let now = self.limiter.cluster_time();

        let mut events = Vec::new();
        for crossing in &mut *crossings {
            if crossing.labels.is_none() {
                let key = name_key(&crossing.policy.id, crossing.caller);
                let note = catalog.annotations(&[key]).await?;
                let profile =
                    note.iter().flatten().find_map(|bytes| Profile::read(catalog, key, bytes));
                crossing.labels = Some(profile.unwrap_or_default().shown_by(&crossing.policy));
            }
            let window = crossing.window();
            let remember = window.kept_until(window.end(crossing.window_id)).since(now);
            for threshold in crossing.thresholds(self.limiter.hash_key()) {
                let bytes = crossing.event(threshold, now).write();
                events.push(NewEvent { id: threshold.1, remember, bytes });
            }
        }

        for batch in events.chunks(BATCH_SIZE) {
            let handled = catalog.raise_events(batch).await?;
            thresholds.has_queued.notify_one();
            if handled < batch.len() {
                // The queue is full, and every check above a threshold would try again.
                crossings.iter().for_each(|crossing| thresholds.defer(crossing));
                time::sleep(CONFIRM_INTERVAL).await;
                break;
            }
        }
        Ok(())
    }
}

/// Returns the crossing with only its settled usage, and a crossing to retry if a higher threshold may still follow.
fn confirm(
    crossing: &Crossing,
    verdict: &LimitVerdict,
    remote: impl Iterator<Item = (RegionNumber, Option<RegionUsage>)>,
) -> Option<(Crossing, Option<Crossing>)> {
    let limit = crossing.limit();
    let window_id = crossing.window_id;
    let entries = &verdict.record.as_ref()?.entries;
    let local = RegionUsage::new(verdict, window_id)?;

    // Replace each region's replicated count with its own report. A region that has left the cluster keeps its count.
    let mut net = entries.net(window_id);
    let mut reserved = 0_u64;
    for (region, usage) in remote.chain([(RegionNumber::LOCAL, Some(local))]) {
        net = net.saturating_sub(entries.net_of(region, window_id));
        if let Some(usage) = usage.filter(|usage| usage.reset_generation == local.reset_generation)
        {
            // Only a fixed window is free of the previous window's reservations.
            let max = if limit.algorithm == Algorithm::FixedWindow { usage.net } else { u64::MAX };
            net = net.saturating_add(usage.net);
            reserved = reserved.saturating_add(usage.reserved.min(max));
        }
    }
    // Subtract from the usage that was observed, because a bucket or a sliding window has drained since.
    let settled_part = |observed: &Crossing| {
        let unsettled = observed.window_total.saturating_add(reserved).saturating_sub(net);
        observed.used.saturating_sub(unsettled)
    };

    let is_reset = crossing.reset_generation != local.reset_generation;
    let settled_then = if is_reset { 0 } else { settled_part(crossing) };
    if verdict.window_id > window_id || verdict.limit().capacity() > limit.capacity() {
        // A new window or a credit has replaced these thresholds.
        return Some((Crossing { used: settled_then, ..crossing.clone() }, None));
    }

    let mut current = Crossing { reset_generation: local.reset_generation, ..crossing.clone() };
    if verdict.window_id == window_id {
        current.used = verdict.used;
        current.window_total = verdict.window_total;
    }
    let settled = Crossing { used: settled_then.max(settled_part(&current)), ..current.clone() };

    // Retry once even if usage has dropped, since checks during this attempt were skipped as duplicates.
    let is_pending = settled.level() < reached(limit, crossing.used.max(current.used)).len();
    Some((settled, is_pending.then_some(current)))
}
