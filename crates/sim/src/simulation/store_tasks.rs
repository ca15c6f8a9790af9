//! Store calls other than checks: the engine's background tasks, adjustments and clock reads.

use tidegate_core::{
    engine::{PendingCall, StoreCall, StoreRequest, StoreResponse, StoreResult, StoreTask},
    store::{Records, StoreCommand, StoreShard},
    store_guard::{CallTerms, Flow, Job, LimitSet, StoreFailure},
    time::{Micros, MonoTime},
};

use super::{Simulation, scheduling::Work};
use crate::{
    checker::{Charge, Observation, StoredEntry},
    queue::SimTime,
};

/// The interval between store clock reads, and the retry delay after a failed one.
const READ_INTERVAL: Micros = Micros::from_secs(1);
const READ_RETRY_DELAY: Micros = Micros::from_millis(50);
/// The costs of a call on a shard's state and of a page, in plain charges, as a node estimates them for Redis.
const SHARD_CALL_COST: u32 = 10;
const PAGE_COST: u32 = 128;

/// A background call awaiting the store's reply.
pub(super) struct BackgroundJob {
    node: usize,
    incarnation: usize,
    task: StoreTask,
    request: StoreRequest,
    /// Taken when the engine gets a result.
    pending: Option<PendingCall>,
    response: Option<Result<StoreResponse, StoreFailure>>,
    /// The transfers that the reply reports, with their keys.
    transfers: Vec<(usize, StoredEntry)>,
}

/// Describes a background call to the scheduler.
fn describe(call: &StoreCall) -> Job<()> {
    let shard = StoreShard::ALL;
    let flow = call.flow();
    match &call.request {
        StoreRequest::Command(command) => Job::command(shard, command, CallTerms::background(flow)),
        StoreRequest::Shard(..) => Job::script(shard, flow, SHARD_CALL_COST),
        StoreRequest::Page(_) => Job::script(shard, flow, PAGE_COST),
    }
}

