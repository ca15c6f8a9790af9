//! Forwards a refund to the node whose [unstored usage](crate::node_tables::TableShard::unstored) has its charge.
//!
//! A charge that the store has missed or refused counts only on the node that admitted it, so only that node can free
//! it. Exactly one node takes a refund over, and treats it as if it came from its own client.

use alloc::vec::Vec;

use bincode::{Decode, Encode};

use super::{PendingUpdate, handoff::HandoffLimit};
use crate::{
    check::{MAX_CALL_LIMITS, plan::PlannedLimit},
    engine::{Engine, StoreResult},
    ids::Key,
    lock::LockFamily,
    node_tables::RecordWindow,
    policy::PolicySet,
    store::{Idempotency, MAX_COUNT, StoreReply},
    time::MonoTime,
};

/// The units of a refund that the store has not applied.
#[derive(Debug, Clone, Encode, Decode)]
pub struct UnappliedRefund {
    limits: Vec<HandoffLimit>,
    cause: Cause,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
enum Cause {
    /// The command never ran. The refund is still due in full, under the client's key if it has one.
    Failure(Option<Idempotency>),
    /// The store has refunded all that it had, and recorded the key. Only unstored usage is left to refund.
    Shortfall,
}

/// The units that a node has taken over, for each limit.
pub type TakenRefund = Vec<(Key, u64)>;

impl UnappliedRefund {
    /// Its units, summed over its limits.
    pub fn units(&self) -> u64 {
        self.limits.iter().map(|limit| limit.cost).fold(0, u64::saturating_add)
    }

    /// Finds its limits in this node's policies, unless one is missing or out of bounds.
    fn resolve(&self, policies: &PolicySet) -> Option<Vec<PlannedLimit>> {
        let is_valid = self.limits.len() <= MAX_CALL_LIMITS;
        let resolve = |limit: &HandoffLimit| {
            limit.resolve(policies).filter(|_| is_valid && limit.cost <= MAX_COUNT)
        };
        self.limits.iter().map(resolve).collect()
    }
}

impl PendingUpdate {
    /// Returns the part of a refund that the store's `result` has not applied, if that is certain. Call this before handing back the result.
    pub fn unapplied_refund(&self, result: &StoreResult) -> Option<UnappliedRefund> {
        let part = &self.parts[self.written];
        // An earlier attempt may have been applied, or have freed allowance already.
        if part.refund.sent_in.is_none() || part.is_unanswered || self.queued.is_some() {
            return None;
        }

        let limit = |plan: &PlannedLimit, refunded: u64| {
            let mut limit = HandoffLimit::new(plan, 0, plan.usage(false));
            limit.cost = plan.cost.saturating_sub(refunded);
            limit
        };
        let refund = match result {
            Err(failure) if failure.was_not_applied() => {
                let plans = self.parts[self.written..].iter().flat_map(|part| &part.check.planned);
                UnappliedRefund {
                    limits: plans.map(|plan| limit(plan, 0)).collect(),
                    cause: Cause::Failure(self.is_repeatable.then_some(self.idempotency)),
                }
            }
            Ok(StoreReply::Done { admitted: true, operations, .. }) => {
                let replies = part.check.planned.iter().zip(operations);
                UnappliedRefund {
                    limits: replies.map(|(plan, reply)| limit(plan, reply.refund)).collect(),
                    cause: Cause::Shortfall,
                }
            }
            _ => return None,
        };
        (refund.units() > 0).then_some(refund)
    }
}

impl<L: LockFamily> Engine<L> {
    /// How many units of a refund this node's unstored usage covers, summed over its limits.
    pub fn covered_units(
        &self,
        policies: &PolicySet,
        now: MonoTime,
        refund: &UnappliedRefund,
    ) -> u64 {
        let planned = refund.resolve(policies).unwrap_or_default();
        planned.iter().map(|plan| self.covered_cost(now, plan)).fold(0, u64::saturating_add)
    }

    fn covered_cost(&self, now: MonoTime, plan: &PlannedLimit) -> u64 {
        let Some(spec) = self.node.spec_of(plan) else { return 0 };
        let record = RecordWindow { key: plan.key, spec, window_id: plan.window_id };
        let cluster = self.node.cluster_time(now);
        self.node.with_shard(plan.key, |shard| shard.unstored(&record, cluster)).min(plan.cost)
    }

    /// Takes over a refund. It takes nothing if its queue is full, or it lacks one of the limits.
    pub fn take_refund(
        &self,
        policies: &PolicySet,
        now: MonoTime,
        refund: &UnappliedRefund,
    ) -> TakenRefund {
        let mut planned = refund.resolve(policies).unwrap_or_default();
        let client_key = match refund.cause {
            Cause::Failure(client_key) => client_key,
            Cause::Shortfall => {
                // Any excess would wait in the queue, and take the caller's later usage.
                for plan in &mut planned {
                    plan.cost = self.covered_cost(now, plan);
                }
                planned.retain(|plan| plan.cost > 0);
                None
            }
        };

        let taken: TakenRefund = planned.iter().map(|plan| (plan.key, plan.cost)).collect();
        let is_taken = !taken.is_empty()
            && self.queue_step(now, self.begin_refund(now, planned, client_key)).is_ok();
        if is_taken { taken } else { TakenRefund::new() }
    }

    /// Deducts what a node has taken over from a refund. `taken` is `None` if that node did not respond.
    pub fn deduct_forwarded(
        &self,
        pending: &mut PendingUpdate,
        refund: &UnappliedRefund,
        taken: Option<TakenRefund>,
    ) {
        let taken = taken.unwrap_or_else(|| {
            if refund.cause != Cause::Failure(None) {
                // The store recognizes a second copy by the client's key, and a shortfall is not queued here.
                return TakenRefund::new();
            }
            // That node may have cancelled the charge, so queueing the refund here could apply it twice.
            self.node.count_uncertain(refund.units());
            refund.limits.iter().map(|limit| (limit.key, limit.cost)).collect()
        });

        let parts = pending.parts[pending.written..].iter_mut();
        for plan in parts.flat_map(|part| &mut part.check.planned) {
            let units = taken.iter().find(|(key, _)| *key == plan.key);
            plan.cost = plan.cost.saturating_sub(units.map_or(0, |(_, units)| *units));
        }
    }
}
