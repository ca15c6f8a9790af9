//! Finds a limit's top callers in two rounds: each region nominates candidates, then all regions report usage for the
//! best ones.
//!
//! Scores of callers that no region nominated are bounded as in the threshold algorithm (Fagin, Lotem and Naor, 2001).

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc, sync::atomic::Ordering::Relaxed};

use bincode::{Decode, Encode};
use hashbrown::HashMap;
use serde::Serialize;
use tidegate_core::{ids::Caller, policy::Scope};
use tidegate_store::catalog::{MAX_RANKED, Scoring};

use super::{
    caller::{CallerLimit, Callers},
    round::{ROUND_TIMEOUT, find_limit},
};
use crate::{
    callers::{CallerId, RankBy, Score},
    fleet::{LimitChoice, QueryError},
    peers::{Peers, Query, RegionError},
    service::Limiter,
};

/// Maximum number of top callers returned.
pub const MAX_TOP: usize = 100;
/// Extra candidates to read, since their order may have changed after they were ranked.
const EXTRA_CANDIDATES: usize = 20;

/// The callers with the highest usage, share or denials.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TopCallers {
    /// The policy's name.
    pub policy: String,
    /// The limit's name.
    pub limit: String,
    /// In descending order.
    pub callers: Vec<TopCaller>,
    /// The regions that did not respond.
    pub missing_regions: Vec<String>,
    /// Whether a caller may be missing. Each region ranks 512 callers.
    pub estimate: bool,
}

/// An entry in the list of top callers.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TopCaller {
    /// The caller's ID.
    pub id: CallerId,
    /// The attributes in the policy's `labels`, or null if they are unknown.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub labels: Option<BTreeMap<String, String>>,
    /// The caller's usage.
    #[serde(flatten)]
    pub usage: CallerLimit,
}

impl TopCaller {
    fn score(&self, by: RankBy) -> u64 {
        let CallerLimit { used, share, denied, .. } = self.usage;
        Score { used, share: (share.unwrap_or(0.0) * 1e6).ceil() as u64, denied }.by(by)
    }
}

/// One region's response in the first round.
#[derive(Debug, Default, Encode, Decode)]
pub(crate) struct Candidates {
    scores: Vec<([u8; 16], u64)>,
    /// Upper bound on this region's contribution to any score not listed in `scores`.
    unlisted: u64,
}

/// The callers that may be among the first `count` of a limit.
#[derive(Encode, Decode)]
pub(crate) struct CandidatesQuery {
    pub(crate) limit: u64,
    pub(crate) by: RankBy,
    pub(crate) count: u32,
}

impl Query for CandidatesQuery {
    const NAME: &str = "candidates";
    type Response = Candidates;
}

/// Merges the regions' rankings.
pub struct Rankings {
    pub(crate) limiter: Limiter,
    pub(crate) peers: Peers,
    pub(crate) callers: Arc<Callers>,
}

impl Rankings {
    /// Returns a limit's top `count` callers across all regions, up to [`MAX_TOP`]. Completes within two seconds.
    ///
    /// # Errors
    ///
    /// Fails if `choice` is not a limit of a policy with `labels`, or if no region responds.
    pub async fn top(
        &self,
        choice: LimitChoice<'_>,
        by: RankBy,
        count: usize,
    ) -> Result<TopCallers, QueryError> {
        let policies = self.limiter.policies();
        let count = count.min(MAX_TOP);
        let (policy, mut limit) = choice.resolve(&policies)?;
        // A ban is stored as a separate limit, whose usage is positive while the ban is active.
        let (lists_bans, by) =
            if by == RankBy::Banned { (true, RankBy::Used) } else { (false, by) };
        if lists_bans {
            let mut bans = policy.bans().into_iter().flat_map(|bans| &bans.limits);
            let name = &limit.name;
            limit = bans
                .find(|ban| ban.name == *name)
                .ok_or_else(|| QueryError::Unsupported(format!("limit \"{name}\" has no `ban`")))?;
        }
        let query =
            CandidatesQuery { limit: limit.id.0, by, count: (count + EXTRA_CANDIDATES) as u32 };
        let first =
            self.peers.gather(&self.peers.regions(), &query, ROUND_TIMEOUT).await.unless_empty()?;
        let adds_up = by == RankBy::Denied || by == RankBy::Used && limit.scope == Scope::Region;
        let mut scores = HashMap::new();
        let mut unlisted = 0_u64;
        for (_, candidates) in &first.responded {
            unlisted = unlisted.saturating_add(candidates.unlisted);
            for (caller, score) in &candidates.scores {
                let known: &mut u64 = scores.entry(Caller::from_bytes(*caller)).or_default();
                *known = if adds_up { known.saturating_add(*score) } else { *score.max(known) };
            }
        }
        let mut best: Vec<_> = scores.into_iter().collect();
        best.sort_unstable_by_key(|(caller, score)| (Reverse(*score), *caller));
        let best: Vec<_> =
            best.into_iter().take(count + EXTRA_CANDIDATES).map(|(caller, _)| caller).collect();

        let mut missing_regions = first.missing_regions();
        let mut callers = Vec::new();
        for mut one in self.callers.read(&first.responding(), policy, &[limit], &best, None).await?
        {
            missing_regions.append(&mut one.missing_regions);
            callers.extend(one.limits.pop().map(|usage| TopCaller {
                id: one.id,
                labels: one.labels,
                usage,
            }));
        }
        missing_regions.sort_unstable();
        missing_regions.dedup();
        callers.retain(|caller| caller.score(by) > 0);
        callers.sort_by_key(|caller| Reverse((caller.score(by), caller.usage.used)));
        if lists_bans {
            callers.sort_by_key(|caller| Reverse(caller.usage.reset_after_ms));
        }
        callers.truncate(count);
        let lowest =
            callers.last().filter(|_| callers.len() == count).map_or(0, |last| last.score(by));
        // A full denial ranking has dropped some denials, possibly including those of listed callers.
        let may_lack = unlisted > if by == RankBy::Denied || lists_bans { 0 } else { lowest };
        let estimate = may_lack || !missing_regions.is_empty();
        let policy = policy.name.to_string();
        let limit = limit.name.to_string();
        Ok(TopCallers { policy, limit, callers, missing_regions, estimate })
    }

