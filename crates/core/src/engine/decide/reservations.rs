//! Reservations (leases): checks whose charge is held until it is settled or expires.
//!
//! The store refunds the unused part on settlement through any node, or in the first transaction after expiry. An idle
//! caller triggers no transaction, so the node that made a reservation refreshes its records when it expires.
//!
//! A store in a new epoch may have lost its holds. Their charges remain until the window ends, since the actual usage
//! is unknown. Lost concurrency slots are free.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    vec::Vec,
};

use crate::{
    check::{
        CheckOptions, LimitCharge, PendingCheck, Reservation, ReservationTerms,
        plan::PlannedLimit,
        units::{slot_of, units_of},
    },
    engine::{NodeState, StoreSync, replicate::unseen_changes::RECHECK_DELAY},
    ids::Key,
    lock::{Lock, LockFamily},
    memory,
    policy::{Algorithm, PolicySet},
    store::{Amounts, HoldId, HoldTerms, OnExpiry},
    time::{Micros, MonoTime, StoreTime},
};

/// The maximum number of reservations a node tracks. Anti-entropy expires the rest if their callers stay idle.
pub const MAX_RESERVATIONS: usize = 65_536;
/// How long a store remembers a settlement after the reservation's expiry.
pub(crate) const SETTLEMENT_RETENTION: Micros = Micros::from_secs(900);
/// Settlements of reservations with at most this TTL are retained only this long. Clients that use leases settle so
/// often that the records would otherwise fill the store.
pub(crate) const SHORT_TTL: Micros = Micros::from_secs(60);
/// How often to look for expired reservations.
const POLL_INTERVAL: Micros = Micros::from_millis(100);

/// Reservation metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ReserveStats {
    /// The number of tracked reservations.
    pub open: usize,
}

/// The reservations that a node tracks.
#[derive(Debug, Default)]
pub(crate) struct OpenReservations {
    by_id: BTreeMap<HoldId, OpenReservation>,
    /// Reservations ordered by expiry.
    due: BTreeSet<(MonoTime, HoldId)>,
    /// When to look for expired reservations next.
    next_poll: MonoTime,
}

#[derive(Debug)]
struct OpenReservation {
    reservation: Reservation,
    /// When the reservation expires, including known renewals.
    due: MonoTime,
}

impl OpenReservations {
    fn add(&mut self, open: OpenReservation) {
        if self.by_id.len() >= MAX_RESERVATIONS {
            return;
        }
        self.due.insert((open.due, open.reservation.id));
        self.by_id.insert(open.reservation.id, open);
    }

    fn remove(&mut self, reservation: &Reservation) -> Option<OpenReservation> {
        let same = self.by_id.get(&reservation.id)?.reservation.ends == reservation.ends;
        let open = same.then(|| self.by_id.remove(&reservation.id)).flatten()?;
        self.due.remove(&(open.due, reservation.id));
        Some(open)
    }

    fn take_expired(&mut self, now: MonoTime) -> Vec<OpenReservation> {
        let mut expired = Vec::new();
        while let Some((due, id)) = self.due.first().copied().filter(|(due, _)| *due <= now) {
            self.due.pop_first();
            // Another reservation may have the id by now.
            let is_same = self.by_id.get(&id).is_some_and(|open| open.due == due);
            let open = if is_same { self.by_id.remove(&id) } else { None };
            expired.extend(open);
        }
        expired
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        let charged = self.by_id.values().map(|open| memory::of_vec(&open.reservation.charged));
        memory::of_tree(&self.by_id) + memory::of_set(&self.due) + charged.sum::<usize>()
    }
}

/// Tracks reservations until they are settled, or until they expire.
pub(crate) struct Reservations<L: LockFamily> {
    node: Arc<NodeState<L>>,
    store_sync: Arc<StoreSync<L>>,
    pub(crate) open: L::LockOf<OpenReservations>,
}

impl<L: LockFamily> Reservations<L> {
    pub(crate) fn new(node: Arc<NodeState<L>>, store_sync: Arc<StoreSync<L>>) -> Self {
        Self { open: Lock::new(OpenReservations::default()), node, store_sync }
    }

    pub(crate) fn stats(&self) -> ReserveStats {
        self.open.with(|reserved| ReserveStats { open: reserved.by_id.len() })
    }

    /// The keys of the reservations that are refunded when they expire.
    pub(crate) fn refunding_keys(&self) -> Vec<Key> {
        self.open.with(|reserved| {
            let refunding =
                reserved.by_id.values().filter(|open| !open.reservation.charge_on_expiry);
            refunding.flat_map(|open| &open.reservation.charged).map(|charge| charge.key).collect()
        })
    }

