//! Moves queued updates between processes, for [handoff](crate::engine::shutdown_handoff).

use alloc::{string::String, vec::Vec};
use core::hash::{Hash as _, Hasher as _};

use bincode::{Decode, Encode, config};
use siphasher::sip::SipHasher13;

use super::{PendingUpdate, RefundState, UpdatePart, queue::UpdateQueue};
use crate::{
    check::{MAX_CALL_LIMITS, Reservation, plan::PlannedLimit},
    engine::{Engine, PendingUsage, SavedWrites, WriteId, outage::write_back::retention_of},
    finality::Span,
    ids::{Caller, Key, Secret, StoreEpoch},
    lock::{Lock, LockFamily},
    policy::{Algorithm, PolicySet, RequestLimit},
    store::{Amounts, Idempotency, MAX_COUNT, Progress},
    time::{ClusterTime, MonoTime, StoreTime, WindowId},
};

/// The number of updates that a checkpoint copies under one lock.
const CHECKPOINT_CHUNK: usize = 256;

/// A [`PendingUpdate`] in transit.
#[derive(Debug, Clone, Encode, Decode)]
pub(crate) struct HandoffUpdate {
    idempotency: Idempotency,
    is_repeatable: bool,
    reservation_token: Option<String>,
    is_refund: bool,
    goal: Progress,
    known: Progress,
    ends: StoreTime,
    arrived: ClusterTime,
    /// The earliest time at which the store may have applied it: now, unless a command got no reply.
    in_doubt_since: ClusterTime,
    limits: Vec<HandoffLimit>,
    parts: Vec<HandoffPart>,
}

/// Enough of a [`PlannedLimit`] to find it in another node's policies.
#[derive(Debug, Clone, Encode, Decode)]
pub(super) struct HandoffLimit {
    pub(super) key: Key,
    quota: u64,
    request_limit: Option<RequestLimit>,
    window_id: WindowId,
    slot: usize,
    unwritten_units: u64,
    /// The units to refund, if the update is a refund.
    pub(super) cost: u64,
}

/// The state of an [`UpdatePart`].
#[derive(Debug, Clone, Encode, Decode)]
struct HandoffPart {
    /// Any of its callers, which identifies the shard.
    caller: Caller,
    stored: Option<Progress>,
    kept_without_hold: Option<Amounts>,
    is_unanswered: bool,
    is_refund_in_doubt: bool,
    is_written: bool,
}

impl HandoffLimit {
    pub(super) fn new(plan: &PlannedLimit, slot: usize, unwritten: PendingUsage) -> Self {
        let (policy, index) = plan.policy.without_credit(plan.index);
        Self {
            key: plan.key,
            quota: policy.limit(index).quota,
            request_limit: policy.of_request().cloned(),
            window_id: unwritten.window_id,
            slot,
            unwritten_units: unwritten.units,
            cost: plan.cost,
        }
    }

    pub(super) fn resolve(&self, policies: &PolicySet) -> Option<PlannedLimit> {
        let requested = self.request_limit.as_ref().and_then(|limit| policies.resolve_again(limit));
        let (policy, index) = match requested {
            Some(policy) if policy.limit(0).id == self.key.limit => (policy, 0),
            _ => policies.find(self.key.limit, self.quota, None)?,
        };

        let plan = PlannedLimit::new(&policy, index, self.key.caller, false, self.cost);
        Some(PlannedLimit { window_id: self.window_id, ..plan })
    }
}

impl HandoffPart {
    fn new(part: &UpdatePart, is_written: bool) -> Option<Self> {
        let held = part.holds.first().map(|hold| hold.key);
        let key = held.or(part.check.planned.first().map(|plan| plan.key))?;
        let UpdatePart { stored, kept_without_hold, is_unanswered, .. } = *part;
        let is_refund_in_doubt = part.refund.state != RefundState::Ready;
        Some(Self {
            caller: key.caller,
            stored,
            kept_without_hold,
            is_unanswered: is_unanswered || is_refund_in_doubt,
            is_refund_in_doubt,
            is_written,
        })
    }
}

/// A copied update, with the epoch of the late charge that it refunds, if any.
pub(crate) type UpdateCopy = (HandoffUpdate, Option<StoreEpoch>);

/// A hash of a request's updates, without the times that depend on when they were copied.
fn version_of(copies: &[UpdateCopy]) -> u64 {
    let mut hasher = SipHasher13::new();
    for (update, late_charge_in) in copies {
        let timeless = HandoffUpdate {
            arrived: ClusterTime(0),
            in_doubt_since: ClusterTime(0),
            ..update.clone()
        };
        let bytes =
            bincode::encode_to_vec(timeless, config::standard()).expect("a vector takes all bytes");
        (bytes, late_charge_in).hash(&mut hasher);
    }
    hasher.finish()
}

