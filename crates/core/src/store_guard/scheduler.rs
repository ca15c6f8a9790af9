//! Decides which work goes to a store server next, and which is shed.

use alloc::{boxed::Box, collections::VecDeque, vec::Vec};

use rand::Rng;

use super::{
    Batching, Flow, Job, StoreFailure,
    breaker::{
        Breaker, BreakerPermit, BreakerSettings, BreakerState, BreakerTransition, CallOutcome,
        TripReason,
    },
    fair_queue::{FairQueue, QueuedJob},
    window::SendWindow,
};
use crate::{
    store::{MAX_CALL_COST, StoreShard},
    time::{Micros, MonoTime},
};

/// How long a shed job or a fast reply counts as evidence of the server's state.
const RECENT: Micros = Micros::from_secs(1);

/// The settings of a [`Scheduler`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SchedulerSettings {
    /// Circuit breaker settings.
    pub breaker: BreakerSettings,
    /// The maximum number of jobs with a deadline that are queued or in flight; at least 1.
    pub max_calls: u32,
    /// The time that the server is allowed for a call. The scheduler aims for a third of it.
    pub timeout: Micros,
}

impl Default for SchedulerSettings {
    fn default() -> Self {
        let breaker = BreakerSettings::default();
        Self { breaker, max_calls: 8_192, timeout: Micros::from_millis(30) }
    }
}

/// A snapshot of a [`Scheduler`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SchedulerStatus {
    /// The circuit breaker's state.
    pub state: BreakerState,
    /// The number of breaker trips by cause.
    pub opened: [(TripReason, u64); TripReason::ALL.len()],
    /// The jobs with a deadline that are queued or in flight.
    pub calls: u32,
    /// The [cost](crate::store::StoreCommand::cost) that may be in flight.
    pub window: u32,
}

impl SchedulerStatus {
    /// Combines the status of two servers by taking the worse state and summing the counts.
    #[must_use]
    pub fn combine(self, other: Self) -> Self {
        Self {
            state: self.state.max(other.state),
            opened: core::array::from_fn(|at| {
                (self.opened[at].0, self.opened[at].1 + other.opened[at].1)
            }),
            calls: self.calls + other.calls,
            window: self.window + other.window,
        }
    }
}

/// Something that the driver of a [`Scheduler`] must do.
#[derive(Debug)]
pub enum SchedulerAction<T> {
    /// Send these jobs in one call, and [complete](Scheduler::complete) it.
    Send(Vec<T>, ScheduledCall),
    /// Fail a job that was never sent.
    Shed(T, StoreFailure),
    /// Report a change of the circuit breaker.
    Report(BreakerTransition),
}

/// A call in flight.
#[derive(Debug)]
#[must_use = "a call holds its capacity until it is completed"]
pub struct ScheduledCall {
    /// The shard that all its jobs address.
    pub shard: StoreShard,
    /// When its last client stops waiting, or `None` for background work.
    pub reply_by: Option<MonoTime>,
    id: u64,
    /// The flow of its first job.
    flow: Flow,
    cost: u32,
    sent_at: MonoTime,
    /// The time that its first job allows the server.
    time_reserved: Micros,
    /// One for each job, or none for background work.
    permits: Vec<BreakerPermit>,
}

/// Schedules one node's work on one store server.
///
/// After every input, and at [`next_expiry`](Self::next_expiry), call [`poll`](Self::poll) until it returns `None`.
#[derive(Debug)]
pub struct Scheduler<T> {
    settings: SchedulerSettings,
    breaker: Breaker,
    queue: FairQueue<T>,
    window: SendWindow,
    actions: VecDeque<SchedulerAction<T>>,
    /// See [`SchedulerStatus::calls`].
    calls: u32,
    is_reachable: bool,
    /// When a job was last shed because of overload.
    last_shed: Option<MonoTime>,
    /// When the server last replied within the breaker's latency threshold.
    last_fast_reply: Option<MonoTime>,
}

impl<T> Scheduler<T> {
    /// Creates the scheduler for a server that is not connected yet.
    pub fn new(settings: SchedulerSettings, random: Box<dyn Rng + Send>) -> Self {
        Self {
            settings,
            breaker: Breaker::new(settings.breaker, random),
            queue: FairQueue::new(),
            window: SendWindow::new(settings.timeout),
            actions: VecDeque::new(),
            calls: 0,
            is_reachable: false,
            last_shed: None,
            last_fast_reply: None,
        }
    }

