//! Resolves a caller's quota and billing window without a complete request.
//!
//! Both depend on attributes that support staff rarely know. Policies with `labels` store them in the caller's profile.

use tidegate_core::{ids::Caller, policy::Policy};

use super::{
    CallerUse, ClusterQueries, QueryError,
    caller::{CallerReading, ROUND_TIMEOUT, merge_limit},
    regions::{RegionQuery, RegionResponses},
};
use crate::callers::{CallerId, ResolvedCaller};

impl ClusterQueries {
    /// Resolves a caller as of its latest request in any region. Returns `None` if it has no stored profile.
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

        Ok(newest.map(|profile| ResolvedCaller {
            policy,
            id,
            labels: profile.shown_by(policy),
            assumes_default_tier: false,
            may_have_override: false,
            profile,
            is_stored: true,
        }))
    }

    /// Fills in an unknown quota or anchor from the stored profile, and returns whether a quota or window changed.
    ///
    /// Anything that cannot be looked up remains marked as unknown.
    pub async fn complete_caller(&self, caller: &mut ResolvedCaller<'_>) -> bool {
        let policy = caller.policy;
        let lacks_anchor = policy.limits.iter().any(|limit| caller.missing_anchor(limit).is_some());
        let lacks_quota = caller.assumes_default_tier || caller.may_have_override;
        if policy.labels.is_empty() || !(lacks_anchor || lacks_quota) {
            return false;
        }
        let Ok(Some(stored)) = self.stored_caller(policy, caller.id).await else { return false };

        // Lookups return the first entry, so explicit attributes take precedence over stored ones.
        let before = caller.clone();
        caller.profile.anchors.extend(stored.profile.anchors);
        if lacks_quota {
            caller.assumes_default_tier = false;
            caller.profile.quotas.extend(stored.profile.quotas);
        }
        policy.limits.iter().any(|limit| {
            caller.quota(limit) != before.quota(limit)
                || caller.anchor(limit) != before.anchor(limit)
        })
    }

    /// Reads a caller's usage of every limit: from all regions if it was found in the store, and otherwise locally.
    ///
    /// # Errors
    ///
    /// If no store responds.
    pub async fn usage_of(&self, caller: &ResolvedCaller<'_>) -> Result<CallerUse, QueryError> {
        let policy = caller.policy;
        if caller.is_stored {
            return self.caller(&policy.name, CallerId(caller.id)).await;
        }

        let region = self.own_region();
        let limits: Vec<_> = policy.limits.iter().map(|limit| (policy, limit)).collect();
        let reading =
            self.read_caller(&limits, caller.id, Some(caller.profile.clone())).await.map_err(
                |reason| QueryError::MissingRegions(vec![(region.to_owned(), reason.to_string())]),
            )?;

        let readings = policy.limits.iter().zip(&reading.limits);
        Ok(CallerUse {
            policy: policy.name.to_string(),
            shadow: policy.shadow,
            id: CallerId(caller.id),
            labels: Some(caller.labels.clone()),
            limits: readings
                .filter_map(|(limit, reading)| merge_limit(limit, &[(region, reading)]))
                .collect(),
            denials: self.denial_history(policy, caller.id).await,
            missing_regions: Vec::new(),
        })
    }
}
