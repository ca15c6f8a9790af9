//! Admission control for Redis calls: a circuit breaker and a concurrency limit (load shedding).
//!
//! Every call is admitted here and reports its outcome here. A rejected check immediately falls back to
//! `on_store_failure`. [`CallAdmission`] implements the logic. This module adds locking, time, logging, and a queue in
//! which batched checks wait for a permit (backpressure).

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use rand::Rng;
use tidegate_core::{
    store_guard::breaker::{BreakerState, BreakerTransition, TripReason},
    store_guard::{
        CallAdmission, CallAdmissionSettings, CallAdmissionStatus, CallPermit, CallPriority,
        StoreFailure,
    },
    time::{Micros, MonoTime},
};
use tidegate_system::clock::{self, SystemClock};
use tokio::{sync::oneshot, time::timeout};
use tracing::{field, info, warn};

use super::StoreError;

/// The maximum number of batched checks queued per server: 64 batches with 64 checks each.
const MAX_WAITING: usize = 4_096;

/// Decides which calls are made: a circuit breaker with a concurrency limit. Each method holds a lock for a few
/// arithmetic operations.
pub(super) struct StoreGuard {
    state: Mutex<GuardState>,
    clock: SystemClock,
    /// The server that it guards, for the log, if there are several.
    server: Option<String>,
    /// Whether the breaker has opened since the log last said that it was closed.
    has_opened: AtomicBool,
}

struct GuardState {
    calls: CallAdmission,
    /// Batched checks waiting for a permit, in FIFO order.
    waiting: VecDeque<oneshot::Sender<Result<Permit, StoreFailure>>>,
}

/// The server that has a command's records, and whether it accepts calls.
pub struct StoreAccess {
    /// The server's guard.
    pub(super) guard: Arc<StoreGuard>,
    /// Whether there is a connection to it.
    pub reachable: bool,
    /// Why its last probe failed, if it did.
    pub(super) last_error: Option<StoreError>,
}

/// Permission to make one call, released on drop. The call counts as unsent unless [`record`](Self::record) was called.
#[must_use = "dropping the permit releases its slot"]
pub struct Permit {
    guard: Arc<StoreGuard>,
    /// Absent once the call has ended.
    call: Option<CallPermit>,
    /// The store's error, if the call failed.
    failure: Option<String>,
}

impl StoreAccess {
    /// Admits a call, or returns why it is rejected: see [`StoreGuard::admit_after`].
    pub(super) fn admit(
        self,
        priority: CallPriority,
        before: Option<Permit>,
    ) -> Result<Permit, StoreError> {
        self.guard
            .admit_after(before, priority, self.reachable)
            .map_err(|reason| self.explain(reason))
    }

    /// Admits a batched check in FIFO order, waiting up to `within` for a permit.
    pub(super) async fn admit_in_turn(self, within: Duration) -> Result<Permit, StoreError> {
        let (sender, mut turn) = oneshot::channel();
        self.guard.update(Some(self.reachable), |state, _| {
            // A check that cannot wait would only leave a dead entry behind those that do.
            let max = if within.is_zero() { 1 } else { MAX_WAITING };
            if state.waiting.len() < max {
                state.waiting.push_back(sender);
            }
        });
        let admitted = match turn.try_recv() {
            Ok(admitted) => Some(admitted),
            Err(oneshot::error::TryRecvError::Empty) if !within.is_zero() => {
                timeout(within, turn).await.ok().and_then(Result::ok)
            }
            Err(_) => None,
        };
        admitted.unwrap_or(Err(StoreFailure::Overload)).map_err(|reason| self.explain(reason))
    }

    fn explain(self, reason: StoreFailure) -> StoreError {
        match reason {
            StoreFailure::Unreachable => StoreError::without_connection(self.last_error),
            _ => reason.into(),
        }
    }
}

impl StoreGuard {
    /// Creates a guard for a store that has not been reached yet.
    pub(super) fn new(
        settings: CallAdmissionSettings,
        clock: SystemClock,
        random: Box<dyn Rng + Send>,
    ) -> Self {
        Self {
            state: Mutex::new(GuardState {
                calls: CallAdmission::new(settings, random),
                waiting: VecDeque::new(),
            }),
            clock,
            server: None,
            has_opened: AtomicBool::new(false),
        }
    }

    /// Creates a guard for one of several servers, with a name to use in logs.
    pub(super) fn of_server(self, server: String) -> Self {
        Self { server: Some(server), ..self }
    }