    /// Records whether the server responds to health probes. Losing it sheds all queued jobs and frees all capacity.
    pub fn set_reachable(&mut self, now: MonoTime, is_reachable: bool) {
        if self.is_reachable == is_reachable {
            return;
        }
        self.is_reachable = is_reachable;
        let transition = self.breaker.set_reachable(now, is_reachable);
        self.actions.extend(transition.map(SchedulerAction::Report));

        if !is_reachable {
            self.window.reset();
            self.shed(now, |_| true);
        }
    }

    /// Records the latency of a health probe. A distant server needs more calls in flight.
    pub fn handle_probe(&mut self, latency: Micros) {
        self.window.handle_probe(latency);
    }

    /// Records that a shard's calls are waiting for it to migrate, and so take none of the server's time.
    pub fn handle_migration(&mut self, shard: StoreShard) {
        self.window.suspend(shard);
    }

    /// Queues a job. If there are too many, the longest queue loses its oldest.
    ///
    /// # Errors
    ///
    /// Returns the payload if the server is unreachable, or if the job has a deadline and the breaker is open.
    pub fn submit(&mut self, now: MonoTime, job: Job<T>) -> Result<(), (T, StoreFailure)> {
        if !self.is_reachable {
            return Err((job.payload, StoreFailure::Unreachable));
        }
        let permit = job.deadline.and_then(|_| self.breaker.admit(now));
        if job.deadline.is_some() && permit.is_none() {
            return Err((job.payload, StoreFailure::Open));
        }

        self.calls += u32::from(permit.is_some());
        self.queue.push(QueuedJob { job, queued_at: now, permit });
        if self.calls > self.settings.max_calls {
            let sheddable = self.queue.heads().filter(|(job, _)| job.deadline.is_some());
            let longest = sheddable.max_by_key(|(job, length)| (*length, job.deadline));
            let mut victim = longest.map(|(job, _)| (job.shard, job.flow));
            self.shed(now, |job| victim.take_if(|queue| *queue == (job.shard, job.flow)).is_some());
        }
        Ok(())
    }

    /// Returns the next action, if any is due.
    pub fn poll(&mut self, now: MonoTime) -> Option<SchedulerAction<T>> {
        if self.actions.is_empty() {
            // If the server is idle, the job was delayed in the node and may still get its reply in time.
            let is_idle = self.window.is_idle();
            let has_time =
                |job: &Job<T>| is_idle && job.deadline.is_some_and(|by| now < by.reply_by);
            self.shed(now, |job| job.is_expired(now) && !has_time(job));
        }
        self.actions.pop_front().or_else(|| self.next_call(now))
    }

    /// Ends a call, given the result of each of its jobs. Denials are `Ok`.
    ///
    /// Call this once the server has replied or the connection is given up. A client's timeout is not enough, because
    /// the server is still working on the call.
    pub fn complete(
        &mut self,
        now: MonoTime,
        call: ScheduledCall,
        results: impl IntoIterator<Item = Result<(), StoreFailure>>,
    ) {
        let latency = now.since(call.sent_at);
        self.window.complete(now, call.id, latency, call.time_reserved);
        // Commits of checks share their flow with those of background work, and must not wait.
        if call.reply_by.is_none()
            && call.flow != Flow::Commit
            && let Some(pause) = self.window.pause_after(call.cost, latency)
        {
            self.queue.pause(call.flow, now + pause);
        }

        // A reply that is late only because its check had queued is not the server's fault.
        let is_late =
            latency > self.settings.timeout.times(3) && call.reply_by.is_some_and(|by| now > by);
        let latency = self.discount_overload(now, latency);
        let mut results = results.into_iter();
        for permit in call.permits {
            let outcome = match results.next().unwrap_or(Err(StoreFailure::Broken)) {
                Ok(()) if is_late => CallOutcome::TimedOut,
                Ok(()) => CallOutcome::Responded(latency),
                Err(failure) => failure.breaker_outcome(latency),
            };
            self.finish(now, permit, outcome);
        }
    }

    /// Whether any job is queued, or any action is due.
    pub fn has_work(&self) -> bool {
        !self.actions.is_empty() || self.queue.heads().next().is_some()
    }

