//! Refunds of checks made without a reservation, identified by caller, amount and window.
//!
//! Refunds make each count a PN-counter. Any node accepts them. The store refunds at most what its own region has used,
//! and the refund is replicated like any other change.
//!
//! A refund that the store cannot take yet is queued as an [update](super::report_and_settle), unless a limit is `strict`.
//!
//! A refund does not move allocation: the refunded units stay in the region, unspent.

use alloc::vec::Vec;

use super::report_and_settle::UpdateError;
use crate::{
    check::{CheckLimits, CheckOptions, CheckSubject, MatchedLimit, plan::PlannedLimit},
    engine::{Engine, StoreResult, state::store_pacer::SentCall},
    guard::GuardFamily,
    ids::{CallerHasher, RequestIdHasher, Secret, StoreEpoch},
    policy::PolicySet,
    store::{
        Idempotency, OpKind, Operation, OperationReply, Shortfall, StoreCommand, StoreReply,
        StoreShard,
    },
    time::{MonoTime, StoreTime, WindowId},
};

/// A refund in flight. Pass it to [`Engine::handle_caller_refund`] exactly once.
#[derive(Debug)]
#[must_use = "the refund is replicated only once the pending call is completed"]
pub struct PendingCallerRefund {
    sent: SentCall,
    /// The amount to refund under each limit.
    cost: u64,
    /// Each limit, with the window and the amount to refund.
    planned: Vec<PlannedLimit>,
    /// The newest known epoch of each limit's shard.
    epochs: Vec<StoreEpoch>,
    idempotency: Idempotency,
    /// After this time the store rejects the command, regardless of its windows.
    deadline: StoreTime,
}

impl PendingCallerRefund {
    /// Whether it is queued if the store fails, so that there is no need to wait for a late reply.
    pub fn can_queue(&self) -> bool {
        !self.planned.iter().any(PlannedLimit::is_strict)
    }

    /// How much of the cost stays charged, under the limit that refunded least. Unknown if no limit still had the
    /// window.
    fn stays_charged<'a>(
        &self,
        replies: impl Iterator<Item = &'a OperationReply>,
    ) -> CallerRefundResult {
        let refunds = replies.filter(|reply| reply.passes).map(|reply| reply.refund);
        let least = refunds.min();
        least.map_or(CallerRefundResult::Unknown, |refund| {
            CallerRefundResult::Charged(self.cost.saturating_sub(refund))
        })
    }
}

impl<G: GuardFamily> Engine<G> {
    /// Plans a refund of a subject's charge in the window `window_id`, under every limit for which that is the current or
    /// the previous window. `options` supplies the idempotency key and the request's limits. `None`
    /// if there is no such limit, and so nothing to refund.
    pub fn plan_caller_refund(
        &self,
        policies: &PolicySet,
        secret: &Secret,
        now: MonoTime,
        subject: &CheckSubject<'_>,
        window_id: WindowId,
        options: &CheckOptions<'_>,
    ) -> Option<(StoreCommand, PendingCallerRefund)> {
        let cluster = self.node.cluster_time(now);
        let cost = subject.cost;
        let mut refunded = Vec::new();
        let mut operations = Vec::new();

        // Only the limits that `cost` is charged to are refunded, which excludes bans and limits with a unit.
        let probe = CheckSubject { cost: 1, ..*subject };
        let mut planned = CheckLimits::find(policies, secret, &[probe], options).ok()?.planned;
        planned.retain(|plan| plan.cost > 0 && plan.limit().unit.is_none());
        // The first caller scopes the idempotency key, which must not depend on shadow policies.
        planned.sort_by_key(|plan| plan.policy.shadow);

        // For each operation: whether its limit is anchored, and whether its window is current.
        let mut kinds = Vec::new();
        for plan in &mut planned {
            let current = self.current_window(plan, cluster);
            let limit = plan.limit();
            // Only the store knows for certain whether the caller's next billing period is open.
            let is_ahead = window_id > current && window_id == limit.window.id_at(cluster);
            let is_known = is_ahead || current == window_id || current == window_id.next();
            // A concurrency limit has no spec, and no counts to refund.
            if !is_known || self.node.spec_of(limit).is_none() {
                continue;
            }
            kinds.push((limit.anchor.is_some(), current <= window_id));
            let plan = PlannedLimit { window_id, cost, ..plan.clone() };
            let shortfall = self.shortfall(now, &plan);
            operations.push(Operation {
                enforce: !plan.policy.shadow,
                newest_only: is_ahead,
                ..self.retryable_refund(now, &plan, window_id, cost, shortfall)
            });
            refunded.push(plan);
        }
        retain_intended(&mut operations, &kinds);
        retain_intended(&mut refunded, &kinds);
        let first = refunded.first()?.key.caller;
        let idempotency = options.idempotency_key.map(|(name, kept)| {
            let hasher = CallerHasher::new(secret).part("what is given back");
            let of = hasher.numbers(&[cost, window_id.0]).finish();
            let id = RequestIdHasher::for_key(secret, name, first);
            Idempotency { fingerprint: of.0[0] >> 11, ..Idempotency::new(id, kept) }
        });
        Some(self.begin_refund(now, refunded, operations, idempotency))
    }

