//! Queries a caller's usage and denials across all regions.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bincode::{Decode, Encode};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use hashbrown::HashMap;
use serde::Serialize;
use tidegate_core::{
    check::MatchedLimit,
    ids::{Caller, RegionName, RegionNumber},
    policy::{Algorithm, Limit, Policy, Scope},
    store_guard::StoreFailure,
};
use tidegate_store::catalog::MAX_RANKED;

use super::{
    denials::{DenialHistory, Denials},
    round::{ROUND_TIMEOUT, find_limit},
};
use crate::{
    callers::{CallerId, DayUsage, Period, Profile, ProfileHistory, RankBy, name_key},
    fleet::{LimitChoice, QueryError, usage::choice::listed},
    peers::{Peers, Query, RegionError},
    service::Limiter,
};

/// Maximum number of callers per query.
const MAX_CALLERS: usize = 2 * MAX_RANKED;
/// Maximum concurrent reads, which share the store's concurrency limit with checks.
pub(super) const MAX_READS: usize = 16;

/// A caller's usage under one policy.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CallerUse {
    /// The policy's name.
    pub policy: String,
    /// Whether the policy is in shadow mode.
    pub shadow: bool,
    /// The caller's ID.
    pub id: CallerId,
    /// The attributes in the policy's `labels`, or null if they are unknown.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub labels: Option<BTreeMap<String, String>>,
    /// The caller's usage of each limit. A limit has one entry for each billing period that is running.
    pub limits: Vec<CallerLimit>,
    /// The caller's denials in the last day.
    pub denials: DenialHistory,
    /// The regions that did not respond.
    pub missing_regions: Vec<String>,
}

/// A caller's usage of one limit.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CallerLimit {
    /// The limit's name.
    pub limit: String,
    /// `global`, or `region` if each region has the whole quota.
    pub scope: &'static str,
    /// The limit's algorithm, as in the policy file.
    pub algorithm: &'static str,
    /// Current usage across all regions, in units.
    pub used: u64,
    /// The quota in force, including credits, or a bucket's burst. Null if unlimited.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub quota: Option<u64>,
    /// Where the quota comes from, for display: the default, a tier, a database row or an override. It is `last request`
    /// or `import` if the quota may depend on an attribute that is neither given nor in `labels`.
    pub quota_source: String,
    /// `used` divided by `quota`. A regional limit uses the region with the highest usage. Null if unlimited or
    /// blocked.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub share: Option<f64>,
    /// Denials in the last day.
    pub denied: u64,
    /// The time until the window ends, or until all usage has expired.
    pub reset_after_ms: u64,
    /// The regions with usage or denials.
    pub regions: BTreeMap<String, RegionShare>,
    /// The window that was read, as in exports.
    pub window_id: u64,
    /// The window's usage by day, as far as the responding region knows it. Only `/v1/callers/usage` has it, and only
    /// for a limit with `days`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub days: Option<Vec<DayUsage>>,
}

/// One region's part of a caller's usage.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RegionShare {
    /// Null for a global bucket, which has one level for all regions.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub used: Option<u64>,
    /// Denials in the last day.
    pub denied: u64,
}

/// A caller's state in one region's store.
#[derive(Debug, Encode, Decode)]
pub(crate) struct CallerReading {
    pub(crate) profile: Option<Profile>,
    /// The billing periods in its history.
    pub(crate) periods: BTreeSet<Period>,
    pub(crate) limits: Vec<LimitReading>,
}

#[derive(Debug, Encode, Decode)]
pub(crate) struct LimitReading {
    pub(crate) capacity: Option<u64>,
    pub(crate) used: u64,
    /// Per-region usage replicated to this store so far.
    regions: Vec<(String, u64)>,
    /// Denials in the responding region.
    denied: u64,
    reset_after_ms: u64,
    window_id: u64,
}

/// Updates the labels of a caller's last request, such as its tier, with its current terms.
fn with_current_values(
    mut labels: BTreeMap<String, String>,
    terms: &[(String, String)],
) -> BTreeMap<String, String> {
    for (name, value) in terms {
        if labels.remove(name).is_some() && !value.is_empty() {
            labels.insert(name.clone(), value.clone());
        }
    }
    labels
}

/// The usage of these callers under limits of one policy.
#[derive(Encode, Decode)]
pub(crate) struct CallersQuery {
    pub(crate) limits: Vec<u64>,
    pub(crate) callers: Vec<[u8; 16]>,
}

impl Query for CallersQuery {
    const NAME: &str = "callers";
    type Response = Vec<CallerReading>;
}

/// Reads callers' usage in all regions.
pub struct Callers {
    pub(crate) limiter: Limiter,
    pub(crate) peers: Peers,
    pub(crate) denials: Denials,
}

