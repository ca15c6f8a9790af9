//! Reservations (leases): checks whose charge is held until it is settled, or until it expires.
//!
//! A reservation is charged like a check, and counted by the session that admitted it. The unused part is refunded
//! twice: in the store, when any node settles the reservation or it expires, and in the slot of the session that
//! counted it, by that session. So each node tracks its reservations, and queries the store for the result after they
//! expire, since another node may have settled them.
//!
//! A store in a new epoch has lost its holds. Their charges stay until the window ends, since it is unknown what was
//! used. Places of concurrency limits are restored: each node sends the store those that it was granted and that were
//! not released through it.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};

use super::{Engine, SentCall, StoreResult, TaskState};
use crate::{
    check::{
        CheckTicket, LimitCharge, Reservation, ReservationTerms,
        plan::{PlannedLimit, WindowValidity},
    },
    guard::{Guard, GuardFamily},
    ids::StoreEpoch,
    memory,
    policy::{Algorithm, Limit, PolicySet},
    store::{
        Basis, COUNT_MAX, HoldId, HoldTerms, Idempotency, OnExpiry, Operation, StoreCommand,
        StoreReply, Work,
    },
    time::{Micros, MonoTime, StoreTime},
};

/// Most reservations that this node tracks. Others stay charged until their window ends, unless this node settles them
/// before they expire.
pub const RESERVATIONS_MAX: usize = 65_536;
/// Time from a reservation's expiry to the query for its result, since clocks differ.
const LOOK_AFTER: Micros = Micros::from_secs(1);
/// How long the query is retried if the store does not answer.
const LOOK_FOR: Micros = Micros::from_secs(300);
/// How long a store remembers a settlement after the reservation's expiry: longer than any node queries it.
const SETTLING_KEPT: Micros = Micros::from_secs(900);
/// The settlement of a reservation that lasts no longer than this is remembered only this long, where that is safe.
/// Clients with leases settle many, and their records would fill the store.
const BRIEF: Micros = Micros::from_secs(60);
/// Time between two tries.
pub(super) const RETRY_AFTER: Micros = Micros::from_secs(1);
/// Most calls about reservations under way at a time.
const CALLS_MAX: usize = 16;
/// How often expired reservations and lost places are looked for.
const LOOK_EVERY: Micros = Micros::from_millis(100);

/// The result of settling a reservation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Settlement {
    /// This many units stay charged. If it was settled before, this is the first result.
    Charged(u64),
    /// There is no such reservation any more: it has expired, or the store has lost it.
    Unknown,
    /// The store did not answer.
    NoReply,
}

/// The ticket of a settling command: give it back to [`Engine::handle_settled`], exactly once.
#[derive(Debug)]
#[must_use = "the refund of a settling command is counted only if the ticket is returned"]
pub struct SettleTicket {
    sent: SentCall,
    settlement: PendingSettlement,
}

/// A settlement that the store has not confirmed yet.
#[derive(Debug)]
pub(super) struct PendingSettlement {
    reservation: Reservation,
    keep: u64,
    /// Whether it only queries the result after expiry.
    looks: bool,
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
    /// When it was made, by the store's clock.
    pub(super) made: StoreTime,
    due: MonoTime,
    until: MonoTime,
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
        let same = self.by_id.get(&reservation.id)?.reservation == *reservation;
        let open = same.then(|| self.by_id.remove(&reservation.id)).flatten()?;
        self.due.remove(&(open.due, reservation.id));
        self.places -= usize::from(open.places_only);
        Some(open)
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
            (None, Some(lasts)) => (self.hold_id(), lasts),
            (None, None) => return None,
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
        let ReservationTerms { id, lasts, .. } = ticket.reserve?;
        let charged = ticket.planned.iter().zip(passes).filter(|(_, passes)| *passes);
        let charged = charged.map(|(plan, _)| plan.charge());
        let charged: Vec<_> = charged.collect();
        let ends = at + lasts;
        (!charged.is_empty()).then_some(Reservation { id, ends, charged })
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
        let open = |reservation: Reservation, lasts: Micros, places_only| {
            let first = ticket.planned.first().map(|plan| self.bucket_of(plan.key.caller));
            let due = now + lasts + LOOK_AFTER;
            // The store may have begun a newer epoch since it answered.
            let in_force = reservation.charged.iter().map(|charged| {
                let bucket = self.bucket_of(charged.key.caller);
                if Some(bucket) == first { Some(epoch) } else { self.epoch_of(bucket) }
            });
            let epochs = in_force.collect();
            let (made, until) = (at, due + LOOK_FOR);
            OpenReservation { reservation, epochs, made, due, until, places_only, unsettled }
        };
        if let Some((reservation, reserve)) = reservation.zip(ticket.reserve) {
            let of_places = |plan: &PlannedLimit| plan.limit().algorithm == Algorithm::Concurrency;
            let places_only = ticket.planned.iter().all(of_places);
            let open = open(reservation.clone(), reserve.lasts, places_only);
            self.reserved.with(|reserved| reserved.add(open));
            return;
        }
        let taken = ticket.planned.iter().zip(passes).filter(|(_, passes)| *passes);
        for (plan, _) in taken.filter(|_| ticket.reserve.is_none()) {
            let Some(HoldTerms { id, lasts, .. }) = plan.hold else { continue };
            let charged = plan.charge();
            let reservation = Reservation { id, ends: at + lasts, charged: [charged].into() };
            self.reserved.with(|reserved| reserved.add(open(reservation, lasts, true)));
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
        let (due, made) = (now, StoreTime(0));
        let reservation = Reservation { id, ends: StoreTime(0), charged };
        let until = now + lasts + LOOK_FOR;
        let open = OpenReservation {
            reservation,
            epochs,
            made,
            due,
            until,
            places_only: false,
            unsettled: IfUnsettled::SettleInFull,
        };
        self.reserved.with(|reserved| reserved.add(open));
    }

