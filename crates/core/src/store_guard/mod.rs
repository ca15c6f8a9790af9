//! Admission control for store calls: a circuit [`Breaker`], a concurrency limit and connection tracking.
//!
//! Every store call must be admitted first. Calls are shed by [`CallPriority`], and a rejected check is decided
//! immediately by `on_store_failure`. Every admitted call must record its outcome and finish with
//! [`CallAdmission::end`].
//!
//! ```
//! use rand::{SeedableRng, rngs::Xoshiro256PlusPlus};
//! use tidegate_core::{
//!     store_guard::{CallAdmission, CallAdmissionSettings, CallPriority::FailsOpen, StoreFailure},
//!     time::{Micros, MonoTime},
//! };
//!
//! let random = Box::new(Xoshiro256PlusPlus::seed_from_u64(1));
//! let mut calls = CallAdmission::new(CallAdmissionSettings::default(), random);
//! assert_eq!(calls.admit(MonoTime(0), FailsOpen), Err(StoreFailure::Unreachable));
//! calls.set_reachable(MonoTime(0), true);
//! let mut call = calls.admit(MonoTime(0), FailsOpen).expect("there is a connection");
//! call.record(Micros::from_millis(1), Ok(()));
//! calls.end(MonoTime(1_000), call);
//! ```

use alloc::boxed::Box;
use core::fmt;

use rand::Rng;

use crate::time::{Micros, MonoTime};

use breaker::{Breaker, BreakerTransition, TripReason};
use concurrency_limit::ConcurrencyLimit;

pub use failure::StoreFailure;
pub use flow::{Flow, LimitSet};
pub use job::{CallTerms, Deadline, Job};
pub use known_callers::KnownCallers;
pub use priority::CallPriority;
pub use scheduler::{
    ScheduledCall, Scheduler, SchedulerAction, SchedulerSettings, SchedulerStatus,
};

pub mod breaker;
mod concurrency_limit;
mod failure;
mod fair_queue;
mod flow;
mod job;
mod known_callers;
mod priority;
mod scheduler;
#[cfg(test)]
mod tests;
mod window;

/// Settings for admission control.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CallAdmissionSettings {
    /// Circuit breaker settings.
    pub breaker: breaker::BreakerSettings,
    /// The initial concurrency limit. Redis needs about 3 ms for the default number of calls, since each is one command
    /// and many commands share a script invocation.
    pub calls_initial: u32,
    /// Upper bound on the adaptive concurrency limit; at least 1.
    pub max_calls: u32,
    /// The timeout for each call.
    pub timeout: Micros,
}

impl Default for CallAdmissionSettings {
    fn default() -> Self {
        let breaker = breaker::BreakerSettings::default();
        Self { breaker, calls_initial: 256, max_calls: 8_192, timeout: Micros::from_millis(30) }
    }
}

/// A snapshot of one store's admission control.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CallAdmissionStatus {
    /// The circuit breaker's state.
    pub state: breaker::BreakerState,
    /// Number of breaker trips by cause.
    pub opened: [(TripReason, u64); TripReason::ALL.len()],
    /// Calls in flight now.
    pub calls: u32,
    /// The current concurrency limit.
    pub calls_limit: u32,
}

/// A permit for one admitted call. Pass it to [`CallAdmission::end`] exactly once. Unless [`record`](Self::record) is
/// called, the call counts as not sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use = "a call that never ends counts as waiting forever"]
pub struct CallPermit {
    call: breaker::BreakerPermit,
    priority: CallPriority,
    outcome: breaker::CallOutcome,
    /// The call's latency, if it reflects the store's speed.
    took: Option<Micros>,
}

impl CallPermit {
    /// Records the call's result and latency. Denials and wrong-window replies are `Ok`. If a call is resent, the last
    /// result wins.
    pub const fn record(&mut self, took: Micros, response: Result<(), StoreFailure>) {
        (self.outcome, self.took) = match response {
            Ok(()) => (breaker::CallOutcome::Responded(took), Some(took)),
            Err(failure) => failure.breaker_outcome(took),
        };
    }

    /// Whether a reply or failure was recorded.
    pub const fn is_used(&self) -> bool {
        !matches!(self.outcome, breaker::CallOutcome::NotSent)
    }

