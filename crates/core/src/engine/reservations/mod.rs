//! Reservations (leases): checks whose charge is held until it is settled or expires.
//!
//! The store refunds the unused part on settlement through any node, or in the first transaction after expiry. An idle
//! caller triggers no transaction, so the node that made a reservation refreshes its records when it expires.
//!
//! A store in a new epoch may have lost its holds. Their charges remain until the window ends, since the actual usage
//! is unknown. Concurrency slots are restored: each node resends the slots that it acquired and has not released.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    vec::Vec,
};

use self::slots::PendingSlotRestore;
use super::{DueCommand, StepTime, heal::Healing, node::NodeState, store_sync::StoreSync};
use crate::{
    check::{PendingCheck, Reservation, ReservationTerms, plan::PlannedLimit, units::units_of},
    guard::{Guard, GuardFamily},
    ids::{Key, StoreEpoch},
    memory,
    policy::{Algorithm, PolicySet},
    store::{HoldId, HoldTerms, OnExpiry},
    time::{Micros, MonoTime, StoreTime, WindowId},
};

pub(crate) mod slots;

/// The maximum number of reservations a node tracks. Anti-entropy expires the rest if their callers stay idle.
pub const MAX_RESERVATIONS: usize = 65_536;
/// The delay between a reservation's expiry and its refresh, to allow for clock skew.
pub(crate) const RECHECK_DELAY: Micros = Micros::from_millis(500);
/// How long a store remembers a settlement after the reservation's expiry.
pub(crate) const SETTLEMENT_RETENTION: Micros = Micros::from_secs(900);
/// Settlements of reservations with at most this TTL are retained only this long. Clients that use leases settle so
/// often that the records would otherwise fill the store.
pub(crate) const SHORT_TTL: Micros = Micros::from_secs(60);
/// The delay before another scan for slots that could not be restored.
const RETRY_AFTER: Micros = Micros::from_secs(1);
/// How often to look for expired reservations and lost slots.
const POLL_INTERVAL: Micros = Micros::from_millis(100);

/// Reservation metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ReserveStats {
    /// The number of tracked reservations.
    pub open: usize,
}

/// The reservations and concurrency slots that a node tracks.
#[derive(Debug, Default)]
pub(crate) struct OpenReservations {
    by_id: BTreeMap<HoldId, OpenReservation>,
    /// Reservations ordered by expiry.
    due: BTreeSet<(MonoTime, HoldId)>,
    /// The number of reservations that hold only concurrency slots.
    slots: usize,
    /// When the next call may be due.
    next_poll: MonoTime,
    /// The count of store epochs at the last scan for lost slots, and that scan's cursor.
    looked: u64,
    scan_cursor: Option<HoldId>,
    /// When the next scan may begin, if one is due.
    another: Option<MonoTime>,
}

#[derive(Debug)]
struct OpenReservation {
    reservation: Reservation,
    /// The store epoch in which each charge was made or, for a slot, last restored.
    epochs: Vec<Option<StoreEpoch>>,
    /// When the reservation expires, including known renewals.
    due: MonoTime,
    /// Whether it holds only concurrency slots, which expire on their own.
    slots_only: bool,
}

impl OpenReservation {
    /// Whether its expiry refunds counts.
    const fn is_refunded(&self) -> bool {
        !self.slots_only && !self.reservation.charge_on_expiry
    }
}

impl OpenReservations {
    fn add(&mut self, open: OpenReservation) {
        let others = self.by_id.len() - self.slots;
        let slots = self.slots;
        if open.slots_only {
            if slots >= MAX_RESERVATIONS {
                return;
            }
            self.slots += 1;
        } else if others >= MAX_RESERVATIONS {
            return;
        }
        self.due.insert((open.due, open.reservation.id));
        self.by_id.insert(open.reservation.id, open);
    }

    fn remove(&mut self, reservation: &Reservation) -> Option<OpenReservation> {
        let same = self.by_id.get(&reservation.id)?.reservation.ends == reservation.ends;
        let open = same.then(|| self.by_id.remove(&reservation.id)).flatten()?;
        self.due.remove(&(open.due, reservation.id));
        self.slots -= usize::from(open.slots_only);
        Some(open)
    }

