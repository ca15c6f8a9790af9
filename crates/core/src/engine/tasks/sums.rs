//! Writes what this node has admitted without its store.
//!
//! Each batch of sums has an idempotency key, and is repeated until the store answers. So it is counted once.

use alloc::{collections::VecDeque, vec::Vec};

use crate::{
    check::CheckTicket,
    counts::{Extent, Observation, ReplySource, UnwrittenSum},
    engine::{Engine, StoreResult},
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
pub(super) struct SumBatch {
    once: Idempotency,
    sums: Vec<UnwrittenSum>,
}

/// The batches that wait for the store.
#[derive(Debug, Default)]
pub(in crate::engine) struct SumWriter {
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

impl SumWriter {
    pub(in crate::engine) const fn lost(&self) -> u64 {
        self.lost
    }

    /// Whether anything is not written yet.
    pub(in crate::engine) fn has_work(&self) -> bool {
        self.has_sums || self.calls > 0 || !self.batches.is_empty()
    }

    pub(in crate::engine) fn memory_bytes(&self) -> usize {
        memory::of_queue(&self.batches)
            + self.batches.iter().map(|batch| memory::of_vec(&batch.sums)).sum::<usize>()
    }

    /// When the next command is due; `None` if none is, or not before an answer comes.
    pub(super) fn next_call(&self) -> Option<MonoTime> {
        ((self.has_sums || !self.batches.is_empty()) && self.calls < CALLS_MAX)
            .then_some(self.not_before)
    }
}

impl<G: GuardFamily> Engine<G> {
    /// Notes that a check was admitted without the store, under the limits that `passes` names. `may_be_charged`: the
    /// store may have carried its command out. It is then counted twice, unless it has an idempotency key.
    pub(in crate::engine) fn note_unwritten(
        &self,
        now: MonoTime,
        ticket: &CheckTicket,
        passes: &[bool],
        may_be_charged: bool,
    ) {
        let (cluster, nodes) = (self.cluster_time(now), self.live_nodes());
        let sums = ticket.planned.iter().zip(passes).filter_map(|(plan, passes)| {
            let shape =
                self.shape_of(plan.limit()).filter(|shape| *passes && !shape.has_rights())?;
            let (key, label, units) = (plan.key, plan.label, plan.cost);
            (units > 0).then_some(UnwrittenSum {
                key,
                shape,
                label,
                units,
                empty_at: cluster,
                nodes,
            })
        });
        let mut sums: Vec<_> = sums.collect();
        let is_one_step = sums.len() == ticket.planned.len()
            && sums.windows(2).all(|pair| {
                self.bucket_of(pair[0].key.caller) == self.bucket_of(pair[1].key.caller)
            });
        // A reservation that the store has made expires, and is refunded. So its sum is the only charge.
        let once =
            ticket.once.filter(|_| may_be_charged && is_one_step && ticket.reserve.is_none());
        self.sums.with(|writer| {
            let once = once.filter(|_| writer.batches.len() < NAMED_MAX);
            sums.retain_mut(|sum| {
                let has_room = self
                    .with_shard(sum.key, |shard| shard.unwritten.add(sum, once.is_some(), cluster));
                writer.lost += if has_room { 0 } else { sum.units };
                has_room
            });
            match once {
                Some(once) if !sums.is_empty() => writer.batches.push_back(SumBatch { once, sums }),
                _ => writer.has_sums |= !sums.is_empty(),
            }
        });
    }

    /// The next command that writes sums, if one is due.
    pub(super) fn poll_sums(&self, now: MonoTime) -> Option<(StoreCommand, SumBatch)> {
        let mut batch = self.sums.with(|writer| {
            writer.next_call().filter(|due| *due <= now)?;
            if writer.batches.is_empty() {
                self.begin_batches(writer, now);
            }
            let batch = writer.batches.pop_front()?;
            writer.calls += 1;
            Some(batch)
        })?;
        let cluster = self.cluster_time(now);
        let operation = |sum: &mut UnwrittenSum| {
            let (label, cost) = sum.still_counting(cluster);
            sum.label = label;
            // A sum that no longer counts keeps its place: the store finds the batch by its first key.
            let work = if cost > 0 { Work::Report { cost } } else { Work::Refresh };
            // The window before the present one takes no more requests, but may still count.
            let (not_before, not_after) = (StoreTime(0), StoreTime(u64::MAX));
            Operation {
                not_before,
                not_after,
                ..self.operation_on(sum.key, &sum.shape, label, work, now)
            }
        };
        let operations = batch.sums.iter_mut().map(operation).collect();
        Some((StoreCommand { once: Some(batch.once), ..StoreCommand::new(operations) }, batch))
    }

    /// Makes batches of the oldest sums of the next shards.
    fn begin_batches(&self, writer: &mut SumWriter, now: MonoTime) {
        let mut sums = Vec::new();
        for _ in 0..self.shards.len() {
            self.shards[writer.turn].with(|shard| shard.unwritten.take(OPERATIONS_MAX, &mut sums));
            writer.turn = (writer.turn + 1) % self.shards.len();
            if sums.len() == OPERATIONS_MAX {
                break;
            }
        }
        if sums.len() < OPERATIONS_MAX {
            writer.has_sums = false;
        }
        let cluster = self.cluster_time(now);
        for over in sums.extract_if(.., |sum| sum.still_counting(cluster).1 == 0) {
            self.with_shard(over.key, |shard| shard.unwritten.finish(&over));
        }
        // A record takes its windows in order.
        sums.sort_by_key(|sum| (self.bucket_of(sum.key.caller), sum.label));
        for of_bucket in
            sums.chunk_by(|a, b| self.bucket_of(a.key.caller) == self.bucket_of(b.key.caller))
        {
            writer.batches.push_back(self.batch_of(of_bucket));
        }
    }

    fn batch_of(&self, sums: &[UnwrittenSum]) -> SumBatch {
        SumBatch { once: self.unnamed(BATCH_KEPT), sums: sums.to_vec() }
    }

    /// Handles the result of a command that writes sums.
    pub(super) fn handle_sums(
        &self,
        (asked_at, now): (MonoTime, MonoTime),
        batch: SumBatch,
        result: &StoreResult,
    ) {
        let cluster = self.cluster_time(now);
        let is_refused = matches!(
            result,
            Err(StoreFailure::Record | StoreFailure::Full)
                | Ok(StoreReply::WrongWindow { .. } | StoreReply::IdempotencyMismatch { .. })
        );
        let is_over = if is_refused { batch.sums.len() == 1 } else { result.is_ok() };
        for (at, sum) in batch.sums.iter().enumerate().filter(|_| is_over) {
            let UnwrittenSum { key, shape, label, .. } = *sum;
            match result {
                Ok(StoreReply::Done { operations, .. }) if at < operations.len() => {
                    let (reply, source) = (&operations[at], ReplySource::Change(Extent::Present));
                    self.observe(
                        &Observation { key, shape, label, reply, source, asked_at },
                        (now, cluster),
                        None,
                    );
                }
                _ => self.refresh_at(now, key, shape, label),
            }
            self.with_shard(key, |shard| shard.unwritten.finish(sum));
        }
        self.sums.with(|writer| {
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
