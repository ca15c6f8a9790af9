//! The second half of a check: the store's reply becomes a decision.

use alloc::{boxed::Box, vec::Vec};
use core::sync::atomic::Ordering;

use super::{ban, idempotency::aged_to};
use crate::{
    check::{
        CheckTicket, Decision, LimitVerdict, Purpose, Reason,
        plan::{self, PlannedLimit},
        refusal,
    },
    counts::{CallTime, Extent, Observation, ReplySource, entries_of},
    engine::{Engine, StepTime, StoreResult},
    guard::{Guard, GuardFamily},
    ids::StoreEpoch,
    invariants::Invariant,
    policy::{Algorithm, Scope},
    store::{HoldId, Idempotency, IdempotencyRecord, OperationReply, StoreCommand, StoreReply},
    store_guard::StoreFailure,
    time::{Micros, MonoTime, StoreTime, WindowId},
};

/// The shortest time until siblings have written what they admitted without the store; and in gossip periods.
const SETTLE: Micros = Micros::from_secs(1);
const SETTLE_PERIODS: u64 = 10;

/// The result of completing a ticket.
#[derive(Debug)]
pub enum Completion {
    /// The answer.
    Decided(Decision),
    /// The command's windows did not match the store's clock, or a refund or a credit has made room. Send this command.
    Retry(StoreCommand, CheckTicket),
    /// The idempotency key was used before for another request. Nothing was done.
    IdempotencyMismatch,
}

impl<G: GuardFamily> Engine<G> {
    /// Turns the result of a store call into the decision. What is admitted without the store is written later (INV-1).
    pub fn complete(
        &self,
        now: MonoTime,
        mut ticket: CheckTicket,
        result: StoreResult,
    ) -> Completion {
        // First of all, so that a reply of a replaced server is recognized as one.
        if let Ok(reply) = &result
            && let Some(plan) = ticket.planned.first()
        {
            self.healing.handle_epoch(now, self.node.bucket_of(plan.key.caller), reply.epoch());
        }
        if let (Purpose::Usage, Ok(StoreReply::Done { operations, .. })) = (ticket.purpose, &result)
        {
            // The store has not written the renewal that a peek shows. So it stays in the ticket, and out of the tables.
            for (plan, reply) in ticket.planned.iter_mut().zip(operations) {
                plan.peeked =
                    self.rights.own_level(plan.limit().term(), plan.window_id, reply).map(Box::new);
            }
        }
        if ticket.purpose == Purpose::Charge
            && !matches!(result, Ok(StoreReply::Done { admitted: true, .. }))
        {
            self.records.refresh_after_rollback(now, &ticket.planned);
        }
        self.reconcile_early_answer(now, &mut ticket, &result);
        let fallback = |ticket: &CheckTicket, reason, may_be_charged| {
            Completion::Decided(self.answer_fallback(now, ticket, reason, may_be_charged))
        };
        match result {
            Ok(StoreReply::Done { admitted, now: reading, epoch, mut operations }) => {
                let cluster = self.node.clock.with(|clock| {
                    clock.handle_store(ticket.sent_at, now, reading);
                    if ticket.purpose == Purpose::Charge {
                        // A window is in use now, so the clock must not step back any more.
                        clock.settle();
                    }
                    clock.cluster_time(now)
                });
                if !self.accept_reply(&ticket, admitted, &operations) {
                    return fallback(&ticket, Reason::StoreUnavailable, true);
                }
                let time = CallTime { sent_at: ticket.sent_at, now, cluster };
                self.observe_check(time, &ticket, admitted, &operations);
                let has_new_credit = self.credits.apply_shown(&mut ticket, &operations)
                    && !admitted
                    && !ticket.is_retry;
                if (has_new_credit || !self.confirm_spent(&ticket, &mut operations))
                    && !ticket.is_answered()
                {
                    // The store has noted these refusals.
                    ticket.planned.iter_mut().for_each(|plan| plan.refused = 0);
                    return self.retry(now, ticket, reading);
                }
                let passed = operations.iter().map(|op| op.passes);
                let reservation =
                    self.reservations.of_ticket(&ticket, reading, passed).filter(|_| admitted);
                if let Some(reservation) = &reservation
                    && ticket.purpose == Purpose::Charge
                {
                    let step = StepTime { at: reading, epoch };
                    self.reservations.track(now, step, &ticket, reservation);
                }
                let decision = self.decide(time, &ticket, admitted, &operations);
                Completion::Decided(Decision { reservation: reservation.map(Box::new), ..decision })
            }
            // The policies have changed since: another number of limits applies.
            Ok(StoreReply::Repeated { first, .. })
                if first.answer.operations.len() != ticket.planned.len() =>
            {
                Completion::IdempotencyMismatch
            }
            Ok(StoreReply::Repeated { now: reading, epoch, first, current }) => {
                // A node that admits a request must first note what the region has used.
                let is_known = current.len() == ticket.planned.len()
                    && self.rights.note_replies(&ticket, &current);
                // A shadow limit would not stop the fallback, which would then charge the other limits again.
                let is_enforced =
                    |plan: &PlannedLimit| plan.rights.is_some() && !plan.policy.shadow;
                if first.answer.admitted && !is_known && ticket.planned.iter().any(is_enforced) {
                    return fallback(&ticket, Reason::StoreUnavailable, true);
                }
                let first = aged_to(&first, reading);
                Completion::Decided(self.replay_answer(now, ticket, epoch, &first))
            }
            Ok(StoreReply::IdempotencyMismatch { .. }) => Completion::IdempotencyMismatch,
            Ok(StoreReply::WrongWindow { now: reading, newest, .. }) => {
                self.follow_store_windows(now, &ticket, reading, &newest);
                // A check is planned again only once, and not after its client has an answer.
                if ticket.is_retry || ticket.is_answered() {
                    return fallback(&ticket, Reason::StoreUnavailable, false);
                }
                // A store makes holds only in a record's newest window. Another anchor may have begun that already.
                for (plan, newest) in ticket.planned.iter_mut().zip(newest) {
                    if plan.limit().anchor.is_some() && newest == plan.window_id.next() {
                        plan.required_window = newest;
                    }
                }
                self.window_retries.fetch_add(1, Ordering::Relaxed);
                self.retry(now, ticket, reading)
            }
            Err(failure) => {
                let is_overload = failure == StoreFailure::Overload;
                let why = if is_overload { Reason::Overload } else { Reason::StoreUnavailable };
                fallback(&ticket, why, ticket.may_be_charged(failure))
            }
        }
    }

