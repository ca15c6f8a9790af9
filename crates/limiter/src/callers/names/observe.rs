//! Decides which requests change a caller's profile.

use std::{
    hash::{BuildHasher as _, Hash as _, Hasher as _},
    sync::atomic::Ordering::Relaxed,
};

use tidegate_core::{
    check::LimitVerdict,
    ids::RegionNumber,
    node_tables::Standing,
    policy::{Algorithm, Limit, attribute},
    time::{ClusterTime, Micros},
};

use super::{
    Latest, NameCache,
    shard::{CachedProfile, RequestSummary, SAMPLE},
    terms::{anchor_of, custom_quota, hash_terms, labeled_windows, usage_ttl, window_of},
};
use crate::callers::{
    DecidedRequest, Period, Profile, ProfileHistory, ResolvedCaller, Version, is_in_key, name_key,
    open_runs::{OpenRuns, stamp_of},
};

/// How long the profile of a caller without usage outlives its last refresh.
const UNCOUNTED_TTL: Micros = Micros::from_secs(900);
/// Profiles are rewritten after this long, in case another node has overwritten them.
const MAX_FRESH: Micros = Micros::from_secs(600);
/// Minimum rewrite interval, even for shorter windows.
const MIN_FRESH: Micros = Micros::from_secs(10);
/// Maximum profiles stored per second for callers with no usage, which an attacker can invent for free.
const MAX_UNCOUNTED: u32 = 16;

/// Whether an earlier check has most likely stored labels that will outlive this usage.
fn has_stored_name(verdict: &LimitVerdict) -> bool {
    // Other algorithms carry over usage from the previous window, whose labels may expire sooner.
    let checks = if verdict.limit().algorithm == Algorithm::FixedWindow { 1 } else { 8 * SAMPLE };
    verdict.allowed && verdict.used > verdict.cost.max(1).saturating_mul(checks)
}

impl NameCache {
    /// Records a caller's profile, unless it is already stored. `first` is the caller's first verdict.
    pub(in crate::callers) fn observe(
        &self,
        request: &DecidedRequest<'_, impl Fn() -> ClusterTime>,
        first: &LimitVerdict,
    ) {
        let caller = first.caller;
        let now = request.now;
        let Some(subject) = request.subject_of(first) else { return };
        let verdicts = request.verdicts().filter(|verdict| verdict.caller == caller);

        // A caller without usage or denials appears in no listing, so it needs no name.
        let is_admitted = !request.is_check || request.decision.allowed;
        // Usage that is queued, in flight or yet to be settled may not be part of `used`.
        let is_pending = request.decision.degraded || request.decision.reservation.is_some();
        let is_counted =
            is_admitted && is_pending || verdicts.clone().any(|verdict| verdict.used > 0);
        if !is_counted && !verdicts.clone().any(|verdict| request.is_denial(verdict)) {
            return;
        }

        // Most requests change nothing, and a hash shows that without allocating a profile.
        let labels = || first.policy.shown(subject.attributes);
        let mut hasher = self.hashes.build_hasher();
        let shown = labels().inspect(|pair| pair.hash(&mut hasher)).count();
        // Reports often carry only the key, and must not overwrite the terms from checks.
        let is_bare_report = !request.is_check
            && shown < first.policy.labels.len()
            && labels().all(|(name, _)| is_in_key(&first.policy, name))
            && verdicts.clone().all(|verdict| verdict.anchor.is_none());
        if shown == 0 || is_bare_report && !verdicts.clone().any(|verdict| verdict.limit().billed) {
            return;
        }
        hash_terms(verdicts.clone(), &mut hasher);
        is_counted.hash(&mut hasher);
        let content = hasher.finish();

        let longest =
            verdicts.clone().max_by_key(|one| window_of(one).nominal_length()).unwrap_or(first);
        let read =
            verdicts.clone().filter(|it| is_admitted && it.policy.takes_readings(it.limit()));
        let is_outdated = |cached: &mut CachedProfile| {
            let has_other_profile = if is_bare_report {
                // Any profile names the caller, as long as it outlasts this usage.
                cached.expires
                    < longest.window().kept_until(longest.window().end(longest.window_id))
            } else {
                // Only admitted requests label their windows, so an admission that follows a denial must also be written.
                cached.last_request.is_none_or(|last| {
                    last.content != content
                        || now >= last.fresh_until
                        || is_admitted && !last.is_admitted
                })
            };
            has_other_profile || !cached.runs.extend(read.clone(), &request.cluster)
        };
        let stamp = || {
            read.clone().next()?;
            Some(stamp_of(&self.hashes, content, read.clone(), &request.cluster))
        };
        if !self.is_write_due(longest, is_outdated, stamp) {
            return;
        }
        // An attacker can invent denied callers at no cost.
        if !is_counted && self.uncounted.fetch_add(1, Relaxed) >= MAX_UNCOUNTED {
            return;
        }

        let cluster = (request.cluster)();
        let window = window_of(longest);
        let fresh = window.end(window.id_at(cluster)).since(cluster).clamp(MIN_FRESH, MAX_FRESH);
        let ttl = if is_counted {
            usage_ttl(verdicts.clone(), cluster, fresh)
        } else {
            fresh + UNCOUNTED_TTL
        };

        let profile = Profile {
            version: if is_bare_report { Version::Unset } else { Version::Request(cluster.0) },
            labels: labels().map(|(name, value)| (name.into(), value.into())).collect(),
            quotas: verdicts.clone().filter_map(custom_quota).collect(),
            anchors: verdicts.clone().filter_map(anchor_of).collect(),
        };
        // A report without a tier gets the default quotas, but does not change the caller's plan.
        let lacks_tier = !request.is_check
            && !first.policy.underlying().tiers.is_empty()
            && attribute(subject.attributes, "tier").is_none()
            && profile.tier().is_empty();
        let tier = (!is_bare_report && !lacks_tier).then(|| profile.tier().to_owned());

        let windows = labeled_windows(verdicts.clone()).filter(|_| is_admitted && !is_bare_report);
        let mut history = ProfileHistory::new(profile, windows, cluster + ttl);
        let runs =
            OpenRuns::begin(&mut history, read.clone(), request.region, tier.as_deref(), cluster);
        let summary =
            RequestSummary { content, is_admitted, fresh_until: now + fresh, stamp: stamp() };
        let is_known = !request.decision.degraded && longest.used > longest.cost;
        let latest = Latest { request: (!is_bare_report).then_some(summary), runs, is_known };
        self.insert(name_key(&first.policy.id, caller), history, latest);
    }

