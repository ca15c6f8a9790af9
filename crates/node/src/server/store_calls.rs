//! Carries out the background calls of the engine to its store: healing, rosters, reservations, and transfers of rights.

use std::time::Duration;

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use tidegate_core::{
    engine::{Engine, StoreAnswer, StoreCall, StoreRequest, StoreTask, TaskTicket},
    store_guard::StoreFailure,
    time::Micros,
};
use tokio::time;
use tracing::warn;

use crate::{clock::SystemClock, guard::Mutexes, service::Limiter, store::Store};

/// How often the store is checked for a new epoch.
const LOOK_EVERY: Micros = Micros::from_millis(100);
/// The shortest pause, unless an answer or a request of another region comes before.
const PAUSE_MIN: Micros = Micros::from_millis(2);
/// Most calls under way at a time.
const CALLS_MAX: usize = 256;
/// How long a node that stops tries to write its queue, and then to leave the roster.
const LEAVE_MAX: Duration = Duration::from_millis(500);

/// The parts of a node that background calls need.
#[derive(Clone, Copy)]
pub(super) struct StoreCaller<'a> {
    pub(super) engine: &'a Engine<Mutexes>,
    pub(super) store: &'a Store,
    pub(super) limiter: &'a Limiter,
    pub(super) clock: SystemClock,
}

impl StoreCaller<'_> {
    /// Carries out calls until `is_done`.
    pub(super) async fn run(self, is_done: impl Fn() -> bool) {
        let Self { engine, store, limiter, clock } = self;
        let mut under_way = FuturesUnordered::new();
        let mut look_at = clock.now();
        while !is_done() {
            if look_at <= clock.now() {
                for (bucket, epoch) in store.epochs() {
                    engine.handle_epoch(clock.now(), bucket, epoch);
                }
                look_at = clock.now().next_tick(LOOK_EVERY);
            }
            let policies = limiter.policies();
            // Before initial sync is over, the node may not have met its siblings. And a call to an unreachable store
            // would only count as a failure.
            let may_call = limiter.has_started() && store.is_reachable();
            if !may_call {
                engine.drop_transfer_requests();
            }
            while may_call
                && under_way.len() < CALLS_MAX
                && let Some(call) = engine.poll_store(&policies, clock.now())
            {
                under_way.push(self.carry_out(call));
            }
            self.send_news();
            let now = clock.now();
            let mut next = engine.defer_if_idle(look_at);
            if may_call {
                next = next.min(engine.next_store(now).max(now + PAUSE_MIN));
            }
            tokio::select! {
                Some((ticket, answer)) = under_way.next() => {
                    engine.handle_store(&policies, clock.now(), ticket, answer);
                    self.send_news();
                }
                () = limiter.transfers_requested() => {}
                () = time::sleep_until(clock.timer_at(next)) => {}
            }
        }
    }

    /// Sends frames at once if other regions wait for rights, or for news of this region.
    fn send_news(self) {
        if self.engine.is_urgent() {
            self.limiter.wake_frames();
        }
    }

    async fn carry_out(self, call: StoreCall) -> (TaskTicket, Result<StoreAnswer, StoreFailure>) {
        let answer = match &call.request {
            StoreRequest::Command(command) => {
                self.limiter.run_upkeep(name(call.task()), command).await.map(StoreAnswer::Command)
            }
            StoreRequest::Roster(bucket, call) => {
                self.store.answer_roster(*bucket, call).await.map(StoreAnswer::Roster)
            }
        };
        (call.ticket, answer.map_err(|error| error.kind))
    }

    /// Removes a node that stops in order from the roster, so that the store does not wait for it.
    pub(super) async fn leave(self) {
        let queued = || self.engine.status(self.clock.now()).updates.queued;
        let _ = time::timeout(LEAVE_MAX, self.run(|| queued() == 0 || !self.store.is_reachable()))
            .await;
        let queued = queued();
        if queued > 0 {
            warn!(
                queued,
                "reports and settlements are lost: the node stops before its store has taken them"
            );
        }
        self.engine.leave();
        let has_left = || self.engine.has_left() || !self.store.is_reachable();
        let _ = time::timeout(LEAVE_MAX, self.run(has_left)).await;
    }
}

/// The name of a command in metrics. Calls about the roster are no commands, and are not counted.
const fn name(task: StoreTask) -> &'static str {
    match task {
        StoreTask::Heal => "heal",
        StoreTask::Roster => "roster",
        StoreTask::Places => "hold",
        StoreTask::Settle => "settle",
        StoreTask::Update => "report",
        StoreTask::Transfer => "grant",
        StoreTask::Reset => "refund",
    }
}
