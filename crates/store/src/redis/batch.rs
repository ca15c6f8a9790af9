//! Batches the commands of concurrent checks into one script call, which applies each independently.
//!
//! Commands never wait for a batch to fill. A batch contains whatever arrived in one scheduler tick, or while the
//! shard's earlier calls were in flight. Batches therefore grow when Redis is slow, which lowers its cost per check.

use std::{collections::VecDeque, future, panic::AssertUnwindSafe, sync::Arc, time::Duration};

use futures_util::FutureExt as _;
use parking_lot::Mutex;
use tidegate_core::{
    store::{StoreCommand, StoreShard},
    store_guard::StoreFailure,
};
use tokio::{
    sync::oneshot,
    task,
    time::{Instant, timeout_at},
};

use super::{RedisStore, call::StepResults};
use crate::CallStatus;

/// The maximum number of operations per batch. A full batch blocks Redis for about half a millisecond.
const MAX_OPERATIONS: usize = 64;
/// One extra call may be in flight for each multiple of this in the round-trip time, which roughly bounds queueing
/// delay.
const ROUND_TRIP_PER_CALL: Duration = Duration::from_micros(250);

/// Commands queued for one shard. The server's guard bounds the queue's length.
pub(super) struct CommandQueue(Mutex<QueueState>);

#[derive(Default)]
struct QueueState {
    waiting: VecDeque<WaitingCommand>,
    /// The tasks that send batches.
    senders: usize,
    /// The maximum number of sender tasks when the round-trip time is negligible.
    base_senders: usize,
    /// Whether a sender task has yet to take its first batch.
    is_sender_starting: bool,
    /// The call latency when the server is idle; `None` before the first probe.
    round_trip: Option<Duration>,
}

struct WaitingCommand {
    command: StoreCommand,
    until: Instant,
    response: oneshot::Sender<CallStatus>,
}

impl CommandQueue {
    /// Creates the queue for one of a store's `shards`.
    pub(super) fn new(shards: usize) -> Self {
        // A second call keeps a single server busy while a reply is in transit. With several shards, the other shards'
        // calls do that, and a second call would only split the batch.
        let base_senders = if shards == 1 { 2 } else { 1 };
        Self(Mutex::new(QueueState { base_senders, ..QueueState::default() }))
    }

    /// Records how long a probe took. Load makes that longer, so the estimate rises only slowly.
    pub(super) fn track_round_trip(&self, took: Duration) {
        let round_trip = &mut self.0.lock().round_trip;
        *round_trip = Some(round_trip.map_or(took, |known| took.min(known + known / 256)));
    }

    /// Adds a command. Returns whether it needs a new sender.
    fn push(&self, waiting: WaitingCommand) -> bool {
        let mut queue = self.0.lock();
        queue.waiting.push_back(waiting);
        let further = queue.round_trip.unwrap_or_default().div_duration_f32(ROUND_TRIP_PER_CALL);
        let needs_sender =
            !queue.is_sender_starting && queue.senders < queue.base_senders + further as usize;
        queue.senders += usize::from(needs_sender);
        queue.is_sender_starting |= needs_sender;
        needs_sender
    }

    /// Takes the next batch. If it is empty, the sender must exit.
    fn take(&self, is_first: bool) -> Vec<WaitingCommand> {
        let mut queue = self.0.lock();
        queue.is_sender_starting &= !is_first;
        let mut operations = 0;
        let fitting = queue.waiting.iter().take_while(|waiting| {
            let has_capacity = operations < MAX_OPERATIONS;
            operations += waiting.command.operations.len();
            has_capacity
        });
        let count = fitting.count();
        queue.senders -= usize::from(count == 0);
        queue.waiting.drain(..count).collect()
    }
}

impl RedisStore {
    /// Applies a command as part of its shard's next batch. The command is dropped if it cannot be sent in time.
    pub(super) async fn step_in_batch(
        self: &Arc<Self>,
        shard: StoreShard,
        command: &StoreCommand,
        within: Duration,
    ) -> CallStatus {
        let (response, response_rx) = oneshot::channel();
        let waiting =
            WaitingCommand { command: command.clone(), until: Instant::now() + within, response };
        if self.shards[shard.index()].queue.push(waiting) {
            tokio::spawn(Arc::clone(self).send_batches(shard));
        }
        // The sender is dropped when the runtime shuts down.
        response_rx.await.unwrap_or(CallStatus::Finished(Err(StoreFailure::Broken.into())))
    }

    /// Sends batches until the queue is empty.
    async fn send_batches(self: Arc<Self>, shard: StoreShard) {
        for turn in 0_u64.. {
            // The tasks that are ready run first, since they may add commands.
            task::yield_now().await;
            let batch = self.shards[shard.index()].queue.take(turn == 0);
            if batch.is_empty() {
                return;
            }
            self.send_batch(shard, batch).await;
        }
    }

    /// Sends a batch and waits up to its timeout. Results that arrive after that are delivered as late replies.
    async fn send_batch(self: &Arc<Self>, shard: StoreShard, mut batch: Vec<WaitingCommand>) {
        let now = Instant::now();
        for expired in batch.extract_if(.., |waiting| waiting.until <= now) {
            // The circuit breaker sees a timeout, and the engine learns that nothing was sent.
            let unsent = future::ready(Err(StoreFailure::Overload.into()));
            let _ = expired.response.send(CallStatus::TimedOut(unsent.boxed()));
        }
        let Some(until) = batch.iter().map(|waiting| waiting.until).max() else { return };

        let (commands, waiters): (Vec<_>, Vec<_>) =
            batch.into_iter().map(|waiting| (waiting.command, waiting.response)).unzip();
        let mut call = Arc::clone(self).run_batch(shard, commands, until).boxed();
        if let Ok(results) = timeout_at(until, &mut call).await {
            for (waiter, result) in waiters.into_iter().zip(results) {
                // Its check may have been cancelled.
                let _ = waiter.send(CallStatus::Finished(result));
            }
            return;
        }

        let call = call.map(Arc::new).shared();
        for (index, waiter) in waiters.into_iter().enumerate() {
            let reply = call.clone().map(move |results| results[index].clone());
            let _ = waiter.send(CallStatus::TimedOut(reply.boxed()));
        }
    }

    async fn run_batch(
        self: Arc<Self>,
        shard: StoreShard,
        commands: Vec<StoreCommand>,
        until: Instant,
    ) -> StepResults {
        let commands: Vec<_> = commands.iter().collect();
        // Confine a panic to its batch. If it killed the sender, the sender count would leak and the shard would stall.
        let results = AssertUnwindSafe(self.steps(shard, &commands, until)).catch_unwind().await;
        let results = results.unwrap_or(Err(StoreFailure::Broken.into()));
        results.unwrap_or_else(|error| vec![Err(error); commands.len()])
    }
}
