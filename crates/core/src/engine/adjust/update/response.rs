//! Builds the response to an update: the units that stay charged, and whether capacity remains.

use alloc::{boxed::Box, vec::Vec};

use super::{PendingUpdate, Settlement, UpdateError, reserved_of};
use crate::{
    check::{Decision, LimitVerdict, PendingCheck, Reason, Reservation, verdicts},
    engine::{Engine, LossCause},
    lock::{Lock, LockFamily},
    policy::Algorithm,
    store::{Access, Amounts, OperationReply, Progress},
    time::MonoTime,
};

impl<L: LockFamily> Engine<L> {
    /// Returns each limit's verdict on one more unit after a part is written. Requests transfers if an allocation runs
    /// short.
    pub(crate) fn verdicts_after(
        &self,
        now: MonoTime,
        check: &mut PendingCheck,
        replies: &[OperationReply],
    ) -> Vec<LimitVerdict> {
        check.planned.iter_mut().for_each(|plan| plan.cost = 0);
        self.apply_credits(check, replies);
        let peers = self.peers.snapshot(now);
        let each = || check.planned.iter().zip(replies);
        // Build them as denials, so that they include a retry delay.
        let verdicts = each().map(|(plan, reply)| plan.verdict_from(false, reply, peers.cluster));
        let mut verdicts = self.with_other_regions(now, verdicts.collect());
        for ((plan, reply), verdict) in each().zip(&mut verdicts) {
            if reply.allocation.is_none_or(|state| state.access == Access::Open) {
                self.transfers.request(plan, reply, false, &peers);
            }
            verdict.allowed = reply.passes
                && verdict.has_capacity()
                && self.transfers.can_obtain_units(plan, reply, &peers);
            if plan.overflows {
                let nodes = self.peers.live_nodes();
                let estimate =
                    |passes| self.fallback_verdict(now, peers.cluster, plan, nodes, passes);
                *verdict = estimate(!plan.limit().is_capped() || estimate(true).remaining > 0);
            }
        }
        verdicts
    }

    /// Ends an update whose parts are all written.
    pub(super) fn finish_update(
        &self,
        now: MonoTime,
        mut pending: PendingUpdate,
    ) -> Result<Box<Settlement>, UpdateError> {
        self.end_freed(&pending);
        if !pending.known.is_final {
            let of_parts = pending.parts.iter().map(|part| part.result.0.kept);
            let kept = of_parts.fold(Amounts::default(), Amounts::max);
            pending.known = Progress { kept, ..pending.goal };
        }
        match &pending.reservation {
            Some(reservation) if pending.known.is_final => self.reservations.close(reservation),
            Some(reservation) => self.reservations.renew(now, reservation),
            None => {}
        }
        self.updates.with(|updates| updates.remember(now, &pending));
        let verdicts = pending.parts.iter_mut().flat_map(|part| part.result.1.drain(..)).collect();
        let reason = pending.has_overflow().then_some(Reason::StoreUnavailable);
        let mut response = pending.to_settlement(verdicts, reason);
        if pending.is_refund {
            let unrefunded = pending.parts.iter().filter_map(|part| part.refund.unrefunded).max();
            response.charged = unrefunded.ok_or(UpdateError::Expired)?;
        }
        Ok(response)
    }

    /// Queues an update and responds according to the policies' `on_store_failure`.
    pub(super) fn queue_update(
        &self,
        now: MonoTime,
        mut pending: Box<PendingUpdate>,
        reason: Reason,
    ) -> Result<Box<Settlement>, UpdateError> {
        if pending.is_refund && pending.queued.is_none() && pending.refund_due() == 0 {
            // It has been forwarded, so a full queue must not make the client repeat it.
            return Ok(pending.to_settlement(Vec::new(), Some(reason)));
        }
        self.updates
            .with(|updates| updates.check_capacity(&pending))
            .inspect_err(|_| self.drop_update(LossCause::Rejected, &pending))?;
        let progress = pending.next_progress();
        let before = pending
            .queued
            .map_or(pending.known, |before| Progress { kept: progress.kept, ..before });
        self.free_allowance(now, &mut pending, before, progress);
        let mut verdicts = Vec::new();
        if !pending.is_refund {
            verdicts = self.charge_allowance(now, &mut pending, before, progress, reason);
        }

        if !progress.is_final {
            pending.renew(self.estimated_store_time(now));
        }
        let response = pending.to_settlement(verdicts, Some(reason));
        if pending.is_refund && pending.refund_due() == 0 {
            // It has cancelled unwritten usage, and left nothing for the store to do.
            return Ok(response);
        }

        pending.queued = Some(pending.goal);
        pending.pin_windows();
        self.updates.with(|updates| {
            updates.remember(now, &pending);
            updates.put_back(pending);
        });
        Ok(response)
    }

    /// Gives up on an update. Usage is lost only if a client was told that it had been queued.
    pub(super) fn drop_update(&self, cause: LossCause, pending: &PendingUpdate) {
        if pending.queued.is_some() {
            self.end_freed(pending);
            self.node.count_uncertain(pending.refund_due());
            self.node.record_lost(cause, pending.unwritten());
            self.updates.with(|updates| updates.record_dropped(pending));
        }
    }
}

impl PendingUpdate {
    /// Builds the response from each limit's verdict on one more unit. `reason` says why the store has not charged all
    /// limits, if so.
    fn to_settlement(
        &self,
        mut verdicts: Vec<LimitVerdict>,
        reason: Option<Reason>,
    ) -> Box<Settlement> {
        let used = self.goal.used.max(self.known.used);
        let open = self.reservation.as_ref().filter(|_| !self.goal.is_final);
        let without_hold = self
            .parts
            .iter()
            .find_map(|part| part.kept_without_hold)
            .filter(|_| !self.is_degraded());
        verdicts.sort_by_key(|verdict| self.keys.iter().position(|key| *key == verdict.key()));
        for verdict in &mut verdicts {
            // A request may continue as long as it stays within its hold.
            let is_slot = verdict.limit().algorithm == Algorithm::Concurrency;
            let key = verdict.key();
            verdict.allowed |= open.is_some_and(|open| {
                let slot = open.slot_of(key);
                // With named units, the cost counts the request itself, and a stream does not need another to continue.
                let needed = u64::from(slot > 0 || open.units.is_empty());
                let held = reserved_of(&open.charged, key);
                let held = without_hold.map_or(held, |kept| held.min(kept.get(slot)));
                is_slot || used.get(slot).saturating_add(needed) <= held
            });
            verdict.retry_after = verdict.retry_after.filter(|_| !verdict.allowed);
        }
        let allowed = verdicts.iter().all(|verdict| verdict.allowed || !verdict.is_enforced());
        let settled = self.known.used;
        let renewed_until = self.ends;
        let renewed = |open: &Reservation| Reservation { settled, renewed_until, ..open.clone() };
        let decision = Decision {
            degraded: reason.is_some(),
            reservation: open.map(renewed).map(Box::new),
            ..verdicts::decision(allowed, verdicts, reason)
        };
        let charged = used.max(self.known.kept);
        let costs = self.reservation.as_ref().map(|made| made.by_unit(charged)).unwrap_or_default();
        Box::new(Settlement { charged: charged.get(0), costs, decision })
    }
}
