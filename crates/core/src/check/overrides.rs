//! Denials that need no count: blocks without a policy and unknown keys. Also retry times that allow for the end of an override.

use alloc::vec::Vec;

use super::{CheckSubject, Decision, LimitVerdict, Reason};
use crate::{
    policy::{Attributes, PolicySet, RuntimeOverride},
    time::{ClusterTime, Micros},
};

/// How long until none of these blocks applies, or `None` if one is permanent.
fn remaining(blocks: &[&RuntimeOverride], now: ClusterTime) -> Option<Micros> {
    blocks.iter().map(|block| block.until).max()?.remaining(now)
}

impl Decision {
    /// Denies a check that has an unknown key, or that a block without a policy matches, and counts the match. This
    /// comes before any limit, and needs no store.
    #[inline]
    pub fn before_limits(
        policies: &PolicySet,
        subjects: &[CheckSubject<'_>],
        now: impl FnOnce() -> ClusterTime,
    ) -> Option<Self> {
        let blocks: Vec<_> = subjects
            .iter()
            .flat_map(|subject| policies.global_blocks(subject.attributes))
            .collect();
        if blocks.is_empty() {
            let is_unknown = subjects.iter().any(|it| policies.denies_unknown_key(it.attributes));
            let reason = Some(Reason::UnknownKey);
            return is_unknown.then(|| Self { allowed: false, reason, ..Self::unlimited() });
        }
        let now = now();
        for block in &blocks {
            block.matches.record(now);
        }
        let blocked_for = remaining(&blocks, now);
        Some(Self {
            allowed: false,
            reason: Some(Reason::Blocked),
            blocked_for,
            ..Self::unlimited()
        })
    }

    /// How long a denied request should wait before it is sent again. `None` if it was allowed, or will never be.
    pub fn retry_after(&self) -> Option<Micros> {
        self.binding.map_or(self.blocked_for, |at| self.limits[at].retry_after)
    }

    /// Counts the matches of a denial's blocks, and brings its retry times forward to when an override's end lets the
    /// request pass.
    #[doc(hidden)]
    pub fn account_for_overrides(
        &mut self,
        policies: &PolicySet,
        subjects: &[CheckSubject<'_>],
        now: ClusterTime,
    ) {
        let is_by_quota =
            matches!(self.reason, Some(Reason::Limit | Reason::Blocked | Reason::CostExceedsLimit));
        let Some(binding) = self.binding.filter(|_| is_by_quota) else { return };
        let denies = |verdict: &LimitVerdict| !verdict.allowed && verdict.is_enforced();

        let mut has_changed = false;
        for (at, verdict) in
            self.limits.iter_mut().enumerate().filter(|(_, verdict)| denies(verdict))
        {
            let Some(subject) = subjects.get(verdict.subjects.first().copied().unwrap_or(0)) else {
                continue;
            };
            let policy = verdict.policy.underlying();
            // The policy of a request's own limit has no overrides.
            let whole = policy
                .of_request()
                .as_ref()
                .and_then(|_| policies.by_id(&policy.id))
                .map_or(policy, |whole| whole);
            let blocks = if verdict.limit().quota == 0 {
                whole.blocks(subject.attributes)
            } else {
                Vec::new()
            };
            for block in blocks.iter().filter(|_| at == binding) {
                block.matches.record(now);
            }

            let wait = match policy.of_request() {
                Some(_) => remaining(&blocks, now),
                None => wait_for_override(verdict, subject.attributes, now),
            };
            if wait.is_some_and(|wait| verdict.retry_after.is_none_or(|usual| wait < usual)) {
                verdict.retry_after = wait;
                has_changed = true;
            }
        }

        // The binding limit speaks for all, and another one or a ban may now deny for longer.
        if has_changed {
            let mut denying =
                self.limits.iter().chain(&self.hidden).filter(|verdict| denies(verdict));
            let longest = denying
                .try_fold(Micros::ZERO, |longest, verdict| Some(longest.max(verdict.retry_after?)));
            self.limits[binding].retry_after = longest;
        }
    }
}

/// The shortest wait after which the end of an override has left enough of a limit's quota.
fn wait_for_override(
    verdict: &LimitVerdict,
    attributes: &Attributes<'_>,
    now: ClusterTime,
) -> Option<Micros> {
    let policy = verdict.policy.underlying();
    let needed = verdict.cost.max(1);
    let waits = policy.upcoming_limits(attributes, verdict.limit()).into_iter().filter_map(
        |(end, limit)| {
            let wait = end.remaining(now)?;
            match limit.map(|limit| limit.ceiling().saturating_add(verdict.policy.credit())) {
                Some(capacity) if needed > capacity => None,
                Some(capacity) if verdict.used.saturating_add(needed) > capacity => {
                    Some(wait.max(verdict.reset_after))
                }
                _ => Some(wait),
            }
        },
    );
    waits.min()
}
