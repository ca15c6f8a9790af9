//! Reservations (leases): checks whose charge is held until it is settled, or until it expires.
//!
//! A reservation is charged like a check, and counted by the session that admitted it. The unused part is refunded
//! twice: in the store, when any node settles the reservation or it expires, and in the slot of the session that
//! counted it, by that session. So each node tracks its reservations, and queries the store for their results, since
//! another node may have settled or renewed them.
//!
//! A store in a new epoch has lost its holds. Their charges stay until the window ends, since it is unknown what was
//! used. Places of concurrency limits are restored: each node sends the store those that it was granted and that were
//! not released through it.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};

use super::{Engine, StoreResult, TaskState};
use crate::{
    check::{CheckTicket, LimitCharge, Reservation, ReservationTerms, plan::PlannedLimit},
    guard::{Guard, GuardFamily},
    ids::{Key, StoreEpoch},
    memory,
    policy::{Algorithm, PolicySet},
    store::{
        COUNT_MAX, HoldId, HoldTerms, OnExpiry, Operation, Progress, StoreCommand, StoreReply, Work,
    },
    time::{Micros, MonoTime, StoreTime, WindowId},
};

/// Most reservations that this node tracks. Others stay charged until their window ends, unless this node settles them
/// before they expire.
pub const RESERVATIONS_MAX: usize = 65_536;
/// Time from a reservation's expiry to the query for its result, since clocks differ.
const LOOK_AFTER: Micros = Micros::from_secs(1);
/// If the region has other nodes, an open reservation is queried after half of its age, and this time at least.
const QUERY_MIN: Micros = Micros::from_secs(2);
/// How long the query is retried if the store does not answer.
const LOOK_FOR: Micros = Micros::from_secs(300);
/// How long a store remembers a settlement after the reservation's expiry: longer than any node queries it.
pub(in crate::engine) const SETTLING_KEPT: Micros = Micros::from_secs(900);
/// The settlement of a reservation that lasts no longer than this is remembered only this long, where that is safe.
/// Clients with leases settle many, and their records would fill the store.
pub(in crate::engine) const BRIEF: Micros = Micros::from_secs(60);
/// Time between two tries.
pub(super) const RETRY_AFTER: Micros = Micros::from_secs(1);
/// Most calls about reservations under way at a time.
const CALLS_MAX: usize = 16;
/// How often expired reservations and lost places are looked for.
const LOOK_EVERY: Micros = Micros::from_millis(100);

/// A query for the result of a reservation that this node has made.
#[derive(Debug)]
pub(super) struct ReservationQuery {
    reservation: Reservation,
    /// Whether its time is over, unless it was renewed.
    is_over: bool,
}

/// Metrics of reservations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ReserveStats {
    /// Reservations that are tracked now.
    pub open: usize,
    /// Units of cost without a known result: there was no room to track them, or the store did not answer or has lost
    /// them.
    pub unsettled: u64,
}

/// Reservations (leases) and places of concurrency limits that a node tracks.
#[derive(Debug, Default)]
pub(in crate::engine) struct OpenReservations {
    pub(super) by_id: BTreeMap<HoldId, OpenReservation>,
    /// When the query for each one's result is due.
    due: BTreeSet<(MonoTime, HoldId)>,
    /// How many of them have only places of concurrency limits.
    places: usize,
    /// Calls under way.
    calls: usize,
    /// When the next call may be due.
    next_look: MonoTime,
    unsettled: u64,
    /// The number of new store epochs at the last scan for places to restore, and the position of that scan.
    pub(super) looked: u64,
    pub(super) looking_at: Option<HoldId>,
    /// When the next scan may begin, if one is due.
    pub(super) another: Option<MonoTime>,
}

#[derive(Debug)]
pub(super) struct OpenReservation {
    pub(super) reservation: Reservation,
    /// The store's epoch for each charge when it was made. For a place, the epoch that it was last restored in.
    pub(super) epochs: Vec<Option<StoreEpoch>>,
    /// When the next query is due.
    due: MonoTime,
    /// When its time is over for certain, as far as renewals are known.
    over: MonoTime,
    unsettled: IfUnsettled,
    /// Whether it has only places of concurrency limits, which expire by themselves.
    places_only: bool,
}