    /// Squares the store's result with the answer that the client got at its deadline, if it got one.
    fn reconcile_early_answer(
        &self,
        now: MonoTime,
        ticket: &mut CheckTicket,
        result: &StoreResult,
    ) {
        let Some(was_admitted) = ticket.early.as_ref().and_then(|early| early.handle_reply())
        else {
            return;
        };
        let is_charged = matches!(
            result,
            Ok(StoreReply::Done { admitted: true, .. } | StoreReply::Repeated { .. })
        );
        if was_admitted && !is_charged && ticket.purpose == Purpose::Charge {
            // The request has run, so it counts although the store has refused it, or has failed.
            let may_be_charged =
                result.as_ref().is_err_and(|failure| ticket.may_be_charged(*failure));
            self.sums.add(now, ticket, &alloc::vec![true; ticket.planned.len()], may_be_charged);
        }
        if !matches!(result, Ok(StoreReply::Done { .. })) {
            // The client's answer has taken a share of the limits already. The fallback must not take another.
            ticket.purpose = Purpose::Usage;
        }
    }

    /// Whether a reply keeps all invariants, and is of the store's newest epoch. Then its accounts are noted.
    fn accept_reply(
        &self,
        ticket: &CheckTicket,
        admitted: bool,
        replies: &[OperationReply],
    ) -> bool {
        let each = || ticket.planned.iter().zip(replies);
        let all_pass = each().all(|(plan, op)| op.passes || plan.policy.shadow);
        replies.len() == ticket.planned.len()
            && self.node.check_invariant(Invariant::AllOrNothing, admitted == all_pass)
            && each().all(|(plan, op)| {
                // A suspended operation is not under rights, so the store ignores its floor.
                let is_floored = plan.suspended || op.counts.max(plan.floor) == op.counts;
                let is_sound = op.counts.refunded <= op.counts.used;
                self.node.check_invariant(Invariant::Floored, is_floored)
                    && self.node.check_invariant(Invariant::Sound, is_sound)
                    && (ticket.purpose != Purpose::Charge || self.rights.is_within_rights(plan, op))
            })
            // Last, so that no account takes numbers from a reply that is wrong.
            && self.rights.note_replies(ticket, replies)
    }

