//! Completes the verdicts of `strict` limits, and triggers the transfers that a check calls for.

use super::Transfers;
use crate::{
    check::{LimitVerdict, PendingCheck, Purpose, Reason, UnitsElsewhere, plan::PlannedLimit},
    engine::{
        escrow::{RETRY_SOON, is_open},
        state::peers::PeerSnapshot,
    },
    lock::LockFamily,
    store::OperationReply,
    time::{Micros, MonoTime},
};

/// The `Retry-After` of a caller whose units are behind a partition, which may heal at any time.
const STRANDED_RETRY_AFTER: Micros = Micros::from_secs(10);

impl<L: LockFamily> Transfers<L> {
    /// Requests units for the limits that run low, and sets when a denied check should retry. Returns a reason if an
    /// enforced limit could not be evaluated.
    pub(crate) fn update_verdicts(
        &self,
        now: MonoTime,
        pending: &PendingCheck,
        replies: &[OperationReply],
        limits: &mut [LimitVerdict],
    ) -> Option<Reason> {
        let is_strict = |plan: &PlannedLimit| {
            plan.strict.suspension.is_some() || plan.strict.allocation.is_some()
        };
        if pending.purpose != Purpose::Charge || !pending.planned.iter().any(is_strict) {
            return None;
        }
        let peers = self.peers.snapshot(now);

        // Move units only if they could make the check pass. Otherwise a denied client could create records in every
        // region by inventing keys.
        let is_affordable = |plan: &PlannedLimit| plan.needed() <= plan.limit().ceiling();
        let can_pass = pending.planned.iter().zip(replies).all(|(plan, reply)| {
            !plan.is_enforced()
                || is_affordable(plan) && (reply.passes || plan.strict.allocation.is_some())
        });
        // If local units are all that is missing, every limit requests them now rather than one round trip at a time.
        let denying = || limits.iter().filter(|one| !one.allowed && one.is_enforced());
        let awaits_units = denying().count() > 0 && denying().all(LimitVerdict::has_capacity);

        let mut failure = None;
        for ((plan, reply), verdict) in pending.planned.iter().zip(replies).zip(limits) {
            if let Some(reason) = unavailability(plan, reply) {
                verdict.retry_after = Some(RETRY_SOON);
                verdict.remaining = 0;
                if !plan.policy.shadow {
                    failure = failure.or(Some(reason));
                }
            } else if is_open(reply) && is_affordable(plan) {
                let arrival =
                    if can_pass { self.request(plan, reply, awaits_units, &peers) } else { None };
                if !reply.passes {
                    self.explain_denial(plan, reply, arrival, &peers, verdict);
                }
            }
        }
        failure
    }

    /// Records whether the missing units are in other regions, and when to retry. `arrival` is how long the requested
    /// units will take.
    fn explain_denial(
        &self,
        plan: &PlannedLimit,
        reply: &OperationReply,
        arrival: Option<Micros>,
        peers: &PeerSnapshot,
        verdict: &mut LimitVerdict,
    ) {
        let Some(until_reset) = verdict.retry_after else { return };
        if !verdict.has_capacity() {
            return;
        }
        if arrival.is_some() {
            verdict.elsewhere = Some(UnitsElsewhere::Requested);
            verdict.retry_after = arrival;
            return;
        }

        // Reachable regions will soon report whether they have spent their units.
        let ledger = self.escrow.ledger_of_plan(plan, &reply.entries, peers);
        let is_stranded = ledger.is_some_and(|ledger| ledger.stranded() > 0);
        let retry_after = if is_stranded { STRANDED_RETRY_AFTER } else { RETRY_SOON };
        verdict.elsewhere = Some(UnitsElsewhere::Withheld);
        verdict.retry_after = Some(retry_after.min(until_reset));
    }
}

/// The reason why a `strict` limit denies all checks at the moment, if it does.
fn unavailability(plan: &PlannedLimit, reply: &OperationReply) -> Option<Reason> {
    let is_closed = reply.allocation.is_some() && !is_open(reply);
    plan.strict.suspension.or_else(|| is_closed.then_some(Reason::StoreRecovering))
}