/// What becomes of a reservation that its client does not settle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum IfUnsettled {
    /// The store refunds all of it, and so does this session.
    Refund,
    /// All of it stays charged.
    Charge,
    /// This node settles it in full. It was admitted without the store, which may hold it all the same.
    SettleInFull,
}

impl OpenReservations {
    fn add(&mut self, open: OpenReservation) {
        let (others, places) = (self.by_id.len() - self.places, self.places);
        if open.places_only {
            if places >= RESERVATIONS_MAX {
                return;
            }
            self.places += 1;
        } else if others >= RESERVATIONS_MAX {
            self.unsettled = self.unsettled.saturating_add(open.reservation.cost());
            return;
        }
        self.due.insert((open.due, open.reservation.id));
        self.by_id.insert(open.reservation.id, open);
    }

    fn remove(&mut self, reservation: &Reservation) -> Option<OpenReservation> {
        let same = self.by_id.get(&reservation.id)?.reservation.ends == reservation.ends;
        let open = same.then(|| self.by_id.remove(&reservation.id)).flatten()?;
        self.due.remove(&(open.due, reservation.id));
        self.places -= usize::from(open.places_only);
        Some(open)
    }

    /// Empties the charges of a key in a window and in earlier ones, as a reset has done in the store. So their end
    /// refunds no later use, and no place is restored.
    pub(super) fn empty_through(&mut self, key: Key, window: WindowId) {
        let charges = self.by_id.values_mut().flat_map(|open| &mut open.reservation.charged);
        for charge in charges.filter(|charge| charge.key == key && charge.label <= window) {
            charge.cost = 0;
        }
    }

    fn forget(&mut self, id: HoldId) {
        if let Some(open) = self.by_id.remove(&id) {
            self.places -= usize::from(open.places_only);
        }
    }

    pub(in crate::engine) fn memory_bytes(&self) -> usize {
        let charged = self.by_id.values().map(|open| memory::of_vec(&open.reservation.charged));
        memory::of_tree(&self.by_id) + memory::of_set(&self.due) + charged.sum::<usize>()
    }
}

impl<G: GuardFamily> Engine<G> {
    /// Metrics of reservations.
    pub(in crate::engine) fn reserve_stats(&self) -> ReserveStats {
        self.reserved.with(|reserved| ReserveStats {
            open: reserved.by_id.len(),
            unsettled: reserved.unsettled,
        })
    }

    /// The terms of the hold on a planned limit's charge, if it is held.
    pub(in crate::engine) fn hold_terms(
        &self,
        plan: &PlannedLimit,
        reserve: Option<ReservationTerms>,
    ) -> Option<HoldTerms> {
        let limit = plan.limit();
        let lease =
            (limit.algorithm == Algorithm::Concurrency).then(|| limit.window.usual_length());
        // A place is always released when its time is over.
        let charges = lease.is_none() && reserve.is_some_and(|reserve| reserve.charge_on_expiry);
        let on_expiry = if charges { OnExpiry::Charge } else { OnExpiry::Refund };
        let (id, lasts) = match (reserve, lease) {
            (Some(reserve), Some(lease)) => (reserve.id, reserve.lasts.min(lease)),
            (Some(reserve), None) => (reserve.id, reserve.lasts),
            (None, Some(lasts)) if plan.cost > 0 => (self.hold_id(), lasts),
            (None, _) => return None,
        };
        Some(HoldTerms { id, lasts, on_expiry })
    }

    /// A new unique id for a hold.
    pub fn hold_id(&self) -> HoldId {
        HoldId((self.next_random() >> 11).max(1))
    }

