//! Reports attributes that would silently change a request's limits: a missing key or an unknown tier. Also counts
//! requests without a billing date, and remembers which attributes checks send.

use std::ptr;

use tidegate_core::{
    check::{CheckSubject, Decision, LimitVerdict, PlanError},
    policy::{Lookup, Policy},
    time::MonoTime,
};
use tracing::warn;

use super::Limiter;
use crate::telemetry::{ProblemBoard, ProblemKind};

/// How many names of attributes a node remembers.
const MAX_NAMES: usize = 64;

impl Limiter {
    /// The names of the attributes that checks have sent since this node started, or `None` if there are too many.
    pub(crate) fn attribute_names(&self) -> Option<Vec<String>> {
        let names = self.0.attribute_names.load();
        let shown = names.iter().filter(|name| ***name != *Lookup::ATTRIBUTE);
        (names.len() < MAX_NAMES).then(|| shown.map(ToString::to_string).collect())
    }

    #[inline]
    pub(super) fn record_attribute_names(&self, subjects: &[CheckSubject<'_>]) {
        let is_new = |known: &[Box<str>], name: &str| {
            known.len() < MAX_NAMES && known.iter().all(|one| **one != *name)
        };
        let known = self.0.attribute_names.load();
        for (name, _) in subjects.iter().flat_map(|subject| subject.attributes) {
            if is_new(&known, name) {
                self.0.attribute_names.rcu(|known| {
                    known
                        .iter()
                        .cloned()
                        .chain(is_new(known, name).then(|| (*name).into()))
                        .collect::<Vec<_>>()
                });
            }
        }
    }

    /// Counts attribute problems, once per policy. `subjects` is empty for settlements.
    #[inline]
    pub(super) fn record_attributes(
        &self,
        decision: &Decision,
        subjects: &[CheckSubject<'_>],
        now: MonoTime,
    ) {
        let is_same = |a: &LimitVerdict, b: &LimitVerdict| {
            ptr::eq(a.policy.underlying(), b.policy.underlying())
        };
        for (verdicts, seen) in [(&decision.limits, &[][..]), (&decision.hidden, &decision.limits)]
        {
            let is_new = |own: &&[LimitVerdict]| !seen.iter().any(|other| is_same(other, &own[0]));
            for own in verdicts.chunk_by(is_same).filter(is_new) {
                if own[0].is_anonymous {
                    self.report_missing_key(&own[0].policy, "all share one quota", now);
                }
                if !own[0].policy.underlying().tiers.is_empty() {
                    self.record_tier(&own[0], subjects, now);
                }
            }
        }
    }

    /// Counts a request that was rejected for lack of a billing date or of a billed policy's key.
    pub(super) fn record_plan_error(&self, error: &PlanError) {
        match error {
            PlanError::MissingDate { id, .. } => self.0.metrics.missing_anchor(*id),
            PlanError::MissingKey { id, .. } => {
                self.0.metrics.missing_key(*id);
                if let Some((policy, _)) = self.0.policies.load().limit(*id) {
                    self.report_missing_key(policy, "are rejected", self.clock().now());
                }
            }
            _ => {}
        }
    }

    fn report_missing_key(&self, policy: &Policy, effect: &str, now: MonoTime) {
        if self.0.missing_keys.take_count(now).is_some() {
            let text = format!(
                "policy \"{}\": in the last two minutes, checks lack this policy's key ({}), so they {effect}: send \
                 the attribute, add a fallback such as \"ip\" to `key`, or exclude these checks with `match`",
                policy.name,
                policy
                    .key
                    .iter()
                    .map(|names| names.join(" and "))
                    .collect::<Vec<_>>()
                    .join(", or "),
            );
            self.0.metrics.problems.raise(ProblemKind::MissingKey, text, ProblemBoard::RECURRING);
        }
    }

    fn record_tier(&self, verdict: &LimitVerdict, subjects: &[CheckSubject<'_>], now: MonoTime) {
        let inner = &self.0;
        let policy = verdict.policy.underlying();
        let subject = subjects.get(verdict.subjects.first().copied().unwrap_or(0));
        // If a tier's quota was applied, the tier is known.
        let Some(subject) = subject.filter(|_| verdict.policy.tier_of(verdict.index).is_empty())
        else {
            return;
        };
        let Some(name) = inner.policies.load().unknown_tier(policy, subject.attributes) else {
            return;
        };
        inner.metrics.unknown_tier(verdict.limit().id);
        if let Some(times) = inner.unknown_tiers.take_count(now) {
            // Caller attributes are never logged, so only include text from the policy.
            warn!(
                policy = &*policy.name,
                similar_to = policy.tier_like(name),
                times,
                "a request has an unknown tier, so it gets the default quotas: send the tier as the policy \
                 spells it, or add [policy.tier.NAME], which may be empty"
            );
        }
    }
}
