//! The second half of a check: routes the store's result to a decision, a retry, the fallback or a late reply.

use alloc::{boxed::Box, vec::Vec};
use core::sync::atomic::Ordering;

use super::{Engine, LossCause, StepTime, StoreResult, decide::idempotency::aged_to};
use crate::{
    check::{Decision, PendingCheck, Purpose, Reason, TimeoutRace, plan, verdicts},
    ids::Caller,
    lock::{Lock, LockFamily},
    node_tables::CallTime,
    store::{IdempotencyRecord, OperationReply, StoreCommand, StoreReply},
    store_guard::StoreFailure,
    time::{MonoTime, StoreTime, WindowId},
};

/// The result of completing a pending check.
#[derive(Debug)]
pub enum Completion {
    /// The check has been decided.
    Decided(Decision),
    /// The command's windows did not match the store's clock, a refund or a credit has made room, or one of its callers
    /// did not fit. Send this command.
    Retry(StoreCommand, PendingCheck),
    /// The idempotency key was already used for a different request. Nothing was charged.
    IdempotencyMismatch,
}

impl<L: LockFamily> Engine<L> {
    /// Turns the result of a store call into a decision. Usage admitted without the store is written later (INV-1).
    ///
    /// If the store is full, `refused` has the new callers that it has no space for, provided that the others would have
    /// fit. Otherwise it is empty.
    pub fn complete(
        &self,
        now: MonoTime,
        mut pending: PendingCheck,
        result: StoreResult,
        refused: &[Caller],
    ) -> Completion {
        // Record the epoch first, so that a reply from a replaced server is recognized below.
        if let Ok(reply) = &result
            && let Some(plan) = pending.planned.first()
        {
            self.restore.handle_epoch(self.node.store_shard_of(plan.key.caller), reply.epoch());
        }
        if pending.purpose == Purpose::Charge
            && !matches!(result, Ok(StoreReply::Done { admitted: true, .. }))
            && !matches!(result, Err(failure) if !failure.was_sent())
        {
            self.store_sync.refresh_after_rollback(now, &pending.planned);
        }

        self.release_overflow_shares(now, &pending);
        let has_new_overflow = pending.mark_overflow(refused);

        // The client already has a decision, so the store must be brought in line with it.
        if let Some(was_admitted) = pending.early.as_ref().and_then(TimeoutRace::handle_reply) {
            self.reconcile(now, &pending, was_admitted, &result);
            // Nobody waits for this decision, so it needs no verdicts.
            let reason = Some(Reason::StoreUnavailable);
            return Completion::Decided(verdicts::decision(was_admitted, Vec::new(), reason));
        }

        match result {
            Ok(StoreReply::Done { admitted, now: at, epoch, operations }) => {
                self.complete_applied(now, pending, StepTime { at, epoch }, admitted, operations)
            }
            Ok(StoreReply::Repeated { now: at, epoch, first }) => {
                self.complete_repeated(now, pending, StepTime { at, epoch }, &first)
            }
            Ok(StoreReply::IdempotencyMismatch { .. }) => Completion::IdempotencyMismatch,
            Ok(StoreReply::WrongWindow { now: reading, newest, .. }) => {
                self.complete_wrong_window(now, pending, reading, &newest)
            }
            Err(StoreFailure::Full) if has_new_overflow && pending.has_limits_that_fit() => {
                if let Some(denial) = self.deny_overflow(now, &pending) {
                    return Completion::Decided(denial);
                }
                pending.only_read_overflow();
                self.retry(now, pending, None)
            }
            Err(failure) => {
                let is_overload = failure == StoreFailure::Overload;
                let reason = if is_overload { Reason::Overload } else { Reason::StoreUnavailable };
                let may_be_charged = pending.may_be_charged(failure);
                self.fall_back(now, &pending, reason, may_be_charged)
            }
        }
    }

