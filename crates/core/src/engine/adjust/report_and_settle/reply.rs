//! Interprets the store's reply to an update, which is then finished, retried or queued.

use alloc::{boxed::Box, vec::Vec};

use super::{PendingUpdate, RefundState, UpdateError, UpdateStep, queue::MAX_WAIT};
use crate::{
    check::Reason,
    engine::{
        Engine, LossCause, StepTime, StoreResult,
        decide::{idempotency::aged_to, reservations::SHORT_TTL},
        state::store_pacer::Pace,
    },
    guard::{Guard, GuardFamily},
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

/// The holds of a settlement that the store does not have.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MissingHolds {
    /// Only empty ones, which the store may evict at any time.
    Empty,
    /// Some of them, for example because a reset has emptied them. The others show that this is the right store.
    Partial,
    /// Every hold.
    All,
}

impl<G: GuardFamily> Engine<G> {
    /// Handles the store's result for a report or a settlement, and counts what was charged.
    pub fn handle_update(
        &self,
        now: MonoTime,
        mut pending: Box<PendingUpdate>,
        result: &StoreResult,
    ) -> UpdateStep {
        if core::mem::take(&mut pending.reads_renewal) {
            if let Ok(StoreReply::Repeated { first, .. }) = result {
                pending.renew(first.at);
            }
            let Progress { used, is_final, .. } = pending.goal;
            return self.begin_update(now, pending, used, is_final);
        }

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
                self.finish_update(now, *pending);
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
        let reply = match result {
            Ok(reply) => reply,
            Err(StoreFailure::Overload) => return NextMove::Queue(Reason::Overload),
            Err(failure) => {
                part.is_unanswered |= !failure.was_not_applied();
                if let Some(epoch) = part.refunded_in.filter(|_| !failure.was_not_applied()) {
                    part.refund = RefundState::InDoubt(epoch);
                }
                return NextMove::Queue(Reason::StoreUnavailable);
            }
        };
        let step = StepTime { at: reply.now(), epoch: reply.epoch() };
        self.restore.handle_epoch(part.store_shard, step.epoch);
        self.handle_store_clock(part.check.sent_at, now, step.at);
        if let RefundState::InDoubt(epoch) = part.refund {
            part.refund =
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
                part.check.follow_periods(of_limits);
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
        if admitted {
            self.node.clock.with(|clock| clock.settle());
            let time = self.node.call_time(part.check.sent_at, now);
            if !self.observe_check(time, &part.check, true, of_limits) {
                // A replaced server has replied. The stored progress will show whether its write has survived.
                pending.parts[pending.written].is_unanswered = true;
                return NextMove::Queue(Reason::StoreUnavailable);
            }
            self.count_uncertain_update(pending);
            for (hold, reply) in part.holds.iter().zip(of_holds) {
                let due = pending.refund_due(hold, pending.next_progress());
                self.node.count_uncertain(due.saturating_sub(reply.refund));
                if let Some(record) =
                    part.plan_of(hold.key).and_then(|plan| self.node.record_of(plan))
                {
                    let record = RecordWindow { window_id: hold.window_id, ..record };
                    self.denials.observe_refund(time, record, reply);
                }
            }
            return self.finish_part(now, pending, step, pending.next_progress(), of_limits);
        }
        if let Some(missing) = pending.missing_holds(of_holds) {
            return pending.handle_missing_holds(now, step, missing);
        }
        // Reports always pass, so a refund has arrived before its charge.
        let short_since = &mut pending.parts[pending.written].short_since;
        if short_since.is_none_or(|(_, epoch)| epoch < step.epoch) {
            *short_since = Some((now, step.epoch));
        }
        NextMove::Queue(Reason::StoreUnavailable)
    }

    /// Records the possible difference between the usage just written and the usage acknowledged to the client.
    fn count_uncertain_update(&self, pending: &PendingUpdate) {
        let part = &pending.parts[pending.written];
        self.node.count_uncertain(part.uncertain_units);

        // If a hold ended while its settlement was queued, its unused part can no longer be refunded.
        let Progress { used, kept, is_final, .. } = pending.next_progress();
        if is_final && pending.queued.is_some() {
            for hold in part.holds.iter().filter(|hold| !part.is_slot(hold.key)) {
                self.node.count_uncertain(kept.get(hold.slot).saturating_sub(used.get(hold.slot)));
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
        let stored = record.settlement();
        // A refund's first attempt stores no progress, and so no writer.
        let may_be_own = stored.writer == pending.goal.writer || pending.is_refund();
        let part = &mut pending.parts[pending.written];
        // The policies may have changed since, and with them the number of replies.
        let then = record.response.operations.get(part.holds.len()..);
        let then = then.filter(|then| then.len() == part.check.planned.len()).unwrap_or_default();
        let mut replies = Vec::new();
        for (plan, (window_id, reply)) in part.check.planned.iter_mut().zip(then) {
            plan.window_id = *window_id;
            replies.push(reply.clone());
        }
        if core::mem::take(&mut part.is_unanswered) && may_be_own {
            // The store applied this node's command, but no node has replicated the result.
            for plan in &part.check.planned {
                self.records.refresh_limit(now, plan);
                let hold = part.holds.iter().find(|hold| hold.key == plan.key);
                if let Some((hold, record)) = hold.zip(self.node.record_of(plan)) {
                    let window_id = hold.window_id;
                    self.records.refresh_at(now, RecordWindow { window_id, ..record });
                }
            }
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
    /// Classifies the required holds that the store did not find; `None` if it found them all.
    fn missing_holds(&self, replies: &[OperationReply]) -> Option<MissingHolds> {
        let part = &self.parts[self.written];
        let required = part.holds.iter().zip(replies).filter(|(hold, _)| self.needs_hold(hold.key));
        let (found, missing): (Vec<_>, Vec<_>) = required.partition(|(_, reply)| reply.passes);

        if missing.is_empty() {
            None
        } else if missing.iter().all(|(hold, _)| part.is_empty_hold(hold.key)) {
            Some(MissingHolds::Empty)
        } else if found.is_empty() {
            Some(MissingHolds::All)
        } else {
            Some(MissingHolds::Partial)
        }
    }

    /// Decides whether a settlement proceeds without its hold, which it does if it reached the node before expiry.
    fn handle_missing_holds(
        &mut self,
        now: MonoTime,
        step: StepTime,
        missing: MissingHolds,
    ) -> NextMove {
        let age = self.age(now);
        let part = &mut self.parts[self.written];
        let Some(reservation) = &self.reservation else {
            return NextMove::Fail(UpdateError::Expired);
        };
        if !part.is_read && part.stored.take().is_some() {
            // Only the stored progress shows when the reservation was last renewed.
            return NextMove::Continue;
        }
        let is_lost = reservation.made().0 < step.epoch.0;
        let ends = match (part.stored, is_lost) {
            // It may have been renewed just before the loss.
            (None, true) => self.ends.max(StoreTime(step.epoch.0) + reservation.ttl),
            // This store never had it, or had no room to remember its settlement.
            (None, false) if missing == MissingHolds::All && step.at < reservation.ends => {
                StoreTime(0)
            }
            _ => self.ends,
        };
        // Renewals may wait in the queue of another node.
        let grace = if self.queued.is_some() { SHORT_TTL } else { Micros::ZERO };
        if self.written == 0 && step.at - age >= ends + grace {
            return NextMove::Fail(UpdateError::Expired);
        }
        if missing == MissingHolds::Empty {
            part.skips_empty_holds = true;
            return NextMove::Continue;
        }

        let stays_charged = is_lost || reservation.charge_on_expiry;
        let settled = part.stored.unwrap_or_default().kept;
        part.kept_without_hold = Some(if stays_charged { reservation.reserved() } else { settled });
        NextMove::Continue
    }
}
