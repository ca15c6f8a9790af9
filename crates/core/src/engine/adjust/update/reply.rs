//! Interprets the store's reply to an update, which is then finished, retried or queued.

use alloc::{boxed::Box, vec::Vec};

use super::{
    PendingUpdate, RefundState, UpdateError, UpdateStep, queue::MAX_WAIT, refund::unrefunded,
};
use crate::{
    check::Reason,
    engine::{
        Engine, LossCause, StepTime, StoreResult,
        decide::{idempotency::aged_to, reservations::SHORT_TTL},
        state::store_pacer::Pace,
    },
    ids::Key,
    lock::{Lock, LockFamily},
    node_tables::RecordWindow,
    store::{IdempotencyRecord, OperationReply, Progress, StoreReply},
    store_guard::StoreFailure,
    time::{Micros, MonoTime, StoreTime},
};

/// The maximum number of consecutive attempts at one part. Only a race with other updates of the reservation needs
/// more.
const MAX_TRIES: u8 = 8;

/// The action to take after a reply.
enum NextMove {
    /// Retry this part or move on to the next.
    Continue,
    Queue(Reason),
    Fail(UpdateError),
}

impl<L: LockFamily> Engine<L> {
    /// Handles the store's result for an update, and counts what was charged.
    pub fn handle_update(
        &self,
        now: MonoTime,
        mut pending: Box<PendingUpdate>,
        result: &StoreResult,
    ) -> UpdateStep {
        match self.next_move(now, &mut pending, result) {
            NextMove::Continue => {
                self.continue_update(now, pending, result.as_ref().ok().map(StoreReply::now))
            }
            NextMove::Queue(reason) => UpdateStep::Done(self.queue_update(now, pending, reason)),
            NextMove::Fail(error) => {
                self.drop_update(LossCause::Rejected, &pending);
                UpdateStep::Done(Err(error))
            }
        }
    }

    /// Handles the store's result for an update from the queue.
    pub(crate) fn handle_queued(
        &self,
        now: MonoTime,
        mut pending: Box<PendingUpdate>,
        result: &StoreResult,
    ) -> Pace {
        self.updates.with(|updates| updates.calls = updates.calls.saturating_sub(1));
        let was_short = pending.is_short();
        match self.next_move(now, &mut pending, result) {
            NextMove::Continue if pending.written == pending.parts.len() => {
                // No client waits for the response.
                let _ = self.finish_update(now, *pending);
            }
            NextMove::Continue => self.updates.with(|updates| updates.put_first(pending)),
            NextMove::Queue(_) if pending.age(now) > MAX_WAIT => {
                self.drop_update(LossCause::TimedOut, &pending);
            }
            NextMove::Queue(_) => {
                // The store works, so other updates need not wait for a refund's charge. Only its retries are paced.
                let is_newly_short = pending.is_short() && !was_short;
                self.updates.with(|updates| updates.put_back(pending));
                if !is_newly_short {
                    return Pace::BackOff;
                }
            }
            NextMove::Fail(_) => self.drop_update(LossCause::Rejected, &pending),
        }
        Pace::Continue
    }

    fn next_move(
        &self,
        now: MonoTime,
        pending: &mut PendingUpdate,
        result: &StoreResult,
    ) -> NextMove {
        let age = pending.age(pending.parts[pending.written].check.sent_at);
        let part = &mut pending.parts[pending.written];
        if !part.is_unanswered {
            part.unanswered_at_age = age;
        }
        let has_new_overflow = core::mem::take(&mut part.has_new_overflow);
        let reply = match result {
            Ok(reply) => reply,
            Err(StoreFailure::Full) if has_new_overflow => return NextMove::Continue,
            Err(StoreFailure::Overload) => return NextMove::Queue(Reason::Overload),
            Err(failure) => {
                part.is_unanswered |= !failure.was_not_applied();
                if let Some(epoch) = part.refund.sent_in.filter(|_| !failure.was_not_applied()) {
                    part.refund.state = RefundState::InDoubt(epoch);
                }
                return NextMove::Queue(Reason::StoreUnavailable);
            }
        };
        let step = StepTime { at: reply.now(), epoch: reply.epoch() };
        self.restore.handle_epoch(part.store_shard, step.epoch);
        self.handle_store_clock(part.check.sent_at, now, step.at);
        if let RefundState::InDoubt(epoch) = part.refund.state {
            part.refund.state =
                if epoch == step.epoch { RefundState::Ready } else { RefundState::Abandoned };
            if matches!(reply, StoreReply::IdempotencyMismatch { .. }) {
                // No progress is stored.
                part.stored = None;
                return NextMove::Continue;
            }
        }
        let next = match reply {
            StoreReply::Done { admitted, operations, .. } => {
                self.handle_done(now, pending, step, *admitted, operations)
            }
            StoreReply::Repeated { .. } if self.is_replay_outdated(&part.check, step.epoch) => {
                NextMove::Queue(Reason::StoreUnavailable)
            }
            StoreReply::Repeated { first, .. } => {
                let step_then = StepTime { at: first.at, ..step };
                self.handle_stored(now, pending, step_then, &aged_to(first, step.at))
            }
            StoreReply::WrongWindow { newest, .. } => {
                let of_limits = newest.get(part.holds.len()..).unwrap_or_default();
                self.follow_store_windows(now, &part.check, step.at, of_limits);
                NextMove::Continue
            }
            // The store has lost the progress.
            StoreReply::IdempotencyMismatch { .. } if part.stored.take().is_some() => {
                NextMove::Continue
            }
            StoreReply::IdempotencyMismatch { .. } => {
                NextMove::Fail(UpdateError::IdempotencyMismatch)
            }
        };
        match next {
            NextMove::Continue if pending.tries >= MAX_TRIES => {
                NextMove::Queue(Reason::StoreUnavailable)
            }
            next => next,
        }
    }

