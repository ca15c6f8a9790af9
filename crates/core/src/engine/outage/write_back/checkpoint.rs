//! Copies the unwritten sums for a checkpoint, while they go on waiting and growing in their tables.
//!
//! A saved sum must count once, whether this process writes it or the next one does. So a checkpoint first assigns each
//! sum to a batch with an idempotency key, and only that batch may take it. If the process writes a larger amount under
//! that key and then crashes, the store ignores the saved amount as a repetition. No write has to wait for the disk.

use alloc::{collections::BTreeMap, vec::Vec};

use super::{SumBatch, WriteBack, WriteBackQueue, retention_of};
use crate::{
    ids::LimitId,
    lock::{Lock, LockFamily},
    memory,
    node_tables::{SumSlot, UnwrittenSum, UnwrittenSums},
    store::{Idempotency, MAX_CALL_COST, OpKind, StoreShard},
    time::MonoTime,
};

/// A batch whose sums are still in their table.
#[derive(Debug)]
struct AssignedBatch {
    idempotency: Idempotency,
    /// An empty sum of the first caller, by which the store finds the batch. It stands in if that caller's is gone.
    first: UnwrittenSum,
    slots: Vec<SumSlot>,
    max_slots: usize,
}

impl AssignedBatch {
    fn with_sums(&self, read: impl FnMut(&SumSlot) -> Option<UnwrittenSum>) -> SumBatch {
        let mut unwritten: Vec<_> = self.slots.iter().filter_map(read).collect();
        // A record's windows must be written in order.
        unwritten.sort_by_key(|sum| sum.window_id);
        if unwritten.first().is_none_or(|sum| sum.key != self.first.key) {
            unwritten.insert(0, self.first);
        }
        SumBatch::new(self.idempotency, unwritten, None)
    }
}

/// The assigned batches of each limit and table shard.
#[derive(Debug, Default)]
pub(super) struct AssignedBatches {
    by_table: BTreeMap<usize, BTreeMap<LimitId, Vec<AssignedBatch>>>,
    /// The limit that was served last in each store shard. They take turns, so that no backlog delays the others.
    last_served: BTreeMap<StoreShard, LimitId>,
}

impl AssignedBatches {
    pub(super) fn memory_bytes(&self) -> usize {
        let batches = self.by_table.values().flat_map(BTreeMap::values).flatten();
        batches.map(|batch| size_of::<AssignedBatch>() + memory::of_vec(&batch.slots)).sum()
    }

    /// Removes a batch of the limit whose turn it is in these tables, and returns it with its table.
    fn pop(
        &mut self,
        store_shard: StoreShard,
        tables: impl Iterator<Item = usize>,
    ) -> Option<(usize, AssignedBatch)> {
        let last = self.last_served.get(&store_shard).copied();
        let limits_of = |table| {
            let limits = self.by_table.get(&table).into_iter().flat_map(BTreeMap::keys);
            limits.map(move |limit| (*limit, table))
        };
        let (limit, table) =
            tables.flat_map(limits_of).min_by_key(|(limit, _)| (Some(*limit) <= last, *limit))?;
        self.last_served.insert(store_shard, limit);

        let limits = self.by_table.get_mut(&table)?;
        let batches = limits.get_mut(&limit)?;
        let batch = batches.remove(0);
        if batches.is_empty() {
            limits.remove(&limit);
        }
        Some((table, batch))
    }
}

impl<L: LockFamily> WriteBack<L> {
    /// Assigns the new sums of a table shard to batches, and returns copies of all its batches.
    pub(super) fn assign_shard(&self, index: usize, now: MonoTime) -> Vec<SumBatch> {
        self.queue.with(|queue| {
            let limits = queue.assigned.by_table.entry(index).or_default();
            self.node.shards[index].with(|shard| self.assign(limits, &mut shard.unwritten, now))
        })
    }

    /// Assigns the new sums of a table to batches, and returns all of its batches as they are now.
    fn assign(
        &self,
        limits: &mut BTreeMap<LimitId, Vec<AssignedBatch>>,
        table: &mut UnwrittenSums,
        now: MonoTime,
    ) -> Vec<SumBatch> {
        // Forget evicted sums, or a flood would grow the batches without bound.
        limits.retain(|_, batches| {
            batches.retain_mut(|batch| {
                batch.slots.retain(|slot| table.assigned(slot, batch.idempotency.id).is_some());
                !batch.slots.is_empty()
            });
            !batches.is_empty()
        });

        table.assign(|sum| {
            let batches = limits.entry(sum.key.limit).or_default();
            if batches.last().is_none_or(|batch| batch.slots.len() >= batch.max_slots) {
                batches.push(self.new_assigned_batch(sum, now));
            }
            let batch = batches.last_mut().expect("there is a batch with capacity");
            batch.slots.push(sum.slot());
            batch.idempotency.id
        });

        let read = |batch: &AssignedBatch| {
            batch.with_sums(|slot| table.assigned(slot, batch.idempotency.id))
        };
        limits.values().flatten().map(read).collect()
    }

    fn new_assigned_batch(&self, sum: &UnwrittenSum, now: MonoTime) -> AssignedBatch {
        let report = self.node.operation_on(sum.record(), OpKind::Report { cost: sum.units }, now);
        AssignedBatch {
            idempotency: self.node.random_idempotency(retention_of([sum.spec.window].into_iter())),
            first: UnwrittenSum { units: 0, ..*sum },
            slots: Vec::new(),
            max_slots: (MAX_CALL_COST / report.cost()) as usize,
        }
    }

    /// Takes the sums of a store shard's next assigned batch out of their table. They may all be gone by now.
    pub(super) fn take_assigned(
        &self,
        queue: &mut WriteBackQueue,
        store_shard: StoreShard,
        now: MonoTime,
    ) -> Option<SumBatch> {
        let tables = store_shard.shards(self.node.epochs.len(), self.node.shards.len());
        let (table, batch) = queue.assigned.pop(store_shard, tables)?;

        let cluster = self.node.cluster_time(now);
        let id = batch.idempotency.id;
        let mut batch = self.node.shards[table]
            .with(|shard| batch.with_sums(|slot| shard.unwritten.take_assigned(slot, id, cluster)));
        self.drop_expired(&mut batch.unwritten, cluster);
        Some(batch)
    }
}