    /// The call's outcome.
    pub const fn outcome(&self) -> breaker::CallOutcome {
        self.outcome
    }
}

/// Admission control for the calls to one store.
pub struct CallAdmission {
    breaker: Breaker,
    concurrency: ConcurrencyLimit,
    /// A separate limit for batches, which would otherwise fill any queue. It targets half the deadline, so that other
    /// calls stay on time.
    batches: ConcurrencyLimit,
    /// Background calls in flight.
    background: u32,
    reachable: bool,
}

impl CallAdmission {
    /// Creates admission control for a store that is not connected yet.
    pub fn new(settings: CallAdmissionSettings, random: Box<dyn Rng + Send>) -> Self {
        let CallAdmissionSettings { breaker, calls_initial, max_calls, timeout } = settings;
        Self {
            breaker: Breaker::new(breaker, random),
            concurrency: ConcurrencyLimit::new(calls_initial, max_calls, timeout),
            batches: ConcurrencyLimit::new(calls_initial / 2, max_calls, timeout.divided_by(2)),
            background: 0,
            reachable: false,
        }
    }

    // -- inputs

    /// Records whether the store is reachable.
    pub fn set_reachable(&mut self, now: MonoTime, reachable: bool) -> Option<BreakerTransition> {
        if self.reachable == reachable {
            return None;
        }
        self.reachable = reachable;
        self.breaker.set_reachable(now, reachable)
    }

    /// Admits a call, or returns why not.
    pub fn admit(
        &mut self,
        now: MonoTime,
        priority: CallPriority,
    ) -> Result<CallPermit, StoreFailure> {
        if !self.reachable {
            return Err(StoreFailure::Unreachable);
        }
        let call = self.breaker.admit(now).ok_or(StoreFailure::Open)?;
        let outcome = breaker::CallOutcome::NotSent;
        if !self.has_capacity(priority) {
            // An unsent call changes nothing in a closed or half-open breaker.
            self.breaker.complete(now, call, outcome);
            return Err(StoreFailure::Overload);
        }
        self.concurrency.acquire();
        match priority {
            CallPriority::Batch => self.batches.acquire(),
            CallPriority::Background => self.background += 1,
            CallPriority::FailsOpen | CallPriority::FailsClosed => {}
        }
        Ok(CallPermit { call, priority, outcome, took: None })
    }

    const fn has_capacity(&self, priority: CallPriority) -> bool {
        let calls = self.concurrency.in_flight();
        let limit = self.concurrency.limit();
        match priority {
            CallPriority::Batch => calls < limit.div_ceil(2) && self.batches.has_capacity(),
            CallPriority::Background => {
                calls < limit.div_ceil(2) || self.background < limit.div_ceil(8)
            }
            CallPriority::FailsOpen => calls < limit - limit / 4,
            CallPriority::FailsClosed => self.concurrency.has_capacity(),
        }
    }

    /// Ends a call.
    pub fn end(&mut self, now: MonoTime, call: CallPermit) -> Option<BreakerTransition> {
        self.concurrency.release(now, call.took);
        match call.priority {
            CallPriority::Batch => self.batches.release(now, call.took),
            CallPriority::Background => self.background -= 1,
            CallPriority::FailsOpen | CallPriority::FailsClosed => {}
        }
        self.breaker.complete(now, call.call, call.outcome)
    }

    // -- getters

    /// Whether there is a connection, as last recorded.
    pub const fn is_reachable(&self) -> bool {
        self.reachable
    }

    /// Returns a snapshot of the current state.
    pub fn state(&self, now: MonoTime) -> CallAdmissionStatus {
        CallAdmissionStatus {
            state: self.breaker.state(now),
            opened: self.breaker.opened(),
            calls: self.concurrency.in_flight(),
            calls_limit: self.concurrency.limit(),
        }
    }
}

impl fmt::Debug for CallAdmission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { breaker, concurrency, reachable, .. } = self;
        f.debug_struct("CallAdmission")
            .field("breaker", breaker)
            .field("concurrency", concurrency)
            .field("reachable", reachable)
            .finish_non_exhaustive()
    }
}
