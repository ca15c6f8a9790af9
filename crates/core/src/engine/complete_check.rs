//! The second half of a check: the store's reply becomes a decision.

use alloc::{boxed::Box, vec::Vec};
use core::sync::atomic::Ordering;

use super::{ban, idempotency::aged_to};
use crate::{
    check::{
        Decision, LimitVerdict, PendingCheck, Purpose, Reason, RecordUsage, TimeoutRace, denial,
        plan::{self, PlannedLimit},
    },
    engine::{Engine, LossCause, PendingUsage, StepTime, StoreResult},
    guard::{Guard, GuardFamily},
    ids::StoreEpoch,
    invariants::Invariant,
    node_tables::{
        CallTime, Extent, Observation, QuietRule, RecordWindow, ReplySource, entries_of,
    },
    policy::{Algorithm, Scope},
    store::{
        Access, HoldId, Idempotency, IdempotencyRecord, OperationReply, StoreCommand, StoreReply,
    },
    store_guard::StoreFailure,
    time::{Micros, MonoTime, StoreTime, WindowId},
};

/// The minimum time allowed for siblings to write usage admitted during an outage, as a duration and in gossip
/// intervals.
const SETTLE: Micros = Micros::from_secs(1);
const SETTLE_PERIODS: u64 = 10;

/// The result of completing a pending check.
#[derive(Debug)]
pub enum Completion {
    /// The check has been decided.
    Decided(Decision),
    /// The command's windows did not match the store's clock, a refund or a credit has made room, or its ad hoc limits
    /// did not fit. Send this command.
    Retry(StoreCommand, PendingCheck),
    /// The idempotency key was already used for a different request. Nothing was charged.
    IdempotencyMismatch,
}

