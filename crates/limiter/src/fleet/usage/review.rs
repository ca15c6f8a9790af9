//! Slowly scans long fixed windows for rankings and threshold crossings that checks missed.
//!
//! An idle caller may reach a rank or threshold only once all regions are summed. A crossing or score can also be lost
//! when a node is killed or a store loses data.

use std::{sync::Arc, time::Duration};

use hashbrown::HashMap;
use tidegate_core::{
    ids::Caller,
    policy::{Algorithm, Limit, Policy, PolicySet, Scope},
    store::Record,
    time::{Anchor, ClusterTime, Micros},
};
use tidegate_store::{
    StoreError,
    catalog::{CallerSlice, SliceRange, SliceWalk},
};
use tidegate_system::clock;
use tokio::time;

use super::{
    choice::listed,
    queries::{caller::Callers, top::MAX_TOP},
};
use crate::{
    callers::{Crossing, Profile, Score, name_key, names_of, reached},
    peers::Peers,
    service::Limiter,
};

/// Shorter windows would end before a scan completes.
const MIN_WINDOW: Micros = Micros::from_secs(600);
/// The shortest pause after a slice.
const MIN_PAUSE: Duration = Duration::from_secs(1);
/// Ratio of pause time to read time. Large Redis reads are themselves throttled, so a region's scans use 1–4% of its
/// store's time.
const PAUSE_FACTOR: u32 = 25;
/// Cap on the measured read time. Anything longer was spent waiting for the store or other regions.
const MAX_READING: Duration = Duration::from_secs(2);

fn is_reviewed(policy: &Policy, limit: &Limit) -> bool {
    // In a canary, a profile does not show which version its caller has.
    !policy.is_in_canary()
        && limit.algorithm == Algorithm::FixedWindow
        && limit.window.nominal_length() >= MIN_WINDOW
}

fn has_local_usage(record: &Record) -> bool {
    let local = record.local_entries();
    local.iter().chain(record.entries.all()).any(|entry| entry.is_local() && entry.counts.used > 0)
}

/// The part of a caller's profile that concerns one limit.
#[derive(Clone, Copy)]
struct CallerTerms {
    /// `None` if the caller is unlimited.
    quota: Option<u64>,
    anchor: Option<Anchor>,
    is_imported: bool,
}

impl CallerTerms {
    fn new(profile: &Profile, limit: &Limit) -> Self {
        Self {
            quota: profile.quota(limit),
            anchor: profile.anchor(limit),
            is_imported: profile.is_imported(),
        }
    }
}

/// Scans this region's store.
pub(crate) struct Review {
    pub(crate) limiter: Limiter,
    pub(crate) peers: Peers,
    pub(crate) callers: Arc<Callers>,
}

impl Review {
    /// Never returns.
    pub(crate) async fn keep_reviewing(&self) {
        let (clock, mut ticks) = (self.limiter.clock(), clock::ticks(MIN_PAUSE));
        // Start at a random slice, since a node may not live long enough to finish a scan.
        for round in usize::from(rand::random::<u8>())..usize::MAX {
            ticks.tick().await;
            let policies = self.limiter.policies();
            let slice = CallerSlice::new(round);
            let mut took = Duration::ZERO;
            for (policy, limit) in self.limits_to_review(&policies, slice).await {
                let began = clock.now();
                // The next scan retries this slice, and other tasks report store failures.
                let _ = self.review(policy, limit, slice).await;
                took += clock::duration(clock.now().since(began)).min(MAX_READING);
            }
            if !took.is_zero() {
                let nodes = 1 + self.peers.peers_in(self.peers.own_region()).len() as u32;
                time::sleep(took * PAUSE_FACTOR * nodes).await;
            }
        }
    }