    /// Plans a refund of each limit's cost in its current window.
    pub fn plan_matched_refund(
        &self,
        now: MonoTime,
        limits: &[MatchedLimit],
    ) -> (StoreCommand, PendingCallerRefund) {
        let cluster = self.node.cluster_time(now);
        let mut refunded = Vec::new();
        let mut operations = Vec::new();
        for matched @ MatchedLimit { policy, cost, .. } in limits {
            let refund = OpKind::refund(*cost);
            let limit = policy.limit(0);
            let window_id = limit.window.id_at(cluster);
            operations.push(self.refund_operation(now, limit, matched.key(), window_id, refund));
            refunded.push(PlannedLimit { window_id, cost: *cost, ..matched.plan() });
        }
        self.begin_refund(now, refunded, operations, None)
    }

    fn begin_refund(
        &self,
        now: MonoTime,
        planned: Vec<PlannedLimit>,
        mut operations: Vec<Operation>,
        idempotency: Option<Idempotency>,
    ) -> (StoreCommand, PendingCallerRefund) {
        let deadline = self.refund_deadline(now);
        for operation in &mut operations {
            operation.not_after = operation.not_after.min(deadline);
        }

        let idempotency = idempotency.unwrap_or_else(|| self.unkeyed_idempotency());
        let command = StoreCommand::idempotent(idempotency, operations);
        let shards = planned.iter().map(|plan| self.node.store_shard_of(plan.key.caller));
        let pending = PendingCallerRefund {
            sent: self.sent_call(now, &command),
            cost: planned.iter().map(|plan| plan.cost).max().unwrap_or(0),
            epochs: shards.map(|shard| self.node.epoch_of(shard).unwrap_or_default()).collect(),
            planned,
            idempotency,
            deadline,
        };
        (command, pending)
    }

    /// Handles the result of a client's refund, and queues the refund if the store could not take it.
    #[expect(clippy::needless_pass_by_value, reason = "a pending call is completed only once")]
    pub fn handle_caller_refund(
        &self,
        now: MonoTime,
        pending: PendingCallerRefund,
        result: &StoreResult,
    ) -> CallerRefundResult {
        let outcome = self.refund_outcome(now, &pending, result);
        let is_unanswered = result.as_ref().is_err_and(|failure| !failure.was_not_applied());
        if outcome == CallerRefundResult::NoReply && pending.can_queue() {
            let sent_in = |(plan, epoch): (&PlannedLimit, &StoreEpoch)| {
                let shard = self.node.store_shard_of(plan.key.caller);
                let is_partial = result
                    .as_ref()
                    .is_ok_and(|reply| self.may_have_applied_part(&pending, reply, shard));
                (is_unanswered || is_partial).then_some((plan.key, *epoch))
            };
            let sent_in: Vec<_> =
                pending.planned.iter().zip(&pending.epochs).filter_map(sent_in).collect();
            match self.queue_refund(now, pending.planned.clone(), pending.idempotency, &sent_in) {
                Ok(()) => return CallerRefundResult::Queued,
                Err(UpdateError::IdempotencyMismatch) => {
                    return CallerRefundResult::IdempotencyMismatch;
                }
                Err(UpdateError::Full | UpdateError::Expired) => {}
            }
        }
        if is_unanswered {
            self.count_uncertain(&pending.planned);
        }
        outcome
    }