    /// Admits a call, or returns why it was rejected. `reachable` is whether there is a connection.
    ///
    /// If `before` was issued by this guard, the new call reuses its slot.
    fn admit_after(
        self: &Arc<Self>,
        before: Option<Permit>,
        priority: CallPriority,
        reachable: bool,
    ) -> Result<Permit, StoreFailure> {
        let mut before = before.filter(|permit| Arc::ptr_eq(&permit.guard, self));
        if let Some(unused) =
            before.take_if(|permit| permit.call.is_some_and(|call| !call.is_used()))
        {
            return Ok(unused);
        }
        let ending = before.as_mut().and_then(|permit| permit.call.take());
        let (change, admitted) = self.update(Some(reachable), |state, now| {
            (ending.and_then(|call| state.calls.end(now, call)), state.calls.admit(now, priority))
        });
        self.log_change(change, before.as_ref().and_then(|permit| permit.failure.as_deref()));
        admitted.map(|call| self.permit(call))
    }

    fn permit(self: &Arc<Self>, call: CallPermit) -> Permit {
        Permit { guard: Arc::clone(self), call: Some(call), failure: None }
    }

    /// Its state, given whether there is a connection.
    pub(super) fn state(self: &Arc<Self>, reachable: bool) -> CallAdmissionStatus {
        self.update(Some(reachable), |state, now| state.calls.state(now))
    }

    /// Records reachability, if known, applies `change`, and wakes the queued checks that can now be admitted or
    /// rejected.
    fn update<T>(
        self: &Arc<Self>,
        reachable: Option<bool>,
        change: impl FnOnce(&mut GuardState, MonoTime) -> T,
    ) -> T {
        let now = self.clock.now();
        let mut responses = Vec::new();
        let mut state = self.state.lock();
        let transition = reachable.and_then(|reachable| state.calls.set_reachable(now, reachable));
        let result = change(&mut state, now);
        while let Some(first) = state.waiting.pop_front() {
            if first.is_closed() {
                continue;
            }
            match state.calls.admit(now, CallPriority::Batch) {
                Err(StoreFailure::Overload) => {
                    state.waiting.push_front(first);
                    break;
                }
                admitted => responses.push((first, admitted)),
            }
        }
        // Unlock first: a permit whose receiver is gone is dropped below, which takes the lock.
        drop(state);
        for (waiting, admitted) in responses {
            let _ = waiting.send(admitted.map(|call| self.permit(call)));
        }
        self.log_change(transition, None);
        result
    }

    /// Logs a breaker transition. The backoff between trips keeps these rare.
    fn log_change(&self, change: Option<BreakerTransition>, last: Option<&str>) {
        let server = self.server.as_deref();
        if matches!(change, Some(BreakerTransition::Opened { .. })) {
            self.has_opened.store(true, Relaxed);
        }
        let waits = |wait: Option<Micros>| wait.map(clock::duration).map(field::debug);
        match change {
            None => {}
            // At the first connection, nothing has failed before.
            Some(BreakerTransition::Closed) if !self.has_opened.swap(false, Relaxed) => {}
            Some(BreakerTransition::Closed) => {
                info!(server, "the store has recovered: checks use the store again");
            }
            Some(BreakerTransition::Opened { cause: TripReason::Slow, wait }) => warn!(
                server,
                wait = waits(wait),
                "the store's breaker opened: more than 1 in 20 recent calls timed out or took longer than \
                 `store.breaker.p95` (raise it if the store is that far away); checks fall back to \
                 on_store_failure"
            ),
            Some(BreakerTransition::Opened { cause: TripReason::Probe, wait }) => info!(
                server,
                wait = waits(wait),
                last,
                "the store's breaker stays open: a trial call failed or was slow"
            ),
            Some(BreakerTransition::Opened { cause, wait }) => warn!(
                server,
                cause = cause.name(),
                wait = waits(wait),
                last,
                "the store's breaker opened; checks fall back to on_store_failure"
            ),
        }
    }
}

/// Combines two guards' states by taking the worse one and summing their counts.
pub(super) fn combined(
    one: CallAdmissionStatus,
    other: CallAdmissionStatus,
) -> CallAdmissionStatus {
    use BreakerState::{Closed, HalfOpen, Open};
    CallAdmissionStatus {
        state: match (one.state, other.state) {
            (Open, _) | (_, Open) => Open,
            (HalfOpen, _) | (_, HalfOpen) => HalfOpen,
            (Closed, Closed) => Closed,
        },
        opened: std::array::from_fn(|at| (one.opened[at].0, one.opened[at].1 + other.opened[at].1)),
        calls: one.calls + other.calls,
        calls_limit: one.calls_limit + other.calls_limit,
    }
}