impl Callers {
    /// Returns a caller's usage of each limit in a policy.
    ///
    /// # Errors
    ///
    /// Fails if the policy does not exist or has no `labels`, or if no region responds.
    pub async fn caller(&self, policy: &str, id: CallerId) -> Result<CallerUse, QueryError> {
        let policies = self.limiter.policies();
        let name = LimitChoice { policy: Some(policy), limit: None }.policy_name(&policies)?;
        let policy = listed(&policies).find(|policy| *policy.name == *name).expect("it was found");
        self.caller_of(policy, id.0, None).await
    }

    /// Queries all regions for one caller. A `local` reading determines its quotas and windows.
    pub(crate) async fn caller_of(
        &self,
        policy: &Policy,
        id: Caller,
        local: Option<&CallerReading>,
    ) -> Result<CallerUse, QueryError> {
        let limits: Vec<_> = policy.limits.iter().collect();
        let regions = self.peers.regions();
        let ids = [id];
        let (callers, denials) = tokio::join!(
            self.read(&regions, policy, &limits, &ids, local),
            self.denials.denial_history(policy, id),
        );
        Ok(CallerUse { denials, ..callers?.swap_remove(0) })
    }

    /// Queries `regions` and merges each caller's usage.
    pub(crate) async fn read(
        &self,
        regions: &[String],
        policy: &Policy,
        limits: &[&Limit],
        callers: &[Caller],
        local: Option<&CallerReading>,
    ) -> Result<Vec<CallerUse>, QueryError> {
        let policies = self.limiter.policies();
        let query = CallersQuery {
            limits: limits.iter().map(|limit| limit.id.0).collect(),
            callers: callers.iter().map(|caller| caller.to_bytes()).collect(),
        };
        let responses = self.peers.gather(regions, &query, ROUND_TIMEOUT).await.unless_empty()?;
        let merge = |(index, caller): (usize, &Caller)| {
            let readings = responses.responded.iter();
            let mut readings: Vec<_> =
                readings.filter_map(|(region, all)| Some((&**region, all.get(index)?))).collect();
            // The region with the newest profile used the caller's current quota for its reading.
            readings.sort_by_key(|(_, one)| one.profile.as_ref().map(|profile| profile.version));
            let profile = readings.last().and_then(|&(_, newest)| newest.profile.as_ref());
            let stored = profile.cloned().unwrap_or_default();
            let terms = stored.with_terms(self.limiter.directory(), policy, &[]);
            readings.extend(local.map(|reading| (self.peers.own_region(), reading)));
            let of_limit = |(index, limit): (usize, &&Limit)| {
                let own = readings
                    .iter()
                    .filter_map(|(region, one)| Some((*region, one.limits.get(index)?)));
                let (_, source) = stored.quota_in_force(&policies, limit, &terms);
                let mut merged = merge_limit(limit, source, &own.collect::<Vec<_>>())?;
                if local.is_none() {
                    let has_quota = |one: &CallerReading| {
                        let quota =
                            one.profile.as_ref().map_or(Some(limit.quota), |own| own.quota(limit));
                        quota == stored.quota(limit)
                    };
                    let current = readings.iter().filter(|(_, one)| has_quota(one));
                    let current = current.filter_map(|(_, one)| one.limits.get(index));
                    apply_regional_credits(&mut merged, limit, current);
                }
                Some(merged)
            };
            CallerUse {
                policy: policy.name.to_string(),
                shadow: policy.shadow,
                id: CallerId(*caller),
                labels: profile
                    .map(|profile| with_current_values(profile.shown_by(policy), &terms)),
                limits: limits.iter().enumerate().filter_map(of_limit).collect(),
                denials: DenialHistory::default(),
                missing_regions: responses.missing_regions(),
            }
        };
        Ok(callers.iter().enumerate().map(merge).collect())
    }

    /// Reads callers in this region's store.
    pub(crate) async fn local_callers(
        &self,
        limits: &[u64],
        callers: &[[u8; 16]],
    ) -> Result<Vec<CallerReading>, RegionError> {
        let policies = self.limiter.policies();
        let limits = limits.iter().take(tidegate_core::policy::MAX_LIMITS);
        let limits: Vec<_> =
            limits.map(|id| find_limit(&policies, *id)).collect::<Result<_, _>>()?;
        let mut denials = Vec::new();
        for (policy, limit) in &limits {
            denials.push(self.local_denials(policy, limit).await?.0);
        }
        let callers: Vec<_> =
            callers.iter().take(MAX_CALLERS).map(|id| Caller::from_bytes(*id)).collect();
        let readings = self.read_callers(&limits, &callers).await?;
        let mut readings: Vec<_> = readings.into_iter().collect::<Result<_, _>>()?;
        for (caller, reading) in callers.iter().zip(&mut readings) {
            for (limit, denials) in reading.limits.iter_mut().zip(&denials) {
                limit.denied = denials.get(caller).copied().unwrap_or(0);
            }
        }
        Ok(readings)
    }