impl<G: GuardFamily> Engine<G> {
    /// Turns the result of a store call into a decision. Usage admitted without the store is written later (INV-1).
    pub fn complete(
        &self,
        now: MonoTime,
        mut pending: PendingCheck,
        result: StoreResult,
    ) -> Completion {
        // Record the epoch first, so that a reply from a replaced server is recognized below.
        if let Ok(reply) = &result
            && let Some(plan) = pending.planned.first()
        {
            self.healing.handle_epoch(self.node.store_shard_of(plan.key.caller), reply.epoch());
        }
        if pending.purpose == Purpose::Charge
            && !matches!(result, Ok(StoreReply::Done { admitted: true, .. }))
            && !matches!(result, Err(failure) if !failure.was_sent())
        {
            self.records.refresh_after_rollback(now, &pending.planned);
        }

        self.release_overflow_shares(now, &pending);

        // The client already has a decision, so the store must be brought in line with it.
        if let Some(was_admitted) = pending.early.as_ref().and_then(TimeoutRace::handle_reply) {
            self.reconcile(now, &pending, was_admitted, &result);
            // Nobody waits for this decision, so it needs no verdicts.
            let reason = Some(Reason::StoreUnavailable);
            return Completion::Decided(plan::decision(was_admitted, Vec::new(), reason));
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
            Err(StoreFailure::Full) if self.mark_overflow(now, &mut pending) => {
                self.retry(now, pending, None)
            }
            Err(failure) => {
                let is_overload = failure == StoreFailure::Overload;
                let reason = if is_overload { Reason::Overload } else { Reason::StoreUnavailable };
                let may_be_charged = pending.may_be_charged(failure);
                Completion::Decided(self.fallback_decision(now, &pending, reason, may_be_charged))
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
        // A retry in another billing period sees that period's credits for the first time.
        let may_retry = !pending.is_retry
            || pending.planned.iter().any(|plan| plan.window_id == plan.period.earliest);
        let has_new_credit =
            self.apply_credits(&mut pending, &operations) && !admitted && may_retry;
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
            for (plan, reply) in pending.planned.iter().zip(&operations) {
                if !reply.passes && plan.policy.counts_unlimited() {
                    let PlannedLimit { key, window_id, cost: units, .. } = *plan;
                    let usage = PendingUsage { key, window_id, units, in_doubt: false };
                    self.node.record_lost(LossCause::Rejected, [usage]);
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
        mut pending: PendingCheck,
        reading: StoreTime,
        newest: &[WindowId],
    ) -> Completion {
        self.follow_store_windows(now, &pending, reading, newest);
        // A single retry bounds the latency if the clocks keep disagreeing.
        if pending.is_retry {
            return self.discard_reply(now, &pending, false);
        }

        pending.follow_periods(newest);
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
        let reason = Reason::StoreUnavailable;
        Completion::Decided(self.fallback_decision(now, pending, reason, may_be_charged))
    }

    /// Whether a reply satisfies all invariants.
    pub(super) fn accept_reply(
        &self,
        pending: &PendingCheck,
        admitted: bool,
        replies: &[OperationReply],
    ) -> bool {
        let each = || pending.planned.iter().zip(replies);
        let all_pass = each().all(|(plan, op)| op.passes || plan.policy.shadow);
        replies.len() == pending.planned.len()
            && self.node.check_invariant(Invariant::AllOrNothing, admitted == all_pass)
            && each().all(|(plan, op)| {
                let is_sound = op.counts.refunded <= op.counts.used;
                self.node.check_invariant(Invariant::Sound, is_sound)
                    && (pending.purpose != Purpose::Charge
                        || self.escrow.is_within_allocation(plan, op))
            })
    }

    /// Whether a stored response would admit a `strict` request on the word of a server that has been replaced.
    pub(crate) fn is_replay_outdated(&self, pending: &PendingCheck, epoch: StoreEpoch) -> bool {
        pending.planned.iter().any(PlannedLimit::enforces_allocation)
            && self.node.is_superseded(pending.planned[0].key, epoch)
    }

    /// Whether a stored admission may be repeated to the client. If this check's first reply was lost, no node has
    /// cached its `strict` usage yet. That happens here, so that a write-back restores it.
    fn accept_replay(
        &self,
        now: MonoTime,
        pending: &PendingCheck,
        epoch: StoreEpoch,
        first: &IdempotencyRecord,
    ) -> bool {
        if self.is_replay_outdated(pending, epoch) {
            return false;
        }
        // Another attempt may have run under other policies, so its counts may belong to other limits.
        if pending.idempotency.is_none_or(|sent| sent.nonce != first.nonce) {
            return true;
        }

        for (plan, (window_id, reply)) in pending.planned.iter().zip(&first.response.operations) {
            if plan.enforces_allocation()
                && let Some(mut record) = self.node.record_of(plan)
            {
                record.window_id = *window_id;
                self.node.with_shard(plan.key, |shard| shard.observe_replay(now, record, reply));
            }
        }
        // A write-back may have passed these records in the meantime.
        !self.is_replay_outdated(pending, epoch)
    }

    /// Applies the credits in the replies, which also raise the region's share. Returns whether one of them makes room
    /// for a denied check.
    pub(crate) fn apply_credits(
        &self,
        pending: &mut PendingCheck,
        replies: &[OperationReply],
    ) -> bool {
        let adds_capacity = self.credits.apply_shown(pending, replies);
        for plan in &mut pending.planned {
            if plan
                .strict
                .allocation
                .is_some_and(|request| request.quota != plan.limit().capacity())
            {
                plan.strict.allocation = Some(self.escrow.request(plan.limit(), plan.window_id));
            }
        }
        adds_capacity
    }

    /// Builds the decision from the store's replies.
    fn decide(
        &self,
        time: CallTime,
        pending: &PendingCheck,
        admitted: bool,
        replies: &[OperationReply],
    ) -> Decision {
        let CallTime { now, cluster, .. } = time;
        let each = || pending.planned.iter().zip(replies);
        let verdicts = each().map(|(plan, op)| plan.verdict_from(op.passes, op, cluster));
        let mut limits = self.with_other_regions(now, pending, verdicts.collect());
        if pending.purpose == Purpose::Usage {
            self.escrow.add_allocations(now, pending, replies, &mut limits);
            for ((plan, reply), verdict) in each().zip(&mut limits) {
                let spec = self.node.spec_of(plan.limit());
                let entries = spec.map(|_| entries_of(plan.window_id, reply)).unwrap_or_default();
                self.add_regions(now, plan, &entries, verdict);
                let reserved = reply.holds.as_ref().map_or(0, |holds| holds.amount);
                verdict.record = Some(Box::new(RecordUsage { entries, reserved }));
            }
        }
        // This runs for admitted checks too, so that units are requested before they run out.
        let failure = self.transfers.update_verdicts(now, pending, replies, &mut limits);
        if failure.is_none() {
            // This runs for admitted checks too, since a shadow limit may have been exceeded.
            ban::begin(&self.node, &self.records, cluster, (pending, replies), &mut limits);
        }
        if admitted {
            return plan::decision(true, limits, None);
        }
        self.explain_estimates(pending, &mut limits);
        let decision = match failure {
            // The store is recovering or `strict` is suspended. The decision must show that the caller is not at fault.
            Some(_) => plan::decision(false, limits, failure),
            None => denial::with_holds(pending, replies, limits),
        };
        self.denials.remember(time, pending, replies, &decision);
        decision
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

    /// For windows that the cache showed as spent, adds any usage the store has lost to its replies. Returns false if
    /// the store must decide again, because a refund freed capacity or the wait depends on reservations.
    fn confirm_spent(&self, pending: &PendingCheck, replies: &mut [OperationReply]) -> bool {
        pending.planned.iter().zip(replies).filter(|(plan, _)| plan.ceiling.is_spent).all(
            |(plan, reply)| {
                let PlannedLimit { key, window_id, .. } = *plan;
                let known = self.node.with_shard(key, |shard| shard.cache.total(&key, window_id));
                reply.others += known.saturating_sub(reply.total());
                reply.total().saturating_add(plan.needed()) > plan.ceiling.units
                    && reply.holds.is_none()
            },
        )
    }

    /// Catches up with the store after a window mismatch: either its clock was stepped, or the region is ahead of this
    /// node.
    pub(crate) fn follow_store_windows(
        &self,
        now: MonoTime,
        pending: &PendingCheck,
        reading: StoreTime,
        newest: &[WindowId],
    ) {
        self.node.clock.with(|clock| {
            clock.handle_store(pending.sent_at, now, reading);
            for (plan, window_id) in pending.planned.iter().zip(newest) {
                // The record may have entered its window under a different anchor.
                clock.handle_record_time(now, plan.window().for_any_anchor().start(*window_id));
            }
        });
    }

    /// Handles the store's replies to a check or report.
    ///
    /// Returns false if an enforced `strict` limit was decided in an epoch that has ended. The command then counts as
    /// failed, and its other limits are not cached, because a write-back would charge them.
    pub(crate) fn observe_check(
        &self,
        time: CallTime,
        pending: &PendingCheck,
        admitted: bool,
        replies: &[OperationReply],
    ) -> bool {
        if self.node.settings.max_cached == 0 && !self.has_fallen_back.load(Ordering::Relaxed) {
            return true;
        }
        let each = || pending.planned.iter().zip(replies);
        let observe =
            |(plan, reply)| self.observe_limit(time, pending.purpose, admitted, plan, reply);

        if !each().filter(|(plan, _)| plan.enforces_allocation()).all(observe) {
            return false;
        }
        // Observing an overflowing limit would retire its fallback share.
        for limit in each().filter(|(plan, _)| !plan.enforces_allocation() && !plan.overflows) {
            observe(limit);
        }
        true
    }

    /// Handles the reply for one limit. Returns false if it is outdated.
    fn observe_limit(
        &self,
        time: CallTime,
        purpose: Purpose,
        admitted: bool,
        plan: &PlannedLimit,
        reply: &OperationReply,
    ) -> bool {
        let PlannedLimit { key, window_id, .. } = *plan;
        let now = time.now;
        let limit = plan.limit();
        let source = reply_source(purpose, admitted, plan, reply);

        if let Some(state) = reply.allocation {
            // In a two-phase commit, the command's epoch is only that of its first shard.
            self.healing.handle_epoch(self.node.store_shard_of(key.caller), state.epoch);
            if state.access == Access::StaleWeights {
                // The store has newer region weights than this node.
                self.recovery.refresh();
            }
        }
        if source != ReplySource::Peek && self.has_fallen_back.load(Ordering::Relaxed) {
            // The store is back, so the share that this node used without it can be retired.
            let settle = self.settling_time();
            self.node.with_shard(key, |shard| {
                shard.degraded.handle_reply(now, key, window_id, limit.bucket().is_some(), settle);
            });
        }

        let Some(record) = self.node.record_of(plan) else {
            // Slots are not replicated, but a node that hands them out is not idle.
            debug_assert_eq!(limit.algorithm, Algorithm::Concurrency);
            self.peers.track_change(now);
            return true;
        };
        if !self.records.observe(&Observation { record, reply, source, time }, Some(limit)) {
            return false;
        }

        if source == ReplySource::Denial && record.spec.is_global() {
            self.replicate_denial(now, plan, record, reply);
        }
        true
    }

    /// Queues what other regions must learn from a check that charged nothing to a global limit.
    fn replicate_denial(
        &self,
        now: MonoTime,
        plan: &PlannedLimit,
        record: RecordWindow,
        reply: &OperationReply,
    ) {
        // A suspended limit denies regardless of usage, so its denials say nothing about demand.
        if !reply.passes && plan.strict.suspension.is_none() {
            self.records.track_denied_demand(now, plan, plan.window_id);
        }
        // A sibling may have sent the charge that a two-phase commit now rolls back.
        if reply.passes && reply.total() > 0 && self.node.epochs.len() > 1 {
            self.records.refresh_at(now + self.node.settings.gossip_interval, record);
        }
    }

    /// Adds the staleness of the other regions' counts to verdicts.
    pub(crate) fn with_other_regions(
        &self,
        now: MonoTime,
        pending: &PendingCheck,
        mut limits: Vec<LimitVerdict>,
    ) -> Vec<LimitVerdict> {
        for (verdict, plan) in limits.iter_mut().zip(&pending.planned) {
            let limit = plan.limit();
            if limit.scope == Scope::Global {
                verdict.staleness = self.peers.stalest.age(now);
            }
        }
        limits
    }

    /// Replays the original decision for a repeated request.
    fn replay_outcome(
        &self,
        now: MonoTime,
        mut pending: PendingCheck,
        first: &IdempotencyRecord,
    ) -> Decision {
        for (plan, (window_id, _)) in pending.planned.iter_mut().zip(&first.response.operations) {
            plan.window_id = *window_id;
        }
        if let Some(reserve) = &mut pending.reserve {
            reserve.id = HoldId(first.nonce);
        } else {
            for slot in pending.planned.iter_mut().filter_map(|plan| plan.hold.as_mut()) {
                slot.id = Idempotency::hold_id(first.nonce);
            }
        }
        let replies = || first.response.operations.iter().map(|(_, reply)| reply);
        let reservation =
            self.reservations.reservation_for(&pending, first.at, replies().map(|op| op.passes));
        let reservation = reservation.filter(|_| first.response.admitted).map(Box::new);
        // The node that received the original reply has replicated the charge, unless that reply was meant for this
        // check and was lost.
        let is_local =
            pending.idempotency.is_some_and(|idempotency| idempotency.nonce == first.nonce);
        if pending.unanswered && is_local {
            for plan in &pending.planned {
                self.records.refresh_limit(now, plan);
            }
            if let Some(reservation) = &reservation {
                self.reservations.track(now, &pending, reservation);
            }
        }
        let cluster = self.node.cluster_time(now);
        let each = pending.planned.iter().zip(replies());
        let verdicts =
            each.map(|(plan, op)| plan.verdict(op.passes, op.total(), op.status, cluster));
        let limits = self.with_other_regions(now, &pending, verdicts.collect());
        Decision { reservation, ..plan::decision(first.response.admitted, limits, None) }
    }

    /// The time until a region's nodes have written the usage that they admitted without the store.
    fn settling_time(&self) -> Micros {
        SETTLE.max(self.node.settings.gossip_interval.times(SETTLE_PERIODS))
    }
}

/// Classifies an operation by its effect on the record, which determines what is cached and replicated.
fn reply_source(
    purpose: Purpose,
    admitted: bool,
    plan: &PlannedLimit,
    reply: &OperationReply,
) -> ReplySource {
    // Reports include imports, which wait until every region has their usage.
    let may_hold = purpose == Purpose::Charge && QuietRule::applies_to(&plan.policy, plan.limit());
    let extent = if may_hold { Extent::UnlessQuiet } else { Extent::Present };
    match purpose {
        Purpose::Usage => ReplySource::Peek,
        _ if admitted && reply.passes && plan.cost > 0 => ReplySource::Change(extent),
        _ => ReplySource::Denial,
    }
}