    /// Returns the top callers in the local rankings, with their current scores.
    pub(crate) async fn local_candidates(
        &self,
        limit: u64,
        by: RankBy,
        count: usize,
    ) -> Result<Candidates, RegionError> {
        let policies = self.limiter.policies();
        let count = count.clamp(1, MAX_TOP + EXTRA_CANDIDATES);
        let (policy, limit) = find_limit(&policies, limit)?;
        let catalog = self.limiter.store().catalog();
        let now = self.limiter.cluster_time();
        let rankings = by.rankings(policy, limit, now);
        let lost_at = self.limiter.callers().rankings_lost_at.load(Relaxed);
        // After a loss, any caller may be missing.
        let mut unlisted =
            if rankings.iter().any(|one| one.begins.0 < lost_at) { u64::MAX } else { 0 };
        if by == RankBy::Denied {
            let (sums, forgotten) = self.callers.local_denials(policy, limit).await?;
            let unlisted = unlisted.max(forgotten);
            let mut scores: Vec<_> =
                sums.into_iter().map(|(caller, score)| (caller.to_bytes(), score)).collect();
            scores.sort_unstable_by_key(|(caller, score)| (Reverse(*score), *caller));
            let unlisted = unlisted.max(scores.get(MAX_RANKED).map_or(0, |(_, score)| *score));
            scores.truncate(MAX_RANKED);
            return Ok(Candidates { scores, unlisted });
        }
        let mut present = HashMap::new();
        for ranking in rankings {
            let ranked = catalog.ranking(&ranking.name, count).await?;
            unlisted = unlisted.max(ranked.get(count - 1).map_or(0, |(_, score)| *score));
            let callers = ranked.iter().map(|(caller, _)| *caller);
            let callers: Vec<_> = callers.filter(|caller| !present.contains_key(caller)).collect();
            for (caller, reading) in
                callers.iter().zip(self.callers.read_callers(&[(policy, limit)], &callers).await?)
            {
                // An unreadable caller is left out, so the list is only an estimate.
                let Ok(reading) = reading else {
                    unlisted = u64::MAX;
                    continue;
                };
                let score =
                    reading.limits.first().map(|one| Score::from_usage(one.used, one.capacity));
                present.insert(*caller, score.unwrap_or_default().by(by));
            }
            // Read repair: lower the scores that have fallen through draining, refunds or a larger quota, so that other
            // callers can enter the ranking.
            let fallen = ranked
                .iter()
                .filter(|(caller, score)| present.get(caller).is_some_and(|now| now < score));
            let fallen: Vec<_> = fallen.map(|(caller, _)| (*caller, present[caller])).collect();
            if !fallen.is_empty() {
                // Best effort. The response doesn't depend on this write.
                let _ = catalog
                    .rank(&ranking.name, Scoring::Replace, &fallen, ranking.ends.since(now))
                    .await;
            }
        }
        let scores =
            present.into_iter().map(|(caller, score)| (caller.to_bytes(), score)).collect();
        Ok(Candidates { scores, unlisted })
    }
}
