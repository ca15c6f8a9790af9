//! Resolves a caller's quota and billing window without a complete request.
//!
//! Both depend on attributes that support staff rarely know. Policies with `labels` store them in the caller's profile.

use std::sync::Arc;

use tidegate_core::{
    check::{LimitVerdict, MatchedLimit},
    ids::Caller,
    policy::{Limit, Policy},
    time::Micros,
};
use tidegate_store::StoreError;

use super::caller::{CallerReading, ROUND_TIMEOUT};
use crate::{
    callers::{Profile, ResolvedCaller},
    fleet::{CallerUse, Fleet, QueryError, rpc::RegionQuery},
};

impl Fleet {
    /// Resolves a caller from its latest profile in any region. Returns `None` if it has no stored profile.
    ///
    /// # Errors
    ///
    /// If no profile was found and a region did not respond.
    pub async fn stored_caller<'a>(
        &self,
        policy: &'a Policy,
        id: Caller,
    ) -> Result<Option<ResolvedCaller<'a>>, QueryError> {
        let limits = policy.limits.iter().take(1).map(|limit| limit.id.0).collect();
        let query = RegionQuery::Callers { limits, callers: vec![id.to_bytes()] };
        let responses =
            self.gather::<Vec<CallerReading>>(&self.regions(), &query, ROUND_TIMEOUT).await;

        let readings = responses.responded.into_iter().flat_map(|(_, readings)| readings);
        let newest =
            readings.filter_map(|reading| reading.profile).max_by_key(|profile| profile.version);
        if newest.is_none() && !responses.missing.is_empty() {
            return Err(QueryError::MissingRegions(responses.missing));
        }

        Ok(newest.map(|stored| {
            let mut caller = ResolvedCaller {
                policy,
                id,
                labels: stored.shown_by(policy),
                assumes_default_tier: false,
                attributes: Vec::new(),
                profile: Profile::default(),
                stored: None,
            };
            caller.complete(stored, &self.limiter().policies());
            caller
        }))
    }

    /// Completes a caller's attributes with its stored labels and billing dates.
    ///
    /// Anything that cannot be looked up remains marked as unknown.
    pub async fn complete_caller(&self, caller: &mut ResolvedCaller<'_>) {
        if caller.policy.labels.is_empty() {
            return;
        }
        let found = self.stored_caller(caller.policy, caller.id).await;
        if let Ok(Some(ResolvedCaller { stored: Some(stored), .. })) = found {
            caller.complete(stored, &self.limiter().policies());
        }
    }

    /// Reads a caller's limits in this region, each with the time left on its ban, regardless of the policy's `match`.
    /// Like a check, it omits those under which the caller is unlimited.
    ///
    /// # Errors
    ///
    /// If the local store is down.
    pub async fn local_verdicts(
        &self,
        caller: &ResolvedCaller<'_>,
    ) -> Result<Vec<(LimitVerdict, Option<Micros>)>, StoreError> {
        let policy = caller.policy;
        let matched = |limit: &Limit, quota: u64| MatchedLimit {
            policy: Arc::new(policy.only(&limit.at_anchor(caller.anchor(limit)), Some(quota))),
            caller: caller.id,
            cost: 1,
        };
        let limits: Vec<_> = policy
            .limits
            .iter()
            .filter_map(|limit| Some(matched(limit, caller.quota(limit)?)))
            .collect();
        if limits.is_empty() {
            return Ok(Vec::new());
        }
        let verdicts = self.limiter().peek(&limits).await?;

        // A ban is stored as a separate limit, whose usage is positive while the ban is active.
        let mut bans = Vec::new();
        if let Some(ban_policy) = policy.bans() {
            let buckets: Vec<_> =
                ban_policy.limits.iter().map(|ban| matched(ban, ban.quota)).collect();
            bans = self.limiter().peek(&buckets).await?;
        }
        let with_ban = |mut verdict: LimitVerdict| {
            let ban =
                bans.iter().find(|ban| ban.used > 0 && ban.limit().name == verdict.limit().name);
            let time_left = ban.map(|ban| ban.reset_after);
            verdict.reset_after = verdict.reset_after.max(time_left.unwrap_or(Micros::ZERO));
            (verdict, time_left)
        };
        Ok(verdicts.into_iter().map(with_ban).collect())
    }

    /// Reads a caller's usage of every limit from all regions.
    ///
    /// # Errors
    ///
    /// If no region responds, or if the caller's attributes change its quota or window and the local store is down.
    pub async fn usage_of(&self, caller: &ResolvedCaller<'_>) -> Result<CallerUse, QueryError> {
        let policies = self.limiter().policies();
        let policy = caller.policy;
        let stored = caller.stored.clone().unwrap_or_default();

        // Regions only know the stored profile, so a different quota or window must be read here.
        let has_other_terms = policy.limits.iter().any(|limit| {
            caller.quota(limit) != stored.quota_in_force(&policies, limit, &[]).0
                || caller.anchor(limit) != stored.anchor(limit)
        });
        let local = if has_other_terms {
            let limits: Vec<_> = policy.limits.iter().map(|limit| (policy, limit)).collect();
            let reading = self.read_caller(&limits, caller.id, Some(caller.profile.clone())).await;
            Some(reading.map_err(|reason| {
                QueryError::MissingRegions(vec![(self.own_region().to_owned(), reason.to_string())])
            })?)
        } else {
            None
        };

        let mut usage = self.caller_of(policy, caller.id, local.as_ref()).await?;
        usage.labels.get_or_insert_with(|| caller.labels.clone());
        for (entry, limit) in usage.limits.iter_mut().zip(&policy.limits) {
            entry.quota_source = stored.quota_in_force(&policies, limit, &caller.attributes).1;
        }
        Ok(usage)
    }
}
