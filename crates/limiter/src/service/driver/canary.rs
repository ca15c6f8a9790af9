//! Compares a canary's decisions with what the old policies would have decided.
//!
//! The real counters can't show this, because they stop at the new quota. Instead, each affected request is checked
//! again in the background against copies of the old limits, which have separate counters.
//!
//! A request that only the new policies reject as invalid counts as a new denial. Finding that out needs no store.

use std::{
    collections::HashMap,
    mem,
    ops::Add,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tidegate_core::{
    check::{
        CheckLimits, CheckOptions, CheckSubject, Decision, LimitVerdict, MatchedLimit, Purpose,
        Reservation,
    },
    ids::{Caller, Key, Secret},
    policy::{Algorithm, Costs, Limit, MatchBudget, Policy, PolicySet},
};
use tokio::sync::Semaphore;

use super::{Limiter, check::Outcome};

/// Maximum in-flight comparison checks. Requests beyond this are not compared.
const MAX_COMPARISONS: usize = 256;
/// Maximum callers tracked per canary step. Any others only contribute to the request counts.
const MAX_CALLERS: usize = 65_536;

/// The requests and callers that a canary's changes applied to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CanaryCounts {
    /// Requests compared under both versions.
    pub requests: u64,
    /// Requests that the new policies denied or rejected.
    pub denied_new: u64,
    /// Those of `denied_new` that are invalid only under the new policies, such as checks without a billing date.
    pub rejected: u64,
    /// Requests that the old policies would have denied.
    pub denied_old: u64,
    /// Distinct callers, counted once per changed policy and node.
    pub callers: u64,
    /// Callers that were denied more often than under the old policies.
    pub callers_harmed: u64,
}

impl Add for CanaryCounts {
    type Output = Self;

    fn add(self, more: Self) -> Self {
        Self {
            requests: self.requests.saturating_add(more.requests),
            denied_new: self.denied_new.saturating_add(more.denied_new),
            rejected: self.rejected.saturating_add(more.rejected),
            denied_old: self.denied_old.saturating_add(more.denied_old),
            callers: self.callers.saturating_add(more.callers),
            callers_harmed: self.callers_harmed.saturating_add(more.callers_harmed),
        }
    }
}

/// The results of a node's comparisons.
#[derive(Default)]
struct CanaryTally {
    /// Requests since they were last taken, and callers since the step began.
    counts: CanaryCounts,
    /// Per caller, denials under the new policies minus denials under the old. Buckets with different rates deny at
    /// different moments, so one request alone doesn't prove harm.
    additional_denials: HashMap<Caller, i64>,
}

impl CanaryTally {
    /// Counts a request. `callers` maps each caller under a changed policy to whether that policy denied it.
    fn count(&mut self, callers: &HashMap<Caller, bool>, is_denied_new: bool, is_denied_old: bool) {
        let Self { counts, additional_denials } = self;
        counts.requests += 1;
        counts.denied_new += u64::from(is_denied_new);
        counts.denied_old += u64::from(is_denied_old);
        for (caller, is_denied) in callers {
            if additional_denials.len() == MAX_CALLERS && !additional_denials.contains_key(caller) {
                continue;
            }
            let additional = additional_denials.entry(*caller).or_default();
            counts.callers_harmed -= u64::from(*additional > 0);
            *additional += i64::from(*is_denied && !is_denied_old);
            *additional -= i64::from(is_denied_old && !is_denied_new);
            counts.callers_harmed += u64::from(*additional > 0);
        }
        counts.callers = additional_denials.len() as u64;
    }

    fn count_rejected(&mut self, caller: Caller) {
        self.counts.rejected += 1;
        self.count(&HashMap::from([(caller, true)]), true, false);
    }
}

/// The state of the comparison.
pub(super) struct CanaryComparison {
    /// Whether a canary is active. This is the only field that checks read otherwise.
    is_on: AtomicBool,
    /// The old and the new policies, as they would apply to all callers.
    versions: ArcSwapOption<[PolicySet; 2]>,
    permits: Arc<Semaphore>,
    tally: Mutex<CanaryTally>,
}

impl CanaryComparison {
    pub(super) fn new(policies: &PolicySet) -> Self {
        let permits = Arc::new(Semaphore::new(MAX_COMPARISONS));
        let comparison = Self {
            is_on: false.into(),
            versions: ArcSwapOption::empty(),
            permits,
            tally: Mutex::default(),
        };
        comparison.follow(policies);
        comparison
    }

    pub(super) fn follow(&self, policies: &PolicySet) {
        let versions = policies.canary_versions();
        self.is_on.store(versions.is_some(), Relaxed);
        self.versions.store(versions.map(Arc::new));
    }

    pub(super) fn is_on(&self) -> bool {
        self.is_on.load(Relaxed)
    }
}

