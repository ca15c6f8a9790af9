//! What a check's answer says about rights, and the requests for more that follow from it.

use super::{RightsContext, RightsWait, Transfers};
use crate::{
    check::{CheckTicket, LimitVerdict, Purpose, Reason, UnitsElsewhere, plan::PlannedLimit},
    counts::Shard,
    engine::{peers::PeerSnapshot, rights::SOON},
    guard::GuardFamily,
    store::{Access, OperationReply},
    time::{Micros, MonoTime},
};

/// The longest wait of a caller whose units are in a region that cannot be reached. A cut may heal at any time.
const STRANDED_WAIT_MAX: Micros = Micros::from_secs(10);

impl<G: GuardFamily> Transfers<G> {
    /// Updates limits under rights after an answer. Requests more rights from other regions if few are left, and sets
    /// when a check that was refused for lack of them is expected to pass. Returns why the store did not decide, if so.
    pub(crate) fn update_verdicts(
        &self,
        now: MonoTime,
        ticket: &CheckTicket,
        replies: &[OperationReply],
        limits: &mut [LimitVerdict],
    ) -> Option<Reason> {
        let is_under_rights = |plan: &PlannedLimit| plan.suspended || plan.rights.is_some();
        if ticket.purpose != Purpose::Charge || !ticket.planned.iter().any(is_under_rights) {
            return None;
        }
        let snapshot = self.peers.snapshot(now);
        // Rights are not moved for a request that can never pass.
        let fits = |plan: &PlannedLimit| plan.needed() <= plan.limit().capacity();
        let can_pass = ticket.planned.iter().all(|plan| fits(plan) || plan.policy.shadow);
        // Nor for one that another limit refuses: a refused client could take room in all regions with invented keys.
        let may_pass = |(plan, reply): (&PlannedLimit, &OperationReply)| {
            reply.passes || plan.rights.is_some() || plan.policy.shadow
        };
        let can_pass = can_pass && ticket.planned.iter().zip(replies).all(may_pass);
        // If the check lacks only rights, all of its limits request them now. Otherwise each would take a round trip.
        let refusing = || limits.iter().filter(|one| !one.allowed && !one.policy.shadow);
        let lacks_rights = refusing().count() > 0 && refusing().all(LimitVerdict::has_room);
        let mut why = None;
        for ((plan, reply), verdict) in ticket.planned.iter().zip(replies).zip(limits) {
            let is_enforced = !plan.policy.shadow;
            let access = reply.rights.as_ref().map(|state| state.access);
            match access {
                _ if plan.suspended && is_enforced => why = Some(Reason::StoreUnavailable),
                Some(Access::Open) if fits(plan) => {
                    let requested = || self.request(plan, reply, lacks_rights, &snapshot);
                    let wait = can_pass.then(requested).flatten();
                    if !reply.passes {
                        self.explain_rights(plan, wait, &snapshot, verdict);
                    }
                }
                Some(access @ (Access::Closed | Access::NotAdmitted)) => {
                    let bucket = self.node.bucket_of(plan.key.caller);
                    if access == Access::NotAdmitted {
                        self.membership.handle_not_admitted(bucket);
                    }
                    let limit = plan.limit();
                    // The earliest time: when use of the oldest term that still counts has been renewed.
                    let (term, carry) = (limit.term(), limit.carry_time());
                    let opens = term.end(term.id_at(snapshot.cluster - carry)) + carry;
                    let wait =
                        verdict.retry_after.map(|wait| wait.max(opens.since(snapshot.cluster)));
                    verdict.retry_after = self.rights.opens_after(bucket, access).or(wait);
                    verdict.remaining = 0;
                    if is_enforced {
                        why = why.or(Some(Reason::StoreClosed));
                    }
                }
                _ => {}
            }
        }
        why
    }

    /// Completes the verdict of a limit that has refused a request: whether its units are elsewhere, and when to retry.
    /// `wait` is what the region expects after requesting rights.
    fn explain_rights(
        &self,
        plan: &PlannedLimit,
        wait: Option<RightsWait>,
        peers: &PeerSnapshot,
        verdict: &mut LimitVerdict,
    ) {
        // The time until all regions together have room. Each region computes the same.
        let Some(global) = verdict.retry_after else { return };
        if !verdict.has_room() {
            verdict.retry_after = Some(match wait {
                Some(RightsWait::Renewal(own)) if own <= global + SOON => own,
                Some(RightsWait::Transfer(arrival)) => global.max(arrival),
                _ => global,
            });
            return;
        }
        if let Some(RightsWait::Transfer(arrival)) = wait {
            (verdict.elsewhere, verdict.retry_after) =
                (Some(UnitsElsewhere::Requested), Some(arrival));
            return;
        }
        let stranded =
            |shard: &mut Shard| self.rights.stranded(RightsContext::new(shard, plan, peers));
        // The next reports of reachable regions show whether they have used their units.
        let soon =
            if self.node.with_shard(plan.key, stranded) > 0 { STRANDED_WAIT_MAX } else { SOON };
        let own = match wait {
            Some(RightsWait::Renewal(own)) => own,
            _ if plan.limit().renews => soon,
            _ => global,
        };
        (verdict.elsewhere, verdict.retry_after) =
            (Some(UnitsElsewhere::Withheld), Some(own.min(soon)));
    }
}
