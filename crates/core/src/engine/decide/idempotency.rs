//! Idempotency keys ensure that a repeated request is charged once. A node caches the decisions it makes without the
//! store, since they are recorded nowhere else.

use alloc::boxed::Box;
use core::mem;

use super::CheckPlan;
use crate::{
    check::{CheckOptions, CheckSubject, Decision, PendingCheck, Purpose, plan::PlannedLimit},
    ids::{Caller, CallerHasher, LimitId, RequestIdHasher, Secret},
    lock::{Lock, LockFamily},
    memory,
    node_tables::{FairTable, Standing},
    store::{Idempotency, IdempotencyRecord, RequestId, StoreCommand},
    time::{Micros, MonoTime, StoreTime},
};

/// The maximum number of cached fallback decisions. The limit with the most loses its oldest.
const MAX_LOCAL_DECISIONS: usize = 8_192;
/// The number of lock shards. Each lock is held while a request is decided.
const SHARDS: usize = 64;
/// The slots that each lookup searches for expired decisions.
const SWEEP_SLOTS: u32 = 4;

impl PendingCheck {
    /// Has the store remember this check's key only for `ttl`. Call this before sending its `command`.
    pub fn shorten_key(&mut self, command: &mut StoreCommand, ttl: Micros) {
        if let Some(idempotency) = &mut self.idempotency {
            self.full_key_ttl = mem::replace(&mut idempotency.ttl, ttl);
            command.idempotency = self.idempotency;
        }
    }

    /// The check's key with its full lifetime, for a decision that the store has not made.
    pub(crate) fn full_idempotency(&self) -> Option<Idempotency> {
        self.idempotency.map(|key| Idempotency { ttl: key.ttl.max(self.full_key_ttl), ..key })
    }
}

/// One shard of cached decisions, keyed by request ID.
#[derive(Debug, Default)]
pub(crate) struct DecisionTable {
    decided: FairTable<RequestId, LocalDecision>,
}

#[derive(Debug)]
struct LocalDecision {
    fingerprint: u64,
    decision: Decision,
    until: MonoTime,
}

impl DecisionTable {
    fn remember(&mut self, id: RequestId, limit: LimitId, decided: LocalDecision) {
        self.decided.remove(&id);
        if self.decided.len() >= MAX_LOCAL_DECISIONS / SHARDS {
            self.decided.evict(|_| 0);
        }
        self.decided.insert_unique(&id, limit, Standing::New, decided);
    }

    fn recall(&mut self, now: MonoTime, id: &RequestId) -> Option<&LocalDecision> {
        self.decided.sweep_slots(SWEEP_SLOTS, |_, decided| decided.until <= now);
        self.decided.get(id).filter(|decided| now < decided.until)
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.decided.memory_bytes(|decided| memory::of_vec(&decided.decision.limits))
    }
}

/// This node's fallback decisions for requests with an idempotency key.
pub(crate) struct LocalDecisions<L: LockFamily> {
    parts: Box<[L::LockOf<DecisionTable>]>,
}

impl<L: LockFamily> LocalDecisions<L> {
    pub(crate) fn new() -> Self {
        Self { parts: (0..SHARDS).map(|_| Lock::new(DecisionTable::default())).collect() }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.parts.iter().map(|part| part.with(|table| table.memory_bytes())).sum()
    }

    /// The shard for a request. IDs are keyed hashes, so they are uniformly distributed.
    fn part_of(&self, id: &RequestId) -> &L::LockOf<DecisionTable> {
        &self.parts[id.0[0] as usize % SHARDS]
    }