    /// Settles a reservation: `keep` units stay charged, at most what was reserved. Have the store execute the command,
    /// then call [`handle_settled`](Self::handle_settled). The command is idempotent and may be sent again.
    pub fn settle(
        &self,
        policies: &PolicySet,
        now: MonoTime,
        reservation: Reservation,
        keep: u64,
    ) -> (StoreCommand, SettleTicket) {
        let (command, settlement) = self.settle_command(policies, now, reservation, keep, false);
        let sent = self.sent_call(now, &command);
        (command, SettleTicket { sent, settlement })
    }

    fn settle_command(
        &self,
        policies: &PolicySet,
        now: MonoTime,
        reservation: Reservation,
        keep: u64,
        looks: bool,
    ) -> (StoreCommand, PendingSettlement) {
        let (clock, shows) =
            self.clock.with(|clock| (clock.store_offset(now), clock.store_time(now)));
        let limit_of = |charged: &LimitCharge| {
            let LimitCharge { key, quantity, .. } = charged;
            // The policies may have changed since.
            let same = policies.limit_with_quantity(key.limit, *quantity);
            same.or_else(|| policies.limit(key.limit)).map(|(_, limit)| limit)
        };
        let is_place = |charged: &LimitCharge| {
            limit_of(charged).is_some_and(|limit| limit.algorithm == Algorithm::Concurrency)
        };
        let of_places = reservation.charged.iter().all(is_place);
        let operation = |charged: &LimitCharge| {
            let basis = limit_of(charged).map_or(Basis::Count, |limit| {
                WindowValidity::of(limit.term(), charged.label, clock).basis(limit, 0)
            });
            let hold =
                HoldTerms { id: reservation.id, lasts: Micros::ZERO, on_expiry: OnExpiry::Refund };
            Operation {
                // A place may expire before the reservation does.
                enforce: of_places || !is_place(charged),
                ..Operation::new(charged.key, charged.label, basis, Work::Settle { hold, keep })
            }
        };
        let left = shows.map_or(Micros::ZERO, |shows| reservation.ends.since(shows));
        // A query that finds no record takes the reservation for expired. Under rights, it must not refund used units.
        let has_rights = reservation
            .charged
            .iter()
            .any(|charged| limit_of(charged).is_none_or(Limit::has_rights));
        let is_brief = self.reserved.with(|reserved| {
            reserved.by_id.get(&reservation.id).is_some_and(|open| {
                reservation.ends.since(open.made) <= BRIEF
                    && (open.unsettled == IfUnsettled::Charge || !has_rights)
            })
        });
        let once = Idempotency {
            id: reservation.settlement_id(),
            fingerprint: 0,
            nonce: keep,
            ttl: left + if is_brief { BRIEF } else { SETTLING_KEPT },
            refusals: false,
        };
        let operations = reservation.charged.iter().map(operation).collect();
        let command = StoreCommand { once: Some(once), ..StoreCommand::new(operations) };
        (command, PendingSettlement { reservation, keep, looks })
    }