    fn take_expired(&mut self, now: MonoTime) -> Vec<OpenReservation> {
        let mut expired = Vec::new();
        while let Some((due, id)) = self.due.first().copied().filter(|(due, _)| *due <= now) {
            self.due.pop_first();
            // Another reservation may have the id by now.
            let is_same = self.by_id.get(&id).is_some_and(|open| open.due == due);
            let open = if is_same { self.by_id.remove(&id) } else { None };
            self.slots -= usize::from(open.as_ref().is_some_and(|open| open.slots_only));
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
pub(crate) struct Reservations<G: GuardFamily> {
    node: Arc<NodeState<G>>,
    records: Arc<StoreSync<G>>,
    healing: Arc<Healing<G>>,
    pub(crate) open: G::GuardOf<OpenReservations>,
}

impl<G: GuardFamily> Reservations<G> {
    pub(crate) fn new(
        node: Arc<NodeState<G>>,
        records: Arc<StoreSync<G>>,
        healing: Arc<Healing<G>>,
    ) -> Self {
        Self { open: Guard::new(OpenReservations::default()), node, records, healing }
    }

    pub(crate) fn stats(&self) -> ReserveStats {
        self.open.with(|reserved| ReserveStats { open: reserved.by_id.len() })
    }

    /// The keys of the reservations that are refunded when they expire.
    pub(super) fn refunding_keys(&self) -> Vec<Key> {
        self.open.with(|reserved| {
            let refunding = reserved.by_id.values().filter(|open| open.is_refunded());
            refunding.flat_map(|open| &open.reservation.charged).map(|charge| charge.key).collect()
        })
    }

    /// Mirrors a reset by zeroing a key's charges up to and including `window`, so that its slots are not restored.
    pub(super) fn empty_through(&self, key: Key, window: WindowId) {
        self.open.with(|reserved| {
            let all = reserved.by_id.values_mut().flat_map(|open| &mut open.reservation.charged);
            for charge in all.filter(|charge| charge.key == key && charge.window_id <= window) {
                charge.cost = 0;
            }
        });
    }

    /// The terms of the hold on a planned limit's charge, if it is held.
    ///
    /// All concurrency slots of a plain check share `slot_id`, so that one token releases them. It is drawn on first use.
    pub(crate) fn hold_terms(
        &self,
        plan: &PlannedLimit,
        reserve: Option<ReservationTerms>,
        slot_id: &mut Option<HoldId>,
    ) -> Option<HoldTerms> {
        let limit = plan.limit();
        let reserve = reserve.filter(|_| !plan.policy.is_ban());
        let lease =
            (limit.algorithm == Algorithm::Concurrency).then(|| limit.window.nominal_length());
        // A slot is always released on expiry.
        let charges = lease.is_none() && reserve.is_some_and(|reserve| reserve.charge_on_expiry);
        let on_expiry = if charges { OnExpiry::Charge } else { OnExpiry::Refund };
        let (id, ttl) = match (reserve, lease) {
            (Some(reserve), Some(lease)) => (reserve.id, reserve.ttl.min(lease)),
            (Some(reserve), None) => (reserve.id, reserve.ttl),
            (None, Some(ttl)) if plan.cost > 0 => {
                (*slot_id.get_or_insert_with(|| self.node.hold_id()), ttl)
            }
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
        passes: impl Iterator<Item = bool>,
    ) -> Option<Reservation> {
        let holds = pending.planned.iter().filter_map(|plan| plan.hold);
        let longest_hold = holds.max_by_key(|hold| hold.ttl)?;
        let slots_only = ReservationTerms {
            id: longest_hold.id,
            ttl: longest_hold.ttl,
            charge_on_expiry: false,
        };
        let ReservationTerms { id, ttl, charge_on_expiry } = pending.reserve.unwrap_or(slots_only);

        let held = pending
            .planned
            .iter()
            .zip(passes)
            .filter(|(plan, passes)| *passes && plan.hold.is_some());
        let units = units_of(&pending.planned);
        let charged: Vec<_> = held.map(|(plan, _)| plan.charge(&units)).collect();
        let limits = pending.planned.iter().filter_map(|plan| plan.policy.of_request.as_deref());
        let made = (!charged.is_empty()).then(|| Reservation::new(id, at, ttl, charged))?;
        Some(Reservation { charge_on_expiry, limits: limits.cloned().collect(), units, ..made })
    }

    /// The store's current epoch for each charge of a reservation.
    fn epochs_of(&self, reservation: &Reservation) -> Vec<Option<StoreEpoch>> {
        let charged = reservation.charged.iter();
        charged
            .map(|charged| self.node.epoch_of(self.node.store_shard_of(charged.key.caller)))
            .collect()
    }

    /// Starts tracking a check's reservation.
    pub(crate) fn track(
        &self,
        now: MonoTime,
        step: StepTime,
        pending: &PendingCheck,
        reservation: &Reservation,
    ) {
        // The store may have begun a newer epoch since it responded.
        let first = pending.planned.first().map(|plan| self.node.store_shard_of(plan.key.caller));
        let epochs = reservation.charged.iter().map(|charged| {
            let store_shard = self.node.store_shard_of(charged.key.caller);
            if Some(store_shard) == first {
                Some(step.epoch)
            } else {
                self.node.epoch_of(store_shard)
            }
        });

        let mut held = pending.planned.iter().filter(|plan| plan.hold.is_some());
        let open = OpenReservation {
            reservation: reservation.clone(),
            epochs: epochs.collect(),
            due: now + reservation.ttl + RECHECK_DELAY,
            slots_only: held.all(|plan| plan.limit().algorithm == Algorithm::Concurrency),
        };
        self.open.with(|reserved| reserved.add(open));
    }

    /// Whether this node tracks the reservation, and it holds nothing but concurrency slots.
    pub(crate) fn tracks_slots(&self, reservation: &Reservation) -> bool {
        self.open.with(|reserved| {
            reserved.by_id.get(&reservation.id).is_some_and(|open| open.slots_only)
        })
    }

    /// Stops tracking a reservation after its final settlement.
    pub(crate) fn close(&self, reservation: &Reservation) {
        self.open.with(|reserved| reserved.remove(reservation));
    }

    /// Tracks a reservation until its new expiry, even if another node made it.
    pub(crate) fn renew(&self, now: MonoTime, reservation: &Reservation) {
        let due = now + reservation.renews_for() + RECHECK_DELAY;
        let known = self.open.with(|reserved| reserved.remove(reservation));
        let open = known.unwrap_or_else(|| OpenReservation {
            reservation: reservation.clone(),
            epochs: self.epochs_of(reservation),
            due,
            slots_only: false,
        });
        self.open.with(|reserved| reserved.add(OpenReservation { due, ..open }));
    }

    /// Refreshes the records of expired reservations, and returns the next slot restore command if one is due.
    pub(super) fn poll(
        &self,
        policies: &PolicySet,
        now: MonoTime,
    ) -> DueCommand<PendingSlotRestore> {
        let expired = self.open.with(|reserved| {
            (!reserved.by_id.is_empty() && reserved.next_poll <= now)
                .then(|| reserved.take_expired(now))
        })?;
        for open in expired.iter().filter(|open| open.is_refunded()) {
            for mut plan in PlannedLimit::of_reservation(policies, &open.reservation) {
                let charge = open.reservation.charged.iter().find(|charge| charge.key == plan.key);
                plan.window_id = charge.map_or(plan.window_id, |charge| charge.window_id);
                self.records.refresh_limit(now, &plan);
            }
        }

        let next = self.poll_slot_restore(policies, now);
        if next.is_none() {
            self.open.with(|reserved| reserved.next_poll = now + POLL_INTERVAL);
        }
        next
    }

    /// When the next call about reservations may be due; `None` while there are no reservations.
    pub(super) fn next_call(&self) -> Option<MonoTime> {
        self.open.with(|reserved| (!reserved.by_id.is_empty()).then_some(reserved.next_poll))
    }
}