    /// When the next queued job must be shed or a background flow's pause ends, even if no call is in flight.
    pub fn next_expiry(&self) -> Option<MonoTime> {
        let deadlines = self.queue.heads().filter_map(|(job, _)| Some(job.deadline?.send_by));
        deadlines.chain(self.queue.next_resume()).min()
    }

    /// Returns a snapshot of the current state.
    pub fn status(&self, now: MonoTime) -> SchedulerStatus {
        SchedulerStatus {
            state: self.breaker.state(now),
            opened: self.breaker.opened(),
            calls: self.calls,
            window: self.window.size(),
        }
    }

    /// Fills a call with the next jobs of one shard, if the window has capacity. It never waits for more jobs.
    fn next_call(&mut self, now: MonoTime) -> Option<SchedulerAction<T>> {
        self.queue.resume(now);
        let has_full_batch = self.queue.heads().any(|(job, length)| {
            let is_check = job.batching == Batching::Commands && job.deadline.is_some();
            is_check && job.cost as usize * length >= MAX_CALL_COST as usize
        });
        let first = self.queue.pop(|shard| self.window.is_open(now, shard, has_full_batch))?;
        let Job { shard, flow, batching, deadline, .. } = first.job;
        let max_cost = match batching {
            Batching::Alone => 0,
            _ => self.window.max_batch_cost(self.queue.waiting_shards()),
        };

        let mut payloads = Vec::new();
        let mut permits = Vec::new();
        let mut reply_by = None;
        let mut cost = 0;
        let mut next = Some(first);
        while let Some(QueuedJob { job, permit, .. }) = next {
            cost += job.cost;
            reply_by = reply_by.max(job.deadline.map(|deadline| deadline.reply_by));
            permits.extend(permit);
            payloads.push(job.payload);

            next = self.queue.pop_from(shard, |job| {
                // Background work that filled up the calls of checks would exceed its share and delay their replies.
                let is_alike =
                    job.batching == batching && job.deadline.is_some() == deadline.is_some();
                is_alike && cost + job.cost <= max_cost
            });
        }

        let id = self.window.send(now, shard, cost);
        let reserved =
            deadline.filter(|_| flow != Flow::Commit).map(|by| by.reply_by.since(by.send_by));
        let time_reserved = reserved.unwrap_or(self.settings.timeout);
        let call =
            ScheduledCall { shard, reply_by, id, flow, cost, sent_at: now, time_reserved, permits };
        Some(SchedulerAction::Send(payloads, call))
    }

    fn shed(&mut self, now: MonoTime, unwanted: impl FnMut(&Job<T>) -> bool) {
        let mut jobs = Vec::new();
        self.queue.shed(unwanted, &mut jobs);

        let stalled_since =
            self.window.silent_since().filter(|since| now.since(*since) >= self.settings.timeout);
        for QueuedJob { job, queued_at, permit } in jobs {
            // An overloaded server keeps replying. One that was silent during the job's whole wait is at fault itself.
            let failure = if !self.is_reachable {
                StoreFailure::Unreachable
            } else if job.is_expired(now) && stalled_since.is_some_and(|since| since <= queued_at) {
                StoreFailure::Stalled
            } else {
                self.last_shed = Some(now);
                StoreFailure::Overload
            };
            self.actions.push_back(SchedulerAction::Shed(job.payload, failure));
            if let Some(permit) = permit {
                self.finish(now, permit, failure.breaker_outcome(Micros::ZERO));
            }
        }
    }

    /// The latency that the breaker should see. A saturated server that still sends fast replies is not slow: its other
    /// replies have queued behind our own nodes' calls. Opening the breaker would spread the flood to every policy.
    fn discount_overload(&mut self, now: MonoTime, latency: Micros) -> Micros {
        let Some(threshold) = self.settings.breaker.p95.filter(|p95| latency > *p95) else {
            self.last_fast_reply = Some(now);
            return latency;
        };
        let is_recent = |at: Option<MonoTime>| at.is_some_and(|at| now.since(at) < RECENT);
        let is_overloaded = is_recent(self.last_shed) && is_recent(self.last_fast_reply);
        if is_overloaded && self.breaker.state(now) == BreakerState::Closed {
            threshold
        } else {
            latency
        }
    }

    fn finish(&mut self, now: MonoTime, permit: BreakerPermit, outcome: CallOutcome) {
        self.calls -= 1;
        let transition = self.breaker.complete(now, permit, outcome);
        self.actions.extend(transition.map(SchedulerAction::Report));
    }
}
