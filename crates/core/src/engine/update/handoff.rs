//! Moves queued reports and settlements between nodes, for [handoff](crate::engine::handoff).

use alloc::{string::String, vec::Vec};

use bincode::{Decode, Encode};

use super::{UpdatePart, UpdateTicket, queue::UpdateQueue};
use crate::{
    check::{
        Reservation,
        plan::{CALL_LIMITS_MAX, PlannedLimit},
    },
    engine::{Engine, PendingUsage, sums::BATCH_KEPT},
    guard::{Guard, GuardFamily},
    ids::{Caller, Key, Secret},
    policy::{PolicySet, RequestLimit},
    store::{Amounts, COUNT_MAX, Idempotency, Progress},
    time::{Anchor, ClusterTime, MonoTime, StoreTime, WindowId},
};

/// An [`UpdateTicket`] in transit.
#[derive(Debug, Clone, Encode, Decode)]
pub(crate) struct PendingUpdate {
    idempotency: Idempotency,
    is_repeatable: bool,
    reservation_token: Option<String>,
    goal: Progress,
    known: Progress,
    ends: StoreTime,
    arrived: ClusterTime,
    limits: Vec<PendingLimit>,
    parts: Vec<PendingPart>,
}

/// Enough of a [`PlannedLimit`] to find it in another node's policies.
#[derive(Debug, Clone, Encode, Decode)]
struct PendingLimit {
    key: Key,
    quota: u64,
    request_limit: Option<RequestLimit>,
    /// As written by [`Anchor::pack`].
    anchor_and_window: u64,
    slot: usize,
    unwritten_units: u64,
}

/// The state of an [`UpdatePart`].
#[derive(Debug, Clone, Encode, Decode)]
struct PendingPart {
    /// Any of its callers, which identifies the shard.
    caller: Caller,
    stored: Option<Progress>,
    kept_without_hold: Option<Amounts>,
    is_unanswered: bool,
    is_written: bool,
}

impl PendingLimit {
    fn new(plan: &PlannedLimit, slot: usize, unwritten: PendingUsage) -> Self {
        let (policy, index) = plan.policy.without_credit(plan.index);
        Self {
            key: plan.key,
            quota: policy.limit(index).quantity,
            request_limit: policy.of_request.as_deref().cloned(),
            anchor_and_window: Anchor::pack(plan.anchor, unwritten.window_id.0),
            slot,
            unwritten_units: unwritten.units,
        }
    }

    fn resolve(&self, policies: &PolicySet) -> Option<PlannedLimit> {
        let requested = self.request_limit.as_ref().and_then(|limit| policies.resolve_again(limit));
        let (policy, index) = match &requested {
            Some(policy) if policy.limit(0).id == self.key.limit => (policy, 0),
            _ => policies.find(self.key.limit, self.quota)?,
        };

        let (anchor, window_id) = Anchor::unpack(self.anchor_and_window);
        let plan = PlannedLimit::new(policy, index, self.key.caller, false, 0);
        Some(PlannedLimit { anchor, window_id: WindowId(window_id), ..plan })
    }
}

impl PendingPart {
    fn new(part: &UpdatePart, is_written: bool) -> Option<Self> {
        let held = part.holds.first().map(|hold| hold.key);
        let key = held.or(part.check.planned.first().map(|plan| plan.key))?;
        let UpdatePart { stored, kept_without_hold, is_unanswered, .. } = *part;
        Some(Self { caller: key.caller, stored, kept_without_hold, is_unanswered, is_written })
    }
}

impl PendingUpdate {
    fn new(ticket: &UpdateTicket, secret: &Secret, arrived: ClusterTime) -> Self {
        let UpdateTicket { mut idempotency, is_repeatable, goal, known, ends, .. } = *ticket;
        // Two nodes may adopt it, and the store must still remember the first write when the second arrives.
        idempotency.ttl = idempotency.ttl.max(BATCH_KEPT);

        let mut limits = Vec::new();
        let mut parts = Vec::new();
        for (index, part) in ticket.parts.iter().enumerate() {
            let plans = part.check.planned.iter().zip(&part.slots).zip(ticket.unwritten_in(part));
            limits.extend(plans.map(|((plan, slot), usage)| PendingLimit::new(plan, *slot, usage)));
            parts.extend(PendingPart::new(part, index < ticket.written));
        }

        Self {
            idempotency,
            is_repeatable,
            reservation_token: ticket.reservation.as_ref().map(|open| open.to_token(secret)),
            goal,
            known,
            ends,
            arrived,
            limits,
            parts,
        }
    }

