//! A refusal while reservations are open: most of what they hold is usually refunded soon.

use alloc::vec::Vec;

use super::{
    CheckTicket, Decision, LimitVerdict, Reason,
    plan::{self, PlannedLimit},
};
use crate::store::OperationReply;

/// The decision on a check that the store has refused. Its waits end with the holds that are in the way.
pub(crate) fn with_holds(
    ticket: &CheckTicket,
    replies: &[OperationReply],
    mut limits: Vec<LimitVerdict>,
) -> Decision {
    for ((plan, reply), verdict) in ticket.planned.iter().zip(replies).zip(&mut limits) {
        let Some(usual) = verdict.retry_after else { continue };
        if over_cap(plan, reply).is_some() {
            verdict.elsewhere = None;
        }
        let fits_without = |held: u64| {
            verdict.used.saturating_sub(held) + plan.needed() <= plan.limit().capacity()
        };
        let holds = reply.holds.as_ref().filter(|holds| fits_without(holds.amount));
        verdict.retry_after = match (over_cap(plan, reply), holds, ticket.reserve) {
            (Some(Reason::CostExceedsLimit), ..) => None,
            (Some(_), Some(holds), _) => Some(holds.wait),
            (None, Some(holds), _) => Some(usual.min(holds.wait)),
            // The holds of other regions are unknown here. They probably last as long as this one would.
            (_, None, Some(terms)) if reply.others > 0 && fits_without(reply.others) => {
                Some(usual.min(terms.lasts))
            }
            _ => Some(usual),
        };
    }
    let mut decision = plan::decision(false, limits, None);
    if let (Some(at), Some(Reason::Limit)) = (decision.binding, decision.reason) {
        decision.reason = over_cap(&ticket.planned[at], &replies[at]).or(decision.reason);
    }
    decision
}

/// The reason for a refusal by the policy's `reserve_max`, if it is one.
fn over_cap(plan: &PlannedLimit, reply: &OperationReply) -> Option<Reason> {
    plan.hold.and(plan.policy.reserve_max)?;
    let held = reply.holds.as_ref().map_or(0, |holds| holds.amount);
    if plan.cost > plan.max_held() {
        return Some(Reason::CostExceedsLimit);
    }
    (held + plan.cost > plan.max_held()).then_some(Reason::ReserveMax)
}
