//! The jobs that wait for a server, in weighted fair order.
//!
//! This is self-clocked fair queueing (Golestani, INFOCOM 1994). The job at the head of each queue has a virtual finish
//! time: the present virtual time plus its cost divided by its flow's weight. The earliest goes next. A cheap job in an
//! idle flow therefore overtakes any backlog, and an idle flow needs no state.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{Flow, Job, breaker::BreakerPermit};
use crate::{store::StoreShard, time::MonoTime};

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

/// One queue per flow and shard, because a call can address only one shard.
#[derive(Debug)]
pub(super) struct FairQueue<T> {
    queues: BTreeMap<(StoreShard, Flow), FlowQueue<T>>,
    /// Each shard's flows by finish time.
    order: BTreeMap<StoreShard, BTreeSet<(u64, Flow)>>,
    virtual_time: u64,
    /// The flows that are passed over, and until when.
    paused: BTreeMap<Flow, MonoTime>,
}

impl<T> FairQueue<T> {
    pub(super) const fn new() -> Self {
        Self {
            queues: BTreeMap::new(),
            order: BTreeMap::new(),
            virtual_time: 0,
            paused: BTreeMap::new(),
        }
    }

    pub(super) fn push(&mut self, queued: QueuedJob<T>) {
        let Job { shard, flow, .. } = queued.job;
        let queue = self.queues.entry((shard, flow)).or_insert_with(|| {
            let finish = self.virtual_time + queued.job.virtual_duration();
            self.order.entry(shard).or_default().insert((finish, flow));
            FlowQueue { jobs: VecDeque::new(), finish }
        });
        queue.jobs.push_back(queued);
    }

    /// Removes the next job among the shards that are ready for a call, and advances the virtual time to it.
    pub(super) fn pop(&mut self, is_ready: impl Fn(StoreShard) -> bool) -> Option<QueuedJob<T>> {
        let heads = self
            .order
            .iter()
            .filter_map(|(shard, flows)| Some((self.first_active(flows)?, *shard)));
        let ((finish, _), shard) = heads.filter(|(_, shard)| is_ready(*shard)).min()?;
        self.virtual_time = self.virtual_time.max(finish);
        self.pop_from(shard, |_| true)
    }

    /// Removes a shard's next job if it is `wanted`, and charges its flow.
    pub(super) fn pop_from(
        &mut self,
        shard: StoreShard,
        wanted: impl FnOnce(&Job<T>) -> bool,
    ) -> Option<QueuedJob<T>> {
        let (finish, flow) = self.first_active(self.order.get(&shard)?)?;
        let order = self.order.get_mut(&shard)?;
        let queue = self.queues.get_mut(&(shard, flow))?;
        queue.jobs.front().filter(|first| wanted(&first.job))?;

        let first = queue.jobs.pop_front();
        order.remove(&(finish, flow));
        if let Some(next) = queue.jobs.front() {
            // A flow earns no credit while its shard is not ready.
            queue.finish = finish.max(self.virtual_time) + next.job.virtual_duration();
            order.insert((queue.finish, flow));
        } else {
            self.queues.remove(&(shard, flow));
        }
        first
    }

    fn first_active(&self, flows: &BTreeSet<(u64, Flow)>) -> Option<(u64, Flow)> {
        flows.iter().copied().find(|(_, flow)| !self.paused.contains_key(flow))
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
        self.queues.keys().filter_map(|(_, flow)| self.paused.get(flow)).copied().min()
    }

    /// Removes jobs from the head of every queue while they are `unwanted`. Their flows keep their turn.
    pub(super) fn shed(
        &mut self,
        mut unwanted: impl FnMut(&Job<T>) -> bool,
        out: &mut impl Extend<QueuedJob<T>>,
    ) {
        self.queues.retain(|(shard, flow), queue| {
            let count = queue.jobs.iter().take_while(|queued| unwanted(&queued.job)).count();
            out.extend(queue.jobs.drain(..count));
            if queue.jobs.is_empty() {
                self.order.entry(*shard).or_default().remove(&(queue.finish, *flow));
            }
            !queue.jobs.is_empty()
        });
    }

    /// The number of shards that have jobs.
    pub(super) fn waiting_shards(&self) -> usize {
        self.order.values().filter(|flows| !flows.is_empty()).count()
    }

    /// The first job and the length of every queue.
    pub(super) fn heads(&self) -> impl Iterator<Item = (&Job<T>, usize)> {
        self.queues.values().filter_map(|queue| Some((&queue.jobs.front()?.job, queue.jobs.len())))
    }
}