    /// The reservation that the store has made for a ticket, if any.
    pub(in crate::engine) fn reservation(
        &self,
        ticket: &CheckTicket,
        at: StoreTime,
        passes: impl Iterator<Item = bool>,
    ) -> Option<Reservation> {
        let ReservationTerms { id, lasts, charge_on_expiry } = ticket.reserve?;
        let charged = ticket.planned.iter().zip(passes).filter(|(_, passes)| *passes);
        let charged = charged.map(|(plan, _)| plan.charge());
        let charged: Vec<_> = charged.collect();
        let limits = ticket
            .planned
            .iter()
            .filter_map(|plan| plan.policy.of_request.as_deref().cloned())
            .collect();
        (!charged.is_empty()).then(|| Reservation {
            charge_on_expiry,
            limits,
            ..Reservation::new(id, at, lasts, charged)
        })
    }

    /// The store's current epoch for each charge of a reservation.
    pub(super) fn epochs_of(&self, reservation: &Reservation) -> Vec<Option<StoreEpoch>> {
        let charged = reservation.charged.iter();
        charged.map(|charged| self.epoch_of(self.bucket_of(charged.key.caller))).collect()
    }

    /// Tracks a check's reservation, or its places of concurrency limits, from now on.
    pub(in crate::engine) fn track_reservation(
        &self,
        now: MonoTime,
        (at, epoch): (StoreTime, StoreEpoch),
        ticket: &CheckTicket,
        reservation: Option<&Reservation>,
        passes: impl Iterator<Item = bool>,
    ) {
        if ticket.planned.iter().all(|plan| plan.hold.is_none()) {
            return;
        }
        let charges = ticket.reserve.is_some_and(|reserve| reserve.charge_on_expiry);
        let unsettled = if charges { IfUnsettled::Charge } else { IfUnsettled::Refund };
        let open = |reservation: Reservation, places_only: bool| {
            let first = ticket.planned.first().map(|plan| self.bucket_of(plan.key.caller));
            let over = now + reservation.lasts + LOOK_AFTER;
            let due = if places_only { over } else { self.next_query(now, Micros::ZERO, over) };
            // The store may have begun a newer epoch since it answered.
            let in_force = reservation.charged.iter().map(|charged| {
                let bucket = self.bucket_of(charged.key.caller);
                if Some(bucket) == first { Some(epoch) } else { self.epoch_of(bucket) }
            });
            let epochs = in_force.collect();
            OpenReservation { reservation, epochs, due, over, places_only, unsettled }
        };
        if let Some(reservation) = reservation {
            let of_places = |plan: &PlannedLimit| plan.limit().algorithm == Algorithm::Concurrency;
            let places_only = ticket.planned.iter().all(of_places);
            let open = open(reservation.clone(), places_only);
            self.reserved.with(|reserved| reserved.add(open));
            return;
        }
        let taken = ticket.planned.iter().zip(passes).filter(|(_, passes)| *passes);
        for (plan, _) in taken.filter(|_| ticket.reserve.is_none()) {
            let Some(HoldTerms { id, lasts, .. }) = plan.hold else { continue };
            let charged = plan.charge();
            let reservation = Reservation::new(id, at, lasts, [charged].into());
            self.reserved.with(|reserved| reserved.add(open(reservation, true)));
        }
    }

    /// Tracks a reservation that was admitted without the store, which may have made it all the same. No client can
    /// settle it, and it is not refunded.
    pub(in crate::engine) fn track_unanswered(&self, now: MonoTime, ticket: &CheckTicket) {
        let Some(ReservationTerms { id, lasts, .. }) = ticket.reserve else { return };
        let charged =
            ticket.planned.iter().filter(|plan| plan.limit().algorithm != Algorithm::Concurrency);
        let charged: Vec<_> = charged.map(PlannedLimit::charge).collect();
        if charged.is_empty() {
            return;
        }
        let epochs = charged.iter().map(|_| None).collect();
        let open = OpenReservation {
            reservation: Reservation::new(id, StoreTime(0), Micros::ZERO, charged),
            epochs,
            due: now,
            over: now + lasts,
            places_only: false,
            unsettled: IfUnsettled::SettleInFull,
        };
        self.reserved.with(|reserved| reserved.add(open));
    }