    /// The reviewed limits, without those that are known to have no record in a slice.
    async fn limits_to_review<'a>(
        &self,
        policies: &'a PolicySet,
        slice: CallerSlice,
    ) -> Vec<(&'a Policy, &'a Limit)> {
        let mut limits = Vec::new();
        for policy in listed(policies) {
            let reviewed = policy.limits.iter().filter(|limit| is_reviewed(policy, limit));
            limits.extend(reviewed.map(|limit| (&**policy, limit)));
        }

        let groups = limits.iter().flat_map(|(policy, _)| policy.groups()).collect();
        if limits.len() > 1
            && let Ok(used) = self.limiter.store().catalog().find_groups(slice, &groups).await
        {
            limits.retain(|(policy, _)| !policy.groups().is_disjoint(&used));
        }
        limits
    }

    /// Records scores and crossings for a slice. Callers without local usage are left to other regions.
    pub(crate) async fn review(
        &self,
        policy: &Policy,
        limit: &Limit,
        slice: CallerSlice,
    ) -> Result<(), StoreError> {
        let mut walk = SliceWalk::new(slice);
        while let Some(range) = walk.range() {
            walk.advance(self.review_range(policy, limit, range).await?);
        }
        Ok(())
    }

    /// Returns the number of labeled callers in the range.
    async fn review_range(
        &self,
        policy: &Policy,
        limit: &Limit,
        range: SliceRange,
    ) -> Result<usize, StoreError> {
        let catalog = self.limiter.store().catalog();
        let now = self.limiter.cluster_time();
        let names = catalog.find_annotations(names_of(&policy.id), range, b"").await?;
        let terms: HashMap<_, _> = names
            .into_iter()
            .filter_map(|(caller, bytes)| {
                let profile = Profile::read(catalog, name_key(&policy.id, caller), &bytes)?;
                Some((caller, CallerTerms::new(&profile, limit)))
            })
            .collect();

        if terms.is_empty() {
            return Ok(0);
        }

        let counts_apart = |terms: &CallerTerms| terms.quota.is_none() && !limit.can_exceed_quota();
        let applies_apart =
            |stored: &Caller| terms.get(&stored.without_anchor()).is_some_and(counts_apart);
        let own = catalog.readable_records(limit.id, range).await?.readable;
        let mut records: HashMap<_, _> =
            own.into_iter().filter(|(stored, _)| !applies_apart(stored)).collect();

        // A second counter replaces the record while it counts the caller. What 0.5 left in one adds to the record.
        let has_legacy =
            limit.can_exceed_quota() && !self.limiter.engine().legacy_usage().is_empty();
        if has_legacy || terms.values().any(counts_apart) {
            for (stored, second) in
                catalog.readable_records(limit.id.unlimited(), range).await?.readable
            {
                match records.get_mut(&stored) {
                    Some(own) if has_legacy => {
                        second
                            .legacy_entries()
                            .all()
                            .iter()
                            .for_each(|entry| own.entries.merge(*entry));
                    }
                    None if has_legacy || applies_apart(&stored) => {
                        _ = records.insert(stored, second);
                    }
                    _ => {}
                }
            }
        }

        let callers = records.into_iter().filter_map(|(stored, record)| {
            let caller = stored.without_anchor();
            let terms = *terms.get(&caller)?;
            // The terms are those of the caller's latest billing day.
            let is_latest = stored == limit.key(caller, terms.anchor).caller;
            (is_latest && has_local_usage(&record)).then_some((caller, terms, record))
        });
        let crossings = self.score_callers(policy, limit, callers, now);
        self.raise_new(policy, limit, &crossings).await?;
        Ok(terms.len())
    }

    /// Records each caller's score, and returns the callers that have reached a threshold.
    fn score_callers(
        &self,
        policy: &Policy,
        limit: &Limit,
        callers: impl Iterator<Item = (Caller, CallerTerms, Record)>,
        now: ClusterTime,
    ) -> Vec<Crossing> {
        let scores = &self.limiter.callers().scores;
        let mut policies_by_quota = HashMap::new();
        let mut crossings = Vec::new();

        for (caller, CallerTerms { quota, anchor, is_imported }, record) in callers {
            let window_id = limit.window.at_anchor(anchor).id_at(now);
            let used = record.total(window_id);
            let credit = record.entries.credit(window_id);
            // A credit does not unblock a caller whose quota is 0.
            let quota = quota.map(|quota| if quota > 0 { quota.saturating_add(credit) } else { 0 });
            scores.note(limit.id, caller, window_id, Score::from_usage(used, quota));

            let effective = policies_by_quota
                .entry(quota)
                .or_insert_with(|| Arc::new(policy.only(limit, quota)));
            // An imported quota is unconfirmed, and the previous system has already notified the caller.
            if !is_imported && !reached(effective.limit(0), used).is_empty() {
                crossings.push(Crossing {
                    policy: Arc::clone(effective),
                    index: 0,
                    caller,
                    anchor,
                    window_id,
                    credit,
                    used,
                    window_total: used,
                    reset_generation: record.entries.reset_generation(window_id),
                    labels: None,
                });
            }
        }
        crossings
    }

    /// Confirms and raises the crossings that have no event yet. Filtering first spares queries to other regions.
    async fn raise_new(
        &self,
        policy: &Policy,
        limit: &Limit,
        crossings: &[Crossing],
    ) -> Result<(), StoreError> {
        let catalog = self.limiter.store().catalog();
        let highest = |crossing: &Crossing| {
            crossing.thresholds(self.limiter.hash_key()).last().map(|(_, id)| id)
        };
        let were_raised =
            catalog.were_raised(&crossings.iter().filter_map(highest).collect::<Vec<_>>()).await?;

        let new = crossings.iter().zip(were_raised).filter(|(_, was_raised)| !was_raised);
        for new in new.map(|(crossing, _)| crossing).collect::<Vec<_>>().chunks(MAX_TOP) {
            self.confirm(policy, limit, new).await;
        }
        Ok(())
    }

    /// Submits crossings using data from all regions, since another region may know of a larger quota.
    async fn confirm(&self, policy: &Policy, limit: &Limit, crossings: &[&Crossing]) {
        let callers: Vec<_> = crossings.iter().map(|crossing| crossing.caller).collect();
        let callers = self
            .callers
            .read(&self.peers.regions(), policy, &[limit], &callers, None)
            .await
            .unwrap_or_default();
        let now = self.limiter.cluster_time();
        for (caller, crossing) in callers.into_iter().zip(crossings) {
            let Some(usage) = caller.limits.first() else { continue };
            let window = crossing.window();
            let window_id = crossing.window_id;
            // The window may have ended, or another region may know of a newer anchor.
            let is_running =
                window.id_at(now) == window_id && usage.window_id == window.public_id(window_id);
            if !is_running || !caller.missing_regions.is_empty() {
                continue;
            }
            let own = usage.regions.get(self.peers.own_region()).and_then(|part| part.used);
            let used = if limit.scope == Scope::Region { own.unwrap_or(0) } else { usage.used };
            let policy = Arc::new(policy.only(limit, usage.quota));
            let crossing =
                Crossing { policy, used, window_total: used, labels: caller.labels, ..**crossing };
            self.limiter.callers().thresholds.push(crossing);
        }
    }
}