impl Limiter {
    /// Returns the canary's request counts since the last call, and its caller counts for the current step.
    #[doc(hidden)]
    pub fn take_canary_counts(&self) -> CanaryCounts {
        let mut tally = self.0.canary.tally.lock();
        let CanaryCounts { callers, callers_harmed, .. } = tally.counts;
        let kept = CanaryCounts { callers, callers_harmed, ..CanaryCounts::default() };
        mem::replace(&mut tally.counts, kept)
    }

    /// Forgets the callers of the canary's last step.
    #[doc(hidden)]
    pub fn forget_canary_callers(&self) {
        let mut tally = self.0.canary.tally.lock();
        tally.additional_denials = HashMap::new();
        tally.counts = CanaryCounts { callers: 0, callers_harmed: 0, ..tally.counts };
    }

    /// Counts a check or a report if the new policies reject it and the old ones do not. Returns whether it did.
    ///
    /// Call it also if the request has not failed: while a canary runs, the units of both versions are accepted.
    pub(super) fn count_if_newly_rejected(
        &self,
        subjects: &[CheckSubject<'_>],
        options: &CheckOptions<'_>,
        purpose: Purpose,
        has_failed: bool,
    ) -> bool {
        let canary = &self.0.canary;
        let versions = canary.versions.load();
        let Some([old, new]) = versions.as_deref() else { return false };
        // Requests without a key are one caller to the cohorts, so they would all begin to fail at once.
        let lacks_key = subjects.iter().any(|subject| new.lacks_billed_key(subject.attributes));
        let knows_units = options.costs.iter().all(|(unit, _)| new.check_unit(unit).is_ok());
        if !has_failed && !lacks_key && knows_units {
            return false;
        }
        // Rejections are shed like other comparisons, or they would be overrepresented.
        let Ok(_permit) = canary.permits.try_acquire() else { return false };

        let secret = self.hash_key();
        let rejects = |policies: &PolicySet| {
            // Only the policies in force are told the time, which expires overrides.
            policies.set_time(self.cluster_time());
            is_rejected(policies, &secret, subjects, options, purpose)
        };
        if rejects(old) || !rejects(new) {
            return false;
        }

        // Failures to come are sampled by the share, since the callers that they are compared with are too.
        let policies = self.policies();
        let caller =
            subjects.first().and_then(|one| policies.canary_caller(&secret, one.attributes));
        let is_sampled = has_failed && !lacks_key;
        let Some((caller, _)) = caller.filter(|(_, is_in_share)| is_sampled || *is_in_share) else {
            return false;
        };
        canary.tally.lock().count_rejected(caller);
        true
    }

    /// Counts a settlement that will be rejected once the old policies are gone, because only they know its unit.
    pub(super) fn count_if_unit_is_dropped(&self, reservation: &Reservation, costs: &Costs<'_>) {
        let canary = &self.0.canary;
        let versions = canary.versions.load();
        let Some([old, new]) = versions.as_deref() else { return };
        let rejects = |policies| reservation.usage_of(policies, None, costs, true).is_err();
        if let Some(charge) = reservation.charged.first()
            && rejects(new)
            && !rejects(old)
        {
            canary.tally.lock().count_rejected(charge.key.caller);
        }
    }

    /// Counts a check, if the canary has changed its policies.
    pub(super) fn compare_with_old(
        &self,
        subjects: &[CheckSubject<'_>],
        costs: &Costs<'_>,
        decision: &Decision,
    ) {
        let policies = self.policies();
        if !is_comparable(&policies, subjects, decision) {
            return;
        }
        let Some(baseline) = Baseline::plan(&policies, &self.hash_key(), subjects, costs, decision)
        else {
            return;
        };

        // Take a permit even if no second check is needed, so that shedding doesn't bias the sample.
        let Ok(permit) = Arc::clone(&self.0.canary.permits).try_acquire_owned() else { return };
        let is_denied_new = !decision.allowed;
        let mut callers = HashMap::<Caller, bool>::new();
        for verdict in decision.limits.iter().filter(|one| one.policy.is_in_canary()) {
            *callers.entry(verdict.caller).or_default() |= denies(verdict);
        }

        // A second check is needed only while the old policies' decision is still open.
        if baseline.is_denied || baseline.undecided.is_empty() {
            return self.0.canary.tally.lock().count(&callers, is_denied_new, baseline.is_denied);
        }
        let limiter = self.clone();
        tokio::spawn(async move {
            let _permit = permit;
            let inner = &limiter.0;
            if let Outcome { decision: old, store_error: None } =
                limiter.check_matched(&baseline.undecided, inner.deadline, None).await
            {
                inner.canary.tally.lock().count(&callers, is_denied_new, !old.allowed);
            }
        });
    }
}

/// Whether these policies reject a check or a report as invalid.
fn is_rejected(
    policies: &PolicySet,
    secret: &Secret,
    subjects: &[CheckSubject<'_>],
    options: &CheckOptions<'_>,
    purpose: Purpose,
) -> bool {
    let Ok(limits) = CheckLimits::find(policies, secret, subjects, options) else { return true };
    // A concurrency limit cannot count past usage.
    let is_concurrency = |key: &Key| {
        policies
            .limit(key.limit)
            .is_some_and(|(_, limit)| limit.algorithm == Algorithm::Concurrency)
    };
    purpose == Purpose::Report && options.costs.is_empty() && limits.keys().any(is_concurrency)
}

fn denies(verdict: &LimitVerdict) -> bool {
    !verdict.allowed && !verdict.policy.shadow
}

/// Whether a decision is fair evidence for or against the canary.
fn is_comparable(policies: &PolicySet, subjects: &[CheckSubject<'_>], decision: &Decision) -> bool {
    // A copy of the old limit would not include the credit.
    let has_credit = decision.limits.iter().any(|verdict| verdict.policy.credit() > 0);
    if has_credit || decision.degraded {
        return false;
    }

    // The operator wants these denials. A blocked caller must not roll back its own block.
    let is_named = |verdict: &LimitVerdict| {
        subjects.iter().any(|subject| {
            policies.canary_names_caller(&verdict.policy, verdict.index, subject.attributes)
        })
    };
    !decision.limits.iter().any(|verdict| denies(verdict) && is_named(verdict))
}

/// The old policies' decision, as far as the real one reveals it.
struct Baseline {
    is_denied: bool,
    /// Copies of the old limits that only a second check can decide.
    undecided: Vec<MatchedLimit>,
}

impl Baseline {
    /// Returns `None` if the canary does not affect the request.
    fn plan(
        policies: &PolicySet,
        secret: &Secret,
        subjects: &[CheckSubject<'_>],
        costs: &Costs<'_>,
        decision: &Decision,
    ) -> Option<Self> {
        // Policies outside the canary decide the same way in both versions.
        let mut is_denied = decision
            .limits
            .iter()
            .any(|verdict| denies(verdict) && !verdict.policy.underlying().is_in_canary());
        let mut undecided = Vec::new();
        let mut is_changed = false;

        for CheckSubject { attributes, cost } in subjects {
            let Some(replaced) = policies.replaced_by_canary(attributes) else { continue };
            is_changed = true;
            for policy in replaced {
                let caller = policy.caller(secret, attributes);
                for limit in &policy.applied_limits(attributes) {
                    if let Some(would_deny) = known_denial(limit, caller, decision) {
                        is_denied |= would_deny;
                    } else {
                        let factor = policy.cost_factor(attributes, &mut MatchBudget::unlimited());
                        let cost = limit.cost_of(limit.scaled_cost(*cost, factor), costs);
                        let key = limit.key(caller, policy.anchor_of(limit, attributes));
                        add(&mut undecided, policy.baseline_of(limit), key.caller, cost);
                    }
                }
            }
        }
        is_changed.then_some(Self { is_denied, undecided })
    }
}

/// Whether the old limit would have denied, if that can be inferred from the real decision.
fn known_denial(old: &Limit, caller: Caller, decision: &Decision) -> Option<bool> {
    let same_counts =
        decision.limits.iter().find(|new| (new.limit().id, new.caller) == (old.id, caller));
    match same_counts {
        Some(new) if new.limit() == old => Some(!new.allowed),
        // This includes usage from before the canary, which the copy lacks.
        Some(new) if decision.needed(new) > old.capacity() && !drains_faster(old, new.limit()) => {
            Some(true)
        }
        // Nothing would ever release a copy's concurrency slots.
        _ if old.algorithm == Algorithm::Concurrency => Some(false),
        _ => None,
    }
}

/// Whether a bucket would have been emptier under the old limit.
fn drains_faster(old: &Limit, new: &Limit) -> bool {
    old.bucket().is_some() && old.quota > new.quota
}

/// Adds the copy of a limit. Subjects of the same caller are charged once, as in the real check.
fn add(baseline: &mut Vec<MatchedLimit>, policy: Policy, caller: Caller, cost: u64) {
    let is_same = |one: &&mut MatchedLimit| {
        one.caller == caller && one.policy.limit(0).id == policy.limit(0).id
    };
    match baseline.iter_mut().find(is_same) {
        Some(same) => same.cost = same.cost.max(cost),
        None => baseline.push(MatchedLimit { policy: Arc::new(policy), caller, cost }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(tally: &mut CanaryTally, caller: u64, is_denied_new: bool, is_denied_old: bool) {
        let callers = HashMap::from([(Caller([caller, 0]), is_denied_new)]);
        tally.count(&callers, is_denied_new, is_denied_old);
    }

    #[test]
    fn counts_callers_once_and_harm_by_net_denials() {
        let mut tally = CanaryTally::default();
        for _ in 0..100 {
            count(&mut tally, 0, true, false);
            count(&mut tally, 1, true, true);
            count(&mut tally, 2, true, false);
            count(&mut tally, 2, false, true);
        }
        assert_eq!((tally.counts.callers, tally.counts.callers_harmed), (3, 1));
        for caller in 0..=MAX_CALLERS as u64 {
            count(&mut tally, caller, false, false);
        }
        assert_eq!((tally.counts.callers, tally.counts.callers_harmed), (MAX_CALLERS as u64, 1));
    }
}
