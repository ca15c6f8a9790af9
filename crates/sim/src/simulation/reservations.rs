//! Requests that reserve their cost. Most settle later at their actual usage, and the rest expire.

use tidegate_core::{
    check::Reservation,
    engine::{Settlement, UpdateError, UpdateStep},
    ids::HoldId,
    store::{Amounts, HoldTerms, OnExpiry},
    time::Micros,
};

use super::{SimEvent, Simulation, refunds::RefundedKey};
use crate::{checker::Charge, queue::SimTime};

/// The lifetime of an unsettled reservation.
pub(super) const RESERVATION_TTL: Micros = Micros::from_secs(2);
/// Mean time until a reservation is settled.
const SETTLED_AFTER: f64 = 300_000.0;
/// The share of reservations that are never settled.
const NEVER_SETTLED: f64 = 0.2;
/// Reservations stop this long before the load ends, so that all have expired and been accounted for by then.
pub(super) const RESERVATION_CUTOFF: Micros = Micros::from_secs(6);

/// How a client uses its reservation. It is drawn beforehand, so that the central limiter does the same.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReservationPlan {
    /// Microseconds from admission to settlement, or 0 if it is never settled.
    settled_after: u32,
    /// The request's actual cost.
    actual: u32,
}

impl ReservationPlan {
    /// How long the reservation lasts.
    pub(super) fn ttl(self) -> Micros {
        if self.settled_after == 0 { RESERVATION_TTL } else { Micros(self.settled_after.into()) }
    }

    /// How much of a charge is refunded when the reservation ends. Constant costs are refunded only on expiry.
    pub(super) fn refund(self, cost: u64, is_variable: bool) -> u64 {
        match self.settled_after {
            0 => cost,
            _ if is_variable => cost - u64::from(self.actual),
            _ => 0,
        }
    }
}

/// A reservation that its client will settle.
pub(super) struct ClientSettlement {
    /// The node and incarnation that made the reservation. Only they settle it.
    pub(super) by: (usize, usize),
    pub(super) reservation: Reservation,
    pub(super) actual: Amounts,
}

/// A hold in a store.
pub(super) struct OpenHold {
    incarnation: usize,
    /// The charges to refund on expiry.
    charges: Vec<Charge>,
}