impl HandoffUpdate {
    /// Copies an update, and has the store remember it for as long as a copy may follow.
    fn copy(
        pending: &mut PendingUpdate,
        secret: &Secret,
        now: MonoTime,
        cluster: ClusterTime,
    ) -> UpdateCopy {
        let arrived = cluster - pending.age(now);
        let unanswered = pending.parts.iter().filter(|part| part.is_unanswered);
        let in_doubt_since = unanswered.map(|part| arrived + part.unanswered_at_age).min();
        // If an earlier attempt has succeeded, its key expires when that attempt said.
        if in_doubt_since.is_none() {
            let plans = pending.parts.iter().flat_map(|part| &part.check.planned);
            let retention = retention_of(plans.map(PlannedLimit::window));
            pending.idempotency.ttl = pending.idempotency.ttl.max(retention);
        }
        let PendingUpdate { idempotency, is_repeatable, goal, known, ends, .. } = *pending;

        let mut limits = Vec::new();
        let mut parts = Vec::new();
        for (index, part) in pending.parts.iter().enumerate() {
            let plans = part.check.planned.iter().zip(&part.slots).zip(pending.unwritten_in(part));
            limits.extend(plans.map(|((plan, slot), usage)| HandoffLimit::new(plan, *slot, usage)));
            parts.extend(HandoffPart::new(part, index < pending.written));
        }

        let copy = Self {
            idempotency,
            is_repeatable,
            reservation_token: pending.reservation.as_ref().map(|open| open.to_token(secret)),
            is_refund: pending.is_refund,
            goal,
            known,
            ends,
            arrived,
            in_doubt_since: in_doubt_since.unwrap_or(cluster),
            limits,
            parts,
        };
        (copy, pending.late_charge_in)
    }

    /// Moves its usage to the current windows, from those that have ended in `period`. A refund stays with its charge.
    pub(crate) fn carry_over(&mut self, policies: &PolicySet, period: Span, now: ClusterTime) {
        for limit in self.limits.iter_mut().filter(|_| !self.is_refund) {
            if let Some(window) = limit.resolve(policies).map(|plan| plan.window())
                && period.includes_end(window.end(limit.window_id))
            {
                limit.window_id = window.id_at(now);
            }
        }
    }

    pub(crate) fn usage(&self) -> Vec<PendingUsage> {
        let in_doubt =
            self.reservation_token.is_some() || self.parts.iter().any(|part| part.is_unanswered);
        let usage = |limit: &HandoffLimit| PendingUsage {
            key: limit.key,
            window_id: limit.window_id,
            units: limit.unwritten_units,
            in_doubt,
        };
        self.limits.iter().map(usage).collect()
    }

    /// The units that only this update would refund, summed over its limits.
    pub(crate) fn pending_refund(&self, policies: &PolicySet, secret: &Secret) -> u64 {
        if self.is_refund {
            return self.limits.iter().map(|limit| limit.cost).fold(0, u64::saturating_add);
        }
        let token = self.reservation_token.as_deref().filter(|_| self.goal.is_final);
        let reservation = token.and_then(|token| Reservation::from_token(token, secret));
        let Some(reservation) = reservation.filter(|open| open.charge_on_expiry) else { return 0 };

        let is_slot = |key: Key| {
            let limit = policies.limit(key.limit);
            limit.is_some_and(|(_, limit)| limit.algorithm == Algorithm::Concurrency)
        };
        let holds = reservation.charged.iter().filter(|hold| !is_slot(hold.key));
        holds
            .map(|hold| hold.cost.saturating_sub(self.goal.used.get(hold.slot)))
            .fold(0, u64::saturating_add)
    }

    fn is_within_bounds(&self) -> bool {
        let stored = self.parts.iter().filter_map(|part| part.stored);
        let mut amounts = stored
            .chain([self.goal, self.known])
            .flat_map(|progress| [progress.used, progress.kept])
            .chain(self.parts.iter().filter_map(|part| part.kept_without_hold))
            .flat_map(|amounts| amounts.0)
            .chain(self.limits.iter().map(|limit| limit.cost));
        self.limits.len() <= MAX_CALL_LIMITS && amounts.all(|amount| amount <= MAX_COUNT)
    }
}