    /// Completes a check that the store has decided.
    fn complete_applied(
        &self,
        now: MonoTime,
        mut pending: PendingCheck,
        step: StepTime,
        admitted: bool,
        mut operations: Vec<OperationReply>,
    ) -> Completion {
        let cluster = self.node.clock.with(|clock| {
            clock.handle_store(pending.sent_at, now, step.at);
            if pending.purpose == Purpose::Charge {
                // A window is in use now, so the clock must not step back any more.
                clock.settle();
            }
            clock.cluster_time(now)
        });
        let time = CallTime { sent_at: pending.sent_at, ran_at: pending.sent_at, now, cluster };

        // A reply that breaks an invariant, or spends `strict` units on a replaced server, cannot be trusted.
        if !self.accept_reply(&pending, admitted, &operations)
            || !self.observe_check(time, &pending, admitted, &operations)
        {
            return self.discard_reply(now, &pending, admitted);
        }

        // The denial may rest on outdated knowledge: the reply can reveal a credit or a refund.
        let has_new_credit =
            self.apply_credits(&mut pending, &operations) && !admitted && !pending.is_retry;
        if has_new_credit || !self.confirm_spent(&pending, &mut operations) {
            // The store has recorded these denials, so the retry must not report them again.
            pending.planned.iter_mut().for_each(|plan| plan.denied = 0);
            return self.retry(now, pending, Some(step.at));
        }

        let passed = operations.iter().map(|op| op.passes);
        let reservation =
            self.reservations.reservation_for(&pending, step.at, passed).filter(|_| admitted);
        if let Some(reservation) = &reservation
            && pending.purpose == Purpose::Charge
        {
            self.reservations.track(now, &pending, reservation);
        }

        let mut decision = self.decide(time, &pending, admitted, &operations);
        if admitted {
            self.charge_overflow(now, &pending, &mut decision);
            // A settlement charges a billed limit even without a hold, but an expiry cannot.
            let needs_settlement = pending.reserve.is_some_and(|terms| !terms.charge_on_expiry);
            let is_due = |plan: &plan::PlannedLimit| !(needs_settlement && plan.limit().billed);
            for (plan, reply) in pending.planned.iter().zip(&operations).filter(|it| is_due(it.0)) {
                if !reply.passes && plan.limit().is_unlimited() {
                    self.node.record_lost(LossCause::Rejected, [plan.usage(false)]);
                }
            }
        }
        Completion::Decided(Decision { reservation: reservation.map(Box::new), ..decision })
    }

    /// Completes a check whose idempotency key has a stored response.
    fn complete_repeated(
        &self,
        now: MonoTime,
        pending: PendingCheck,
        step: StepTime,
        first: &IdempotencyRecord,
    ) -> Completion {
        if first.response.operations.len() != pending.planned.len() {
            // The policies have changed since, so the stored replies no longer line up with the limits.
            return Completion::IdempotencyMismatch;
        }
        if first.response.admitted && !self.accept_replay(now, &pending, step.epoch, first) {
            return self.discard_reply(now, &pending, true);
        }

        let first = aged_to(first, step.at);
        Completion::Decided(self.replay_outcome(now, pending, &first))
    }

    /// Corrects the clock, and plans the check again in the store's windows.
    fn complete_wrong_window(
        &self,
        now: MonoTime,
        pending: PendingCheck,
        reading: StoreTime,
        newest: &[WindowId],
    ) -> Completion {
        self.follow_store_windows(now, &pending, reading, newest);
        // A single retry bounds the latency if the clocks keep disagreeing.
        if pending.is_retry {
            return self.discard_reply(now, &pending, false);
        }

        self.window_retries.fetch_add(1, Ordering::Relaxed);
        self.retry(now, pending, Some(reading))
    }

    /// Treats an unusable reply as a store failure.
    fn discard_reply(
        &self,
        now: MonoTime,
        pending: &PendingCheck,
        may_be_charged: bool,
    ) -> Completion {
        self.fall_back(now, pending, Reason::StoreUnavailable, may_be_charged)
    }

    /// Decides a check whose store call has failed.
    fn fall_back(
        &self,
        now: MonoTime,
        pending: &PendingCheck,
        reason: Reason,
        may_be_charged: bool,
    ) -> Completion {
        if let Some(reserve) = pending.reserve.filter(|_| may_be_charged) {
            self.release_unclaimed(now, pending, reserve.id);
        }
        Completion::Decided(self.fallback_decision(now, pending, reason, may_be_charged))
    }

    /// Builds the command for a check's retry.
    fn retry(
        &self,
        now: MonoTime,
        mut pending: PendingCheck,
        reading: Option<StoreTime>,
    ) -> Completion {
        pending.is_retry = true;
        if let Some(early) = &pending.early {
            early.wait_again();
        }
        let command = self.build_command(&mut pending, now, reading);
        self.take_overflow_shares(now, &pending);
        Completion::Retry(command, pending)
    }
}