    /// Whether a shard may have applied its part of a refund that failed elsewhere.
    fn may_have_applied_part(
        &self,
        pending: &PendingCallerRefund,
        reply: &StoreReply,
        shard: StoreShard,
    ) -> bool {
        let is_here = |plan: &PlannedLimit| self.node.store_shard_of(plan.key.caller) == shard;
        if pending.planned.iter().all(is_here) {
            return false;
        }
        let StoreReply::Done { admitted: false, operations, .. } = reply else { return true };
        pending.planned.iter().zip(operations).all(|(plan, reply)| reply.passes || !is_here(plan))
    }

    fn refund_outcome(
        &self,
        now: MonoTime,
        pending: &PendingCallerRefund,
        result: &StoreResult,
    ) -> CallerRefundResult {
        if !matches!(result, Ok(StoreReply::Done { .. })) {
            // The store may have applied the refund without any node seeing the reply.
            pending.planned.iter().for_each(|plan| self.records.refresh_limit(now, plan));
        }
        let Ok(reply) = result else { return CallerRefundResult::NoReply };
        self.track_reply(now, pending.sent, reply.epoch(), reply.now());
        let (admitted, replies): (_, Vec<_>) = match reply {
            StoreReply::Done { admitted, operations, .. } => {
                let time = self.node.call_time(pending.sent.sent_at, now);
                for (plan, reply) in pending.planned.iter().zip(operations) {
                    if let Some(record) = self.node.record_of(plan) {
                        self.denials.observe_refund(time, record, reply);
                    }
                }
                (*admitted, operations.iter().collect())
            }
            StoreReply::Repeated { first, .. } => {
                let replies = first.response.operations.iter().map(|(_, reply)| reply);
                (first.response.admitted, replies.collect())
            }
            StoreReply::WrongWindow { .. } => return CallerRefundResult::Unknown,
            StoreReply::IdempotencyMismatch { .. } => {
                return CallerRefundResult::IdempotencyMismatch;
            }
        };
        if !admitted {
            // The charge may not have been written or restored yet.
            return CallerRefundResult::NoReply;
        }

        // The store skips a late refund just as it skips one for an ended window.
        let latest =
            self.node.store_clock(now).1.map_or(reply.now(), |local| local.max(reply.now()));
        if latest >= pending.deadline && replies.iter().any(|reply| !reply.passes) {
            return CallerRefundResult::NoReply;
        }
        pending.stays_charged(replies.into_iter())
    }

    /// Decides whether a refund must wait for unwritten or lost usage.
    ///
    /// The first epoch that a node sees counts as intact, so that a brand-new store accepts every refund.
    fn shortfall(&self, now: MonoTime, plan: &PlannedLimit) -> Shortfall {
        let PlannedLimit { key, window_id, .. } = *plan;
        let cluster = self.node.cluster_time(now);
        let has_unwritten = self.node.spec_of(plan.limit()).is_some_and(|spec| {
            self.node
                .with_shard(key, |shard| shard.unwritten.units(key, &spec, window_id, cluster) > 0)
        });
        if has_unwritten {
            return Shortfall::Forbidden;
        }

        let shard = self.node.store_shard_of(key.caller);
        let intact = self.node.epoch_of(shard).filter(|_| !self.node.has_new_epoch(shard));
        Shortfall::UnlessLostSince(intact.unwrap_or_default())
    }
}

/// Drops refunds for an ended window if the same ID is current under a limit of the other kind (anchored or not). A
/// caller's anchored month can share its ID with the previous calendar month for weeks.
fn retain_intended<T>(refunds: &mut Vec<T>, kinds: &[(bool, bool)]) {
    let mut is_meant = kinds
        .iter()
        .map(|(is_anchored, is_running)| *is_running || !kinds.contains(&(!is_anchored, true)));
    refunds.retain(|_| is_meant.next() == Some(true));
}

/// The result of a client's refund.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallerRefundResult {
    /// The units that remain charged. A repeated refund returns the original result.
    Charged(u64),
    /// The node will apply the refund once the store is available and has the charge.
    Queued,
    /// No limit retains the window any longer.
    Unknown,
    /// The store did not respond in time, or may still be missing the charge after a data loss. The refund was not
    /// queued, because a limit is `strict` or the queue is full.
    NoReply,
    /// The idempotency key was already used for a different request.
    IdempotencyMismatch,
}
