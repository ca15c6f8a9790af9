//! Combines the verdicts of a check's limits into its decision.

use alloc::vec::Vec;

use super::{
    ban,
    decision::{Decision, LimitVerdict, Reason, binding},
    plan::PlannedLimit,
};
use crate::policy::OnStoreFailure;

/// Decides each limit in order without the store. `take` tries to charge a limit's cost to this node's share of the
/// remaining quota.
pub(crate) fn decide_without_store(
    planned: &[PlannedLimit],
    mut take: impl FnMut(&PlannedLimit) -> bool,
) -> (bool, Vec<bool>) {
    let passes = planned.iter().map(|plan| match plan.on_store_failure {
        // Only the store can spend an allocation. A blocked caller stays blocked.
        _ if plan.is_strict() || plan.limit().ceiling() == 0 => false,
        _ if plan.is_refused => false,
        _ if plan.limit().is_unlimited() => true,
        OnStoreFailure::Open => true,
        OnStoreFailure::Closed => false,
        OnStoreFailure::Degrade => take(plan),
    });
    let passes: Vec<bool> = passes.collect();
    let admitted = planned.iter().zip(&passes).all(|(plan, passes)| *passes || plan.policy.shadow);
    (admitted, passes)
}

/// Builds a decision from verdicts. `unanswered` is set if the limits could not be evaluated, and gives the reason.
pub(crate) fn decision(
    admitted: bool,
    mut limits: Vec<LimitVerdict>,
    unanswered: Option<Reason>,
) -> Decision {
    let shown = limits.iter().take_while(|verdict| !verdict.policy.hides(verdict.index)).count();
    let hidden = if shown < limits.len() { limits.split_off(shown) } else { Vec::new() };
    ban::apply(&mut limits, &hidden);
    let binding = binding(limits.iter().enumerate(), admitted);
    let denied = |verdict: &LimitVerdict| !verdict.allowed;
    let reason = unanswered.or_else(|| {
        let verdict = binding.filter(|_| !admitted).map(|at| &limits[at])?;
        Some(denial_reason(verdict, &hidden))
    });
    for verdict in limits.iter_mut().filter(|verdict| !admitted && !verdict.allowed) {
        if reason != Some(Reason::QuotaElsewhere) {
            verdict.elsewhere = None;
        }
        // "Too many requests, 599 remaining" cannot be explained to a customer.
        if verdict.elsewhere.is_none() && verdict.remaining >= verdict.cost.max(1) {
            verdict.remaining = 0;
        }
    }
    Decision {
        allowed: admitted,
        reason,
        shadow: admitted && limits.iter().any(denied),
        degraded: unanswered.is_some_and(|cause| cause != Reason::StoreRecovering),
        binding,
        limits,
        hidden,
        blocked_for: None,
        reservation: None,
        receipt: None,
    }
}

/// Why a limit denied a request. `hidden` has the verdicts of bans.
pub(crate) fn denial_reason(verdict: &LimitVerdict, hidden: &[LimitVerdict]) -> Reason {
    let capacity = verdict.limit().ceiling();
    match capacity {
        0 => Reason::Blocked,
        _ if verdict.cost > capacity => Reason::CostExceedsLimit,
        _ if hidden.iter().any(|ban| !ban.allowed && ban.is_ban_of(verdict)) => Reason::Banned,
        _ if verdict.elsewhere.is_some() => Reason::QuotaElsewhere,
        _ => Reason::Limit,
    }
}