    /// The decision that the store's replies stand for.
    fn decide(
        &self,
        time: CallTime,
        ticket: &CheckTicket,
        admitted: bool,
        replies: &[OperationReply],
    ) -> Decision {
        let CallTime { now, cluster, .. } = time;
        let each = || ticket.planned.iter().zip(replies);
        let verdicts =
            each().map(|(plan, op)| plan.verdict(op.passes, op.total(), op.status, cluster));
        let mut limits = self.with_other_regions(now, ticket, verdicts.collect());
        if ticket.purpose == Purpose::Usage {
            self.rights.add_rights(now, ticket, replies, &mut limits);
            for ((plan, reply), verdict) in each().zip(&mut limits) {
                let shape = self.node.shape_of(plan.limit());
                let entries = shape.map(|shape| entries_of(&shape, plan.window_id, reply));
                self.add_regions(now, plan, &entries.unwrap_or_default(), verdict);
            }
        }
        // Also after an admission: rights are requested before they run out.
        let failure = self.transfers.update_verdicts(now, ticket, replies, &mut limits);
        if failure.is_none() {
            // Also after an admission: a limit in shadow mode may have been exceeded.
            ban::begin(&self.node, &self.records, cluster, (ticket, replies), &mut limits);
        }
        if admitted {
            return plan::decision(true, limits, None);
        }
        self.explain_estimates(ticket, &mut limits);
        let decision = match failure {
            // The store is closed or suspended. The caller is not at fault, and the answer must say so.
            Some(_) => plan::decision(false, limits, failure),
            None => refusal::with_holds(ticket, replies, limits),
        };
        self.refusals.remember(time, ticket, replies, &decision);
        decision
    }

    /// Builds the command of a check for the second and last time.
    fn retry(&self, now: MonoTime, mut ticket: CheckTicket, reading: StoreTime) -> Completion {
        ticket.is_retry = true;
        if let Some(early) = &ticket.early {
            early.wait_again();
        }
        let command = self.build_command(&mut ticket, now, Some(reading));
        Completion::Retry(command, ticket)
    }

    /// Adds the use that the store has lost to the replies about windows that the cache showed as spent. Returns false
    /// if the store has to decide again: a refund has made room, or the wait depends on reservations.
    fn confirm_spent(&self, ticket: &CheckTicket, replies: &mut [OperationReply]) -> bool {
        ticket.planned.iter().zip(replies).filter(|(plan, _)| plan.is_spent).all(|(plan, reply)| {
            let PlannedLimit { key, window_id, .. } = *plan;
            let known = self.node.with_shard(key, |shard| shard.cache.total(&key, window_id));
            reply.others += known.saturating_sub(reply.total());
            reply.total().saturating_add(plan.needed()) > plan.ceiling && reply.holds.is_none()
        })
    }

    /// Follows the store's windows after a mismatch: its clock was set, or the region is further ahead than this node
    /// knew.
    pub(crate) fn follow_store_windows(
        &self,
        now: MonoTime,
        ticket: &CheckTicket,
        reading: StoreTime,
        newest: &[WindowId],
    ) {
        self.node.clock.with(|clock| {
            clock.handle_store(ticket.sent_at, now, reading);
            for (plan, window_id) in ticket.planned.iter().zip(newest) {
                // The record may have entered its window by another anchor than this request's.
                clock.handle_record_time(now, plan.term().for_any_anchor().start(*window_id));
            }
        });
    }