    /// Returns a limit's recent local denials by caller, and an upper bound on any caller's unranked denials.
    pub(crate) async fn local_denials(
        &self,
        policy: &Policy,
        limit: &Limit,
    ) -> Result<(HashMap<Caller, u64>, u64), RegionError> {
        let catalog = self.limiter.store().catalog();
        let mut sums = HashMap::new();
        let mut unlisted = 0;
        for ranking in RankBy::Denied.rankings(policy, limit, self.limiter.cluster_time()) {
            let scores = catalog.ranking(&ranking.name, MAX_RANKED).await?;
            unlisted += scores.get(MAX_RANKED - 1).map_or(0, |(_, lowest)| *lowest);
            scores
                .into_iter()
                .for_each(|(caller, score)| *sums.entry(caller).or_default() += score);
        }
        Ok((sums, unlisted))
    }

    /// Reads callers' profiles and their usage as a check would see it. Denials are left at 0.
    pub(crate) async fn read_callers(
        &self,
        limits: &[(&Policy, &Limit)],
        callers: &[Caller],
    ) -> Result<Vec<Result<CallerReading, RegionError>>, RegionError> {
        let policy_id = limits.first().map_or("", |(policy, _)| &policy.id);
        let keys: Vec<_> = callers.iter().map(|caller| name_key(policy_id, *caller)).collect();
        let catalog = self.limiter.store().catalog();
        let read = async |key, note: Option<Vec<u8>>| {
            let history = ProfileHistory::from_store(catalog, key, &note.unwrap_or_default())?;
            self.read_stored_caller(limits, key.caller, history).await
        };
        let notes = catalog.annotations(&keys).await?;
        let reads: Vec<_> =
            keys.into_iter().zip(notes).map(|(key, note)| read(key, note)).collect();

        // Unreadable data fails only its own caller.
        let isolate = |result| match result {
            Err(RegionError::Store(error)) if error.kind == StoreFailure::Record => {
                Ok(Err(error.into()))
            }
            other => other.map(Ok),
        };
        stream::iter(reads).buffered(MAX_READS).map(isolate).try_collect().await
    }

    /// Reads a caller's usage under the quotas in force, which may have changed since its profile was stored.
    async fn read_stored_caller(
        &self,
        limits: &[(&Policy, &Limit)],
        caller: Caller,
        history: ProfileHistory,
    ) -> Result<CallerReading, RegionError> {
        let policies = self.limiter.policies();
        let profile = history.latest();
        let mut terms = profile.clone().unwrap_or_default();
        for (policy, limit) in limits {
            let current = terms.with_terms(self.limiter.directory(), policy, &[]);
            let (quota, _) = terms.quota_in_force(&policies, limit, &current);
            terms.set_terms(limit, quota, terms.anchor(limit));
        }

        let reading = self.read_caller(limits, caller, Some(terms)).await?;
        Ok(CallerReading { profile, periods: history.billing_periods(), ..reading })
    }

    pub(crate) async fn read_caller(
        &self,
        limits: &[(&Policy, &Limit)],
        caller: Caller,
        profile: Option<Profile>,
    ) -> Result<CallerReading, RegionError> {
        let quota =
            |limit: &Limit| profile.as_ref().map_or(Some(limit.quota), |own| own.quota(limit));
        let anchor = |limit: &Limit| profile.as_ref()?.anchor(limit);
        let labels = profile.iter().flat_map(|own| &own.labels);
        let labels: Vec<_> = labels.map(|(name, value)| (name.as_str(), value.as_str())).collect();
        let matched = limits.iter().map(|(policy, limit)| MatchedLimit {
            policy: Arc::new(policy.only_for(limit, quota(limit), &labels)),
            caller: limit.key(caller, anchor(limit)).caller,
            cost: 1,
        });
        let verdicts = self.limiter.peek(&matched.collect::<Vec<_>>()).await?;
        let limits = limits.iter().zip(verdicts).map(|((_, limit), verdict)| LimitReading {
            capacity: quota(limit).map(|_| verdict.limit().capacity()),
            used: verdict.used,
            regions: verdict
                .regions
                .iter()
                .map(|one| (one.region.to_string(), one.counts.net()))
                .collect(),
            denied: 0,
            reset_after_ms: verdict.reset_after.as_millis_ceil(),
            window_id: verdict.public_window_id(),
        });
        Ok(CallerReading { limits: limits.collect(), profile, periods: BTreeSet::new() })
    }
}

