//! The denial cache (negative caching). A caller who floods a node while over a limit costs only two to five store
//! calls per second.
//!
//! A cached denial applies only to an identical check, with the same limits, callers and costs.

use alloc::{boxed::Box, sync::Arc};
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::{
    check::{
        Decision, LimitVerdict, MAX_LIMITS, PendingCheck, Purpose, Reason, plan::PlannedLimit,
    },
    engine::{NodeState, Peers, StoreSync},
    ids::{Caller, Key},
    key_table::KeyTable,
    lock::{Lock, LockFamily},
    node_tables::{CallTime, Extent, Observation, RecordWindow, ReplySource, TableShard},
    policy::Algorithm,
    sharding::{key_hash, shard_of},
    store::OperationReply,
    time::{Micros, MonoTime},
};

/// The maximum age of a cached denial. A credit must take effect within a second, and needs the other half to
/// replicate.
const MAX_AGE: Micros = Micros::from_millis(500);
/// The number of sequential store denials before one is cached. A client that rarely retries therefore sees a refund
/// made through another node immediately.
const MIN_DENIALS: u8 = 3;
/// A longer gap between store denials resets the count.
const MAX_PAUSE: Micros = Micros::from_secs(2);
/// The size of the refund timestamp table. A collision only costs an extra store call.
const REFUND_SLOTS: usize = 4_096;

/// The store's most recent denial of a check.
#[derive(Debug, Clone)]
pub(crate) struct CachedDenial {
    /// The number of store denials since the last long pause.
    count: u8,
    sent_at: MonoTime,
    replied_at: MonoTime,
    /// When the cached decision expires.
    until: MonoTime,
    /// When the count expires.
    ends: MonoTime,
    /// `None` until the count reaches the caching threshold.
    decision: Option<Box<Decision>>,
}

impl CachedDenial {
    /// Heap usage in bytes.
    fn memory_bytes(&self) -> usize {
        let bytes = |decision: &Decision| size_of::<Decision>() + size_of_val(&*decision.limits);
        self.decision.as_deref().map_or(0, bytes)
    }
}

/// Caches store denials for callers who flood this node.
pub(crate) struct DenialCache<L: LockFamily> {
    node: Arc<NodeState<L>>,
    peers: Arc<Peers<L>>,
    store_sync: Arc<StoreSync<L>>,
    /// Keyed by a hash of the check's callers.
    pub(crate) tables: Box<[L::LockOf<KeyTable<CachedDenial>>]>,
    /// When the last cached denial expires. After that, checks skip the lookup and its lock.
    until: AtomicU64,
    /// When this node last refunded a key, indexed by key hash. Empty if the denial cache is disabled.
    refunded_at: Box<[AtomicU64]>,
}

impl<L: LockFamily> DenialCache<L> {
    pub(crate) fn new(
        node: Arc<NodeState<L>>,
        peers: Arc<Peers<L>>,
        store_sync: Arc<StoreSync<L>>,
    ) -> Self {
        let per_table = node.settings.max_denials.div_ceil(node.shards.len());
        let tables = node.shards.iter().map(|_| Lock::new(KeyTable::new(per_table))).collect();
        let slots = if per_table > 0 { REFUND_SLOTS } else { 0 };
        let refunded_at = (0..slots).map(|_| AtomicU64::new(0)).collect();
        Self { tables, until: AtomicU64::new(0), refunded_at, node, peers, store_sync }
    }

    /// Invalidates a key's denials, including those whose reply is still in flight.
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