    /// When a reservation of some age is queried next. Until then, other regions do not learn of a sibling's refund.
    fn next_query(&self, now: MonoTime, age: Micros, over: MonoTime) -> MonoTime {
        let has_siblings = self.views.with(|views| views.live_nodes > 1);
        if has_siblings { over.min(now + age.divided_by(2).max(QUERY_MIN)) } else { over }
    }

    /// How long the store must remember a final settlement within the reserved amount, after the reservation's end.
    pub(in crate::engine) fn settlement_kept(
        &self,
        reservation: &Reservation,
        limits: &[PlannedLimit],
    ) -> Micros {
        // A query that finds no record takes the reservation for expired. Under rights, it must not refund used units.
        let has_rights =
            limits.len() < reservation.charged.len() || limits.iter().any(PlannedLimit::has_rights);
        let is_own = self.reserved.with(|reserved| reserved.by_id.contains_key(&reservation.id));
        let is_brief =
            is_own && reservation.lasts <= BRIEF && (reservation.charge_on_expiry || !has_rights);
        if is_brief { BRIEF } else { SETTLING_KEPT }
    }

    /// Ends the tracking of a reservation that is settled for good, if this session has made it.
    pub(in crate::engine) fn close_reservation(
        &self,
        now: MonoTime,
        reservation: &Reservation,
        progress: Progress,
    ) {
        let Some(open) = self.reserved.with(|reserved| reserved.remove(reservation)) else {
            return;
        };
        self.refund_unkept(now, &open.reservation, progress.kept);
    }

    /// Handles the result of a query, whose epoch and clock reading are noted already.
    pub(super) fn handle_query(
        &self,
        now: MonoTime,
        query: &ReservationQuery,
        result: &StoreResult,
    ) {
        let stored = match result {
            Ok(StoreReply::Repeated { first, .. }) => Some((first.settlement(), first.at)),
            _ => None,
        };
        if let Some((progress, _)) = stored.filter(|(progress, _)| progress.is_final) {
            return self.close_reservation(now, &query.reservation, progress);
        }
        let Some(mut open) = self.reserved.with(|reserved| reserved.remove(&query.reservation))
        else {
            return;
        };
        match result {
            Ok(reply) => {
                let lasts = open.reservation.lasts;
                let left = stored
                    .map_or(Micros::ZERO, |(_, renewed)| (renewed + lasts).since(reply.now()));
                if left > Micros::ZERO {
                    open.over = now + left.min(lasts) + LOOK_AFTER;
                } else if query.is_over {
                    return self.handle_expired(
                        now,
                        &open,
                        stored.map_or(0, |(progress, _)| progress.kept),
                    );
                }
                open.due =
                    self.next_query(now, reply.now().since(open.reservation.made()), open.over);
            }
            Err(_) if now + RETRY_AFTER < open.over + LOOK_FOR => open.due = now + RETRY_AFTER,
            Err(_) => return self.note_unsettled(&open.reservation),
        }
        self.reserved.with(|reserved| reserved.add(open));
    }

    /// Counts the end of a reservation of which only `kept` units were settled in time.
    fn handle_expired(&self, now: MonoTime, open: &OpenReservation, kept: u64) {
        match open.unsettled {
            IfUnsettled::Refund if open.epochs == self.epochs_of(&open.reservation) => {
                self.refund_unkept(now, &open.reservation, kept);
            }
            IfUnsettled::Refund => self.note_unsettled(&open.reservation),
            IfUnsettled::Charge | IfUnsettled::SettleInFull => {}
        }
    }

    fn note_unsettled(&self, reservation: &Reservation) {
        self.reserved.with(|reserved| {
            reserved.unsettled = reserved.unsettled.saturating_add(reservation.cost());
        });
    }