/// A credit under a regional limit raises one region's quota, so report the region that is closest to its own.
fn apply_regional_credits<'a>(
    merged: &mut CallerLimit,
    limit: &Limit,
    readings: impl Iterator<Item = &'a LimitReading>,
) {
    if limit.scope != Scope::Region || limit.algorithm != Algorithm::FixedWindow {
        return;
    }

    let shares: Vec<_> = readings
        .filter(|one| one.window_id == merged.window_id)
        .filter_map(|one| {
            let quota = one.capacity.filter(|quota| *quota > 0)?;
            Some((one.used as f64 / quota as f64, quota))
        })
        .collect();
    let has_credit = shares.iter().any(|(_, quota)| Some(*quota) != merged.quota);
    let closest = shares.into_iter().max_by(|one, other| one.0.total_cmp(&other.0));
    if let Some((share, quota)) = closest.filter(|_| has_credit) {
        merged.share = Some(share);
        merged.quota = Some(quota);
    }
}

/// Merges per-region readings. The last one must have the caller's current quota.
fn merge_limit(
    limit: &Limit,
    quota_source: String,
    readings: &[(&str, &LimitReading)],
) -> Option<CallerLimit> {
    let (_, newest) = readings.last()?;
    let is_regional = limit.scope == Scope::Region;
    let has_one_level = !is_regional && limit.bucket().is_some() && newest.capacity.is_some();
    // A node uses a placeholder name for a region that it hasn't seen. Resolve those to avoid double counting.
    let all = readings.iter().flat_map(|(_, reading)| &reading.regions);
    let names: HashMap<_, _> = all
        .filter_map(|(name, _)| {
            Some((RegionNumber::of(&RegionName::new(name).ok()?).placeholder_name(), name))
        })
        .collect();
    let mut regions: BTreeMap<String, RegionShare> = BTreeMap::new();
    for (region, reading) in readings {
        regions.entry((*region).to_owned()).or_default().denied += reading.denied;
        // A region that disagrees on whether the caller is unlimited may have read the limit's other counter.
        let is_other_counter =
            !limit.can_exceed_quota() && reading.capacity.is_some() != newest.capacity.is_some();
        if has_one_level || is_other_counter {
            continue;
        }
        // A region whose profile has another billing date has read another period.
        if limit.anchor.is_some() && reading.window_id != newest.window_id {
            continue;
        }
        // Each region has its own newest count, unless its store has lost it.
        for (name, used) in &reading.regions {
            let name = names.get(name).copied().unwrap_or(name);
            let known = &mut regions.entry(name.clone()).or_default().used;
            *known = (*known).max(Some(*used));
        }
    }
    regions.retain(|_, part| part.used > Some(0) || part.denied > 0);
    regions.values_mut().for_each(|part| part.used = part.used.or((!has_one_level).then_some(0)));
    let parts = || regions.values().filter_map(|part| part.used);
    let used = if has_one_level { newest.used } else { parts().fold(0, u64::saturating_add) };
    let fullest = if is_regional { parts().max().unwrap_or(0) } else { used };
    Some(CallerLimit {
        limit: limit.name.to_string(),
        scope: limit.scope.as_str(),
        algorithm: limit.algorithm.as_str(),
        used,
        quota: newest.capacity,
        quota_source,
        share: newest.capacity.filter(|all| *all > 0).map(|all| fullest as f64 / all as f64),
        denied: regions.values().map(|part| part.denied).fold(0, u64::saturating_add),
        // A regional ban may be active only in another region.
        reset_after_ms: readings
            .iter()
            .filter(|(_, one)| is_regional && one.used > 0)
            .map(|(_, one)| one.reset_after_ms)
            .fold(newest.reset_after_ms, u64::max),
        window_id: newest.window_id,
        days: None,
        regions,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholder_region_names_are_not_double_counted() {
        let text = r#"
            [[policy]]
            name = "plan"
            key = ["api_key"]
            limit = [{ name = "quota", quota = 200, window = "1h", scope = "global" }]
        "#;
        let policies = tidegate_core::policy::PolicySet::parse(text).unwrap();
        let reading = |name_of_ap: String| LimitReading {
            capacity: Some(200),
            used: 174,
            regions: vec![("eu".into(), 81), ("us".into(), 58), (name_of_ap, 35)],
            denied: 0,
            reset_after_ms: 0,
            window_id: 0,
        };
        let number = RegionNumber::of(&RegionName::new("ap").unwrap());
        let (eu, us) = (reading("ap".into()), reading(number.placeholder_name()));
        let limit = &policies.policies[0].limits[0];
        let merged = merge_limit(limit, String::new(), &[("eu", &eu), ("us", &us)]).unwrap();
        assert_eq!(merged.used, 174);
        assert!(merged.regions.keys().eq(["ap", "eu", "us"]));
    }
}