impl Permit {
    /// Records the call's latency and error. If it was retried after a window mismatch, the last result wins.
    pub fn record(&mut self, took: Micros, error: Option<&StoreError>) {
        if let Some(call) = &mut self.call {
            call.record(took, error.map_or(Ok(()), |error| Err(error.kind)));
        }
        self.failure = error.map(ToString::to_string);
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let Some(call) = self.call.take() else { return };
        let change = self.guard.update(None, |state, now| state.calls.end(now, call));
        self.guard.log_change(change, self.failure.as_deref());
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use rand::{SeedableRng, rngs::StdRng};
    use tidegate_core::{store_guard::CallPriority::FailsClosed, store_guard::breaker};

    use super::*;

    fn guard(max_calls: u32) -> Arc<StoreGuard> {
        let settings = CallAdmissionSettings { max_calls, ..CallAdmissionSettings::default() };
        let random = Box::new(StdRng::seed_from_u64(1));
        Arc::new(StoreGuard::new(settings, SystemClock::start(), random))
    }

    fn failure_of(admitted: Result<Permit, StoreFailure>) -> StoreFailure {
        admitted.err().expect("it is not let through")
    }

    #[test]
    fn permit_is_released_on_drop() {
        let guard = guard(2);
        assert_eq!(
            failure_of(guard.admit_after(None, FailsClosed, false)),
            StoreFailure::Unreachable
        );
        let held = [
            guard.admit_after(None, FailsClosed, true),
            guard.admit_after(None, FailsClosed, true),
        ];
        assert_eq!(failure_of(guard.admit_after(None, FailsClosed, true)), StoreFailure::Overload);
        assert_eq!(guard.state(true).calls, 2);
        drop(held);
        let state = guard.state(true);
        assert_eq!((state.state, state.calls), (BreakerState::Closed, 0));
    }

    #[test]
    fn follow_up_call_reuses_the_slot() {
        let one = guard(1);
        let other = guard(1);
        let mut first = one.admit_after(None, FailsClosed, true).expect("let through");
        first.record(Micros::ZERO, Some(&StoreFailure::Full.into()));
        assert_eq!(failure_of(one.admit_after(None, FailsClosed, true)), StoreFailure::Overload);
        let mut second = one.admit_after(Some(first), FailsClosed, true).expect("in its place");
        second.record(Micros::ZERO, Some(&StoreFailure::Full.into()));
        assert_eq!(one.state(true).calls, 1);
        assert_eq!(
            failure_of(one.admit_after(Some(second), FailsClosed, false)),
            StoreFailure::Unreachable
        );
        assert_eq!(one.state(false).calls, 0);
        let of_other = other.admit_after(None, FailsClosed, true).expect("let through");
        assert!(one.admit_after(Some(of_other), FailsClosed, true).is_ok());
    }

    #[tokio::test]
    async fn batched_checks_wait_in_fifo_order() {
        let guard = guard(2);
        let wait = |millis| {
            let access =
                StoreAccess { guard: Arc::clone(&guard), reachable: true, last_error: None };
            Box::pin(access.admit_in_turn(Duration::from_millis(millis)))
        };
        let first = wait(0).await.expect("there is room");
        assert_eq!(wait(1).await.err().map(|error| error.kind), Some(StoreFailure::Overload));
        let (mut second, mut third) = (wait(60_000), wait(60_000));
        assert!((&mut second).now_or_never().is_none() && (&mut third).now_or_never().is_none());
        assert!(guard.admit_after(None, FailsClosed, true).is_ok(), "other checks do not wait");
        drop(first);
        assert!((&mut third).now_or_never().is_none());
        let _second = second.await.expect("it is next");
        guard.state(false);
        assert_eq!(third.await.err().map(|error| error.kind), Some(StoreFailure::Unreachable));
    }

    #[test]
    fn breaker_sees_the_last_recorded_outcome() {
        let guard = guard(2);
        let mut permit = guard.admit_after(None, FailsClosed, true).expect("it is closed");
        permit.record(Micros::from_millis(1), Some(&StoreFailure::Timeout.into()));
        assert_eq!(permit.call.expect("not over").outcome(), breaker::CallOutcome::TimedOut);
        permit.record(Micros::from_millis(2), Some(&StoreFailure::Full.into()));
        assert_eq!(
            permit.call.expect("not over").outcome(),
            breaker::CallOutcome::Responded(Micros::from_millis(2))
        );
        assert!(permit.failure.as_deref().is_some_and(|message| message.contains("full")));
    }
}
