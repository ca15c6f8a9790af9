//! Refusals from memory (negative caching): a caller who is over a limit and floods a node costs the store two to
//! five calls a second.
//!
//! The node repeats the store's refusal for the same check only: the same limits, callers and costs.

use alloc::{boxed::Box, sync::Arc};
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::{
    check::{
        Decision, LimitVerdict, MAX_LIMITS, PendingCheck, Purpose, Reason, plan::PlannedLimit,
    },
    engine::{node::NodeState, peers::Peers, store_sync::StoreSync},
    guard::{Guard, GuardFamily},
    ids::{Caller, Key},
    key_table::KeyTable,
    node_tables::{CallTime, TableShard},
    policy::Algorithm,
    sharding::{key_hash, shard_of},
    store::OperationReply,
    time::{Micros, MonoTime},
};

/// The greatest age of a refusal from memory. A credit must hold within a second, and needs the rest to replicate.
const MAX_AGE: Micros = Micros::from_millis(500);
/// The store refuses a check this often, each time after its last answer, before the node remembers the refusal. So a
/// client that seldom retries sees a refund through another node at once.
const MIN_DENIALS: u8 = 3;
/// A longer pause between two refusals of the store ends a flood.
const MAX_PAUSE: Micros = Micros::from_secs(2);
/// The slots for the times of refunds. Keys that share one only cause each other a call to the store.
const REFUND_SLOTS: usize = 4_096;

/// The store's last refusal of a check.
#[derive(Debug, Clone)]
pub(crate) struct RememberedDenial {
    /// How often the store has refused the check without a long pause.
    count: u8,
    sent_at: MonoTime,
    answered_at: MonoTime,
    /// Until when the decision may be repeated.
    until: MonoTime,
    /// When the count is forgotten.
    ends: MonoTime,
    /// Absent while the count is low.
    decision: Option<Box<Decision>>,
}

impl RememberedDenial {
    /// Its bytes on the heap.
    fn memory_bytes(&self) -> usize {
        let bytes = |decision: &Decision| size_of::<Decision>() + size_of_val(&*decision.limits);
        self.decision.as_deref().map_or(0, bytes)
    }
}

/// Remembers the store's refusals of callers who flood this node.
pub(crate) struct Denials<G: GuardFamily> {
    node: Arc<NodeState<G>>,
    peers: Arc<Peers<G>>,
    records: Arc<StoreSync<G>>,
    /// By a key that mixes the callers of a check.
    pub(crate) tables: Box<[G::GuardOf<KeyTable<RememberedDenial>>]>,
    /// When the last remembered refusal ends. From then on, checks need not lock a table to look for one.
    until: AtomicU64,
    /// When this node last refunded a key, by its hash. Empty if the node remembers no refusals.
    refunded_at: Box<[AtomicU64]>,
}

impl<G: GuardFamily> Denials<G> {
    pub(crate) fn new(
        node: Arc<NodeState<G>>,
        peers: Arc<Peers<G>>,
        records: Arc<StoreSync<G>>,
    ) -> Self {
        let per_table = node.settings.max_denials.div_ceil(node.shards.len());
        let tables = node.shards.iter().map(|_| Guard::new(KeyTable::new(per_table))).collect();
        let slots = if per_table > 0 { REFUND_SLOTS } else { 0 };
        let refunded_at = (0..slots).map(|_| AtomicU64::new(0)).collect();
        Self { tables, until: AtomicU64::new(0), refunded_at, node, peers, records }
    }

    /// Ends the refusals by a key's limit, also those whose reply is still on its way.
    pub(crate) fn track_refund(&self, now: MonoTime, key: &Key) {
        if let Some(at) = self.refund_slot(key) {
            at.fetch_max(now.0, Relaxed);
        }
    }

    fn is_refunded_since(&self, since: MonoTime, key: &Key) -> bool {
        self.refund_slot(key).is_some_and(|at| at.load(Relaxed) >= since.0)
    }

    fn refund_slot(&self, key: &Key) -> Option<&AtomicU64> {
        self.refunded_at.get(key_hash(key) as usize % REFUND_SLOTS)
    }

    /// The remembered refusal of a check, if there is one. It counts as demand, like a refusal by the store.
    #[inline]
    pub(super) fn recall(&self, now: MonoTime, pending: &PendingCheck) -> Option<Box<Decision>> {
        if now.0 >= self.until.load(Relaxed) {
            return None;
        }
        let key = memory_key(pending)?;
        let (mut decision, sent_at, answered_at) = self.with_table(key, |table| {
            let known = table.get(&key).filter(|known| now < known.until)?;
            Some((known.decision.clone()?, known.sent_at, known.answered_at))
        })?;
        let is_valid = |(plan, verdict): (&PlannedLimit, &LimitVerdict)| {
            is_verdict_of(plan, verdict)
                && (verdict.allowed || !self.is_refunded_since(sent_at, &plan.key))
        };
        if pending.planned.len() != decision.limits.len() + decision.hidden.len()
            || !pending
                .planned
                .iter()
                .zip(decision.limits.iter().chain(&decision.hidden))
                .all(is_valid)
        {
            return None;
        }
        let age = now.since(answered_at);
        let count_down = |time: Micros| Micros(time.0.saturating_sub(age.0));
        for (plan, verdict) in pending.planned.iter().zip(&mut decision.limits) {
            // The policies may have been reloaded with the same limit.
            (verdict.policy, verdict.index) =
                plan.policy.with_credit(plan.index, verdict.policy.credit());
            verdict.reset_after = count_down(verdict.reset_after);
            verdict.retry_after = verdict.retry_after.map(count_down);
            verdict.staleness = verdict.staleness.map(|then| Micros(then.0 + age.0));
            if !verdict.allowed && self.peers.has_any() {
                self.records.track_denied_demand(now, plan, verdict.window_id);
            }
        }
        Some(decision)
    }