    /// Decides a check by calling `respond`, or replays the earlier decision for its idempotency key. Denials charge
    /// nothing and are not cached, so a retry may reach the store.
    pub(crate) fn decide_idempotently(
        &self,
        now: MonoTime,
        pending: &PendingCheck,
        respond: impl FnOnce() -> Option<Decision>,
    ) -> Option<Decision> {
        let idempotency = pending.full_idempotency().filter(|_| pending.purpose == Purpose::Charge);
        let Some(idempotency) = idempotency else { return respond() };
        // Holding the lock gives concurrent requests with the same key the same decision.
        self.part_of(&idempotency.id).with(|table| {
            let Idempotency { id, fingerprint, ttl, .. } = idempotency;
            if let Some(known) =
                table.recall(now, &id).filter(|known| known.fingerprint == fingerprint)
            {
                return Some(known.decision.clone());
            }
            let decision = respond()?;
            if decision.allowed {
                let response =
                    LocalDecision { fingerprint, decision: decision.clone(), until: now + ttl };
                let limit = pending.planned.first().map_or(LimitId::AD_HOC, |plan| plan.key.limit);
                table.remember(id, limit, response);
            }
            Some(decision)
        })
    }

    pub(crate) fn find(&self, now: MonoTime, idempotency: &Idempotency) -> Option<CheckPlan> {
        self.part_of(&idempotency.id).with(|table| {
            let known = table.recall(now, &idempotency.id)?;
            if known.fingerprint != idempotency.fingerprint {
                return Some(CheckPlan::IdempotencyMismatch);
            }
            Some(CheckPlan::Replayed(Box::new(known.decision.clone())))
        })
    }
}

/// Returns a stored response with the elapsed time subtracted from its wait and reset times.
pub(crate) fn aged_to(first: &IdempotencyRecord, now: StoreTime) -> IdempotencyRecord {
    let passed = now.since(first.at);
    let mut first = first.clone();
    for (_, reply) in &mut first.response.operations {
        if let Some(status) = &mut reply.status {
            status.wait = status.wait.saturating_sub(passed);
            status.reset = status.reset.saturating_sub(passed);
        }
    }
    first
}

/// Builds a check's idempotency parameters from the client's key and a fingerprint of the request, which a retry must
/// match. The unique `nonce` lets a node recognize its own command.
pub(crate) fn idempotency_of(
    name: &str,
    ttl: Micros,
    nonce: u64,
    secret: &Secret,
    subjects: &[CheckSubject<'_>],
    options: &CheckOptions<'_>,
    pending: &PendingCheck,
) -> Idempotency {
    let caller = pending.planned.first().map_or(Caller([0; 2]), PlannedLimit::caller);
    let mut hasher = CallerHasher::new(secret).part("what is asked for");
    for subject in subjects {
        let mut attributes = options.sent.unwrap_or(subject.attributes).to_vec();
        attributes.sort_unstable();
        hasher = hasher.numbers(&[subject.cost, attributes.len() as u64]);
        for (name, value) in attributes {
            hasher = hasher.part(name).part(value);
        }
    }
    let mut costs = options.costs.to_vec();
    costs.sort_unstable();
    for (unit, cost) in costs {
        hasher = hasher.part(unit).numbers(&[cost]);
    }
    let duration = pending.reserve.map_or(0, |reserve| reserve.ttl.0);
    let kind = match pending.reserve {
        Some(reserve) => 1 + u64::from(reserve.charge_on_expiry),
        None if pending.purpose == Purpose::Report => 3,
        None => 0,
    };
    let of = hasher.numbers(&[kind, duration]).finish();
    let id = RequestIdHasher::for_key(secret, name, caller);
    Idempotency { id, fingerprint: of.0[0] >> 11, nonce, ttl, denials: false }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_evicts_only_its_own_decisions() {
        let until = MonoTime(10);
        let mut table = DecisionTable::default();
        for n in 0..1_000 {
            let decided = LocalDecision { fingerprint: n, decision: Decision::unlimited(), until };
            table.remember(RequestId([n, 0]), LimitId(u64::from(n > 0)), decided);
        }

        assert!(table.recall(MonoTime(0), &RequestId([0, 0])).is_some());
        assert!(table.recall(MonoTime(0), &RequestId([1, 0])).is_none());
        assert!(table.recall(until, &RequestId([0, 0])).is_none());
    }
}
