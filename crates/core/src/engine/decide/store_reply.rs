//! Validates and caches the store's reply to a check or report, and turns it into a decision.

use alloc::{boxed::Box, vec::Vec};
use core::sync::atomic::Ordering;

use super::ban;
use crate::{
    check::{
        Decision, LimitVerdict, PendingCheck, Purpose, RecordUsage, denial, plan::PlannedLimit,
        verdicts,
    },
    engine::{Engine, state::store_pacer::SentCall},
    ids::StoreEpoch,
    invariants::Invariant,
    lock::{Lock, LockFamily},
    node_tables::{
        CallTime, Extent, Observation, QuietRule, RecordWindow, ReplySource, entries_of,
    },
    policy::{Algorithm, Scope},
    store::{
        Access, Entries, HoldId, Idempotency, IdempotencyRecord, OperationReply, StoreCommand,
        StoreShard,
    },
    time::{ClusterTime, Micros, MonoTime, StoreTime, WindowId},
};

/// The minimum time allowed for siblings to write usage admitted during an outage, as a duration and in gossip
/// intervals.
const SETTLE: Micros = Micros::from_secs(1);
const SETTLE_PERIODS: u64 = 10;

impl<L: LockFamily> Engine<L> {
    /// Whether a reply satisfies all invariants.
    pub(crate) fn accept_reply(
        &self,
        pending: &PendingCheck,
        admitted: bool,
        replies: &[OperationReply],
    ) -> bool {
        let each = || pending.planned.iter().zip(replies);
        let all_pass = each().all(|(plan, op)| op.passes || !plan.is_enforced());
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
    /// cached its `strict` usage yet. That happens here, so that a cache restore covers it.
    pub(crate) fn accept_replay(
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
        // A restore may have passed these records in the meantime.
        !self.is_replay_outdated(pending, epoch)
    }

    /// Applies the credits in the replies, which also raise the region's share. Returns whether one of them makes room
    /// for a denied check.
    pub(crate) fn apply_credits(
        &self,
        pending: &mut PendingCheck,
        replies: &[OperationReply],
    ) -> bool {
        let mut adds_capacity = false;
        for (plan, reply) in pending.planned.iter_mut().zip(replies) {
            let credit = reply.entries.credit(plan.window_id);
            if credit > plan.policy.credit() && plan.limit().takes_credit() {
                self.has_credits.store(true, Ordering::Relaxed);
                plan.set_credit(credit);
                let has_capacity =
                    reply.total().saturating_add(plan.needed()) <= plan.limit().quota;
                adds_capacity |= !reply.passes && has_capacity;
            }
        }

        for plan in &mut pending.planned {
            if plan
                .strict
                .allocation
                .is_some_and(|request| request.quota != plan.limit().capacity())
            {
                plan.strict.allocation = Some(self.escrow.request(plan));
            }
        }
        adds_capacity && pending.purpose == Purpose::Charge
    }

    /// Builds the decision from the store's replies.
    pub(crate) fn decide(
        &self,
        time: CallTime,
        pending: &PendingCheck,
        admitted: bool,
        replies: &[OperationReply],
    ) -> Decision {
        let CallTime { now, cluster, .. } = time;
        let each = || pending.planned.iter().zip(replies);
        let verdicts = each().map(|(plan, op)| {
            plan.verdict_from(plan.allows(pending.purpose, admitted, op), op, cluster)
        });
        let mut limits = self.with_other_regions(now, verdicts.collect());
        if pending.purpose == Purpose::Usage {
            self.escrow.add_allocations(now, pending, replies, &mut limits);
            for ((plan, reply), verdict) in each().zip(&mut limits) {
                let spec = self.node.spec_of(plan);
                let mut entries =
                    spec.map(|_| entries_of(plan.window_id, reply)).unwrap_or_default();
                for entry in self.legacy.entries(plan.key).iter().flat_map(Entries::all) {
                    entries.merge(*entry);
                }
                self.add_regions(now, plan, &entries, verdict);
                let reserved = reply.holds.as_ref().map_or(0, |holds| holds.amount);
                verdict.record = Some(Box::new(RecordUsage { entries, reserved }));
            }
        }
        // This runs for admitted checks too, so that units are requested before they run out.
        let failure = self.transfers.update_verdicts(now, pending, replies, &mut limits);
        if failure.is_none() {
            // This runs for admitted checks too, since a shadow limit may have been exceeded.
            ban::begin(&self.node, &self.store_sync, cluster, (pending, replies), &mut limits);
        }
        if admitted {
            self.withhold_positions(cluster, pending, &mut limits);
            return verdicts::decision(true, limits, None);
        }
        self.explain_estimates(pending, &mut limits);
        let decision = match failure {
            // The store is recovering or `strict` is suspended. The decision must show that the caller is not at fault.
            Some(_) => verdicts::decision(false, limits, failure),
            None => denial::with_holds(pending, replies, limits),
        };
        self.denials.remember(time, pending, replies, &decision);
        decision
    }

    /// Usage from an outage is written after the store's return. A reading before that would give it the wrong terms.
    fn withhold_positions(
        &self,
        now: ClusterTime,
        pending: &PendingCheck,
        verdicts: &mut [LimitVerdict],
    ) {
        if !self.has_fallen_back.load(Ordering::Relaxed) {
            return;
        }
        for (plan, verdict) in pending.planned.iter().zip(verdicts) {
            if plan.limit().billed && self.has_unwritten(plan, now) {
                verdict.position = None;
            }
        }
    }

    /// Whether this node has yet to write usage of a plan's window.
    pub(crate) fn has_unwritten(&self, plan: &PlannedLimit, now: ClusterTime) -> bool {
        let PlannedLimit { key, window_id, .. } = *plan;
        self.node.spec_of(plan).is_some_and(|spec| {
            self.node.with_shard(key, |shard| shard.unwritten.units(key, &spec, window_id, now) > 0)
        })
    }

    /// For windows that the cache showed as spent, adds any usage the store has lost to its replies. Returns false if
    /// the store must decide again, because a refund freed capacity or the wait depends on reservations.
    pub(crate) fn confirm_spent(
        &self,
        pending: &PendingCheck,
        replies: &mut [OperationReply],
    ) -> bool {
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
                clock.handle_record_time(now, plan.window().start(*window_id));
            }
        });
    }

    /// Handles the store's replies to a check or report.
    ///
    /// Returns false if an enforced `strict` limit was decided in an epoch that has ended. The command then counts as
    /// failed, and its other limits are not cached, because a restore would charge them.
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
            self.restore.handle_epoch(self.node.store_shard_of(key.caller), state.epoch);
            if state.access == Access::StaleWeights {
                // The store has newer region weights than this node.
                self.recovery.refresh();
            }
        }
        if source != ReplySource::Peek && self.has_fallen_back.load(Ordering::Relaxed) {
            // The store is back, so the share that this node used without it can be retired.
            let settle = SETTLE.max(self.node.settings.gossip_interval.times(SETTLE_PERIODS));
            let has_bucket = limit.bucket().is_some();
            self.node.with_shard(key, |shard| {
                shard.degraded.handle_reply(now, source, key, window_id, has_bucket, settle);
            });
        }

        let Some(record) = self.node.record_of(plan) else {
            // Slots are not replicated, but a node that hands them out is not idle.
            debug_assert_eq!(limit.algorithm, Algorithm::Concurrency);
            self.peers.track_change(now);
            return true;
        };
        if !self.store_sync.observe(&Observation { record, reply, source, time }, Some(limit)) {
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
            self.store_sync.track_denied_demand(now, plan, plan.window_id);
        }
        // A sibling may have sent the charge that a two-phase commit now rolls back.
        if reply.passes && reply.total() > 0 && self.node.epochs.len() > 1 {
            self.store_sync.refresh_at(now + self.node.settings.gossip_interval, record);
        }
    }

    /// Adds the staleness of the other regions' counts to verdicts.
    pub(crate) fn with_other_regions(
        &self,
        now: MonoTime,
        mut limits: Vec<LimitVerdict>,
    ) -> Vec<LimitVerdict> {
        for verdict in &mut limits {
            if verdict.limit().scope == Scope::Global {
                verdict.staleness = self.peers.stalest.age(now);
            }
        }
        limits
    }

    /// Replays the original decision for a repeated request.
    pub(crate) fn replay_outcome(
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
                self.store_sync.refresh_limit(now, plan);
            }
            if let Some(reservation) = &reservation {
                self.reservations.track(now, &pending, reservation);
            }
        }
        let cluster = self.node.cluster_time(now);
        let each = pending.planned.iter().zip(replies());
        let verdicts = each.map(|(plan, op)| {
            plan.verdict(
                plan.allows(pending.purpose, first.response.admitted, op),
                op.total(),
                op.status,
                cluster,
            )
        });
        let limits = self.with_other_regions(now, verdicts.collect());
        Decision { reservation, ..verdicts::decision(first.response.admitted, limits, None) }
    }

    /// Captures the metadata needed to track a command's reply.
    pub(crate) fn sent_call(&self, now: MonoTime, command: &StoreCommand) -> SentCall {
        let first = command.operations.first();
        let store_shard =
            first.map_or(StoreShard::ALL, |first| self.node.store_shard_of(first.key.caller));
        SentCall { sent_at: now, store_shard }
    }

    /// Records the store's epoch and clock reading.
    pub(crate) fn track_reply(
        &self,
        now: MonoTime,
        sent: SentCall,
        epoch: StoreEpoch,
        at: StoreTime,
    ) {
        self.restore.handle_epoch(sent.store_shard, epoch);
        self.handle_store_clock(sent.sent_at, now, at);
    }

    /// Handles a reading of the region's store clock, made between `sent_at` and `now`. Every reply to a check has one.
    /// If checks are rare, query the store once a second, since readings become outdated.
    pub fn handle_store_clock(&self, sent_at: MonoTime, now: MonoTime, reading: StoreTime) {
        self.node.clock.with(|clock| clock.handle_store(sent_at, now, reading));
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
