//! Flushes the caller labels and scores recorded by checks to the store's catalog.

use std::{cmp::Reverse, sync::atomic::Ordering::Relaxed, time::Duration};

use hashbrown::HashMap;
use tidegate_core::{
    ids::{Caller, LimitId},
    policy::{Limit, Policy},
    store_guard::{Flow, StoreFailure},
    time::ClusterTime,
};
use tidegate_store::{
    Store, StoreError,
    catalog::{Annotation, CallerSlice, MAX_RANKED, Scoring},
};
use tidegate_system::clock;
use tokio::time;
use tokio_util::sync::CancellationToken;

use super::write_failures::WriteFailures;
use crate::{
    callers::{
        HistoryUpdate, LimitScores, MAX_UPDATES, Origin, RankBy, Score, denials, name_key,
        scores::{DENIALS_KEPT, resets_each_window},
        store_histories,
    },
    service::Limiter,
};

/// Batching delay for label writes.
const NAMES_WAIT: Duration = Duration::from_millis(50);
/// The labels that one flush writes per slice and policy, so that one policy's backlog does not delay the others.
const MAX_NAMES_PER_SLICE: usize = 32;
/// The denied callers per limit and tick whose labels are extended to a day. An attacker can invent callers.
const MAX_EXTENDED: usize = 2;
/// How often scores are written, and how soon a write that has failed is repeated.
const TICK: Duration = Duration::from_secs(1);

/// Runs until `stop`, then allows up to one second for a final flush.
pub(crate) async fn run(limiter: &Limiter, stop: &CancellationToken) {
    let writer = CatalogWriter { limiter, stop, failures: WriteFailures::default() };
    tokio::select! {
        _ = async { tokio::join!(writer.names(), writer.scores()) } => {}
        () = async { stop.cancelled().await; time::sleep(TICK).await } => {}
    }
}

struct CatalogWriter<'a> {
    limiter: &'a Limiter,
    stop: &'a CancellationToken,
    failures: WriteFailures,
}

/// The lowest scores in each limit's usage rankings, and when those cached values expire.
type Floors = HashMap<LimitId, (Score, ClusterTime)>;

