//! Resolves a caller's quota and billing window without a complete request.
//!
//! Both depend on attributes that support staff rarely know. Policies with `labels` store them in the caller's profile.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tidegate_core::{
    check::{LimitVerdict, MatchedLimit},
    ids::Caller,
    policy::{Limit, Policy},
    time::Micros,
};
use tidegate_store::StoreError;

use super::{
    caller::{CallerUse, Callers, CallersQuery},
    round::ROUND_TIMEOUT,
};
use crate::{
    callers::{Period, Profile, ResolvedCaller},
    fleet::QueryError,
    peers::Peers,
    service::Limiter,
};

/// Looks up the callers that operators name.
pub struct CallerLookup {
    pub(crate) limiter: Limiter,
    pub(crate) peers: Peers,
    pub(crate) callers: Arc<Callers>,
}

impl CallerLookup {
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
        let mut caller = ResolvedCaller {
            policy,
            id,
            labels: BTreeMap::new(),
            assumes_default_tier: false,
            attributes: Vec::new(),
            profile: Profile::default(),
            stored: None,
            other_periods: BTreeSet::new(),
        };
        self.look_up(&mut caller).await?;
        let labels = caller.stored.as_ref().map(|stored| stored.shown_by(policy));
        Ok(labels.map(|labels| ResolvedCaller { labels, ..caller }))
    }

    /// Completes a caller's attributes with its stored labels and billing dates.
    ///
    /// Anything that cannot be looked up remains marked as unknown.
    pub async fn complete_caller(&self, caller: &mut ResolvedCaller<'_>) {
        if !caller.policy.labels.is_empty() {
            let _unknown = self.look_up(caller).await;
        }
    }

    /// Completes a caller from its latest profile in any region, if it has one.
    async fn look_up(&self, caller: &mut ResolvedCaller<'_>) -> Result<(), QueryError> {
        let policy = caller.policy;
        let limits = policy.limits.iter().take(1).map(|limit| limit.id.0).collect();
        let query = CallersQuery { limits, callers: vec![caller.id.to_bytes()] };
        let responses = self.peers.gather(&self.peers.regions(), &query, ROUND_TIMEOUT).await;
        let readings = responses.responded.iter().flat_map(|(_, readings)| readings);

        let now = self.limiter.cluster_time();
        let if_running = |&Period { limit: id, anchor, window_id }: &Period| {
            let limit = policy.limits.iter().find(|limit| limit.id == id)?;
            (limit.window.at_anchor(anchor).id_at(now) == window_id).then_some((id, anchor?))
        };
        let running =
            readings.clone().flat_map(|one| &one.periods).filter_map(if_running).collect();

        let profiles = readings.filter_map(|reading| reading.profile.as_ref());
        match profiles.max_by_key(|profile| profile.version) {
            Some(newest) => {
                let limiter = &self.limiter;
                caller.complete(newest.clone(), &running, &limiter.policies(), limiter.directory());
            }
            None if responses.missing.is_empty() => {}
            None => return Err(QueryError::MissingRegions(responses.missing)),
        }
        Ok(())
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
        let labels = caller.known_attributes();
        let matched = |limit: &Limit, quota: u64| MatchedLimit {
            policy: Arc::new(policy.only_for(limit, Some(quota), &labels)),
            caller: limit.key(caller.id, caller.anchor(limit)).caller,
            cost: 1,
        };
        let limits: Vec<_> = policy
            .limits
            .iter()
            .filter(|limit| caller.require_date(limit).is_ok())
            .filter_map(|limit| Some(matched(limit, caller.quota(limit)?)))
            .collect();
        if limits.is_empty() {
            return Ok(Vec::new());
        }
        let verdicts = self.limiter.peek(&limits).await?;

        // A ban is stored as a separate limit, whose usage is positive while the ban is active.
        let mut bans = Vec::new();
        if let Some(ban_policy) = policy.bans() {
            let buckets: Vec<_> =
                ban_policy.limits.iter().map(|ban| matched(ban, ban.quota)).collect();
            bans = self.limiter.peek(&buckets).await?;
        }
        let with_ban = |mut verdict: LimitVerdict| {
            let ban =
                bans.iter().find(|ban| ban.used > 0 && ban.limit().name == verdict.limit().name);
            let ban = ban.filter(|_| verdict.limit().is_capped());
            let time_left = ban.map(|ban| ban.reset_after);
            verdict.reset_after = verdict.reset_after.max(time_left.unwrap_or(Micros::ZERO));
            (verdict, time_left)
        };
        Ok(verdicts.into_iter().map(with_ban).collect())
    }

    /// Reads a caller's usage of every limit from all regions, in each of its running billing periods.
    ///
    /// # Errors
    ///
    /// If no region responds, or if the caller's attributes change its quota or window and the local store is down.
    pub async fn usage_of(&self, caller: &ResolvedCaller<'_>) -> Result<CallerUse, QueryError> {
        let mut usage = self.usage_in_selected_periods(caller).await?;
        for (index, limit) in caller.policy.limits.iter().enumerate() {
            for (_, anchor) in caller.other_periods.iter().filter(|(id, _)| *id == limit.id) {
                let mut other = caller.clone();
                other.profile.set_terms(limit, caller.quota(limit), Some(*anchor));
                let limits = self.usage_in_selected_periods(&other).await?.limits;
                usage.limits.extend(limits.into_iter().nth(index));
            }
        }

        // Without a date, there is no period to show.
        for limit in &caller.policy.limits {
            if caller.require_date(limit).is_err() {
                usage.limits.retain(|entry| entry.limit != *limit.name);
            }
        }
        Ok(usage)
    }

    /// Adds the days to a result of [`usage_of`](Self::usage_of), as far as the local store responds.
    pub async fn add_days(&self, caller: &ResolvedCaller<'_>, usage: &mut CallerUse) {
        for entry in &mut usage.limits {
            let mut limits = caller.policy.limits.iter();
            let Some(limit) = limits.find(|it| *it.name == *entry.limit && it.keeps_days) else {
                continue;
            };
            let window = limit.window.with_public_id(entry.window_id);
            let matched = MatchedLimit {
                policy: Arc::new(caller.policy.only(limit, caller.quota(limit))),
                caller: limit.key(caller.id, window.and_then(|(window, _)| window.anchor())).caller,
                cost: 1,
            };
            if let Ok([verdict]) = self.limiter.peek(&[matched]).await.as_deref() {
                entry.days = self.limiter.read_days(verdict).await.ok().flatten();
            }
        }
    }

    async fn usage_in_selected_periods(
        &self,
        caller: &ResolvedCaller<'_>,
    ) -> Result<CallerUse, QueryError> {
        let policies = self.limiter.policies();
        let policy = caller.policy;
        let stored = caller.stored.clone().unwrap_or_default();

        // Regions only know the stored profile, so a different quota or window must be read here.
        let terms = stored.with_terms(self.limiter.directory(), policy, &[]);
        let has_other_terms = policy.limits.iter().any(|limit| {
            caller.quota(limit) != stored.quota_in_force(&policies, limit, &terms).0
                || caller.anchor(limit) != stored.anchor(limit)
        });
        let local = if has_other_terms {
            let limits: Vec<_> = policy.limits.iter().map(|limit| (policy, limit)).collect();
            let reading =
                self.callers.read_caller(&limits, caller.id, Some(caller.profile.clone())).await;
            Some(reading.map_err(|reason| {
                QueryError::MissingRegions(vec![(
                    self.peers.own_region().to_owned(),
                    reason.to_string(),
                )])
            })?)
        } else {
            None
        };

        let mut usage = self.callers.caller_of(policy, caller.id, local.as_ref()).await?;
        usage.labels.get_or_insert_with(|| caller.labels.clone());
        for (entry, limit) in usage.limits.iter_mut().zip(&policy.limits) {
            entry.quota_source = stored.quota_in_force(&policies, limit, &caller.attributes).1;
        }
        Ok(usage)
    }
}