    /// Takes the store's replies to the operations of a check or a report.
    pub(crate) fn observe_check(
        &self,
        time: CallTime,
        ticket: &CheckTicket,
        admitted: bool,
        replies: &[OperationReply],
    ) {
        let has_fallen_back = self.has_fallen_back.load(Ordering::Relaxed);
        if self.node.settings.cached_max == 0 && !has_fallen_back {
            return;
        }
        let (now, peeks) = (time.now, ticket.purpose == Purpose::Usage);
        for (plan, reply) in ticket.planned.iter().zip(replies) {
            let (limit, PlannedLimit { key, window_id, cost, .. }) = (plan.limit(), plan);
            if has_fallen_back && !peeks {
                let (has_bucket, settle) = (limit.bucket().is_some(), self.settling_time());
                self.node.with_shard(*key, |shard| {
                    shard.degraded.handle_answer(now, *key, *window_id, has_bucket, settle);
                });
            }
            let Some(record) = self.node.record_of(plan) else {
                // Places are not replicated, but a node that hands them out is not idle.
                debug_assert_eq!(limit.algorithm, Algorithm::Concurrency);
                self.peers.note_change(now);
                continue;
            };
            let is_charged = admitted && reply.passes && *cost > 0;
            let source = match is_charged {
                _ if peeks => ReplySource::Peek,
                true => ReplySource::Change(Extent::Present),
                false => ReplySource::Refusal,
            };
            self.records.observe(&Observation { record, reply, source, time }, Some(limit));
            if peeks || is_charged || !record.shape.is_global() {
                continue;
            }
            if !reply.passes && !plan.suspended {
                self.records.note_refused_demand(now, plan, *window_id);
            }
            // A sibling may have sent the charge that a two-phase commit now rolls back.
            if reply.passes && reply.total() > 0 && self.node.epochs.len() > 1 {
                self.records.refresh_at(now + self.node.settings.gossip, record);
            }
        }
    }

    /// Adds what is known of the other regions to verdicts: staleness, and the levels of rights that renew.
    pub(crate) fn with_other_regions(
        &self,
        now: MonoTime,
        ticket: &CheckTicket,
        mut limits: Vec<LimitVerdict>,
    ) -> Vec<LimitVerdict> {
        for (verdict, plan) in limits.iter_mut().zip(&ticket.planned) {
            let limit = plan.limit();
            if limit.scope == Scope::Global {
                verdict.staleness = self.peers.stalest.age(now);
            }
            if limit.renews {
                self.rights.add_global_level(now, plan, verdict);
            }
        }
        limits
    }

    /// Answers a repeated request as the first time.
    fn replay_answer(
        &self,
        now: MonoTime,
        mut ticket: CheckTicket,
        epoch: StoreEpoch,
        first: &IdempotencyRecord,
    ) -> Decision {
        for (plan, (window_id, _)) in ticket.planned.iter_mut().zip(&first.answer.operations) {
            plan.window_id = *window_id;
        }
        if let Some(reserve) = &mut ticket.reserve {
            reserve.id = HoldId(first.nonce);
        } else {
            for slot in ticket.planned.iter_mut().filter_map(|plan| plan.hold.as_mut()) {
                slot.id = Idempotency::hold_id(first.nonce);
            }
        }
        let replies = || first.answer.operations.iter().map(|(_, reply)| reply);
        let reservation =
            self.reservations.of_ticket(&ticket, first.at, replies().map(|op| op.passes));
        let reservation = reservation.filter(|_| first.answer.admitted).map(Box::new);
        // The node that got the first answer has sent the charge on. If it was to this very check, it was lost.
        let is_own = ticket.idempotency.is_some_and(|idempotency| idempotency.nonce == first.nonce);
        if ticket.unanswered && is_own {
            for plan in &ticket.planned {
                self.records.refresh_limit(now, plan);
            }
            if let Some(reservation) = &reservation {
                self.reservations.track(
                    now,
                    StepTime { at: first.at, epoch },
                    &ticket,
                    reservation,
                );
            }
        }
        let cluster = self.node.cluster_time(now);
        let each = ticket.planned.iter().zip(replies());
        let verdicts =
            each.map(|(plan, op)| plan.verdict(op.passes, op.total(), op.status, cluster));
        let limits = self.with_other_regions(now, &ticket, verdicts.collect());
        Decision { reservation, ..plan::decision(first.answer.admitted, limits, None) }
    }

    /// How long until the nodes of a region have written what they admitted without the store.
    fn settling_time(&self) -> Micros {
        SETTLE.max(self.node.settings.gossip.times(SETTLE_PERIODS))
    }
}
