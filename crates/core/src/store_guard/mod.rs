//! Guards between checks and a store that may fail or be slow: a circuit [`Breaker`], a concurrency limit, and whether
//! there is a connection.
//!
//! A call to the store needs admission first. If it is rejected, `on_store_failure` decides the check at once (load
//! shedding, by [`CallPriority`]). Every admitted call ends with [`CallAdmission::end`] and its noted outcome.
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
pub use priority::CallPriority;

pub mod breaker;
mod concurrency_limit;
mod failure;
mod priority;
#[cfg(test)]
mod tests;

/// When calls are admitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CallAdmissionSettings {
    /// When the breaker opens and closes.
    pub breaker: breaker::BreakerSettings,
    /// The calls that may be in flight at first. The default takes Redis about 3 ms, since a call here is one command,
    /// and many commands share a call of its script.
    pub calls_initial: u32,
    /// The most calls in flight; fewer while replies are late. 1 or more.
    pub max_calls: u32,
    /// Time after which a call is given up.
    pub timeout: Micros,
}

impl Default for CallAdmissionSettings {
    fn default() -> Self {
        let breaker = breaker::BreakerSettings::default();
        Self { breaker, calls_initial: 256, max_calls: 8_192, timeout: Micros::from_millis(30) }
    }
}

/// The state of the guards of one store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CallAdmissionStatus {
    /// What the breaker does with calls now.
    pub state: breaker::BreakerState,
    /// How often it has opened, by cause.
    pub opened: [(TripReason, u64); TripReason::ALL.len()],
    /// Calls in flight now.
    pub calls: u32,
    /// The most calls that may be in flight now.
    pub calls_limit: u32,
}

/// The permit of an admitted call: end it by [`CallAdmission::end`], exactly once. Without a [`note`](Self::note) the
/// call counts as not sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use = "a call that never ends counts as waiting forever"]
pub struct CallPermit {
    call: breaker::BreakerPermit,
    priority: CallPriority,
    outcome: breaker::CallOutcome,
    /// How long the reply took, if that says anything about the store's speed.
    took: Option<Micros>,
}

impl CallPermit {
    /// Records the store's reply and how long it took. A refusal by a limit and a wrong window are `Ok` too. If a call
    /// is sent twice, the second reply counts.
    pub const fn record(&mut self, took: Micros, response: Result<(), StoreFailure>) {
        (self.outcome, self.took) = match response {
            Ok(()) => (breaker::CallOutcome::Answered(took), Some(took)),
            Err(failure) => failure.breaker_outcome(took),
        };
    }

    /// Whether a reply or a failure was noted.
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
    /// Batches would fill any queue. Their own limit has half the deadline, so that other calls are not late.
    batches: ConcurrencyLimit,
    /// Background calls in flight.
    background: u32,
    reachable: bool,
}

impl CallAdmission {
    /// For a store that has not been reached yet.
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

    /// Records whether there is a connection over which the store replies at all.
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

    /// The present state.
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