    /// Refunds the unused part of a reservation in this session's slots.
    fn refund_unkept(&self, now: MonoTime, reservation: &Reservation, kept: u64) {
        let store_time = self.clock.with(|clock| clock.store_time(now));
        let age = store_time.map_or(Micros::ZERO, |time| time.since(reservation.made()));
        for LimitCharge { key, label, cost, .. } in &reservation.charged {
            self.refund_slot(now, *key, *label, cost.saturating_sub(kept), age);
        }
        self.pace.note_change(now, self.settings.gossip);
    }

    /// The next command about reservations, if one is due: to restore lost places, or to query the result of a
    /// reservation.
    pub(super) fn poll_reservations(
        &self,
        policies: &PolicySet,
        now: MonoTime,
    ) -> Option<(StoreCommand, TaskState)> {
        let calls = self.reserved.with(|reserved| {
            let is_due = !reserved.by_id.is_empty() && reserved.next_look <= now;
            is_due.then_some(reserved.calls).filter(|calls| *calls < CALLS_MAX)
        })?;
        // One after the other: checks need the store most when it has just lost its memory.
        let places = if calls == 0 { self.poll_places(policies, now) } else { None };
        let next = if let Some((command, ticket)) = places {
            Some((command, TaskState::Places(ticket)))
        } else {
            let settlement = self.poll_settle(policies, now);
            settlement.map(|(command, ticket)| (command, TaskState::Settle(ticket)))
        };
        self.reserved.with(|reserved| match next {
            Some(_) => reserved.calls += 1,
            None => reserved.next_look = now + LOOK_EVERY,
        });
        next
    }

    /// Makes room for another call about reservations.
    pub(super) fn end_reservation_call(&self, now: MonoTime) {
        self.reserved.with(|reserved| {
            reserved.calls = reserved.calls.saturating_sub(1);
            reserved.next_look = now;
        });
    }

    /// When the next call about reservations may be due; `None` while there are no reservations.
    pub(super) fn next_reservation_call(&self, now: MonoTime) -> Option<MonoTime> {
        self.reserved.with(|reserved| {
            let next =
                if reserved.calls < CALLS_MAX { reserved.next_look } else { now + LOOK_EVERY };
            (!reserved.by_id.is_empty()).then_some(next)
        })
    }

    /// The next query for the result of a reservation, if one is due.
    pub(super) fn poll_settle(
        &self,
        policies: &PolicySet,
        now: MonoTime,
    ) -> Option<(StoreCommand, ReservationQuery)> {
        let (reservation, unsettled, is_over) = self.reserved.with(|reserved| {
            loop {
                let (due, id) = reserved.due.first().copied().filter(|(due, _)| *due <= now)?;
                reserved.due.pop_first();
                match reserved.by_id.get(&id) {
                    // Another reservation has the id by now.
                    Some(open) if open.due != due => continue,
                    Some(open) if !open.places_only => {
                        let is_over =
                            open.over <= now || open.unsettled == IfUnsettled::SettleInFull;
                        return Some((open.reservation.clone(), open.unsettled, is_over));
                    }
                    Some(_) => reserved.forget(id),
                    None => continue,
                };
            }
        })?;
        let keep = if unsettled == IfUnsettled::Refund { 0 } else { COUNT_MAX };
        // No reservation rolls back. So before its time is over, the command only reads the progress.
        let on_expiry = if is_over { OnExpiry::Refund } else { OnExpiry::Rollback };
        let work = Work::Settle {
            hold: HoldTerms { id: reservation.id, lasts: Micros::ZERO, on_expiry },
            keep,
        };
        let limits = PlannedLimit::of_reservation(policies, &reservation);
        let operation = |charge: &LimitCharge| {
            let plan = limits.iter().find(|plan| plan.key == charge.key);
            Operation { enforce: false, ..self.hold_operation(now, charge, plan, work) }
        };
        let command = StoreCommand {
            once: Some(reservation.idempotency(Micros::ZERO)),
            ..StoreCommand::new(reservation.charged.iter().map(operation).collect())
        };
        Some((command, ReservationQuery { reservation, is_over }))
    }
}
