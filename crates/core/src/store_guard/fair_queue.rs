//! The jobs that wait for a server, in weighted fair order.
//!
//! This is self-clocked fair queueing (Golestani, INFOCOM 1994). The job at the head of each queue has a virtual finish
//! time: the present virtual time plus its cost divided by its flow's weight. The earliest goes next. A cheap job in an
//! idle flow therefore overtakes any backlog, and an idle flow needs no state.
//!
//! A call can address only one shard, so each shard has its own order, and the shards take turns.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{Flow, Job, breaker::BreakerPermit};
use crate::{
    store::{STORE_SHARDS, StoreShard},
    time::MonoTime,
};

/// A shard's turn is postponed by this many calls per unit of its most urgent flow's stride, so that shards with only
/// background work rarely delay the checks of others.
const CALLS_PER_STRIDE: u64 = 4;

/// A job that the scheduler has accepted.
#[derive(Debug)]
pub(super) struct QueuedJob<T> {
    pub(super) job: Job<T>,
    pub(super) queued_at: MonoTime,
    /// `None` for background work, which the circuit breaker ignores.
    pub(super) permit: Option<BreakerPermit>,
}

/// The jobs of one flow in one shard, oldest first. Never empty.
#[derive(Debug)]
struct FlowQueue<T> {
    jobs: VecDeque<QueuedJob<T>>,
    /// The virtual finish time of the first job.
    finish: u64,
}

/// The jobs of one shard.
#[derive(Debug)]
struct ShardQueue<T> {
    /// Ordered from the most urgent flow to the least.
    flows: BTreeMap<Flow, FlowQueue<T>>,
    /// An index of `flows` by finish time.
    order: BTreeSet<(u64, Flow)>,
    virtual_time: u64,
    /// The number of its latest call.
    last_turn: u64,
    /// Whether a request has arrived in an empty queue since then.
    has_new_request: bool,
}

/// One queue per flow and shard.
#[derive(Debug)]
pub(super) struct FairQueue<T> {
    shards: BTreeMap<StoreShard, ShardQueue<T>>,
    turns: u64,
    /// The flows that are passed over, and until when.
    paused: BTreeMap<Flow, MonoTime>,
}

impl<T> FairQueue<T> {
    pub(super) const fn new() -> Self {
        Self { shards: BTreeMap::new(), turns: 0, paused: BTreeMap::new() }
    }

    pub(super) fn push(&mut self, queued: QueuedJob<T>) {
        let shard = self.shards.entry(queued.job.shard).or_insert_with(|| ShardQueue {
            flows: BTreeMap::new(),
            order: BTreeSet::new(),
            virtual_time: 0,
            last_turn: 0,
            has_new_request: false,
        });
        let queue = shard.flows.entry(queued.job.flow).or_insert_with(|| {
            shard.has_new_request |= queued.job.deadline.is_some();
            let finish = shard.virtual_time + queued.job.virtual_duration();
            shard.order.insert((finish, queued.job.flow));
            FlowQueue { jobs: VecDeque::new(), finish }
        });
        queue.jobs.push_back(queued);
    }

    /// Removes the first job of the next call, from one of the shards that are ready for it.
    pub(super) fn pop(&mut self, is_ready: impl Fn(StoreShard) -> bool) -> Option<QueuedJob<T>> {
        let turns = self.shards.iter().filter_map(|(id, shard)| {
            let most_urgent = shard.flows.keys().find(|flow| !self.paused.contains_key(flow))?;
            // A request that is not part of a backlog need not wait for every flooded shard to have its turn.
            let handicap = if shard.has_new_request { 0 } else { STORE_SHARDS as u64 };
            Some((shard.last_turn + handicap + CALLS_PER_STRIDE * most_urgent.stride(), *id))
        });
        let (_, id) = turns.filter(|(_, id)| is_ready(*id)).min()?;

        self.turns += 1;
        let shard = self.shards.get_mut(&id)?;
        shard.last_turn = self.turns;
        shard.has_new_request = false;
        self.pop_from(id, |_| true)
    }

    /// Removes a shard's next job if it is `wanted`, and advances the virtual time to it.
    pub(super) fn pop_from(
        &mut self,
        shard: StoreShard,
        wanted: impl FnOnce(&Job<T>) -> bool,
    ) -> Option<QueuedJob<T>> {
        let shard = self.shards.get_mut(&shard)?;
        let (finish, flow) =
            *shard.order.iter().find(|(_, flow)| !self.paused.contains_key(flow))?;
        let queue = shard.flows.get_mut(&flow)?;
        queue.jobs.front().filter(|first| wanted(&first.job))?;

        let first = queue.jobs.pop_front();
        shard.order.remove(&(finish, flow));
        shard.virtual_time = shard.virtual_time.max(finish);
        if let Some(next) = queue.jobs.front() {
            queue.finish = shard.virtual_time + next.job.virtual_duration();
            shard.order.insert((queue.finish, flow));
        } else {
            shard.flows.remove(&flow);
        }
        first
    }

    pub(super) fn pause(&mut self, flow: Flow, until: MonoTime) {
        self.paused.insert(flow, until);
    }

    /// Resumes the flows whose pause has ended.
    pub(super) fn resume(&mut self, now: MonoTime) {
        self.paused.retain(|_, until| now < *until);
    }

    /// When the next paused flow that has jobs resumes.
    pub(super) fn next_resume(&self) -> Option<MonoTime> {
        self.heads().filter_map(|(job, _)| self.paused.get(&job.flow)).copied().min()
    }

    /// Removes jobs from the head of every queue while they are `unwanted`. Their flows keep their turn.
    pub(super) fn shed(
        &mut self,
        mut unwanted: impl FnMut(&Job<T>) -> bool,
        out: &mut impl Extend<QueuedJob<T>>,
    ) {
        for shard in self.shards.values_mut() {
            shard.flows.retain(|flow, queue| {
                let count = queue.jobs.iter().take_while(|queued| unwanted(&queued.job)).count();
                out.extend(queue.jobs.drain(..count));
                if queue.jobs.is_empty() {
                    shard.order.remove(&(queue.finish, *flow));
                }
                !queue.jobs.is_empty()
            });
        }
    }

    /// The number of shards that have jobs.
    pub(super) fn waiting_shards(&self) -> usize {
        self.shards.values().filter(|shard| !shard.flows.is_empty()).count()
    }

    /// The first job and the length of every queue.
    pub(super) fn heads(&self) -> impl Iterator<Item = (&Job<T>, usize)> {
        let queues = self.shards.values().flat_map(|shard| shard.flows.values());
        queues.filter_map(|queue| Some((&queue.jobs.front()?.job, queue.jobs.len())))
    }
}
