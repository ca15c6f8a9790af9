//! Resolves a caller's quota and billing window without a complete request.
//!
//! Both depend on attributes that support staff rarely know. Policies with `labels` store them in the caller's profile.

use tidegate_core::{ids::Caller, policy::Policy};

use super::{
    CallerUse, ClusterQueries, QueryError,
    caller::{CallerReading, ROUND_TIMEOUT},
    regions::{RegionQuery, RegionResponses},
};
use crate::callers::{Profile, ResolvedCaller};

impl ClusterQueries {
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
        let responses: RegionResponses<Vec<CallerReading>> =
            self.gather(&self.regions(), &query, ROUND_TIMEOUT).await;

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