    pub(crate) fn usage(&self) -> Vec<PendingUsage> {
        let in_doubt =
            self.reservation_token.is_some() || self.parts.iter().any(|part| part.is_unanswered);
        let usage = |limit: &PendingLimit| PendingUsage {
            key: limit.key,
            window_id: WindowId(Anchor::unpack(limit.anchor_and_window).1),
            units: limit.unwritten_units,
            in_doubt,
        };
        self.limits.iter().map(usage).collect()
    }

    fn is_within_bounds(&self) -> bool {
        let stored = self.parts.iter().filter_map(|part| part.stored);
        let mut amounts = stored
            .chain([self.goal, self.known])
            .flat_map(|progress| [progress.used, progress.kept])
            .chain(self.parts.iter().filter_map(|part| part.kept_without_hold))
            .flat_map(|amounts| amounts.0);
        self.limits.len() <= CALL_LIMITS_MAX && amounts.all(|amount| amount <= COUNT_MAX)
    }
}

impl<G: GuardFamily> Engine<G> {
    pub(crate) fn take_updates(&self, secret: &Secret, now: MonoTime) -> Vec<PendingUpdate> {
        let cluster = self.node.cluster_time(now);
        let tickets = self.updates.with(UpdateQueue::take_all);
        tickets
            .map(|ticket| PendingUpdate::new(&ticket, secret, cluster - ticket.age(now)))
            .collect()
    }

    /// Queues another node's update. Returns the usage that this node cannot write.
    pub(crate) fn adopt_update(
        &self,
        policies: &PolicySet,
        secret: &Secret,
        now: MonoTime,
        pending: &PendingUpdate,
    ) -> Vec<PendingUsage> {
        let mut lost = pending.usage();
        let token = pending.reservation_token.as_deref();
        let reservation = token.and_then(|token| Reservation::from_token(token, secret));
        if reservation.is_some() != token.is_some() || !pending.is_within_bounds() {
            return lost;
        }

        let planned: Vec<_> =
            pending.limits.iter().filter_map(|limit| limit.resolve(policies)).collect();
        lost.retain(|usage| planned.iter().all(|plan| plan.key != usage.key));

        let mut ticket = self.update_ticket(now, pending.idempotency, planned, &[], reservation);
        ticket.is_repeatable = pending.is_repeatable;
        ticket.goal = pending.goal;
        ticket.queued = Some(pending.goal);
        ticket.known = pending.known;
        ticket.ends = pending.ends;
        ticket.age_on_arrival = self.node.cluster_time(now).since(pending.arrived);
        ticket.pin_windows();
        self.restore_parts(&mut ticket, pending);

        if ticket.written < ticket.parts.len() {
            self.updates.with(|updates| updates.put_first(ticket));
        }
        lost
    }

    fn restore_parts(&self, ticket: &mut UpdateTicket, pending: &PendingUpdate) {
        for (index, part) in ticket.parts.iter_mut().enumerate() {
            for (plan, slot) in part.check.planned.iter().zip(&mut part.slots) {
                let limit = pending.limits.iter().find(|limit| limit.key == plan.key);
                *slot = limit.map_or(0, |limit| limit.slot);
            }

            let is_same = |state: &&PendingPart| self.node.bucket_of(state.caller) == part.bucket;
            let Some(state) = pending.parts.iter().find(is_same) else { continue };
            part.stored = state.stored;
            part.kept_without_hold = state.kept_without_hold;
            part.is_unanswered = state.is_unanswered;
            if state.is_written && ticket.written == index {
                part.result.0 = state.stored.unwrap_or_default();
                ticket.written += 1;
            }
        }
    }
}
