//! Refunds checks that the store charged after their clients had been denied.
//!
//! A batch is retried under one idempotency key. Refunding twice would exceed a `strict` limit, so once the store may
//! have forgotten that key or the charge, the units count as uncertain instead.

use alloc::{collections::BTreeMap, sync::Arc, vec::Vec};
use core::mem;

use crate::{
    check::plan::PlannedLimit,
    engine::{
        DenialCache, DueCommand, NodeState, PendingUsage, StoreResult, StoreSync,
        state::store_pacer::{Lane, Pace, ReadyShards},
    },
    ids::Key,
    lock::{Lock, LockFamily},
    node_tables::{CallTime, RecordWindow},
    policy::Counting,
    store::{
        EpochTag, Idempotency, MAX_CALL_COST, MAX_COUNT, OpKind, Operation, RequestId,
        StoreCommand, StoreReply, StoreShard,
    },
    store_guard::StoreFailure,
    time::{Micros, MonoTime, StoreTime, WindowId},
};

/// The maximum number of records waiting for a refund.
const MAX_WAITING: usize = 65_536;
/// How long a batch is retried. The store keeps its idempotency key for twice as long.
const RETRY_PERIOD: Micros = Micros::from_secs(300);

/// The shard that holds a charge, and its epoch at that time.
type Origin = (StoreShard, EpochTag);

#[derive(Debug, Clone, Copy)]
struct Reversal {
    record: RecordWindow,
    units: u64,
}

#[derive(Debug, Clone)]
struct Batch {
    origin: Origin,
    idempotency: Idempotency,
    deadline: MonoTime,
    reversals: Vec<Reversal>,
    is_in_flight: bool,
}

#[derive(Debug, Default)]
struct ReversalQueue {
    waiting: BTreeMap<Origin, BTreeMap<(Key, WindowId), Reversal>>,
    /// The batches that are in flight, or wait for a retry.
    batches: Vec<Batch>,
}

impl ReversalQueue {
    fn iter(&self) -> impl Iterator<Item = &Reversal> {
        let waiting = self.waiting.values().flat_map(BTreeMap::values);
        waiting.chain(self.batches.iter().flat_map(|batch| &batch.reversals))
    }

    fn next_retry(&self, ready: &ReadyShards) -> Option<usize> {
        self.batches.iter().position(|batch| !batch.is_in_flight && ready.contains(batch.origin.0))
    }

    fn next_origin(&self, ready: &ReadyShards) -> Option<Origin> {
        self.waiting.keys().copied().find(|(shard, _)| ready.contains(*shard))
    }
}

/// Sends reversals to the store in batches.
pub(crate) struct LateChargeRefunds<L: LockFamily> {
    node: Arc<NodeState<L>>,
    store_sync: Arc<StoreSync<L>>,
    denials: Arc<DenialCache<L>>,
    queue: L::LockOf<ReversalQueue>,
}

impl<L: LockFamily> LateChargeRefunds<L> {
    pub(crate) fn new(
        node: Arc<NodeState<L>>,
        store_sync: Arc<StoreSync<L>>,
        denials: Arc<DenialCache<L>>,
    ) -> Self {
        Self { node, store_sync, denials, queue: Lock::new(ReversalQueue::default()) }
    }

    /// Queues a refund of the cost that the store charged to a limit in `epoch`.
    pub(crate) fn add(&self, plan: &PlannedLimit, epoch: EpochTag) {
        let Some(record) = self.node.record_of(plan).filter(|_| plan.cost > 0) else { return };
        let origin = (self.node.store_shard_of(record.key.caller), epoch);
        let slot = (record.key, record.window_id);

        self.queue.with(|queue| {
            let is_full = queue.waiting.values().map(BTreeMap::len).sum::<usize>() >= MAX_WAITING;
            if is_full && !queue.waiting.get(&origin).is_some_and(|known| known.contains_key(&slot))
            {
                return self.node.count_uncertain(plan.cost);
            }
            let waiting = queue.waiting.entry(origin).or_default();
            let reversal = waiting.entry(slot).or_insert(Reversal { record, units: 0 });
            reversal.units = reversal.units.saturating_add(plan.cost).min(MAX_COUNT);
        });
    }

    pub(crate) fn has_work(&self) -> bool {
        self.queue.with(|queue| queue.iter().next().is_some())
    }

    pub(crate) fn pending(&self) -> Vec<PendingUsage> {
        let usage = |&Reversal { record, units }: &Reversal| PendingUsage {
            key: record.key,
            window_id: record.window_id,
            units,
            in_doubt: true,
        };
        self.queue.with(|queue| queue.iter().map(usage).collect())
    }

