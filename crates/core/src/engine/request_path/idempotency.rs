//! Idempotency keys: a repeated request is charged once. A node remembers the answers that it gave without its store,
//! since no other node has them.

use alloc::{
    boxed::Box,
    collections::{BTreeMap, BTreeSet},
};

use crate::{
    check::{CheckSubject, Decision, PendingCheck, Purpose},
    guard::{Guard, GuardFamily},
    ids::{Caller, CallerHasher, RequestIdHasher, Secret},
    memory,
    policy::Costs,
    store::{Idempotency, IdempotencyRecord, RequestId},
    time::{Micros, MonoTime, StoreTime},
};

/// Most remembered answers to requests with an idempotency key that were admitted without the store. Beyond that, the
/// oldest is dropped.
const MAX_LOCAL_DECISIONS: usize = 8_192;
/// The number of locks that these answers are divided among: each is held while a request is decided.
const PARTS: usize = 64;

/// One part of the remembered answers, by request id.
#[derive(Debug, Default)]
pub(super) struct DecisionTable {
    answered: BTreeMap<RequestId, LocalDecision>,
    /// The order in which answers are dropped.
    oldest: BTreeSet<(MonoTime, RequestId)>,
}

#[derive(Debug)]
struct LocalDecision {
    fingerprint: u64,
    decision: Decision,
    until: MonoTime,
}

impl DecisionTable {
    fn remember(&mut self, id: RequestId, answered: LocalDecision) {
        while self.answered.len() >= MAX_LOCAL_DECISIONS / PARTS
            && let Some((_, oldest)) = self.oldest.pop_first()
        {
            self.answered.remove(&oldest);
        }
        if let Some(before) = self.answered.remove(&id) {
            self.oldest.remove(&(before.until, id));
        }
        self.oldest.insert((answered.until, id));
        self.answered.insert(id, answered);
    }

    fn recall(&mut self, now: MonoTime, id: &RequestId) -> Option<&LocalDecision> {
        while let Some((_, oldest)) =
            self.oldest.first().copied().filter(|(until, _)| *until <= now)
        {
            self.oldest.pop_first();
            self.answered.remove(&oldest);
        }
        self.answered.get(id)
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let limits =
            self.answered.values().map(|answered| memory::of_vec(&answered.decision.limits));
        memory::of_tree(&self.answered) + memory::of_set(&self.oldest) + limits.sum::<usize>()
    }
}

/// A remembered answer to an idempotency key.
pub(super) enum LocalLookup {
    /// The key is of the same request.
    Same(Decision),
    /// The key is of another request.
    Other,
}

/// The answers that this node has given without its store, to requests with an idempotency key.
pub(crate) struct LocalDecisions<G: GuardFamily> {
    parts: Box<[G::GuardOf<DecisionTable>]>,
}

impl<G: GuardFamily> LocalDecisions<G> {
    pub(crate) fn new() -> Self {
        Self { parts: (0..PARTS).map(|_| Guard::new(DecisionTable::default())).collect() }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.parts.iter().map(|part| part.with(|table| table.memory_bytes())).sum()
    }

    /// The part that remembers a request. Ids are keyed fingerprints, so their bits are evenly spread.
    fn part_of(&self, id: &RequestId) -> &G::GuardOf<DecisionTable> {
        &self.parts[id.0[0] as usize % PARTS]
    }

    /// Answers a check without the store by `response`, once per idempotency key: a repeated request gets the same
    /// answer. A refusal charged nothing and is not remembered, so a repeated request may reach the store.
    pub(super) fn decide_idempotently(
        &self,
        now: MonoTime,
        pending: &PendingCheck,
        respond: impl FnOnce() -> Option<Decision>,
    ) -> Option<Decision> {
        let idempotency = pending.idempotency.filter(|_| pending.purpose == Purpose::Charge);
        let Some(idempotency) = idempotency else { return respond() };
        // Under the lock, concurrent requests with one key get one answer.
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
                table.remember(id, response);
            }
            Some(decision)
        })
    }

    pub(super) fn find(&self, now: MonoTime, idempotency: &Idempotency) -> Option<LocalLookup> {
        self.part_of(&idempotency.id).with(|table| {
            let known = table.recall(now, &idempotency.id)?;
            let same = known.fingerprint == idempotency.fingerprint;
            Some(if same { LocalLookup::Same(known.decision.clone()) } else { LocalLookup::Other })
        })
    }
}

/// A remembered answer as of now: waiting times have become shorter.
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

/// The idempotency terms of a check, from the key that its client sent. The rest of a repeated request must be the
/// same. `nonce` is a unique number by which a node recognizes its own command.
pub(crate) fn idempotency_of(
    name: &str,
    ttl: Micros,
    nonce: u64,
    secret: &Secret,
    subjects: &[CheckSubject<'_>],
    costs: &Costs<'_>,
    pending: &PendingCheck,
) -> Idempotency {
    let caller = pending.planned.first().map_or(Caller([0; 2]), |plan| plan.key.caller);
    let mut hasher = CallerHasher::new(secret).part("what is asked for");
    for subject in subjects {
        let mut attributes = subject.attributes.to_vec();
        attributes.sort_unstable();
        hasher = hasher.numbers(&[subject.cost, attributes.len() as u64]);
        for (name, value) in attributes {
            hasher = hasher.part(name).part(value);
        }
    }
    let mut costs = costs.to_vec();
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