impl CatalogWriter<'_> {
    /// Waits for `work`. Returns false on shutdown, in which case the next round is the last.
    async fn wait_for<T>(&self, work: impl Future<Output = T>) -> bool {
        self.stop.run_until_cancelled(work).await.is_some()
    }

    fn log(&self, what: &str, error: &StoreError) {
        self.failures.report(self.limiter, &format!("store {what}"), error);
    }

    async fn names(&self) {
        let names = &self.limiter.callers().names;
        let mut epochs = Vec::new();
        let mut repairs = 0;
        let mut has_failed = false;
        let mut is_running = true;
        while is_running {
            let has_backlog = !names.postponed.lock().is_empty();
            let due = async {
                if !has_failed && has_backlog {
                    return tokio::task::yield_now().await;
                }
                if !has_failed {
                    // An idle node has to notice a new epoch too.
                    let _ = time::timeout(TICK, names.has_unwritten.notified()).await;
                }
                time::sleep(if has_failed { TICK } else { NAMES_WAIT }).await;
            };
            is_running = self.wait_for(due).await;

            let before = std::mem::replace(&mut epochs, self.limiter.store().epochs());
            // Updates to unreadable labels were skipped.
            let repairs_before =
                std::mem::replace(&mut repairs, self.limiter.store().repaired_annotations());
            if repairs != repairs_before || before.iter().any(|known| !epochs.contains(known)) {
                names.write_all_again();
            }
            let flush = names.started_flush.fetch_add(1, Relaxed) + 1;
            let max = if is_running { MAX_NAMES_PER_SLICE } else { usize::MAX };
            let (updates, postponed) = names.next_flush(max);
            let result = self.flush_names(&updates, has_failed).await;
            has_failed = result.inspect_err(|error| self.log("callers' labels", error)).is_err();

            *names.postponed.lock() = postponed;
            *names.flushed.lock() = (!has_failed).then(|| epochs.clone());
            if !has_failed {
                names.completed_flush.store(flush, Relaxed);
            }
        }
    }

    /// Retries run one slice at a time, so that one failed Redis Cluster server does not block the others.
    async fn flush_names(
        &self,
        updates: &[HistoryUpdate],
        is_retry: bool,
    ) -> Result<(), StoreError> {
        let names = &self.limiter.callers().names;
        let catalog = self.limiter.store().catalog();
        let groups: Vec<_> = updates
            .chunk_by(|(a, _), (b, _)| {
                !is_retry || CallerSlice::of(a.caller) == CallerSlice::of(b.caller)
            })
            .collect();

        let mut result = Ok(());
        for group in groups {
            for chunk in group.chunks(MAX_UPDATES) {
                let now = self.limiter.cluster_time();
                let is_billed = chunk.iter().any(|(key, _)| names.is_billed(key.limit));
                let flow = if is_billed { Flow::BilledLabels } else { Flow::Catalog };
                match store_histories(catalog, names, chunk, Origin::Local, flow, now).await {
                    Ok(changes) => {
                        names.mark_written(chunk.iter().cloned());
                        names.announce(&changes);
                        names.replicate(changes);
                    }
                    Err(error) => {
                        result = Err(error);
                        break;
                    }
                }
            }
        }
        result
    }

    async fn scores(&self) {
        let limiter = self.limiter;
        let tables = self.limiter.callers();
        let mut ticks = clock::ticks(TICK);
        let mut floors = Floors::new();
        let mut epochs = Vec::new();
        if matches!(&**limiter.store(), Store::Memory(memory) if memory.records() > 0) {
            // A snapshot has no rankings.
            tables.rankings_lost_at.store(limiter.cluster_time().0, Relaxed);
        }
        for round in 0.. {
            let is_running = self.wait_for(ticks.tick()).await;
            tables.names.evict_expired(limiter.cluster_time(), CallerSlice::new(round));
            let before = std::mem::replace(&mut epochs, limiter.store().epochs());
            if before.iter().any(|known| !epochs.contains(known)) {
                // The store may have lost its catalog. The next full scan rebuilds the rankings.
                tables.thresholds.forget();
                tables.rankings_lost_at.store(limiter.cluster_time().0, Relaxed);
                floors.clear();
            }
            let policies = limiter.policies();
            let now = limiter.cluster_time();
            floors.retain(|_, (_, until)| now < *until);
            for (id, scores) in tables.scores.take(|id| floors.get(&id).map(|(floor, _)| *floor)) {
                // Limits defined inline by a request are not ranked.
                let Some((policy, limit)) = policies.limit(id) else { continue };
                if let Err(error) = self.rank(policy, limit, scores, now, &mut floors).await {
                    self.log("caller rankings", &error);
                    // An unreadable key affects only its own limit.
                    if error.kind != StoreFailure::Record {
                        break;
                    }
                }
            }
            let waiting = tables.denials.take(|_| None);
            let mut unrecorded = tables.denials.evicted_denials.swap(0, Relaxed)
                + waiting.values().flatten().map(|(_, (_, score))| score.denied).sum::<u64>();
            for (id, counts) in waiting {
                let Some((policy, limit)) = policies.limit(id) else { continue };
                if let Err(error) =
                    self.flush_denials(policy, limit, counts, now, &mut unrecorded).await
                {
                    self.log("the denial history", &error);
                    // An unreadable key affects only its own limit.
                    if error.kind != StoreFailure::Record {
                        break;
                    }
                }
            }
            limiter.metrics().events.unrecorded_denials.inc_by(unrecorded);
            if !is_running {
                return;
            }
        }
    }

    /// Adds the highest counts to the denial history, and subtracts them from `unrecorded`.
    async fn flush_denials(
        &self,
        policy: &Policy,
        limit: &Limit,
        mut counts: LimitScores,
        now: ClusterTime,
        unrecorded: &mut u64,
    ) -> Result<(), StoreError> {
        counts.sort_unstable_by_key(|(_, (_, score))| Reverse(score.denied));
        counts.truncate(MAX_RANKED);
        let period = RankBy::Denied.rankings(policy, limit, now).swap_remove(0);
        let mut partitions: HashMap<_, Vec<_>> = HashMap::new();
        for (member, (_, score)) in counts {
            let members = partitions.entry(denials::partition(member, &period)).or_default();
            members.push((denials::with_time(member, &period, now), score.denied));
        }

        let catalog = self.limiter.store().catalog();
        for (name, members) in partitions {
            catalog.rank(&name, Scoring::Add, &members, period.ends.since(now)).await?;
            *unrecorded -= members.iter().map(|(_, count)| count).sum::<u64>();
        }
        Ok(())
    }

    /// Keeps a sample of denied callers' labels for as long as their history, since labels otherwise expire with usage.
    async fn extend_labels(
        &self,
        policy: &Policy,
        denied: &[(Caller, u64)],
    ) -> Result<(), StoreError> {
        let keys: Vec<_> = rand::seq::index::sample(
            &mut rand::rng(),
            denied.len(),
            MAX_EXTENDED.min(denied.len()),
        )
        .into_iter()
        .map(|index| name_key(&policy.id, denied[index].0))
        .collect();
        let catalog = self.limiter.store().catalog();
        let stored = catalog.annotations(&keys).await?;
        let mut extended = Vec::new();
        for (key, bytes) in keys.into_iter().zip(stored) {
            let Some(replaces) = bytes else { continue };
            let bytes = replaces.as_slice().into();
            extended.push(Annotation {
                key,
                ttl: DENIALS_KEPT,
                bytes,
                replaces,
                is_optional: true,
            });
        }
        catalog.write_annotations(&extended).await.map(drop)
    }

    async fn rank(
        &self,
        policy: &Policy,
        limit: &Limit,
        scores: LimitScores,
        now: ClusterTime,
        floors: &mut Floors,
    ) -> Result<(), StoreError> {
        let window = limit.window.id_at(now);
        for by in [RankBy::Used, RankBy::Share, RankBy::Denied] {
            let is_denied = by == RankBy::Denied;
            let rankings = by.rankings(policy, limit, now);
            // The oldest ranking ends when a new one begins.
            let newest = &rankings[0];
            let replaced = rankings[rankings.len() - 1].ends;
            let floor = floors.get(&limit.id).map_or(0, |(floor, _)| floor.by(by));
            let entering = scores.iter().filter(|(_, (window_id, score))| {
                score.by(by) > floor
                    && (is_denied || !resets_each_window(limit) || *window_id == window)
            });
            let mut entering: Vec<_> =
                entering.map(|(caller, (_, score))| (*caller, score.by(by))).collect();
            if entering.len() > MAX_RANKED {
                entering.select_nth_unstable_by_key(MAX_RANKED, |(_, score)| Reverse(*score));
                entering.truncate(MAX_RANKED);
            } else if entering.is_empty() {
                continue;
            }
            let scoring = if is_denied { Scoring::Add } else { Scoring::Replace };
            let catalog = self.limiter.store().catalog();
            let lowest =
                catalog.rank(&newest.name, scoring, &entering, newest.ends.since(now)).await?;
            if is_denied {
                self.extend_labels(policy, &entering).await?;
            } else {
                // A ranking's scores may fall, so a floor is read again after some time.
                let until = replaced.min(now + clock::span(30 * TICK));
                let (floor, _) = floors.entry(limit.id).or_insert((Score::default(), until));
                *(if by == RankBy::Used { &mut floor.used } else { &mut floor.share }) = lowest;
            }
        }
        Ok(())
    }
}