    /// Drops all reversals, and counts them as uncertain.
    pub(crate) fn abandon(&self) {
        self.give_up(self.queue.with(mem::take).iter());
    }

    fn give_up<'a>(&self, reversals: impl Iterator<Item = &'a Reversal>) {
        reversals.for_each(|reversal| self.node.count_uncertain(reversal.units));
    }

    pub(crate) fn is_due(&self, now: MonoTime) -> bool {
        let ready = self.node.ready_shards(Lane::Reversal, now);
        self.queue
            .with(|queue| queue.next_retry(&ready).is_some() || queue.next_origin(&ready).is_some())
    }

    /// The next command and its batch's ID, if one is due.
    pub(crate) fn poll(&self, now: MonoTime) -> DueCommand<RequestId> {
        let ready = self.node.ready_shards(Lane::Reversal, now);
        let batch = self.queue.with(|queue| {
            loop {
                let batch = match queue.next_retry(&ready) {
                    Some(index) => queue.batches.remove(index),
                    None => self.next_batch(queue, &ready, now)?,
                };
                let (shard, epoch) = batch.origin;
                if now < batch.deadline
                    && self.node.epoch_of(shard).map(EpochTag::of) == Some(epoch)
                {
                    queue.batches.push(Batch { is_in_flight: true, ..batch.clone() });
                    return Some(batch);
                }
                self.give_up(batch.reversals.iter());
            }
        })?;

        let operations = batch.reversals.iter().map(|reversal| self.operation(now, reversal));
        Some((
            StoreCommand::idempotent(batch.idempotency, operations.collect()),
            batch.idempotency.id,
        ))
    }

    fn next_batch(
        &self,
        queue: &mut ReversalQueue,
        ready: &ReadyShards,
        now: MonoTime,
    ) -> Option<Batch> {
        let origin = queue.next_origin(ready)?;
        let waiting = queue.waiting.get_mut(&origin)?;
        let mut reversals = Vec::new();
        let mut cost = 0;
        while cost < MAX_CALL_COST
            && let Some((_, reversal)) = waiting.pop_first()
        {
            cost += self.operation(now, &reversal).cost();
            reversals.push(reversal);
        }
        if waiting.is_empty() {
            queue.waiting.remove(&origin);
        }

        let idempotency = self.node.random_idempotency(RETRY_PERIOD.times(2));
        Some(Batch {
            origin,
            idempotency,
            deadline: now + RETRY_PERIOD,
            reversals,
            is_in_flight: false,
        })
    }

    fn operation(&self, now: MonoTime, reversal: &Reversal) -> Operation {
        let op_kind = OpKind::refund(reversal.units);
        let mut operation = self.node.operation_on(reversal.record, op_kind, now);
        // Usage in an ended window is still exported, so it is worth refunding. A sliding log, however, may have
        // dropped the entry by then and would refund a different one.
        match reversal.record.spec.counting {
            Counting::SlidingLog => {}
            Counting::FixedWindow
            | Counting::SlidingWindow
            | Counting::Bucket { .. }
            | Counting::Strict => operation.not_after = StoreTime(u64::MAX),
        }
        operation
    }

    /// Handles the result of a batch's command.
    pub(crate) fn handle(&self, time: CallTime, id: RequestId, result: &StoreResult) -> Pace {
        let should_retry = result.as_ref().is_err_and(|failure| *failure != StoreFailure::Record);
        let finished = self.queue.with(|queue| {
            let index = queue.batches.iter().position(|batch| batch.idempotency.id == id)?;
            queue.batches[index].is_in_flight = false;
            (!should_retry).then(|| queue.batches.remove(index))
        });
        let Some(Batch { reversals, .. }) = finished else { return Pace::BackOff };

        match result {
            Ok(StoreReply::Done { operations, .. }) => {
                for (reversal, reply) in reversals.iter().zip(operations) {
                    let is_current = self.denials.observe_refund(time, reversal.record, reply);
                    let refunded = if is_current { reply.refund } else { 0 };
                    self.node.count_uncertain(reversal.units.saturating_sub(refunded));
                }
            }
            // An earlier attempt succeeded, but its counts have not been cached or replicated.
            Ok(StoreReply::Repeated { .. }) => {
                for Reversal { record, .. } in reversals {
                    self.denials.track_refund(time.now, &record.key);
                    self.store_sync.refresh_at(time.now, record);
                }
            }
            _ => self.give_up(reversals.iter()),
        }
        Pace::Continue
    }
}