impl Simulation<'_> {
    /// Draws whether a request reserves its cost, and how it is settled.
    pub(super) fn draw_reservation(
        &mut self,
        now: SimTime,
        subject: usize,
        cost: u64,
    ) -> Option<ReservationPlan> {
        let share = self.scenario.loads[self.subjects.load_of(subject)].reserve;
        let is_late = now + RESERVATION_CUTOFF >= self.scenario.schedule.load_end;
        if share == 0.0 || !self.reserving.chance(share) || is_late {
            return None;
        }
        let after = self.reserving.exponential(SETTLED_AFTER).clamp(1.0, 1_500_000.0) as u32;
        let is_settled = !self.reserving.chance(NEVER_SETTLED);
        let actual = self.reserving.below(cost + 1) as u32;
        Some(ReservationPlan { settled_after: if is_settled { after } else { 0 }, actual })
    }

    /// Tracks a hold that the store will refund on expiry.
    pub(super) fn track_hold(
        &mut self,
        now: SimTime,
        incarnation: usize,
        HoldTerms { id, ttl, on_expiry }: HoldTerms,
        charges: Vec<Charge>,
    ) {
        if on_expiry == OnExpiry::Charge {
            return;
        }
        self.holds.insert(id, OpenHold { incarnation, charges });
        // The store refunds the hold in its first transaction after expiry, and its clock may run slightly fast.
        let expires = now + ttl.times(99).divided_by(100);
        self.queue.push(expires, SimEvent::HoldExpires { id });
    }

    /// Records the refund of an expired hold's remainder. The node that placed it reads the record later.
    pub(super) fn expire_hold(&mut self, now: SimTime, id: HoldId) {
        let Some(OpenHold { charges, .. }) = self.holds.remove(&id) else { return };
        let refunds: Vec<_> =
            charges.iter().map(|&refund| RefundedKey { refund, uncounted: refund.cost }).collect();
        self.record_hold_refunds(now, id, &refunds);
    }

    /// Records a hold's refunds. Refunding a lease does not undo any admission.
    fn record_hold_refunds(&mut self, now: SimTime, id: HoldId, refunds: &[RefundedKey]) {
        if self.clients.is_lease(id) {
            self.show_refunds(now, refunds);
        } else {
            self.record_refunds(now, refunds);
        }
    }

    /// Expires all of a region's holds after its store's clock steps forward.
    pub(super) fn expire_holds_of(&mut self, now: SimTime, region: usize) {
        let incarnations = &self.checkers.history.incarnations;
        let of_region =
            self.holds.iter().filter(|(_, hold)| incarnations[hold.incarnation].region == region);
        let expired: Vec<_> = of_region.map(|(id, _)| *id).collect();
        for id in expired {
            self.expire_hold(now, id);
        }
    }

    /// Schedules a reservation's settlement, if the plan has one.
    pub(super) fn settle_later(
        &mut self,
        now: SimTime,
        by: (usize, usize),
        subject: usize,
        plan: ReservationPlan,
        reservation: Reservation,
    ) {
        let ReservationPlan { settled_after, actual } = plan;
        if settled_after > 0 {
            let actual = self.settled_amounts(subject, &reservation, actual.into());
            let settlement = ClientSettlement { by, reservation, actual };
            let settlement = self.settlements.insert(settlement);
            let at = SimTime(now.0 + u64::from(settled_after));
            self.queue.push(at, SimEvent::Settle { settlement });
        }
    }

    /// The usage in each unit of a reservation whose request has used `amount`.
    pub(super) fn settled_amounts(
        &self,
        subject: usize,
        reservation: &Reservation,
        amount: u64,
    ) -> Amounts {
        let (cost, costs) = self.subjects.all[subject].costs.request(amount);
        reservation
            .usage_of(&self.scenario.policies, Some(cost), &costs, true)
            .expect("the scenario's units were validated")
    }

    /// Settles a reservation through the node that made it. If that has stopped, the reservation expires.
    pub(super) fn settle(&mut self, now: SimTime, settlement: usize) {
        let Some(settlement) = self.settlements.try_remove(settlement) else { return };
        let ClientSettlement { by: (node, incarnation), reservation, actual } = settlement;
        let Some(here) = self.nodes[node].serving(incarnation) else { return };
        let id = reservation.id;
        let mono = here.mono(now);
        let charged = reservation.charged.clone();
        let records: Vec<_> =
            charged.iter().map(|charged| (charged.key, charged.window_id)).collect();
        let policies = self.policies(now, node);
        let first = here.engine.settle(policies, mono, reservation, actual, true);
        let before = self.stored_refunds(now, node, &records);
        let response = self.run_update(now, node, first).and_then(Result::ok);
        let after = self.stored_refunds(now, node, &records);
        let is_written = response.as_ref().is_some_and(|response| !response.decision.degraded);
        self.trace_event(26, node as u64, u64::from(is_written));
        // A queued settlement may refund the unused part at any time.
        let may_be_refunded = response.is_some();
        let mut refunds = Vec::new();
        for (at, charged) in charged.iter().enumerate() {
            let key = self.subjects.key_index(&charged.key, self.nodes[node].region);
            let Some(key) = key.filter(|key| self.subjects.keys[*key].has_counts()) else {
                continue;
            };
            let cost = if may_be_refunded {
                charged.cost.saturating_sub(actual.get(charged.slot))
            } else {
                0
            };
            let refund = Charge { key, window_id: charged.window_id, cost };
            let uncounted = cost.saturating_sub(after[at].saturating_sub(before[at]));
            refunds.push(RefundedKey { refund, uncounted });
        }
        if is_written {
            self.holds.remove(&id);
        } else if let Some(hold) = self.holds.get_mut(&id) {
            // If the store has not settled it, the rest expires.
            for charge in &mut hold.charges {
                let refunded = refunds.iter().find(|one| one.refund.key == charge.key);
                charge.cost -= refunded.map_or(0, |refund| refund.uncounted.min(charge.cost));
            }
        }
        self.record_hold_refunds(now, id, &refunds);
        self.schedule_wake(now, node);
    }

    /// Runs a report or a settlement until it is written or queued.
    pub(super) fn run_update(
        &mut self,
        now: SimTime,
        node: usize,
        mut step: UpdateStep,
    ) -> Option<Result<Box<Settlement>, UpdateError>> {
        loop {
            let (command, pending_check) = match step {
                UpdateStep::Send(command, pending_check) => (command, pending_check),
                UpdateStep::Done(response) => return Some(response),
            };
            let result = self.run_command(now, node, &command);
            let incarnation = self.nodes[node].incarnation.as_ref()?;
            step = incarnation.engine.handle_update(incarnation.mono(now), pending_check, &result);
        }
    }
}