    /// Handles the result of a settling command. Refunds of units that this session has counted also go into its slot.
    #[expect(clippy::needless_pass_by_value, reason = "a ticket is returned once")]
    pub fn handle_settled(
        &self,
        now: MonoTime,
        ticket: SettleTicket,
        result: &StoreResult,
    ) -> Settlement {
        if let Ok(reply) = result {
            self.note_reply(now, ticket.sent, reply.epoch(), Some(reply.now()));
        }
        self.handle_settlement(now, &ticket.settlement, result)
    }

    /// Handles the result of a settling command, whose epoch and clock reading are noted already.
    pub(super) fn handle_settlement(
        &self,
        now: MonoTime,
        ticket: &PendingSettlement,
        result: &StoreResult,
    ) -> Settlement {
        let settled = match result {
            Ok(StoreReply::Done { admitted: true, .. }) => Settlement::Charged(ticket.keep),
            Ok(StoreReply::Repeated { first, .. }) => Settlement::Charged(first.nonce),
            Ok(_) => Settlement::Unknown,
            Err(_) => return self.retry_settlement(now, ticket),
        };
        // A late client gets this answer. The query after expiry finds the actual result.
        if settled == Settlement::Unknown && !ticket.looks {
            return settled;
        }
        let open = self.reserved.with(|reserved| reserved.remove(&ticket.reservation));
        let Some(open) = open else { return settled };
        if open.unsettled == IfUnsettled::SettleInFull {
            return settled;
        }
        let kept = match settled {
            Settlement::Charged(kept) => Some(kept),
            Settlement::Unknown if open.unsettled == IfUnsettled::Charge => return settled,
            // It had expired, and the store has refunded it.
            Settlement::Unknown
                if ticket.looks && open.epochs == self.epochs_of(&open.reservation) =>
            {
                Some(0)
            }
            _ => None,
        };
        match kept {
            Some(kept) => self.refund_unkept(now, &ticket.reservation, kept),
            None => self.note_unsettled(&open.reservation),
        }
        settled
    }

    fn retry_settlement(&self, now: MonoTime, ticket: &PendingSettlement) -> Settlement {
        self.reserved.with(|reserved| {
            if !ticket.looks {
                return;
            }
            let Some(mut open) = reserved.remove(&ticket.reservation) else { return };
            open.due = now + RETRY_AFTER;
            if open.due < open.until {
                reserved.add(open);
            } else {
                reserved.unsettled = reserved.unsettled.saturating_add(open.reservation.cost());
            }
        });
        Settlement::NoReply
    }

    fn note_unsettled(&self, reservation: &Reservation) {
        self.reserved.with(|reserved| {
            reserved.unsettled = reserved.unsettled.saturating_add(reservation.cost());
        });
    }

    /// Refunds the unused part of a reservation in this session's slots.
    fn refund_unkept(&self, now: MonoTime, reservation: &Reservation, kept: u64) {
        for LimitCharge { key, label, cost, .. } in &reservation.charged {
            self.refund_slot(now, *key, *label, cost.saturating_sub(kept));
        }
        self.pace.note_change(now, self.settings.gossip);
    }

    /// The next command about reservations, if one is due: to restore lost places, or to query the result of an expired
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

    /// The next query for the result of an expired reservation, if one is due.
    pub(super) fn poll_settle(
        &self,
        policies: &PolicySet,
        now: MonoTime,
    ) -> Option<(StoreCommand, PendingSettlement)> {
        let (reservation, unsettled) = self.reserved.with(|reserved| {
            loop {
                let (due, id) = reserved.due.first().copied().filter(|(due, _)| *due <= now)?;
                reserved.due.pop_first();
                match reserved.by_id.get(&id) {
                    // Another reservation has the id by now.
                    Some(open) if open.due != due => continue,
                    Some(open) if !open.places_only => {
                        return Some((open.reservation.clone(), open.unsettled));
                    }
                    Some(_) => reserved.forget(id),
                    None => continue,
                };
            }
        })?;
        let keep = match unsettled {
            IfUnsettled::Refund => 0,
            IfUnsettled::Charge => reservation.cost(),
            IfUnsettled::SettleInFull => COUNT_MAX,
        };
        let (command, ticket) = self.settle_command(policies, now, reservation, keep, true);
        // No client has this reservation, so none settles it again. Its expiry, which the idempotency key needs, is
        // unknown.
        let once = command.once.filter(|_| unsettled != IfUnsettled::SettleInFull);
        Some((StoreCommand { once, ..command }, ticket))
    }
}