    /// Returns the cached denial for a check, if any. A hit counts as demand, just like a store denial.
    #[inline]
    pub(crate) fn recall(&self, now: MonoTime, pending: &PendingCheck) -> Option<Box<Decision>> {
        if now.0 >= self.until.load(Relaxed) {
            return None;
        }
        let key = memory_key(pending)?;
        let (mut decision, sent_at, replied_at) = self.with_table(key, |table| {
            let known = table.get(&key).filter(|known| now < known.until)?;
            Some((known.decision.clone()?, known.sent_at, known.replied_at))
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
        let age = now.since(replied_at);
        let count_down = |time: Micros| Micros(time.0.saturating_sub(age.0));
        for (plan, verdict) in pending.planned.iter().zip(&mut decision.limits) {
            // The policies may have been reloaded with the same limit.
            (verdict.policy, verdict.index) =
                plan.policy.with_credit(plan.index, verdict.policy.credit());
            verdict.reset_after = count_down(verdict.reset_after);
            verdict.retry_after = verdict.retry_after.map(count_down);
            verdict.staleness = verdict.staleness.map(|then| Micros(then.0 + age.0));
            if !verdict.allowed && self.peers.has_any() {
                self.store_sync.track_denied_demand(now, plan, verdict.window_id);
            }
        }
        Some(decision)
    }

    /// Records a store denial, and caches it if the caller is flooding this node.
    pub(crate) fn remember(
        &self,
        time: CallTime,
        pending: &PendingCheck,
        replies: &[OperationReply],
        decision: &Decision,
    ) {
        let is_wanted = self.node.settings.max_denials > 0 && !pending.is_derived;
        let Some(key) = memory_key(pending).filter(|_| is_wanted) else { return };
        let Some(ttl) = self.ttl(time, pending, replies, decision) else { return };
        // The store decided no earlier than `sent_at`.
        let CallTime { sent_at, now, .. } = time;
        let until = sent_at + ttl;
        let ends = now + MAX_PAUSE;
        let new = CachedDenial { count: 0, sent_at, replied_at: now, until, ends, decision: None };
        let is_remembered = self.with_table(key, |table| {
            let count = match table.get(&key).filter(|last| now < last.ends) {
                // Concurrent checks count as one.
                Some(last) if sent_at < last.replied_at => return false,
                Some(last) => last.count.saturating_add(1),
                None => 1,
            };
            if count == 1 && table.is_full() {
                table.evict(|other| if now < other.ends { other.count } else { 0 });
            }
            let decision = (count >= MIN_DENIALS).then(|| Box::new(decision.clone()));
            if let Some(entry) = table.entry(&key, || new.clone()) {
                *entry = CachedDenial { count, decision, ..new };
            }
            count >= MIN_DENIALS
        });
        if is_remembered {
            self.until.fetch_max(until.0, Relaxed);
        }
    }

    /// Incrementally evicts expired entries.
    pub(crate) fn sweep(&self, now: MonoTime) {
        for table in &self.tables {
            table.with(|table| table.sweep(|denial| denial.ends <= now));
        }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        let bytes = |table: &mut KeyTable<_>| table.memory_bytes(CachedDenial::memory_bytes);
        self.tables.iter().map(|table| table.with(bytes)).sum()
    }

    fn with_table<R>(&self, key: Key, f: impl FnOnce(&mut KeyTable<CachedDenial>) -> R) -> R {
        self.tables[shard_of(key.caller, self.tables.len())].with(f)
    }

    /// How long a denial stays valid, or `None` if units may be freed at any time.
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
            // A verdict includes its window ID, so it cannot outlive the window.
            ttl = ttl.min(plan.window().end(plan.window_id).since(time.cluster));
            if verdict.allowed {
                continue;
            }
            // Units held by reservations or other regions may become available at any time.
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

    /// Handles the reply to an operation that may have refunded units. Returns false if the reply is outdated.
    pub(crate) fn observe_refund(
        &self,
        time: CallTime,
        record: RecordWindow,
        reply: &OperationReply,
    ) -> bool {
        self.track_refund(time.now, &record.key);
        let source = ReplySource::Change(Extent::Region);
        !reply.passes || self.store_sync.observe(&Observation { record, reply, source, time }, None)
    }
}

/// Hashes a check's callers and costs into its denial cache key. Returns `None` if the check is not cacheable: only the
/// store knows idempotency keys, and slots and reservations can be released at any time.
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
    (plan.key, plan.cost, plan.policy.shadow, &plan.subjects, plan.limit())
        == (
            verdict.key(),
            verdict.cost,
            verdict.policy.shadow,
            &verdict.subjects,
            policy.limit(index),
        )
}
