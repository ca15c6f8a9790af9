//! The terms that a caller's profile takes from its verdicts: quotas, anchors, billing windows and lifetime.

use std::hash::{Hash as _, Hasher};

use tidegate_core::{
    check::LimitVerdict,
    policy::Algorithm,
    time::{Anchor, ClusterTime, Micros, Window},
};

use crate::callers::{Period, limit_of};

/// A shorter window keeps its own labels only if it is the policy's longest. Each tracked window costs memory and writes.
const MIN_BILLING_WINDOW: Micros = Micros::from_secs(3_600);

fn is_billing_window(verdict: &LimitVerdict) -> bool {
    verdict.limit().window.nominal_length() >= MIN_BILLING_WINDOW
}

/// The limit's window, or the ban duration.
pub(super) fn window_of(verdict: &LimitVerdict) -> Window {
    verdict.policy.ban_length(verdict.limit()).unwrap_or_else(|| verdict.window())
}

/// The verdict's entry in [`Profile::anchors`].
pub(super) fn anchor_of(verdict: &LimitVerdict) -> Option<(u64, Anchor)> {
    Some((limit_of(verdict).0, verdict.anchor?))
}

/// The verdict's entry in [`Profile::quotas`], unless the caller has the default quota.
pub(super) fn custom_quota(verdict: &LimitVerdict) -> Option<(u64, Option<u64>)> {
    if verdict.limit().is_unlimited() {
        return Some((limit_of(verdict).0, None));
    }
    // The record already has the credit.
    let (policy, index) = verdict.policy.without_credit(verdict.index);
    policy.is_adjusted(index).then(|| (limit_of(verdict).0, Some(policy.limit(index).quota)))
}

/// Hashes a caller's quotas, anchors and billing windows.
pub(super) fn hash_terms<'a>(
    verdicts: impl Iterator<Item = &'a LimitVerdict> + Clone,
    hasher: &mut impl Hasher,
) {
    for limit in verdicts.clone().map(LimitVerdict::limit) {
        (limit.id, limit.quota, limit.enforcement as u8, limit.billed, limit.keeps_days, limit.ban)
            .hash(hasher);
    }
    for anchor in verdicts.clone().filter_map(anchor_of) {
        anchor.hash(hasher);
    }
    for verdict in verdicts.filter(|verdict| is_billing_window(verdict)) {
        verdict.window_id.hash(hasher);
    }
}

/// How long a profile must live to outlast all usage that is charged while it is `fresh`.
pub(super) fn usage_ttl<'a>(
    verdicts: impl Iterator<Item = &'a LimitVerdict> + Clone,
    now: ClusterTime,
    fresh: Micros,
) -> Micros {
    let last_charge = now + fresh.saturating_sub(Micros(1));
    let kept_until = |window: Window| window.kept_until(window.end(window.id_at(last_charge)));
    // An active ban may be longer than the policy's current `ban`.
    let bans =
        verdicts.clone().filter(|verdict| verdict.policy.is_ban()).map(|ban| now + ban.reset_after);
    verdicts.map(window_of).map(kept_until).chain(bans).max().unwrap_or(now).since(now)
}

/// The windows that take their labels from an admitted request, with their quotas.
pub(super) fn labeled_windows<'a>(
    verdicts: impl Iterator<Item = &'a LimitVerdict> + Clone,
) -> impl Iterator<Item = (Period, u64)> {
    let exported = verdicts.filter(|verdict| {
        !verdict.policy.is_ban() && verdict.limit().algorithm != Algorithm::Concurrency
    });
    let length = |verdict: &LimitVerdict| verdict.limit().window.nominal_length();
    let longest = exported.clone().map(length).max();
    exported
        .filter(move |verdict| is_billing_window(verdict) || Some(length(verdict)) == longest)
        .map(|verdict| {
            let (policy, index) = verdict.policy.without_credit(verdict.index);
            (Period::of(verdict), policy.limit(index).quota)
        })
}
