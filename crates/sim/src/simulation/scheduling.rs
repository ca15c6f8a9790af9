//! Drives a node's scheduler. Jobs are queued, and then either shed or sent to the store in batched calls.
//!
//! Results are always delivered by events, so polling the scheduler never re-enters the engine.

use tidegate_core::{
    store_guard::{
        Deadline, Job, ScheduledCall, SchedulerAction, StoreFailure, breaker::CallOutcome,
    },
    time::{Micros, MonoTime},
};

use super::{SimEvent, Simulation, calls::CheckJob, store_tasks::BackgroundJob};
use crate::{checker::Observation, node::NodeIncarnation, queue::SimTime, store::CallTiming};

/// How long a node waits for the late reply to a check.
const MAX_REPLY_DELAY: Micros = Micros::from_secs(5);

/// The purpose of a job.
pub(super) enum Work {
    Check(Box<CheckJob>),
    Background(Box<BackgroundJob>),
    /// A command that has [taken effect already](Simulation::run_command), and only uses up capacity.
    Executed,
}

/// A job that is queued or in flight.
pub(super) struct SimJob {
    pub node: usize,
    pub incarnation: usize,
    /// Its number among the incarnation's jobs with a deadline, starting at 1.
    number: Option<u64>,
    cost: u32,
    deadline: Option<Deadline>,
    work: Work,
    /// Set if the job was shed or rejected.
    failure: Option<StoreFailure>,
    /// Whether the reply arrives before the node stops waiting for it.
    gets_reply: bool,
    /// The number of events that still refer to it.
    events: usize,
}

/// The events in the life of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum JobEvent {
    /// The store executes it.
    Step,
    /// The node receives its result.
    Reply,
    /// Its client or background task stops waiting.
    Timeout,
}

/// A call that holds some of its scheduler's capacity.
pub(super) struct CallInFlight {
    pub node: usize,
    pub incarnation: usize,
    call: ScheduledCall,
    sent_at: MonoTime,
    /// The numbers of its jobs with a deadline.
    numbers: Vec<u64>,
    result: Result<(), StoreFailure>,
}

