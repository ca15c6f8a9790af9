//! Denials while reservations are open. Most held units are usually refunded soon, which shortens the retry delay.

use alloc::vec::Vec;

use super::{Decision, LimitVerdict, PendingCheck, Reason, plan::PlannedLimit, verdicts};
use crate::store::OperationReply;

/// Builds the decision for a check that the store denied, capping retry delays at the expiry of the blocking holds.
pub(crate) fn with_holds(
    pending: &PendingCheck,
    replies: &[OperationReply],
    mut limits: Vec<LimitVerdict>,
) -> Decision {
    for ((plan, reply), verdict) in pending.planned.iter().zip(replies).zip(&mut limits) {
        let Some(usual) = verdict.retry_after else { continue };
        let cap = exceeded_cap(plan, reply, verdict);
        if cap.is_some() {
            verdict.elsewhere = None;
        }
        let fits_without =
            |held: u64| verdict.used.saturating_sub(held) + plan.needed() <= plan.limit().ceiling();
        let holds = reply.holds.as_ref().filter(|holds| fits_without(holds.amount));
        verdict.retry_after = match (cap, holds, pending.reserve) {
            (Some(Reason::CostExceedsLimit), ..) => None,
            (Some(_), Some(holds), _) => Some(holds.wait),
            (None, Some(holds), _) => Some(usual.min(holds.wait)),
            // The holds of other regions are unknown here. They probably last as long as this one would.
            (_, None, Some(terms)) if reply.others > 0 && fits_without(reply.others) => {
                Some(usual.min(terms.ttl))
            }
            _ => Some(usual),
        };
    }
    let mut decision = verdicts::decision(false, limits, None);
    if let (Some(at), Some(Reason::Limit)) = (decision.binding, decision.reason) {
        let cap = exceeded_cap(&pending.planned[at], &replies[at], &decision.limits[at]);
        decision.reason = cap.or(decision.reason);
    }

    if decision.reason == Some(Reason::TooManyReservations) {
        for (reply, verdict) in replies.iter().zip(&mut decision.limits) {
            if has_too_many_reservations(reply, verdict) {
                verdict.remaining = verdict.limit().capacity().saturating_sub(verdict.used);
            }
        }
    }
    decision
}

/// The cap on the amount or the number of open reservations that caused a denial, if any.
fn exceeded_cap(
    plan: &PlannedLimit,
    reply: &OperationReply,
    verdict: &LimitVerdict,
) -> Option<Reason> {
    let held = reply.holds.as_ref().map_or(0, |holds| holds.amount);
    if plan.hold.is_some() && !reply.passes && !reply.counts.has_range_for_hold(held, plan.cost) {
        return Some(Reason::CostExceedsLimit);
    }

    let too_many = has_too_many_reservations(reply, verdict);
    over_cap(plan, reply).or(too_many.then_some(Reason::TooManyReservations))
}

fn has_too_many_reservations(reply: &OperationReply, verdict: &LimitVerdict) -> bool {
    verdict.has_capacity() && reply.holds.as_ref().is_some_and(|holds| holds.too_many)
}

/// Returns the denial reason if the policy's `max_reserve` is exceeded.
fn over_cap(plan: &PlannedLimit, reply: &OperationReply) -> Option<Reason> {
    plan.hold.and(plan.policy.max_reserve)?;
    let held = reply.holds.as_ref().map_or(0, |holds| holds.amount);
    if plan.cost > plan.max_held() {
        return Some(Reason::CostExceedsLimit);
    }
    (held + plan.cost > plan.max_held()).then_some(Reason::MaxReserve)
}