impl Simulation<'_> {
    /// Reads the store's clock and epoch for a node, if it is due. This doubles as the health probe, and bypasses the
    /// scheduler.
    pub(super) fn read_clock(&mut self, now: SimTime, node: usize) {
        let region = self.nodes[node].region;
        if self.nodes[node]
            .incarnation
            .as_ref()
            .is_none_or(|incarnation| now < incarnation.read_clock_at)
        {
            return;
        }
        let fate = self.stores[region].enqueue(now, 1);
        if fate.step.is_some() {
            self.count_store_call(now, &[]);
        }
        let reading = self.store_time(region, now);
        let server = self.server_of(now, node);
        let epoch = self.stores[region].table(server).epoch();
        let response = fate.responses[0].filter(|after| *after <= self.scenario.store.timeout);
        let Some(incarnation) = &mut self.nodes[node].incarnation else { return };
        let took = response.filter(|_| fate.step.is_some());
        incarnation.read_clock_at =
            now + if took.is_some() { READ_INTERVAL } else { READ_RETRY_DELAY };
        if let Some(took) = took {
            let mono = incarnation.mono(now);
            incarnation.guard.scheduler.handle_probe(took);
            // Backdate the call instead of delaying the reply, which is equivalent.
            incarnation.engine.handle_store_clock(MonoTime(mono.0 - took.0), mono, reading);
            incarnation.engine.handle_epoch(StoreShard::ALL, epoch);
        }
    }

    /// Runs a node's background calls immediately if a frame or reply has made one due.
    pub(super) fn serve_store(&mut self, now: SimTime, node: usize) {
        if self.nodes[node]
            .incarnation
            .as_ref()
            .is_some_and(|incarnation| incarnation.engine.wants_store())
        {
            self.call_store(now, node);
        }
    }

    /// Starts the engine's due background calls.
    pub(super) fn call_store(&mut self, now: SimTime, node: usize) {
        self.update_connection(now, node);
        let policies = self.policies(now, node);
        while let Some(incarnation) = &self.nodes[node].incarnation {
            if !incarnation.guard.is_reachable {
                // Calls would only count as failures.
                return incarnation.engine.drop_received();
            }
            let Some(call) = incarnation.engine.poll_store(policies, incarnation.mono(now)) else {
                return;
            };
            self.start_task(now, node, incarnation.number, call);
        }
    }

    /// Queues a background call. If the store's capacity is unlimited, the call competes with nothing, so it takes no
    /// simulated time. Store faults apply either way.
    fn start_task(&mut self, now: SimTime, node: usize, incarnation: usize, call: StoreCall) {
        self.trace_event(20, node as u64, call.task() as u64);
        let scheduled = self.scenario.store.per_second.map(|_| describe(&call));
        let mut job = BackgroundJob {
            node,
            incarnation,
            task: call.task(),
            request: call.request,
            pending: Some(call.pending),
            response: None,
            transfers: Vec::new(),
        };

        if let Some(scheduled) = scheduled {
            let submitted = self.submit(now, node, scheduled, Work::Background(Box::new(job)));
            assert!(submitted.is_ok(), "a reachable store accepts all background work");
            return;
        }
        let timing = self.stores[self.nodes[node].region].draw_timing(now);
        let (_, result) = timing.result_within(self.scenario.store.call_timeout());
        if timing.step.is_some() {
            self.step_task(now, &mut job, result.is_ok());
        }
        self.finish_task(now, &mut job, result.err());
    }

    /// Executes a background call when it reaches the store.
    pub(super) fn step_task(&mut self, now: SimTime, job: &mut BackgroundJob, has_response: bool) {
        let BackgroundJob { node, incarnation, task, .. } = *job;
        self.steps.clear();
        job.response = Some(match &job.request {
            StoreRequest::Command(command) => {
                let reply = self.run_step(now, incarnation, command);
                reply.map(StoreResponse::Command).map_err(|_| StoreFailure::Full)
            }
            StoreRequest::Shard(_, call) => {
                self.count_store_call(now, &[]);
                Ok(StoreResponse::Shard(self.call_shard(now, node, call)))
            }
            StoreRequest::Page(page) => {
                self.count_store_call(now, &[]);
                let region = self.nodes[node].region;
                let server = self.server_of(now, node);
                let time = self.store_time(region, now);
                Ok(StoreResponse::Page(self.stores[region].table(server).read_page(*page, time)))
            }
        });

        for step in self.steps.iter().filter(|_| task == StoreTask::Sums) {
            let charge = Charge { key: step.key, window_id: step.window_id, cost: step.cost };
            let seen = Observation::WriteBackApplied { incarnation, charge, has_response };
            self.checkers.observe(now, &seen);
        }
        if has_response {
            job.transfers = self.transferred_entries();
        } else if self.steps.iter().any(|step| step.id.recipient.is_some()) {
            self.checkers.observe(now, &Observation::TransferUnacknowledged { incarnation });
        }
    }

    /// Finishes a scheduled background call, and starts the calls that were waiting for it.
    pub(super) fn resume_task(
        &mut self,
        now: SimTime,
        job: &mut BackgroundJob,
        failure: Option<StoreFailure>,
    ) {
        if self.nodes[job.node].living(job.incarnation).is_some() {
            self.finish_task(now, job, failure);
            self.call_store(now, job.node);
            self.schedule_wake(now, job.node);
        }
    }

    /// Passes a failure or, if there is none, the store's reply to the engine. Duplicates are ignored.
    fn finish_task(
        &mut self,
        now: SimTime,
        job: &mut BackgroundJob,
        failure: Option<StoreFailure>,
    ) {
        let BackgroundJob { node, incarnation, .. } = *job;
        let Some(result) = failure.map(Err).or_else(|| job.response.take()) else { return };
        let Some(pending) = job.pending.take() else { return };
        let Some(living) = self.nodes[node].living(incarnation) else { return };

        for &(key, entry) in &job.transfers {
            self.checkers.observe(now, &Observation::Cached { incarnation, key, entry, total: 0 });
        }
        living.engine.handle_store(self.policies(now, node), living.mono(now), pending, result);
    }

    /// Runs the command of a settlement, refund, credit or stream, unless the scheduler rejects it.
    ///
    /// The command takes effect immediately, so that the caller can observe its exact effect. A job of the same cost
    /// takes its place in the scheduler, where it uses up capacity and counts for the breaker.
    pub(super) fn run_command(
        &mut self,
        now: SimTime,
        node: usize,
        command: &StoreCommand,
    ) -> StoreResult {
        let region = self.nodes[node].region;
        let living = self.nodes[node].incarnation.as_ref().ok_or(StoreFailure::Unreachable)?;
        let incarnation = living.number;
        if !self.stores[region].is_ideal() {
            let flow = Flow::Adjustments(LimitSet::of(command));
            let terms = self.scenario.store.terms(living.mono(now), flow);
            let job = Job::command(StoreShard::ALL, command, terms);
            self.submit(now, node, job, Work::Executed).map_err(|(_, failure)| failure)?;
        }

        let timing = self.stores[region].draw_timing(now);
        let reply = timing.step.map(|_| self.run_step(now, incarnation, command));
        let reply = reply.transpose().map_err(|_| StoreFailure::Full)?;
        let (_, result) = timing.result_within(self.scenario.store.deadline());
        result.and(reply.ok_or(StoreFailure::Timeout))
    }
}
