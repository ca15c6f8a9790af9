//! Guards the calls to Redis: a circuit breaker, and a bound on the calls that wait (load shedding).
//!
//! A call must be admitted here first, and reports its outcome here. `on_store_failure` decides at once about a check
//! that is rejected. The logic is the core's ([`CallAdmission`]); this file adds a lock, the clock, and log messages.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use parking_lot::Mutex;
use rand::Rng;
use tidegate_core::{
    breaker::{BreakerState, BreakerTransition, TripReason},
    store::StoreReply,
    store_guard::{
        CallAdmission, CallAdmissionSettings, CallAdmissionStatus, CallPermit, StoreFailure,
    },
    time::Micros,
};
use tracing::{field, info, warn};

use super::StoreError;
use crate::clock::{self, SystemClock};

/// Decides which calls are made: a circuit breaker with a concurrency limit. Each method holds a lock for a few
/// arithmetic operations.
pub(super) struct StoreGuard {
    calls: Mutex<CallAdmission>,
    clock: SystemClock,
    /// The server that it guards, for the log, if there are several.
    server: Option<String>,
    /// Whether the breaker has opened since the log last said that it was closed.
    has_opened: AtomicBool,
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

/// A call that may be made. It ends when this is dropped, and counts as not sent if no outcome was
/// [`note`](Self::note)d.
#[must_use = "a call that is let through is made"]
pub struct Permit {
    guard: Arc<StoreGuard>,
    /// Absent once the call has ended.
    call: Option<CallPermit>,
    /// The store's error, if the call failed.
    failure: Option<String>,
}

impl StoreAccess {
    /// Admits a call, or returns why it is rejected. `before` is a call that ends now: the new one takes its place.
    pub(super) fn admit(self, before: Option<Permit>) -> Result<Permit, StoreError> {
        let admitted = self.guard.admit_after(before, self.reachable);
        admitted.map_err(|why| match why {
            StoreFailure::Unreachable => StoreError::without_connection(self.last_error),
            _ => why.into(),
        })
    }
}

impl StoreGuard {
    /// A guard of a store that has not been reached yet.
    pub(super) fn new(
        settings: CallAdmissionSettings,
        clock: SystemClock,
        random: Box<dyn Rng + Send>,
    ) -> Self {
        Self {
            calls: Mutex::new(CallAdmission::new(settings, random)),
            clock,
            server: None,
            has_opened: AtomicBool::new(false),
        }
    }

    /// The guard of one of several servers, named in the log.
    pub(super) fn of_server(self, server: String) -> Self {
        Self { server: Some(server), ..self }
    }

    /// Admits a call, or returns why it is rejected. `reachable`: whether there is a connection.
    pub(super) fn admit(self: &Arc<Self>, reachable: bool) -> Result<Permit, StoreFailure> {
        let now = self.clock.now();
        let (change, admitted) = {
            let mut calls = self.calls.lock();
            (calls.set_reachable(now, reachable), calls.admit(now))
        };
        self.log_change(change, None);
        Ok(Permit { guard: Arc::clone(self), call: Some(admitted?), failure: None })
    }

    /// Ends one call and admits the next in its place, so that there is room for it. With another guard's permit, this
    /// only admits.
    pub(super) fn admit_after(
        self: &Arc<Self>,
        permit: Option<Permit>,
        reachable: bool,
    ) -> Result<Permit, StoreFailure> {
        let Some(mut before) = permit.filter(|permit| Arc::ptr_eq(&permit.guard, self)) else {
            return self.admit(reachable);
        };
        let Some(call) = before.call.take() else { return self.admit(reachable) };
        let now = self.clock.now();
        let (learned, ended, admitted) = {
            let mut calls = self.calls.lock();
            let learned = calls.set_reachable(now, reachable);
            let (ended, admitted) = calls.end_and_admit(now, call);
            (learned, ended, admitted)
        };
        self.log_change(learned, None);
        self.log_change(ended, before.failure.as_deref());
        Ok(Permit { guard: Arc::clone(self), call: Some(admitted?), failure: None })
    }