    fn handle_done(
        &self,
        now: MonoTime,
        pending: &mut PendingUpdate,
        step: StepTime,
        admitted: bool,
        replies: &[OperationReply],
    ) -> NextMove {
        let part = &pending.parts[pending.written];
        let (of_holds, of_limits) = replies.split_at(part.holds.len().min(replies.len()));
        let time = self.node.call_time(part.check.sent_at, now);
        if admitted && pending.is_refund {
            self.handle_refunded(time, pending, replies);
            return self.finish_part(now, pending, step, pending.next_progress(), &[]);
        }
        if admitted {
            self.node.clock.with(|clock| clock.settle());
            if !self.observe_check(time, &part.check, true, of_limits) {
                // A replaced server has replied. The stored progress will show whether its write has survived.
                pending.parts[pending.written].is_unanswered = true;
                return NextMove::Queue(Reason::StoreUnavailable);
            }
            self.count_uncertain_update(pending);
            if pending.queued.is_none() {
                // Otherwise they were taken when it was queued.
                self.take_overflow_shares(now, &part.check);
            }
            self.account_overflow(now, &part.check);
            for (hold, reply) in part.holds.iter().zip(of_holds) {
                if let Some(record) =
                    part.plan_of(hold.key).and_then(|plan| self.node.record_of(plan))
                {
                    let record = RecordWindow { window_id: hold.window_id, ..record };
                    self.denials.observe_refund(time, record, reply);
                }
            }
            return self.finish_part(now, pending, step, pending.next_progress(), of_limits);
        }
        if !pending.is_refund {
            return pending.handle_missing_holds(now, step, of_holds);
        }
        // The refund has arrived before its charge.
        let short_since = &mut pending.parts[pending.written].refund.short_since;
        if short_since.is_none_or(|(_, epoch)| epoch < step.epoch) {
            *short_since = Some((now, step.epoch));
        }
        NextMove::Queue(Reason::StoreUnavailable)
    }

    /// Records the possible difference between the usage just written and the usage acknowledged to the client.
    fn count_uncertain_update(&self, pending: &PendingUpdate) {
        let part = &pending.parts[pending.written];
        self.node.count_uncertain(part.uncertain_units);

        // If the store has lost a hold while its settlement was queued, the unused part can no longer be refunded.
        let Progress { used, kept, is_final, .. } = pending.next_progress();
        if is_final && pending.queued.is_some() && !pending.is_degraded() && !pending.is_late {
            for hold in part.holds.iter().filter(|hold| !part.is_slot(hold.key)) {
                let is_missing = part.missing_holds.contains(&hold.key);
                let charged = if is_missing { hold.cost } else { kept.get(hold.slot) };
                self.node.count_uncertain(charged.saturating_sub(used.get(hold.slot)));
            }
        }
    }

    /// Handles a reply whose stored progress differs from what the command expected.
    fn handle_stored(
        &self,
        now: MonoTime,
        pending: &mut PendingUpdate,
        step: StepTime,
        record: &IdempotencyRecord,
    ) -> NextMove {
        let Some(stored) = record.progress else {
            return NextMove::Fail(UpdateError::IdempotencyMismatch);
        };
        let part = &mut pending.parts[pending.written];
        // The policies may have changed since, and with them the number of replies.
        let then = record.response.operations.get(part.holds.len()..);
        let then = then.filter(|then| then.len() == part.check.planned.len()).unwrap_or_default();
        let mut replies = Vec::new();
        for (plan, (window_id, reply)) in part.check.planned.iter_mut().zip(then) {
            plan.window_id = *window_id;
            replies.push(reply.clone());
        }
        if core::mem::take(&mut part.is_unanswered) && stored.writer == pending.goal.writer {
            // The store applied this node's command, but no node has replicated the result.
            for plan in &part.check.planned {
                self.store_sync.refresh_limit(now, plan);
                let hold = part.holds.iter().find(|hold| hold.key == plan.key);
                if let Some((hold, record)) = hold.zip(self.node.record_of(plan)) {
                    let window_id = hold.window_id;
                    self.store_sync.refresh_at(now, RecordWindow { window_id, ..record });
                }
            }
        }
        if pending.is_refund {
            part.refund.unrefunded = Some(unrefunded(&part.check.planned, &replies).unwrap_or(0));
            replies.clear();
        }
        if stored.is_final {
            return self.finish_part(now, pending, step, stored, &replies);
        }
        (part.stored, part.is_read) = (Some(stored), true);
        pending.renew(step.at);
        NextMove::Continue
    }

