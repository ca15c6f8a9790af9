//! Writes the scores of callers to the store's rankings.

use std::{cmp::Reverse, sync::atomic::Ordering::Relaxed};

use hashbrown::HashMap;
use tidegate_core::{
    ids::{Caller, LimitId},
    policy::{Limit, Policy},
    store_guard::StoreFailure,
    time::ClusterTime,
};
use tidegate_store::{
    Store, StoreError,
    catalog::{Annotation, CallerSlice, MAX_RANKED, Scoring},
};
use tidegate_system::clock;

use super::{CatalogWriter, TICK};
use crate::callers::{
    LimitScores, RankBy, Score, name_key,
    scores::{DENIALS_KEPT, resets_each_window},
};

/// The denied callers per limit and tick whose labels are extended to a day. An attacker can invent callers.
const MAX_EXTENDED: usize = 2;

/// The lowest scores in each limit's usage rankings, and when those cached values expire.
type Floors = HashMap<LimitId, (Score, ClusterTime)>;

impl CatalogWriter<'_> {
    pub(super) async fn keep_writing_scores(&self) {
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
            self.write_denials(&policies, now).await;
            if !is_running {
                return;
            }
        }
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
