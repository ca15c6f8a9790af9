//! Idempotency keys: a repeated request is charged once. A node remembers the answers that it gave without its store,
//! since no other node has them.

use alloc::{
    boxed::Box,
    collections::{BTreeMap, BTreeSet},
};

use super::Engine;
use crate::{
    check::{CheckSubject, CheckTicket, Decision, Purpose, plan},
    guard::{Guard, GuardFamily},
    ids::{Caller, CallerHasher, RequestIdHasher, Secret, StoreEpoch},
    memory,
    store::{HoldId, Idempotency, IdempotencyRecord, RequestId},
    time::{Micros, MonoTime, StoreTime},
};

/// Most remembered answers to requests with an idempotency key that were admitted without the store. Beyond that, the
/// oldest is dropped.
const ANSWERED_MAX: usize = 8_192;
/// The number of locks that these answers are divided among: each is held while a request is decided.
const PARTS: usize = 64;

/// The locks, each with its part of the answers.
pub(super) fn parts<G: GuardFamily>() -> Box<[G::GuardOf<LocalAnswers>]> {
    (0..PARTS).map(|_| Guard::new(LocalAnswers::default())).collect()
}

/// One part of the remembered answers, by request id.
#[derive(Debug, Default)]
pub(super) struct LocalAnswers {
    answered: BTreeMap<RequestId, LocalAnswer>,
    /// The order in which answers are dropped.
    oldest: BTreeSet<(MonoTime, RequestId)>,
}

#[derive(Debug)]
struct LocalAnswer {
    of: u64,
    decision: Decision,
    until: MonoTime,
}

impl LocalAnswers {
    fn remember(&mut self, id: RequestId, answered: LocalAnswer) {
        while self.answered.len() >= ANSWERED_MAX / PARTS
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

    fn recall(&mut self, now: MonoTime, id: &RequestId) -> Option<&LocalAnswer> {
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

impl<G: GuardFamily> Engine<G> {
    /// The part that remembers a request. Ids are keyed fingerprints, so their bits are evenly spread.
    fn local_answers(&self, id: &RequestId) -> &G::GuardOf<LocalAnswers> {
        &self.named[id.0[0] as usize % PARTS]
    }

    /// Answers a check without the store by `answer`, once per idempotency key: a repeated request gets the same
    /// answer. A refusal charged nothing and is not remembered, so a repeated request may reach the store.
    pub(super) fn answer_once(
        &self,
        now: MonoTime,
        ticket: &CheckTicket,
        answer: impl FnOnce() -> Decision,
    ) -> Decision {
        // A client that was answered early has an answer of its own, and this one counts nothing.
        let once = ticket.once.filter(|_| ticket.purpose == Purpose::Charge);
        let Some(once) = once else { return answer() };
        // Under the lock, concurrent requests with one key get one answer.
        self.local_answers(&once.id).with(|named| {
            let known = named.recall(now, &once.id).filter(|known| known.of == once.fingerprint);
            if let Some(known) = known {
                return known.decision.clone();
            }
            let decision = answer();
            if decision.allowed {
                let (of, until) = (once.fingerprint, now + once.ttl);
                named.remember(once.id, LocalAnswer { of, decision: decision.clone(), until });
            }
            decision
        })
    }

    pub(super) fn find_local_answer(
        &self,
        now: MonoTime,
        once: &Idempotency,
    ) -> Option<LocalLookup> {
        self.local_answers(&once.id).with(|named| {
            let known = named.recall(now, &once.id)?;
            let same = known.of == once.fingerprint;
            Some(if same { LocalLookup::Same(known.decision.clone()) } else { LocalLookup::Other })
        })
    }

    /// Answers a repeated request as the first time.
    pub(super) fn replay_answer(
        &self,
        now: MonoTime,
        mut ticket: CheckTicket,
        epoch: StoreEpoch,
        first: &IdempotencyRecord,
    ) -> Decision {
        for (plan, (label, _)) in ticket.planned.iter_mut().zip(&first.answer.operations) {
            plan.label = *label;
        }
        if let Some(reserve) = &mut ticket.reserve {
            reserve.id = HoldId(first.nonce);
        }
        let replies = || first.answer.operations.iter().map(|(_, reply)| reply);
        let reservation = self.reservation(&ticket, first.at, replies().map(|op| op.passes));
        let reservation = reservation.filter(|_| first.answer.admitted).map(Box::new);
        // The node that got the first answer has sent the charge on. If it was to this very check, it was lost.
        let is_own = ticket.once.is_some_and(|once| once.nonce == first.nonce);
        if ticket.unanswered && is_own {
            for plan in &ticket.planned {
                self.refresh_limit(now, plan);
            }
            if first.answer.admitted {
                let (at, passed) = ((first.at, epoch), replies().map(|op| op.passes));
                self.track_reservation(now, at, &ticket, reservation.as_deref(), passed);
            }
        }
        let cluster = self.cluster_time(now);
        let verdicts = ticket.planned.iter().zip(replies());
        let verdicts = verdicts
            .map(|(plan, op)| plan.verdict(op.passes, op.total(), op.status, cluster))
            .collect();
        let limits = self.with_other_regions(now, &ticket, verdicts);
        Decision { reservation, ..plan::decision(first.answer.admitted, limits, None) }
    }
}

/// A remembered answer as of now: waiting times have become shorter.
pub(super) fn aged_to(first: &IdempotencyRecord, now: StoreTime) -> IdempotencyRecord {
    let passed = now.since(first.at);
    let mut first = first.clone();
    for (_, reply) in &mut first.answer.operations {
        if let Some(weighed) = &mut reply.status {
            weighed.wait = Micros(weighed.wait.0.saturating_sub(passed.0));
            weighed.reset = Micros(weighed.reset.0.saturating_sub(passed.0));
        }
    }
    first
}

/// The idempotency terms of a check, from the key that its client sent. The rest of a repeated request must be the
/// same. `says` is a unique number by which a node recognizes its own command.
pub(super) fn idempotency_of(
    (name, kept): (&str, Micros),
    says: u64,
    secret: &Secret,
    subjects: &[CheckSubject<'_>],
    ticket: &CheckTicket,
) -> Idempotency {
    let caller = ticket.planned.first().map_or(Caller([0; 2]), |plan| plan.key.caller);
    let mut hasher = CallerHasher::new(secret).part("what is asked for");
    for subject in subjects {
        let mut attributes = subject.attributes.to_vec();
        attributes.sort_unstable();
        hasher = hasher.numbers(&[subject.cost, attributes.len() as u64]);
        for (name, value) in attributes {
            hasher = hasher.part(name).part(value);
        }
    }
    let lasts = ticket.reserve.map_or(0, |reserve| reserve.lasts.0);
    let kind = match ticket.reserve {
        Some(reserve) => 1 + u64::from(reserve.charge_on_expiry),
        None if ticket.purpose == Purpose::Report => 3,
        None => 0,
    };
    let of = hasher.numbers(&[kind, lasts]).finish();
    let id = RequestIdHasher::for_key(secret, name, caller);
    Idempotency { id, fingerprint: of.0[0] >> 11, nonce: says, ttl: kept, refusals: false }
}