    fn finish_part(
        &self,
        now: MonoTime,
        pending: &mut PendingUpdate,
        step: StepTime,
        progress: Progress,
        replies: &[OperationReply],
    ) -> NextMove {
        // The first part's amount applies to all parts.
        pending.goal = Progress { writer: pending.goal.writer, ..progress };
        pending.renew(step.at);
        let part = &mut pending.parts[pending.written];
        (part.stored, part.is_unanswered) = (Some(progress), false);
        part.result = (progress, self.verdicts_after(now, &mut part.check, replies));
        (pending.written, pending.tries) = (pending.written + 1, 0);
        NextMove::Continue
    }
}

impl PendingUpdate {
    /// Decides whether a settlement proceeds although the store lacks some of its holds, which it does if it reached the
    /// node before expiry, or is billed and not too late.
    fn handle_missing_holds(
        &mut self,
        now: MonoTime,
        step: StepTime,
        replies: &[OperationReply],
    ) -> NextMove {
        let holds = self.parts[self.written].holds.iter().map(|hold| hold.key).zip(replies);
        let required: Vec<_> = holds.filter(|(key, _)| self.needs_hold(*key)).collect();
        let is_any_found = required.iter().any(|(_, reply)| reply.passes);
        let missing: Vec<Key> =
            required.iter().filter(|(_, reply)| !reply.passes).map(|(key, _)| *key).collect();

        let age = self.age(now);
        let is_degraded = self.is_degraded();
        let part = &mut self.parts[self.written];
        let Some(reservation) = self.reservation.as_ref().filter(|_| !missing.is_empty()) else {
            // Reports always pass, so this reply is faulty.
            return NextMove::Queue(Reason::StoreUnavailable);
        };
        if !part.is_read && part.stored.take().is_some() {
            // Only the stored progress shows when the reservation was last renewed.
            return NextMove::Continue;
        }

        // A renewal cannot bring back a slot that an outage has let expire, and must not pretend to.
        let is_renewal = !self.goal.is_final && self.queued.is_none() && !is_degraded;
        if is_renewal
            && !is_any_found
            && reservation.charged.iter().all(|charge| part.is_slot(charge.key))
        {
            return NextMove::Fail(UpdateError::Expired);
        }

        // The store may evict an empty hold at any time.
        let are_empty = missing.iter().all(|key| part.is_empty_hold(*key));
        let is_lost = reservation.made().0 < step.epoch.0;
        let ends = match (part.stored, is_lost) {
            // It may have been renewed just before the loss.
            (None, true) => self.ends.max(StoreTime(step.epoch.0) + reservation.ttl),
            // This store never had it, or had no room to remember its settlement.
            (None, false) if !are_empty && !is_any_found && step.at < reservation.ends => {
                StoreTime(0)
            }
            _ => self.ends,
        };
        // Renewals may wait in the queue of another node.
        let grace = if self.queued.is_some() { SHORT_TTL } else { Micros::ZERO };
        // A settlement that had to report reserved units shows that the hold was refunded.
        let was_refunded = part.stored.is_some_and(|Progress { used, kept, .. }| {
            used.min(reservation.reserved()).sum() > kept.sum()
        });
        let stays_charged =
            !is_degraded && !was_refunded && (is_lost || reservation.charge_on_expiry);
        if self.written == 0 && step.at - age >= ends + grace {
            // This goes by the store's time, however long it was queued: later, a repetition would not be recognized.
            let is_remembered =
                (self.ends..self.ends + reservation.max_lateness()).contains(&step.at);
            // If the store has restarted since, nothing shows whether the expiry has refunded the estimate.
            let is_charge_known = !stays_charged || reservation.charge_on_expiry || are_empty;
            if !is_remembered || !is_charge_known {
                return NextMove::Fail(UpdateError::Expired);
            }
            self.is_late = true;
        }

        if are_empty {
            part.missing_holds.extend(missing);
        } else if !stays_charged {
            // Expiry has refunded what was not settled, so all further usage must be reported.
            part.kept_without_hold = Some(part.stored.unwrap_or(self.known).kept);
        } else if self.is_late {
            // Expiry has charged the estimate for good, so only the excess is reported.
            part.kept_without_hold = Some(reservation.reserved());
        } else if !part.accepts_lapsed {
            part.accepts_lapsed = true;
        } else if is_any_found {
            // The record of a short window may have expired along with its hold.
            part.missing_holds.extend(missing);
        } else if self.written == 0
            && reservation.billed_in.is_some()
            && !reservation.charge_on_expiry
            && step.at - age >= self.ends + grace
        {
            // It may have expired before the restart. Relying on its estimate would then bill nothing.
            return NextMove::Fail(UpdateError::Expired);
        } else {
            // Nothing proves that the unused part has not been refunded before.
            part.kept_without_hold = Some(reservation.reserved());
        }
        NextMove::Continue
    }
}