    /// Takes a refusal by the store, and remembers it if its caller floods this node.
    pub(super) fn remember(
        &self,
        time: CallTime,
        pending: &PendingCheck,
        replies: &[OperationReply],
        decision: &Decision,
    ) {
        let is_wanted = self.node.settings.max_denials > 0 && !pending.is_derived;
        let Some(key) = memory_key(pending).filter(|_| is_wanted) else { return };
        let Some(ttl) = self.ttl(time, pending, replies, decision) else { return };
        // The store has decided at some time after this.
        let CallTime { sent_at, now, .. } = time;
        let until = sent_at + ttl;
        let ends = now + MAX_PAUSE;
        let new =
            RememberedDenial { count: 0, sent_at, answered_at: now, until, ends, decision: None };
        let is_remembered = self.with_table(key, |table| {
            let count = match table.get(&key).filter(|last| now < last.ends) {
                // Concurrent checks count as one.
                Some(last) if sent_at < last.answered_at => return false,
                Some(last) => last.count.saturating_add(1),
                None => 1,
            };
            if count == 1 && table.is_full() {
                table.evict(|other| if now < other.ends { other.count } else { 0 });
            }
            let decision = (count >= MIN_DENIALS).then(|| Box::new(decision.clone()));
            if let Some(entry) = table.entry(&key, || new.clone()) {
                *entry = RememberedDenial { count, decision, ..new };
            }
            count >= MIN_DENIALS
        });
        if is_remembered {
            self.until.fetch_max(until.0, Relaxed);
        }
    }

    /// Forgets some of the floods that have ended.
    pub(crate) fn sweep(&self, now: MonoTime) {
        for table in &self.tables {
            table.with(|table| table.sweep(|denial| denial.ends <= now));
        }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        let bytes = |table: &mut KeyTable<_>| table.memory_bytes(RememberedDenial::memory_bytes);
        self.tables.iter().map(|table| table.with(bytes)).sum()
    }

    fn with_table<R>(&self, key: Key, f: impl FnOnce(&mut KeyTable<RememberedDenial>) -> R) -> R {
        self.tables[shard_of(key.caller, self.tables.len())].with(f)
    }

    /// How long a refusal stays true; `None` if units may return at any time.
    fn ttl(
        &self,
        time: CallTime,
        pending: &PendingCheck,
        replies: &[OperationReply],
        decision: &Decision,
    ) -> Option<Micros> {
        if !matches!(
            decision.reason?,
            Reason::Limit | Reason::Banned | Reason::Blocked | Reason::CostExceedsLimit
        ) {
            return None;
        }
        let mut ttl = MAX_AGE;
        for ((plan, reply), verdict) in pending.planned.iter().zip(replies).zip(&decision.limits) {
            // A verdict names its window.
            ttl = ttl.min(plan.window().end(plan.window_id).since(time.cluster));
            if verdict.allowed {
                continue;
            }
            // Reservations hold units, or units are left and other regions hold them.
            if (reply.holds.is_some() || verdict.has_capacity())
                && decision.ban_of(verdict).is_none()
            {
                return None;
            }
            let Some(wait) = verdict.retry_after else { continue };
            // Other regions learn the demand for a hot key through the store. They need it before units return.
            let touch =
                |shard: &mut TableShard| shard.hot_keys.touch(&plan.key, time.now).is_some();
            let is_hot = self.peers.has_any() && self.node.with_shard(plan.key, touch);
            ttl = ttl.min(if is_hot { wait.divided_by(2) } else { wait });
        }
        Some(ttl)
    }
}

/// The key of a check in the table of refusals, which mixes its callers and costs. `None` if only the store may refuse
/// it: the store knows the idempotency keys, and places and reservations end at any time.
fn memory_key(pending: &PendingCheck) -> Option<Key> {
    let is_plain = pending.purpose == Purpose::Charge
        && pending.idempotency.is_none()
        && pending.reserve.is_none()
        && pending.planned.len() <= MAX_LIMITS
        && pending.planned.iter().all(|plan| plan.limit().algorithm != Algorithm::Concurrency);
    let limit = pending.planned.first().filter(|_| is_plain)?.key.limit;
    let mixed = pending.planned.iter().fold(0_u64, |mixed, plan| {
        (mixed.rotate_left(5) ^ plan.key.caller.0[0] ^ plan.cost)
            .wrapping_mul(0x9e37_79b9_7f4a_7c15)
    });
    Some(Key { caller: Caller([mixed, 0]), limit })
}

/// Whether a verdict is about the same limit, caller and cost as a plan.
fn is_verdict_of(plan: &PlannedLimit, verdict: &LimitVerdict) -> bool {
    // The plan has no credit yet.
    let (policy, index) = verdict.policy.without_credit(verdict.index);
    plan.anchor == verdict.anchor
        && (plan.key.caller, plan.cost, plan.policy.shadow, &plan.subjects, plan.limit())
            == (
                verdict.caller,
                verdict.cost,
                verdict.policy.shadow,
                &verdict.subjects,
                policy.limit(index),
            )
}