impl Simulation<'_> {
    /// Queues a job in a node's scheduler, or returns its work if it is rejected.
    pub(super) fn submit(
        &mut self,
        now: SimTime,
        node: usize,
        job: Job<()>,
        work: Work,
    ) -> Result<(), (Work, StoreFailure)> {
        self.update_connection(now, node);
        let Some(living) = &mut self.nodes[node].incarnation else {
            return Err((work, StoreFailure::Unreachable));
        };
        let Job { cost, deadline, .. } = job;
        let job = job.with(self.jobs.vacant_key());
        if let Err((_, failure)) = living.guard.scheduler.submit(living.mono(now), job) {
            return Err((work, failure));
        }

        let incarnation = living.number;
        if deadline.is_some() {
            living.guard.accepted += 1;
            self.checkers.observe(now, &Observation::CallStarted { incarnation });
        }
        self.jobs.insert(SimJob {
            node,
            incarnation,
            number: deadline.map(|_| living.guard.accepted),
            cost,
            deadline,
            work,
            failure: None,
            gets_reply: false,
            events: 0,
        });
        self.poll_scheduler(now, node);
        Ok(())
    }

    /// Tells a node's scheduler if the connection to the store was lost or restored.
    pub(super) fn update_connection(&mut self, now: SimTime, node: usize) {
        let reachable = self.stores[self.nodes[node].region].is_reachable(now);
        let Some(living) = &mut self.nodes[node].incarnation else { return };
        if living.guard.is_reachable == reachable {
            return;
        }

        living.guard.is_reachable = reachable;
        living.guard.scheduler.set_reachable(living.mono(now), reachable);
        if reachable {
            living.guard.scheduler.handle_probe(self.scenario.store.delay);
        }
        let incarnation = living.number;
        self.checkers.observe(now, &Observation::Connection { incarnation, reachable });
        self.poll_scheduler(now, node);
    }

    /// Handles the timer for expiring jobs.
    pub(super) fn expire_jobs(&mut self, now: SimTime, node: usize) {
        if let Some(living) = &mut self.nodes[node].incarnation
            && living.guard.poll_at.take_if(|at| *at <= now).is_some()
        {
            self.poll_scheduler(now, node);
        }
    }

    /// Carries out the scheduler's actions and sets its timer.
    fn poll_scheduler(&mut self, now: SimTime, node: usize) {
        let Some(living) = &self.nodes[node].incarnation else { return };
        let incarnation = living.number;
        let mono = living.mono(now);
        while let Some(living) = &mut self.nodes[node].incarnation
            && let Some(action) = living.guard.scheduler.poll(mono)
        {
            match action {
                SchedulerAction::Send(jobs, call) => self.send_call(now, mono, &jobs, call),
                SchedulerAction::Shed(job, failure) => self.shed(now, mono, job, failure),
                SchedulerAction::Report(change) => {
                    self.trace_event(16, node as u64, incarnation as u64);
                    self.checkers
                        .observe(now, &Observation::BreakerChanged { incarnation, change });
                }
            }
        }

        let Some(NodeIncarnation { guard, .. }) = &mut self.nodes[node].incarnation else { return };
        let Some(expiry) = guard.scheduler.next_expiry() else { return };
        let at = now + expiry.since(mono);
        if guard.poll_at.is_none_or(|earlier| at < earlier) {
            guard.poll_at = Some(at);
            self.queue.push(at, SimEvent::JobsExpire { node, incarnation });
        }
    }

    fn shed(&mut self, now: SimTime, mono: MonoTime, job: usize, failure: StoreFailure) {
        let SimJob { incarnation, number, deadline, .. } = self.jobs[job];
        if failure != StoreFailure::Unreachable {
            let is_expired = deadline.is_some_and(|deadline| deadline.send_by <= mono);
            self.checkers.observe(now, &Observation::Shed { incarnation, is_expired });
        }
        if let Some(call) = number {
            let outcome = outcome_of(failure);
            self.checkers.observe(now, &Observation::CallEnded { incarnation, call, outcome });
        }
        self.fail_job(now, job, failure);
    }

    /// Fails the jobs that a node had queued when it died.
    pub(super) fn abandon_jobs(&mut self, now: SimTime, mut dead: NodeIncarnation) {
        let mono = dead.mono(now);
        dead.guard.scheduler.set_reachable(mono, false);
        while let Some(action) = dead.guard.scheduler.poll(mono) {
            if let SchedulerAction::Shed(job, failure) = action {
                self.fail_job(now, job, failure);
            }
        }
    }

    fn fail_job(&mut self, at: SimTime, job: usize, failure: StoreFailure) {
        self.jobs[job].failure = Some(failure);
        self.schedule_job(at, job, JobEvent::Reply);
    }

    fn schedule_job(&mut self, at: SimTime, job: usize, event: JobEvent) {
        self.jobs[job].events += 1;
        self.queue.push(at, SimEvent::Job { job, event });
    }

    /// Sends jobs to the store in one call, so that they share its timing and its faults.
    fn send_call(&mut self, now: SimTime, sent_at: MonoTime, jobs: &[usize], call: ScheduledCall) {
        let SimJob { node, incarnation, .. } = self.jobs[jobs[0]];
        let cost = jobs.iter().map(|job| self.jobs[*job].cost).sum();
        let timing = self.stores[self.nodes[node].region].enqueue(now, cost);
        self.trace_event(15, node as u64, u64::from(cost));

        let (after, result) = timing.result_within(self.scenario.store.call_timeout());
        let numbers = jobs.iter().filter_map(|job| self.jobs[*job].number).collect();
        let call =
            self.calls.insert(CallInFlight { node, incarnation, call, sent_at, numbers, result });
        self.queue.push(now + after, SimEvent::CallEnds { call });

        for job in jobs {
            self.send_job(now, sent_at, *job, timing);
        }
    }

    fn send_job(&mut self, now: SimTime, mono: MonoTime, job: usize, timing: CallTiming) {
        let call_timeout = self.scenario.store.call_timeout();
        let deadline = self.jobs[job].deadline;
        let timeout = deadline.map_or(call_timeout, |deadline| deadline.reply_by.since(mono));
        let max_delay = deadline.map_or(call_timeout, |_| MAX_REPLY_DELAY.max(timeout));

        let (after, result) = timing.result_within(max_delay);
        let gets_reply = result != Err(StoreFailure::Timeout);
        self.jobs[job].gets_reply = gets_reply;
        if let Some(step) = timing.step {
            self.schedule_job(now + step, job, JobEvent::Step);
        }
        match result {
            Ok(()) => {
                for after in timing.responses.into_iter().flatten() {
                    self.schedule_job(now + after, job, JobEvent::Reply);
                }
            }
            Err(StoreFailure::Timeout) => {}
            Err(failure) => self.fail_job(now + after, job, failure),
        }
        if !gets_reply || after > timeout {
            self.schedule_job(now + timeout, job, JobEvent::Timeout);
        }
    }

    /// Frees a call's capacity, because the store has replied or the node has given up.
    pub(super) fn end_call(&mut self, now: SimTime, call: usize) {
        let CallInFlight { node, incarnation, call, sent_at, numbers, result } =
            self.calls.remove(call);
        let living = self.nodes[node].incarnation.as_mut();
        let Some(living) = living.filter(|living| living.number == incarnation) else { return };

        let mono = living.mono(now);
        let latency = mono.since(sent_at);
        let is_late = call.reply_by.is_some_and(|reply_by| mono > reply_by);
        let outcome = match result {
            Ok(()) if is_late && latency > self.scenario.store.timeout.times(3) => {
                CallOutcome::TimedOut
            }
            Ok(()) => CallOutcome::Responded(latency),
            Err(failure) => outcome_of(failure),
        };
        living.guard.scheduler.complete(mono, call, std::iter::repeat_n(result, numbers.len()));
        for call in numbers {
            self.checkers.observe(now, &Observation::CallEnded { incarnation, call, outcome });
        }
        self.poll_scheduler(now, node);
    }

    pub(super) fn advance_job(&mut self, now: SimTime, job: usize, event: JobEvent) {
        let SimJob { failure, gets_reply, .. } = self.jobs[job];
        // The handlers need the whole simulation, and may submit other jobs.
        let mut work = std::mem::replace(&mut self.jobs[job].work, Work::Executed);
        match (&mut work, event) {
            (Work::Check(check), JobEvent::Step) => self.step_check(now, check),
            (Work::Check(check), JobEvent::Reply) => self.respond(now, check, failure),
            (Work::Check(check), JobEvent::Timeout) => self.time_out(now, check, gets_reply),
            (Work::Background(task), JobEvent::Step) => self.step_task(now, task, gets_reply),
            (Work::Background(task), JobEvent::Reply) => self.resume_task(now, task, failure),
            (Work::Background(task), JobEvent::Timeout) => {
                self.resume_task(now, task, Some(StoreFailure::Timeout));
            }
            (Work::Executed, _) => {}
        }

        self.jobs[job].work = work;
        self.jobs[job].events -= 1;
        if self.jobs[job].events == 0 {
            self.jobs.remove(job);
        }
    }
}

/// How the breaker must count a failure. This is stated apart from the core, so that the checker can disagree with it.
const fn outcome_of(failure: StoreFailure) -> CallOutcome {
    match failure {
        StoreFailure::Overload => CallOutcome::NotSent,
        StoreFailure::Timeout => CallOutcome::TimedOut,
        _ => CallOutcome::Failed,
    }
}
