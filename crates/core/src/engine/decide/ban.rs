//! Bans callers who exceed a limit with `ban`, and enforces cached bans during store outages.

use crate::{
    check::{LimitVerdict, PendingCheck, Purpose, plan::PlannedLimit},
    engine::{NodeState, StoreSync},
    lock::LockFamily,
    node_tables::{Change, TableShard},
    store::{EntryKind, OperationReply},
    time::{ClusterTime, Micros, Window},
};

/// Starts any bans that a store reply triggers, and turns their verdicts into denials.
///
/// A ban is merged rather than charged, so the higher level wins. Concurrent bans in several regions therefore do not
/// add up.
pub(crate) fn begin<L: LockFamily>(
    node: &NodeState<L>,
    store_sync: &StoreSync<L>,
    now: ClusterTime,
    (pending, replies): (&PendingCheck, &[OperationReply]),
    limits: &mut [LimitVerdict],
) {
    for (at, plan) in pending.planned.iter().enumerate().filter(|(_, plan)| plan.policy.is_ban()) {
        let has_exceeded = |(verdict, reply): (&LimitVerdict, &OperationReply)| {
            // Exclude reservations, which are mostly refunded. Those in other regions look like usage, so exclude
            // remote usage too if the caller is reserving.
            let held = reply.holds.as_ref().map_or(0, |holds| holds.amount)
                + pending.reserve.map_or(0, |_| reply.others);
            let needed = verdict.cost.max(1);
            let capacity = verdict.limit().capacity();
            // After an outage, usage may be written before the refunds that are queued for it.
            let is_used_up = || {
                let key = verdict.key();
                let refunded = node
                    .with_shard(key, |shard| shard.degraded.queued_refunds(key, verdict.window_id));
                verdict.used.saturating_sub(held.saturating_add(refunded)) + needed > capacity
            };
            let could_pass = needed <= capacity;
            let policy = verdict.policy.underlying();
            !verdict.allowed
                && could_pass
                && limits[at].is_ban_of(verdict)
                && policy.may_start_ban(verdict.limit())
                && is_used_up()
        };
        // An active ban denies the check but is not extended.
        let is_due = pending.purpose == Purpose::Charge
            && limits[at].allowed
            && limits.iter().zip(replies).any(has_exceeded);
        let Some(spec) = node.spec_of(plan).filter(|_| is_due) else { continue };
        let Some(ttl) = plan.limit().ban.map(Window::nominal_length) else { continue };
        let mark = [EntryKind::Ban.encode(plan.window_id)].into_iter().collect();
        let change = Change::copy(plan.key.caller, spec, plan.window_id, &mark);
        store_sync.queue_for_all(Change { empty_at: now + ttl, ..change });
        limits[at].set_banned(ttl);
    }
}

/// The time left on a ban, according to the node's cache.
pub(crate) fn cached<L: LockFamily>(
    node: &NodeState<L>,
    plan: &PlannedLimit,
    now: ClusterTime,
) -> Micros {
    let ends = |shard: &mut TableShard| shard.cache.get(&plan.key).map(|record| record.empty_at);
    node.with_shard(plan.key, ends).map_or(Micros::ZERO, |ends| ends.since(now))
}