    /// Its state, given whether there is a connection.
    pub(super) fn state(&self, reachable: bool) -> CallAdmissionStatus {
        let now = self.clock.now();
        let (change, state) = {
            let mut calls = self.calls.lock();
            (calls.set_reachable(now, reachable), calls.state(now))
        };
        self.log_change(change, None);
        state
    }

    /// Changes are rare: between two openings lies a back-off.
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
                info!(server, "the store's breaker is closed: checks use the store again");
            }
            Some(BreakerTransition::Opened { cause: TripReason::Slow, wait }) => warn!(
                server,
                wait = waits(wait),
                "the store's breaker opened: more than 1 in 20 recent calls timed out or took longer than \
                 `store.breaker.p95` (raise it if the store is that far away); checks are answered by \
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
                "the store's breaker opened; checks are answered by on_store_failure"
            ),
        }
    }
}

/// The state of two guards together: the worse state, and the sums of their counts.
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
    /// Records the store's answer and how long it took. If a call was repeated because its window did not fit, the
    /// second answer counts.
    pub fn note(&mut self, took: Micros, answer: &Result<StoreReply, StoreError>) {
        if let Some(call) = &mut self.call {
            call.note(took, answer.as_ref().map(drop).map_err(|error| error.kind));
        }
        self.failure = answer.as_ref().err().map(ToString::to_string);
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let Some(call) = self.call.take() else { return };
        let now = self.guard.clock.now();
        let change = self.guard.calls.lock().end(now, call);
        self.guard.log_change(change, self.failure.as_deref());
    }
}

impl fmt::Debug for StoreGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.calls.lock().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng, rngs::StdRng};
    use tidegate_core::breaker;

    use super::*;

    fn guard(calls_max: u32) -> Arc<StoreGuard> {
        let settings = CallAdmissionSettings { calls_max, ..CallAdmissionSettings::default() };
        let random = Box::new(StdRng::seed_from_u64(1));
        Arc::new(StoreGuard::new(settings, SystemClock::start(), random))
    }

    fn why_not(admitted: Result<Permit, StoreFailure>) -> StoreFailure {
        admitted.err().expect("it is not let through")
    }

    #[test]
    fn a_permit_is_given_back_when_it_is_dropped() {
        let guard = guard(2);
        assert_eq!(why_not(guard.admit(false)), StoreFailure::Unreachable);
        let held = [guard.admit(true), guard.admit(true)];
        assert_eq!(why_not(guard.admit(true)), StoreFailure::Overload);
        assert_eq!(guard.state(true).calls, 2);
        drop(held);
        let state = guard.state(true);
        assert_eq!((state.state, state.calls), (BreakerState::Closed, 0));
    }

    #[test]
    fn a_call_after_another_has_its_place() {
        let (one, other) = (guard(1), guard(1));
        let first = one.admit(true).expect("let through");
        assert_eq!(why_not(one.admit(true)), StoreFailure::Overload);
        let second = one.admit_after(Some(first), true).expect("in its place");
        assert_eq!(one.state(true).calls, 1);
        assert_eq!(why_not(one.admit_after(Some(second), false)), StoreFailure::Unreachable);
        assert_eq!(one.state(false).calls, 0);
        let of_other = other.admit(true).expect("let through");
        assert!(one.admit_after(Some(of_other), true).is_ok());
    }

    #[test]
    fn what_was_noted_of_a_permit_is_what_the_breaker_is_told() {
        let guard = guard(2);
        let mut permit = guard.admit(true).expect("it is closed");
        permit.note(Micros::from_millis(1), &Err(StoreFailure::Timeout.into()));
        assert_eq!(permit.call.expect("not over").outcome(), breaker::CallOutcome::TimedOut);
        permit.note(Micros::from_millis(2), &Err(StoreFailure::Full.into()));
        assert_eq!(
            permit.call.expect("not over").outcome(),
            breaker::CallOutcome::Answered(Micros::from_millis(2))
        );
        assert!(permit.failure.as_deref().is_some_and(|said| said.contains("full")));
    }
}