impl<L: LockFamily> Engine<L> {
    pub(crate) fn take_updates(&self, secret: &Secret, now: MonoTime) -> Vec<UpdateCopy> {
        let cluster = self.node.cluster_time(now);
        let pending_updates = self.updates.with(UpdateQueue::take_all);
        pending_updates
            .map(|mut pending| HandoffUpdate::copy(&mut pending, secret, now, cluster))
            .collect()
    }

    /// Passes `save` each request's updates that clients were told are queued, if they differ from the saved ones.
    /// Returns the IDs of all those requests. Other updates wait for one chunk at most.
    pub(crate) fn checkpoint_updates<E>(
        &self,
        secret: &Secret,
        now: MonoTime,
        saved: &mut SavedWrites,
        mut save: impl FnMut(WriteId, Vec<UpdateCopy>) -> Result<(), E>,
    ) -> Result<Vec<WriteId>, E> {
        let cluster = self.node.cluster_time(now);
        let ids = Vec::from_iter(self.updates.with(|updates| updates.queued_ids()));
        for chunk in ids.chunks(CHECKPOINT_CHUNK) {
            let mut requests = Vec::new();
            self.updates.with(|updates| {
                for id in chunk {
                    let pending = updates.queued_mut(*id);
                    let copies = pending.map(|it| HandoffUpdate::copy(it, secret, now, cluster));
                    requests.push((WriteId::Updates(*id), Vec::from_iter(copies)));
                }
            });

            for (id, copies) in requests {
                if saved.update(id, version_of(&copies)) {
                    save(id, copies)?;
                }
            }
        }
        Ok(ids.into_iter().map(WriteId::Updates).collect())
    }

    /// Queues another node's update. Returns the usage that this node cannot write.
    pub(crate) fn adopt_update(
        &self,
        policies: &PolicySet,
        secret: &Secret,
        now: MonoTime,
        handoff: &HandoffUpdate,
        late_charge_in: Option<StoreEpoch>,
    ) -> Vec<PendingUsage> {
        let mut lost = handoff.usage();
        let token = handoff.reservation_token.as_deref();
        let reservation = token.and_then(|token| Reservation::from_token(token, secret));
        if reservation.is_some() != token.is_some() || !handoff.is_within_bounds() {
            return lost;
        }

        let planned: Vec<_> =
            handoff.limits.iter().filter_map(|limit| limit.resolve(policies)).collect();
        lost.retain(|usage| planned.iter().all(|plan| plan.key != usage.key));

        let mut pending = self.pending_update(now, handoff.idempotency, planned, &[], reservation);
        pending.is_repeatable = handoff.is_repeatable;
        pending.is_refund = handoff.is_refund;
        pending.goal = handoff.goal;
        pending.queued = Some(handoff.goal);
        pending.known = handoff.known;
        pending.ends = handoff.ends;
        pending.age_on_arrival = self.node.cluster_time(now).since(handoff.arrived);
        pending.pin_windows();
        self.restore_parts(&mut pending, handoff);
        if let Some(epoch) = late_charge_in {
            // This node may not know the store's epoch yet, so the first command only reads.
            pending.late_charge_in = Some(epoch);
            pending
                .parts
                .iter_mut()
                .for_each(|part| part.refund.state = RefundState::InDoubt(epoch));
        }

        if pending.written < pending.parts.len() {
            self.updates.with(|updates| updates.put_first(pending));
        }
        lost
    }

    fn restore_parts(&self, pending: &mut PendingUpdate, handoff: &HandoffUpdate) {
        for (index, part) in pending.parts.iter_mut().enumerate() {
            for (plan, slot) in part.check.planned.iter().zip(&mut part.slots) {
                let limit = handoff.limits.iter().find(|limit| limit.key == plan.key);
                *slot = limit.map_or(0, |limit| limit.slot);
            }

            let is_same =
                |state: &&HandoffPart| self.node.store_shard_of(state.caller) == part.store_shard;
            let Some(state) = handoff.parts.iter().find(is_same) else { continue };
            part.stored = state.stored;
            part.kept_without_hold = state.kept_without_hold;
            // Its process, or another one with a copy, may have written it since.
            part.is_unanswered = !state.is_written;
            part.unanswered_at_age = handoff.in_doubt_since.since(handoff.arrived);
            if state.is_refund_in_doubt {
                // The epoch of that attempt is not handed off.
                part.refund.state = RefundState::InDoubt(StoreEpoch(0));
            }
            if state.is_written && pending.written == index {
                part.result.0 = state.stored.unwrap_or_default();
                pending.written += 1;
            }
        }
    }
}
