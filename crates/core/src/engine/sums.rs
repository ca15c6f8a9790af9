//! Writes what this node has admitted without its store.
//!
//! Each batch of sums has an idempotency key, and is repeated until the store answers. So it is counted once.

use alloc::{collections::VecDeque, sync::Arc, vec::Vec};

use super::{StoreResult, node::NodeState, peers::Peers, records::Records};
use crate::{
    check::CheckTicket,
    counts::{Extent, Observation, ReplySource, UnwrittenSum},
    guard::{Guard, GuardFamily},
    memory,
    store::{Idempotency, Operation, StoreCommand, StoreReply, Work},
    store_guard::StoreFailure,
    time::{Micros, MonoTime, StoreTime},
};

/// Sums in one command, and commands under way.
const OPERATIONS_MAX: usize = 64;
const CALLS_MAX: usize = 8;
/// The most checks that wait under their own idempotency keys. Further ones enter the sums.
const NAMED_MAX: usize = 4_096;
/// How long the store remembers a batch.
const BATCH_KEPT: Micros = Micros::from_secs(600);
/// The pause after a call that failed.
const PAUSE: Micros = Micros::from_millis(50);

/// Sums of one bucket of the store, which are written together or not at all.
#[derive(Debug)]
pub(crate) struct SumBatch {
    idempotency: Idempotency,
    sums: Vec<UnwrittenSum>,
}

/// The batches that wait for the store.
#[derive(Debug, Default)]
pub(crate) struct SumQueue {
    batches: VecDeque<SumBatch>,
    /// Whether a shard may have sums that no batch has.
    has_sums: bool,
    /// The shard that is searched next.
    turn: usize,
    calls: usize,
    not_before: MonoTime,
    /// Units that no store will count: there was no room for their sum, or the store refused their record.
    lost: u64,
}

impl SumQueue {
    pub(crate) const fn lost(&self) -> u64 {
        self.lost
    }

    /// Whether anything is not written yet.
    pub(crate) fn has_work(&self) -> bool {
        self.has_sums || self.calls > 0 || !self.batches.is_empty()
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        memory::of_queue(&self.batches)
            + self.batches.iter().map(|batch| memory::of_vec(&batch.sums)).sum::<usize>()
    }

    /// When the next command is due; `None` if none is, or not before an answer comes.
    pub(crate) fn next_call(&self) -> Option<MonoTime> {
        ((self.has_sums || !self.batches.is_empty()) && self.calls < CALLS_MAX)
            .then_some(self.not_before)
    }
}

/// Writes sums of admissions in batches.
pub(crate) struct SumWriter<G: GuardFamily> {
    node: Arc<NodeState<G>>,
    peers: Arc<Peers<G>>,
    records: Arc<Records<G>>,
    pub(crate) queue: G::GuardOf<SumQueue>,
}

impl<G: GuardFamily> SumWriter<G> {
    pub(crate) fn new(
        node: Arc<NodeState<G>>,
        peers: Arc<Peers<G>>,
        records: Arc<Records<G>>,
    ) -> Self {
        Self { queue: Guard::new(SumQueue::default()), node, peers, records }
    }

    /// Notes that a check was admitted without the store, under the limits that `passes` names. `may_be_charged`: the
    /// store may have carried its command out. It is then counted twice, unless it has an idempotency key.
    pub(crate) fn add(
        &self,
        now: MonoTime,
        ticket: &CheckTicket,
        passes: &[bool],
        may_be_charged: bool,
    ) {
        let (cluster, nodes) = (self.node.cluster_time(now), self.peers.live_nodes());
        let sums = ticket.planned.iter().zip(passes).filter_map(|(plan, passes)| {
            let shape =
                self.node.shape_of(plan.limit()).filter(|shape| *passes && !shape.has_rights())?;
            let (key, window_id, units) = (plan.key, plan.window_id, plan.cost);
            (units > 0).then_some(UnwrittenSum {
                key,
                shape,
                window_id,
                units,
                empty_at: cluster,
                nodes,
            })
        });
        let mut sums: Vec<_> = sums.collect();
        let is_one_step = sums.len() == ticket.planned.len()
            && sums.windows(2).all(|pair| {
                self.node.bucket_of(pair[0].key.caller) == self.node.bucket_of(pair[1].key.caller)
            });
        // A reservation that the store has made expires, and is refunded. So its sum is the only charge.
        let idempotency = ticket
            .idempotency
            .filter(|_| may_be_charged && is_one_step && ticket.reserve.is_none());
        self.queue.with(|writer| {
            let idempotency = idempotency.filter(|_| writer.batches.len() < NAMED_MAX);
            sums.retain_mut(|sum| {
                let has_room = self.node.with_shard(sum.key, |shard| {
                    shard.unwritten.add(sum, idempotency.is_some(), cluster)
                });
                writer.lost += if has_room { 0 } else { sum.units };
                has_room
            });
            match idempotency {
                Some(idempotency) if !sums.is_empty() => {
                    writer.batches.push_back(SumBatch { idempotency, sums });
                }
                _ => writer.has_sums |= !sums.is_empty(),
            }
        });
    }