    /// The terms of the hold on a planned limit's charge, if it is held.
    ///
    /// All concurrency slots of a plain check share `slot_id`, so that one token releases them. It is drawn on first use.
    pub(crate) fn hold_terms(
        &self,
        plan: &PlannedLimit,
        options: &CheckOptions<'_>,
        slot_id: &mut Option<HoldId>,
    ) -> Option<HoldTerms> {
        let limit = plan.limit();
        let reserve = options.reserve.filter(|_| !plan.policy.is_ban());
        let lease =
            (limit.algorithm == Algorithm::Concurrency).then(|| limit.window.nominal_length());
        // A slot is always released on expiry.
        let charges = lease.is_none() && reserve.is_some_and(|reserve| reserve.charge_on_expiry);
        let on_expiry = if charges { OnExpiry::Charge } else { OnExpiry::Refund };
        let (id, ttl) = match (reserve, lease) {
            (Some(reserve), Some(lease)) => (reserve.id, reserve.ttl.min(lease)),
            (Some(reserve), None) => (reserve.id, reserve.ttl),
            (None, Some(ttl)) if plan.cost > 0 => (
                *slot_id.get_or_insert_with(|| self.node.hold_id()),
                ttl.min(options.slot_ttl.unwrap_or(ttl)),
            ),
            (None, _) => return None,
        };
        Some(HoldTerms { id, ttl, on_expiry })
    }

    /// The reservation that the store made for a pending check, if any. For a plain check, it covers only the
    /// concurrency slots.
    pub(crate) fn reservation_for(
        &self,
        pending: &PendingCheck,
        at: StoreTime,
        passes: impl Iterator<Item = bool> + Clone,
    ) -> Option<Reservation> {
        let holds = pending.planned.iter().filter_map(|plan| plan.hold);
        let longest_hold = holds.max_by_key(|hold| hold.ttl)?;
        let slots_only = ReservationTerms {
            id: longest_hold.id,
            ttl: longest_hold.ttl,
            charge_on_expiry: false,
        };
        let ReservationTerms { id, ttl, charge_on_expiry } = pending.reserve.unwrap_or(slots_only);

        // An unlimited caller is admitted even if the store refuses its hold. Its settlement must still be billed, so the
        // reservation has that limit, with nothing held.
        let held = pending
            .planned
            .iter()
            .zip(passes)
            .filter(|(plan, passes)| (*passes || plan.limit().billed) && plan.hold.is_some());
        let units = units_of(&pending.planned);
        let is_billed = held.clone().any(|(plan, _)| plan.limit().billed);
        let charge = |(plan, passes): (&PlannedLimit, bool)| LimitCharge {
            cost: if passes { plan.cost } else { 0 },
            ..plan.charge(&units)
        };
        let mut unheld: Option<Amounts> = None;
        for (plan, _) in held.clone().filter(|(_, passes)| !passes) {
            let estimate = &mut unheld.get_or_insert_default().0[slot_of(&units, plan.limit())];
            *estimate = plan.cost.max(*estimate);
        }
        let charged: Vec<_> = held.map(charge).collect();
        let limits = pending.planned.iter().filter_map(|plan| plan.policy.of_request());
        let made = (!charged.is_empty()).then(|| Reservation::new(id, at, ttl, charged))?;
        let billed_in = is_billed.then_some(self.node.local_region);
        Some(Reservation {
            charge_on_expiry,
            limits: limits.cloned().collect(),
            units,
            billed_in,
            unheld,
            ..made
        })
    }

    /// Starts tracking a check's reservation, unless it holds only concurrency slots, whose expiry changes no counts.
    pub(crate) fn track(&self, now: MonoTime, pending: &PendingCheck, reservation: &Reservation) {
        let mut held = pending.planned.iter().filter(|plan| plan.hold.is_some());
        if held.any(|plan| plan.limit().algorithm != Algorithm::Concurrency) {
            self.renew(now, reservation);
        }
    }

    /// Stops tracking a reservation after its final settlement.
    pub(crate) fn close(&self, reservation: &Reservation) {
        self.open.with(|reserved| reserved.remove(reservation));
    }

    /// Tracks a reservation until its new expiry, even if another node made it.
    pub(crate) fn renew(&self, now: MonoTime, reservation: &Reservation) {
        let due = now + reservation.ttl + RECHECK_DELAY;
        let open = OpenReservation { reservation: reservation.clone(), due };
        self.open.with(|reserved| {
            reserved.remove(reservation);
            reserved.add(open);
        });
    }

    /// Refreshes the records of expired reservations.
    pub(crate) fn refresh_expired(&self, policies: &PolicySet, now: MonoTime) {
        let expired = self.open.with(|reserved| {
            if reserved.by_id.is_empty() || now < reserved.next_poll {
                return Vec::new();
            }
            reserved.next_poll = now + POLL_INTERVAL;
            reserved.take_expired(now)
        });
        for open in expired.iter().filter(|open| !open.reservation.charge_on_expiry) {
            for mut plan in PlannedLimit::of_reservation(policies, &open.reservation) {
                let charge = open.reservation.charged.iter().find(|charge| charge.key == plan.key);
                plan.window_id = charge.map_or(plan.window_id, |charge| charge.window_id);
                self.store_sync.refresh_limit(now, &plan);
            }
        }
    }

    /// When the next call about reservations may be due; `None` while there are no reservations.
    pub(crate) fn next_call(&self) -> Option<MonoTime> {
        self.open.with(|reserved| (!reserved.by_id.is_empty()).then_some(reserved.next_poll))
    }
}
