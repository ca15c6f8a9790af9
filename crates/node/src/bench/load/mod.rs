//! The load generator, with one lane of connections per target.

use std::{
    cell::RefCell,
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::anyhow;
use tokio::{
    runtime::Handle,
    sync::oneshot,
    task::JoinSet,
    time::{sleep_until, timeout},
};

use super::{
    connection::{BenchResponse, Connection, Target},
    pacer,
    report::Report,
    requests::Requests,
    schedule::Schedule,
};

/// How long to wait for outstanding responses at the end. Exceeds the request timeouts.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(12);

/// Load parameters.
pub(super) struct Load {
    pub(super) targets: Vec<Target>,
    pub(super) requests: Arc<Requests>,
    pub(super) schedule: Schedule,
    /// The total across all targets, with at least one per target.
    pub(super) connections: u32,
}

/// A request's scheduled time, relative to the start of the run.
type Due = Duration;

/// One target with its share of requests and connections.
struct Lane {
    target: Target,
    requests: Arc<Requests>,
    start: Instant,
    max_connections: usize,
    state: RefCell<LaneState>,
    report: Rc<RefCell<Report>>,
}

struct LaneState {
    schedule: Schedule,
    /// Idle workers, reused in LIFO order.
    idle: Vec<oneshot::Sender<Due>>,
    open: usize,
    closed: bool,
}

impl Load {
    /// Runs the benchmark, failing if a target is unreachable at the start. Must be called within a `LocalSet`.
    pub(super) async fn run(self) -> anyhow::Result<Report> {
        let mut first = Vec::new();
        for target in &self.targets {
            let opened = Connection::open(target).await;
            first.push(opened.map_err(|error| {
                anyhow!("cannot reach {}: {error}. Is a node running there?", target.address)
            })?);
        }
        let report = Rc::<RefCell<Report>>::default();
        #[expect(clippy::disallowed_methods, reason = "what is measured here is real time")]
        let start = Instant::now();
        let lanes = self.lanes(start, &report);
        let mut workers = JoinSet::new();
        for (lane, connection) in lanes.iter().zip(first) {
            lane.state.borrow_mut().open += 1;
            workers.spawn_local(Rc::clone(lane).work(Some(connection), None));
        }

        let metrics = Handle::current().metrics();
        let busy_before = metrics.worker_total_busy_duration(0);
        self.dispatch(start, &lanes, &mut workers).await?;
        let busy = metrics.worker_total_busy_duration(0).saturating_sub(busy_before);
        report.borrow_mut().generator_busy = busy.div_duration_f64(start.elapsed()).min(1.0);

        for lane in &lanes {
            lane.close();
        }
        let last = async { while workers.join_next().await.is_some() {} };
        if timeout(DRAIN_TIMEOUT, last).await.is_err() {
            tracing::warn!(
                "some requests were still in flight; they are not counted as responses or errors"
            );
        }
        let mut report = report.take();
        report.duration_s = (start.elapsed().as_secs_f64() * 1e6).round() / 1e6;
        report.offered = lanes.iter().map(|lane| lane.state.borrow().schedule.offered()).sum();
        Ok(report)
    }

    fn lanes(&self, start: Instant, report: &Rc<RefCell<Report>>) -> Vec<Rc<Lane>> {
        let count = self.targets.len();
        let lane = |(index, target): (usize, &Target)| {
            let schedule = self.schedule.lane(index, count);
            let extra = usize::from(index < self.connections as usize % count);
            let state = LaneState { schedule, idle: Vec::new(), open: 0, closed: false };
            Rc::new(Lane {
                target: target.clone(),
                requests: Arc::clone(&self.requests),
                start,
                max_connections: self.connections as usize / count + extra,
                state: RefCell::new(state),
                report: Rc::clone(report),
            })
        };
        self.targets.iter().enumerate().map(lane).collect()
    }

    /// Dispatches requests until the schedule ends.
    async fn dispatch(
        &self,
        start: Instant,
        lanes: &[Rc<Lane>],
        workers: &mut JoinSet<()>,
    ) -> anyhow::Result<()> {
        let end = sleep_until((start + self.schedule.duration).into());
        tokio::pin!(end);
        let Some(period) = self.schedule.period() else {
            for lane in lanes {
                lane.open_all(workers);
            }
            end.await;
            return Ok(());
        };
        let wake = pacer::start(start, period)
            .map_err(|error| anyhow!("cannot spawn the pacer thread: {error}"))?;
        loop {
            let over = tokio::select! {
                () = wake.notified() => false,
                () = &mut end => true,
            };
            for lane in lanes {
                lane.release(workers);
            }
            if over {
                return Ok(());
            }
        }
    }
}

impl Lane {
    /// Assigns due requests to idle workers, spawning more up to the connection limit. The rest wait for a free worker.
    fn release(self: &Rc<Self>, workers: &mut JoinSet<()>) {
        loop {
            let mut state = self.state.borrow_mut();
            if state.idle.is_empty() && state.open >= self.max_connections {
                return;
            }
            let Some(due) = state.schedule.take(self.start.elapsed()) else { return };
            if let Some(worker) = state.idle.pop() {
                worker.send(due).expect("an idle worker waits until its lane is closed");
            } else {
                state.open += 1;
                workers.spawn_local(Rc::clone(self).work(None, Some(due)));
            }
        }
    }

    /// Opens all connections of a closed loop.
    fn open_all(self: &Rc<Self>, workers: &mut JoinSet<()>) {
        let mut state = self.state.borrow_mut();
        while state.open < self.max_connections {
            state.open += 1;
            workers.spawn_local(Rc::clone(self).work(None, None));
        }
    }

    /// Stops sending. Workers exit once their in-flight requests complete.
    fn close(&self) {
        let mut state = self.state.borrow_mut();
        state.closed = true;
        state.idle.clear();
    }

    /// Sends requests sequentially on one connection, starting with `first`.
    async fn work(self: Rc<Self>, mut connection: Option<Connection>, first: Option<Due>) {
        let mut next = if first.is_some() { first } else { self.next().await };
        while let Some(due) = next {
            self.report.borrow_mut().sent += 1;
            let outcome = self.send_and_read(&mut connection).await;
            if outcome.is_err() {
                connection = None;
            }
            let latency = self.start.elapsed().saturating_sub(due);
            self.report.borrow_mut().count(outcome, latency);
            next = self.next().await;
        }
    }

    /// The next request that is due, waiting for it if need be; `None` once the lane is closed.
    async fn next(&self) -> Option<Due> {
        let wait = {
            let mut state = self.state.borrow_mut();
            if state.closed {
                return None;
            }
            if let Some(due) = state.schedule.take(self.start.elapsed()) {
                return Some(due);
            }
            let (idle, wait) = oneshot::channel();
            state.idle.push(idle);
            wait
        };
        // A lane that closes drops its idle workers' senders.
        wait.await.ok()
    }

    async fn send_and_read(
        &self,
        connection: &mut Option<Connection>,
    ) -> anyhow::Result<BenchResponse> {
        let is_open = match connection {
            Some(connection) => connection.is_open().await,
            None => false,
        };
        if !is_open {
            *connection = Some(Connection::open(&self.target).await?);
        }
        let connection = connection.as_mut().expect("it was opened");
        connection.send(&self.target, self.requests.next()).await
    }
}

#[cfg(test)]
mod tests;
