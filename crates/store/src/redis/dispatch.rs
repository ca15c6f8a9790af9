//! Drives a server's [`Scheduler`]. Every call passes through here, except health probes and clock reads.
//!
//! While a server has work, one task (its dispatcher) sends the calls and delivers their results. Commands never wait
//! for a batch to fill. A batch has whatever arrived while earlier calls were in flight, so batches grow as Redis gets
//! busier, which lowers its cost per check.

use std::{
    iter,
    panic::AssertUnwindSafe,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::{
    FutureExt as _, StreamExt as _, future::OptionFuture, stream::FuturesUnordered,
};
use parking_lot::Mutex;
use rand::{SeedableRng as _, rngs::StdRng};
use redis::{FromRedisValue, ToRedisArgs, Value};
use tidegate_core::{
    store::{StoreCommand, StoreReply, StoreShard},
    store_guard::{
        CallTerms, Job, ScheduledCall, Scheduler, SchedulerAction, SchedulerStatus, StoreFailure,
    },
    time::{Micros, MonoTime},
};
use tidegate_system::clock::{self, SystemClock};
use tokio::{
    sync::{Notify, oneshot},
    task,
    time::{self, Instant},
};

use super::{
    LuaScript, RedisSettings, RedisStore, ScriptCall, breaker_log::BreakerLog, link::RedisLink,
    priority_task::PriorityTask, probe::PROBE_TIMEOUT, server::Server,
};
use crate::{CallStatus, StoreError};

/// How long the reply to a client's command is awaited on an unresponsive connection. Only the reply tells whether Redis
/// applied the command.
const LATE_REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// A busy worker polls the Redis I/O tasks this often. Otherwise a slow node would mistake its own delay for Redis's.
const BOOST_INTERVAL: Micros = Micros(500);
/// It reads the clock for that once per this many requests that begin or end.
const REQUESTS_PER_READING: u32 = 8;

type Responder<T> = oneshot::Sender<Result<T, StoreError>>;

/// A job's request, and the channel for its result.
enum Work {
    Command(StoreCommand, Responder<StoreReply>),
    Script(ScriptRequest, Responder<Value>),
}

struct ScriptRequest {
    script: &'static LuaScript,
    keys: Vec<Vec<u8>>,
    arguments: Vec<Vec<u8>>,
}

/// A server's scheduler, and the task that drives it.
pub(super) struct Dispatcher {
    state: Mutex<DispatcherState>,
    /// Signals new input to the scheduler.
    changed: Notify,
    /// Counts towards [`REQUESTS_PER_READING`].
    requests: AtomicU32,
    /// When the I/O tasks were last boosted, in microseconds.
    boosted_at: AtomicU64,
    log: BreakerLog,
}

struct DispatcherState {
    scheduler: Scheduler<Work>,
    task: PriorityTask,
}

impl Dispatcher {
    /// `server` identifies the server in logs, if there are several.
    pub(super) fn new(settings: &RedisSettings, server: Option<String>) -> Self {
        let random = Box::new(StdRng::from_rng(&mut rand::rng()));
        let scheduler = Scheduler::new(settings.calls, random);
        Self {
            state: Mutex::new(DispatcherState { scheduler, task: PriorityTask::default() }),
            changed: Notify::new(),
            requests: AtomicU32::new(0),
            boosted_at: AtomicU64::new(0),
            log: BreakerLog::new(server),
        }
    }

    pub(super) fn status(&self, now: MonoTime) -> SchedulerStatus {
        self.state.lock().scheduler.status(now)
    }

    pub(super) fn track_round_trip(&self, latency: Duration) {
        self.state.lock().scheduler.handle_probe(clock::span(latency));
    }

    fn complete<T>(&self, now: MonoTime, call: ScheduledCall, results: &[Result<T, StoreError>]) {
        if let Some(error) = results.iter().find_map(|result| result.as_ref().err()) {
            self.log.record_failure(error);
        }
        let outcomes = results.iter().map(|result| result.as_ref().map(drop).map_err(|e| e.kind));
        self.state.lock().scheduler.complete(now, call, outcomes);
    }
}

impl Server {
    /// Occasionally runs this server's I/O on the current thread; see [`PriorityTask`].
    fn boost_io(&self, clock: SystemClock) {
        let Dispatcher { requests, boosted_at, .. } = &self.dispatcher;
        if !requests.fetch_add(1, Relaxed).wrapping_add(1).is_multiple_of(REQUESTS_PER_READING) {
            return;
        }
        let now = clock.now();
        if now.since(MonoTime(boosted_at.load(Relaxed))) < BOOST_INTERVAL {
            return;
        }
        boosted_at.store(now.0, Relaxed);

        let Some(link) = self.manager().ok().and_then(|manager| manager.usable()) else { return };
        let dispatcher = self.dispatcher.state.lock().task.clone();
        let connection = &link.connection.io;

        // Read replies, deliver them, build the next calls, and write those.
        for task in [connection, &dispatcher, &dispatcher, connection] {
            task.poll_now();
        }
    }
}

impl RedisStore {
    /// Applies a command whose records are all in `shard`, when its turn comes.
    pub(super) async fn schedule(
        &self,
        shard: StoreShard,
        command: &StoreCommand,
        terms: CallTerms,
    ) -> CallStatus {
        let (responder, response) = oneshot::channel();
        let work = Work::Command(command.clone(), responder);
        let server = match self.submit(Job::command(shard, command, terms).with(work)) {
            Ok(server) => server,
            Err(error) => return CallStatus::Finished(Err(error)),
        };

        let mut response = response.map(or_broken);
        let result = match terms.deadline {
            Some(by) => time::timeout_at(self.clock.timer_at(by.reply_by), &mut response).await,
            None => Ok((&mut response).await),
        };
        server.boost_io(self.clock);
        result.map_or_else(|_| CallStatus::TimedOut(response.boxed()), CallStatus::Finished)
    }

    /// Runs a script other than the step as background work. `keys` follow the marker.
    pub(super) async fn run<T: FromRedisValue>(
        &self,
        script: &'static LuaScript,
        job: Job<()>,
        keys: &[Vec<u8>],
        arguments: impl ToRedisArgs,
    ) -> Result<T, StoreError> {
        let (responder, response) = oneshot::channel();
        let request =
            ScriptRequest { script, keys: keys.to_vec(), arguments: arguments.to_redis_args() };
        self.submit(job.with(Work::Script(request, responder)))?;

        let value = or_broken(response.await)?;
        T::from_redis_value(value).map_err(|error| StoreError::from_redis(&error.into()))
    }

    /// Tells a server's scheduler whether the last probe succeeded.
    pub(super) fn set_reachable(&self, server: &Arc<Server>, is_reachable: bool) {
        self.update(server, |scheduler, now| scheduler.set_reachable(now, is_reachable));
    }

    /// Lets other shards use the capacity of a call that has to wait for its slot to migrate.
    pub(super) fn handle_migration(&self, shard: StoreShard) {
        for server in self.servers() {
            self.update(&server, |scheduler, _| scheduler.handle_migration(shard));
        }
    }

    /// Queues a job, and returns the server that will run it.
    fn submit(&self, job: Job<Work>) -> Result<Arc<Server>, StoreError> {
        let server = self.server_of(job.shard)?;
        self.update(&server, |scheduler, now| scheduler.submit(now, job).map_err(|(_, it)| it))
            .map_err(|failure| server.explain(failure))?;
        server.boost_io(self.clock);
        Ok(server)
    }

    /// Passes input to a server's scheduler, and makes sure that a dispatcher acts on it.
    fn update<T>(
        &self,
        server: &Arc<Server>,
        input: impl FnOnce(&mut Scheduler<Work>, MonoTime) -> T,
    ) -> T {
        let now = self.clock.now();
        let mut state = server.dispatcher.state.lock();
        let output = input(&mut state.scheduler, now);
        if !state.scheduler.has_work() {
            return output;
        }

        if state.task.is_alive() {
            drop(state);
            server.dispatcher.changed.notify_one();
        } else if let Some(store) = self.this.upgrade() {
            (state.task, _) = PriorityTask::spawn(store.dispatch(Arc::clone(server)));
        }
        output
    }

    /// Carries out the scheduler's actions until it has no work left.
    async fn dispatch(self: Arc<Self>, server: Arc<Server>) {
        let dispatcher = &server.dispatcher;
        let mut calls = FuturesUnordered::new();
        let mut actions = Vec::new();
        loop {
            // The tasks that are ready run first, since they may add commands.
            task::yield_now().await;
            let next_expiry = {
                let now = self.clock.now();
                let mut state = dispatcher.state.lock();
                actions.extend(iter::from_fn(|| state.scheduler.poll(now)));
                if actions.is_empty() && calls.is_empty() && !state.scheduler.has_work() {
                    state.task = PriorityTask::default();
                    return;
                }
                state.scheduler.next_expiry()
            };

            for action in actions.drain(..) {
                match action {
                    SchedulerAction::Send(work, call) => {
                        calls.push(self.execute(dispatcher, work, call));
                    }
                    SchedulerAction::Shed(work, failure) => work.fail(server.explain(failure)),
                    SchedulerAction::Report(transition) => dispatcher.log.report(transition),
                }
            }

            if calls.is_empty() && next_expiry.is_none() {
                continue;
            }

            let expiry = next_expiry.map(|at| time::sleep_until(self.clock.timer_at(at)));
            tokio::select! {
                biased;
                Some(()) = calls.next() => while calls.next().now_or_never().flatten().is_some() {},
                () = dispatcher.changed.notified() => {}
                Some(()) = OptionFuture::from(expiry) => {}
            }
        }
    }

    /// Makes one call: a batch of commands, or a single script.
    async fn execute(&self, dispatcher: &Dispatcher, batch: Vec<Work>, call: ScheduledCall) {
        let shard = call.shard;
        let mut commands = Vec::with_capacity(batch.len());
        let mut responders = Vec::with_capacity(batch.len());
        for work in batch {
            match work {
                Work::Command(command, responder) => {
                    commands.push(command);
                    responders.push(responder);
                }
                Work::Script(request, responder) => {
                    let reply = self.send_script(shard, request).map(|result| Ok(vec![result]));
                    return self.deliver(dispatcher, call, pin!(reply), vec![responder]).await;
                }
            }
        }

        let commands: Vec<_> = commands.iter().collect();
        let reply = self.steps(shard, &commands, Instant::now() + self.settings.timeout());
        self.deliver(dispatcher, call, pin!(reply), responders).await;
    }

    async fn send_script(
        &self,
        shard: StoreShard,
        request: ScriptRequest,
    ) -> Result<Value, StoreError> {
        let ScriptRequest { script, keys, arguments } = request;
        let build = |link: &RedisLink| self.script_call(script, shard, &keys, &arguments, link);
        let call = ScriptCall { script, build: &build };
        self.send(shard, &call, Instant::now() + PROBE_TIMEOUT).await
    }

    /// Waits for a call's reply, frees its capacity, and sends each job its result.
    async fn deliver<T: Clone>(
        &self,
        dispatcher: &Dispatcher,
        call: ScheduledCall,
        reply: impl Future<Output = Result<Vec<Result<T, StoreError>>, StoreError>> + Unpin,
        responders: Vec<Responder<T>>,
    ) {
        let jobs = responders.len();
        let all_failed = |error: StoreError| vec![Err(error); jobs];
        // A panic that killed the dispatcher would leak the capacity of all its calls.
        let mut reply = AssertUnwindSafe(reply)
            .catch_unwind()
            .map(|results| or_broken(results).unwrap_or_else(all_failed));

        // By this time, the health probes give up on the connection too.
        let max_wait = PROBE_TIMEOUT.max(self.settings.timeout());
        let in_time = time::timeout(max_wait, &mut reply).await;
        let awaits_late_reply = in_time.is_err() && call.reply_by.is_some();
        let mut results = in_time.unwrap_or_else(|_| all_failed(StoreFailure::Timeout.into()));
        dispatcher.complete(self.clock.now(), call, &results);

        if awaits_late_reply {
            dispatcher.changed.notify_one();
            results = time::timeout(LATE_REPLY_TIMEOUT, reply).await.unwrap_or(results);
        }
        for (responder, result) in responders.into_iter().zip(results) {
            // The caller may have stopped waiting.
            let _ = responder.send(result);
        }
    }
}

impl Work {
    fn fail(self, error: StoreError) {
        match self {
            Self::Command(_, responder) => drop(responder.send(Err(error))),
            Self::Script(_, responder) => drop(responder.send(Err(error))),
        }
    }
}

/// Treats a panic, or the shutdown of the runtime, like a broken connection.
fn or_broken<T, E>(result: Result<Result<T, StoreError>, E>) -> Result<T, StoreError> {
    result.unwrap_or_else(|_| Err(StoreFailure::Broken.into()))
}