    /// The next command that writes sums, if one is due.
    pub(crate) fn poll(&self, now: MonoTime) -> Option<(StoreCommand, SumBatch)> {
        let mut batch = self.queue.with(|writer| {
            writer.next_call().filter(|due| *due <= now)?;
            if writer.batches.is_empty() {
                self.begin_batches(writer, now);
            }
            let batch = writer.batches.pop_front()?;
            writer.calls += 1;
            Some(batch)
        })?;
        let cluster = self.node.cluster_time(now);
        let operation = |sum: &mut UnwrittenSum| {
            let (window_id, cost) = sum.still_counting(cluster);
            sum.window_id = window_id;
            // A sum that no longer counts keeps its place: the store finds the batch by its first key.
            let work = if cost > 0 { Work::Report { cost } } else { Work::Refresh };
            // The window before the present one takes no more requests, but may still count.
            let (not_before, not_after) = (StoreTime(0), StoreTime(u64::MAX));
            Operation {
                not_before,
                not_after,
                ..self.node.operation_on(sum.key, &sum.shape, window_id, work, now)
            }
        };
        let operations = batch.sums.iter_mut().map(operation).collect();
        Some((
            StoreCommand { idempotency: Some(batch.idempotency), ..StoreCommand::new(operations) },
            batch,
        ))
    }

    /// Makes batches of the oldest sums of the next shards.
    fn begin_batches(&self, writer: &mut SumQueue, now: MonoTime) {
        let mut sums = Vec::new();
        for _ in 0..self.node.shards.len() {
            self.node.shards[writer.turn]
                .with(|shard| shard.unwritten.take(OPERATIONS_MAX, &mut sums));
            writer.turn = (writer.turn + 1) % self.node.shards.len();
            if sums.len() == OPERATIONS_MAX {
                break;
            }
        }
        if sums.len() < OPERATIONS_MAX {
            writer.has_sums = false;
        }
        let cluster = self.node.cluster_time(now);
        for over in sums.extract_if(.., |sum| sum.still_counting(cluster).1 == 0) {
            self.node.with_shard(over.key, |shard| shard.unwritten.finish(&over));
        }
        // A record takes its windows in order.
        sums.sort_by_key(|sum| (self.node.bucket_of(sum.key.caller), sum.window_id));
        for of_bucket in sums
            .chunk_by(|a, b| self.node.bucket_of(a.key.caller) == self.node.bucket_of(b.key.caller))
        {
            writer.batches.push_back(self.batch_of(of_bucket));
        }
    }

    fn batch_of(&self, sums: &[UnwrittenSum]) -> SumBatch {
        SumBatch { idempotency: self.node.random_idempotency(BATCH_KEPT), sums: sums.to_vec() }
    }

    /// Handles the result of a command that writes sums.
    pub(crate) fn handle(
        &self,
        sent_at: MonoTime,
        now: MonoTime,
        batch: SumBatch,
        result: &StoreResult,
    ) {
        let cluster = self.node.cluster_time(now);
        let is_refused = matches!(
            result,
            Err(StoreFailure::Record | StoreFailure::Full)
                | Ok(StoreReply::WrongWindow { .. } | StoreReply::IdempotencyMismatch { .. })
        );
        let is_over = if is_refused { batch.sums.len() == 1 } else { result.is_ok() };
        for (at, sum) in batch.sums.iter().enumerate().filter(|_| is_over) {
            let UnwrittenSum { key, shape, window_id, .. } = *sum;
            match result {
                Ok(StoreReply::Done { operations, .. }) if at < operations.len() => {
                    let (reply, source) = (&operations[at], ReplySource::Change(Extent::Present));
                    self.records.observe(
                        &Observation { key, shape, window_id, reply, source, sent_at },
                        now,
                        cluster,
                        None,
                    );
                }
                _ => self.records.refresh_at(now, key, shape, window_id),
            }
            self.node.with_shard(key, |shard| shard.unwritten.finish(sum));
        }
        self.queue.with(|writer| {
            writer.calls -= 1;
            match (is_refused, is_over) {
                (false, true) => {}
                (true, true) => writer.lost += batch.sums[0].still_counting(cluster).1,
                // Nothing was written, and one record must not keep the others out.
                (true, false) => {
                    writer.batches.extend(batch.sums.chunks(1).map(|one| self.batch_of(one)));
                }
                (false, false) => {
                    writer.not_before = now + PAUSE;
                    writer.batches.push_back(batch);
                }
            }
        });
    }
}