    /// Labels the period that was credited, which may have no requests yet. Any request takes precedence.
    pub(crate) fn observe_credit(
        &self,
        caller: &ResolvedCaller<'_>,
        limit: &Limit,
        quota: u64,
        now: ClusterTime,
    ) {
        let given: Vec<_> =
            caller.attributes.iter().map(|(name, value)| (&**name, &**value)).collect();
        let given = caller.policy.shown(&given).map(|(name, value)| (name.into(), value.into()));
        let labels =
            caller.stored.as_ref().map_or_else(|| given.collect(), |stored| stored.labels.clone());
        let profile = Profile { version: Version::Credit(now.0), labels, ..caller.profile.clone() };
        if profile.labels.is_empty() {
            return;
        }

        let anchor = caller.anchor(limit);
        let window = limit.window.at_anchor(anchor);
        let period = Period { limit: limit.id, anchor, window_id: window.id_at(now) };
        let history = ProfileHistory::new(
            profile,
            [(period, quota)],
            window.kept_until(window.end(period.window_id)),
        );
        self.insert(name_key(&caller.policy.id, caller.id), history, Latest::default());
    }

    /// [Backdates](tidegate_core::billing::Readings::backdate) a refund, if the caller's plan has changed since its charge.
    pub(crate) fn observe_refund(
        &self,
        after: &[LimitVerdict],
        region: RegionNumber,
        max_units: u64,
    ) {
        for verdict in after.iter().filter(|it| it.limit().allows_overage()) {
            let caller = verdict.caller.without_anchor();
            let mut history = self.cached(caller);
            let readings = history.readings.get_mut(&Period::of(verdict));
            if readings.is_some_and(|readings| readings.backdate(verdict, region, max_units)) {
                let latest = Latest { is_known: true, ..Latest::default() };
                self.insert(name_key(&verdict.policy.id, caller), history, latest);
            }
        }
    }

    /// Whether the store may lack a request's profile. `longest` is the verdict with the longest window.
    fn is_write_due(
        &self,
        longest: &LimitVerdict,
        is_outdated: impl FnOnce(&mut CachedProfile) -> bool,
        stamp: impl FnOnce() -> Option<u32>,
    ) -> bool {
        let caller = longest.caller;
        let shard = &mut *self.shard(caller).lock();
        let standing = if shard.is_pinned(caller) { Standing::Pinned } else { Standing::Returning };
        match shard.by_caller.mark(&caller, standing).map(is_outdated) {
            Some(is_outdated) => is_outdated,
            None if !shard.is_crowded() || !has_stored_name(longest) => true,
            None if stamp().is_some_and(|stamp| shard.stamps.get(caller) != Some(stamp)) => true,
            // Most checks miss an overfull cache, and writing on every miss would increase store load by a third.
            None => shard.sample(),
        }
    }
}
