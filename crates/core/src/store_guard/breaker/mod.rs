//! A circuit breaker that stops calls to a failing or slow store.
//!
//! While closed, it admits all calls and records their outcomes. While open, it admits none, so that clients fail fast
//! and the store can recover. After a backoff it becomes half-open and admits a few probes, which either close it or
//! reopen it with a longer backoff.
//!
//! The breaker has no clock or lock: the caller supplies the time and the random number generator.
//!
//! ```
//! use rand::{SeedableRng, rngs::Xoshiro256PlusPlus};
//! use tidegate_core::{
//!     store_guard::breaker::{Breaker, BreakerSettings, BreakerState, CallOutcome},
//!     time::{Micros, MonoTime},
//! };
//!
//! let random = Box::new(Xoshiro256PlusPlus::seed_from_u64(1));
//! let mut breaker = Breaker::new(BreakerSettings::default(), random);
//! breaker.set_reachable(MonoTime(0), true);
//! for ms in (0..200).step_by(10) {
//!     let now = MonoTime(ms * 1_000);
//!     if let Some(call) = breaker.admit(now) {
//!         breaker.complete(now, call, CallOutcome::Failed);
//!     }
//! }
//! assert_eq!(breaker.state(MonoTime(200_000)), BreakerState::Open);
//! assert_eq!(breaker.state(MonoTime(0) + Micros::from_secs(10)), BreakerState::HalfOpen);
//! ```

use alloc::boxed::Box;
use core::fmt;

use rand::Rng;

use crate::time::{Micros, MonoTime};
use window::CallWindow;

#[cfg(test)]
mod tests;
mod window;

/// Minimum duration of a failure streak. Shorter ones are transient, such as a fork of the store or a lost packet.
const MIN_STREAK_DURATION: Micros = Micros::from_millis(100);

/// Thresholds and backoff for a circuit breaker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BreakerSettings {
    /// Percentage of failed calls in a window that opens the breaker, from 1 to 100.
    pub failures_percent: u32,
    /// The breaker opens if p95 latency over a window exceeds this. Timeouts always count as exceeding it. `None`
    /// disables the latency check.
    pub p95: Option<Micros>,
    /// Minimum number of calls for a window to be evaluated; at least 1.
    pub calls_min: u32,
    /// Number of consecutive failures that opens the breaker, if they span at least 100 ms. Must be at least 1.
    pub consecutive_failures: u32,
    /// Length of the sliding window. It is evaluated ten times per length.
    pub window: Micros,
    /// Initial time that the breaker stays open. Doubles with each reopening, with jitter.
    pub backoff: Micros,
    /// Maximum time that the breaker stays open.
    pub max_backoff: Micros,
    /// Number of probes admitted while half-open; at least 1. All must succeed within the latency threshold.
    pub probes: u32,
}

impl Default for BreakerSettings {
    fn default() -> Self {
        Self {
            failures_percent: 50,
            p95: Some(Micros::from_millis(50)),
            calls_min: 50,
            consecutive_failures: 5,
            window: Micros::from_secs(10),
            backoff: Micros::from_millis(250),
            max_backoff: Micros::from_secs(5),
            probes: 3,
        }
    }
}

/// The state of a circuit breaker, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum BreakerState {
    /// All calls are admitted.
    Closed,
    /// Only probes are admitted.
    HalfOpen,
    /// No calls are admitted.
    Open,
}

/// Why a breaker opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TripReason {
    /// Too many consecutive calls failed.
    ConsecutiveFailures,
    /// The failure rate was too high.
    Failures,
    /// The p95 latency was too high.
    Slow,
    /// There was no connection.
    Unreachable,
    /// A call failed, or was slow, while the breaker was half open.
    Probe,
}

impl TripReason {
    /// All variants.
    pub const ALL: [Self; 5] =
        [Self::ConsecutiveFailures, Self::Failures, Self::Slow, Self::Unreachable, Self::Probe];

    /// A short name, for metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::ConsecutiveFailures => "consecutive_failures",
            Self::Failures => "failures",
            Self::Slow => "slow",
            Self::Unreachable => "unreachable",
            Self::Probe => "probe",
        }
    }
}

/// The outcome of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallOutcome {
    /// The store replied with this latency. Includes denials and rejected requests.
    Responded(Micros),
    /// The store did not reply in time: this counts as failed and as slow.
    TimedOut,
    /// The store reported that it is unavailable, or the connection broke.
    Failed,
    /// The call was not sent after all.
    NotSent,
}

/// A change of state to report to operators.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BreakerTransition {
    /// The breaker opened.
    Opened {
        /// The condition that tripped it.
        cause: TripReason,
        /// Time until it becomes half-open, or `None` if it stays open until the connection returns.
        wait: Option<Micros>,
    },
    /// The breaker closed.
    Closed,
}

/// A permit for one admitted call. Return it exactly once, with the call's outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use = "a call that is never completed keeps a half-open breaker from deciding"]
pub struct BreakerPermit {
    /// The generation of the state that admitted the call. Outcomes from earlier generations are ignored.
    generation: u64,
}

#[expect(clippy::large_enum_variant, reason = "there is one of it, and it is nearly always closed")]
enum Phase {
    Closed {
        since: MonoTime,
        window: CallWindow,
        /// The length and start of the current failure streak.
        streak: u32,
        streak_since: MonoTime,
    },
    /// If `until` is `None`, the breaker stays open until there is a connection.
    Open {
        until: Option<MonoTime>,
    },
    HalfOpen {
        in_flight: u32,
        completed: u32,
    },
}

/// The circuit breaker of one store.
pub struct Breaker {
    settings: BreakerSettings,
    phase: Phase,
    generation: u64,
    /// Number of trips since the breaker last stayed closed for a full window.
    relapses: u32,
    /// Trip counts, in the order of [`TripReason::ALL`].
    opened: [u64; TripReason::ALL.len()],
    random: Box<dyn Rng + Send>,
}

impl Breaker {
    /// A breaker that is open until there is a connection: see
    /// [`set_reachable`](Self::set_reachable).
    pub fn new(settings: BreakerSettings, random: Box<dyn Rng + Send>) -> Self {
        let phase = Phase::Open { until: None };
        Self {
            settings,
            phase,
            generation: 0,
            relapses: 0,
            opened: [0; TripReason::ALL.len()],
            random,
        }
    }

    /// Admits a call, or returns `None`.
    pub fn admit(&mut self, now: MonoTime) -> Option<BreakerPermit> {
        if let Phase::Open { until } = self.phase {
            if until.is_none_or(|until| now < until) {
                return None;
            }
            self.transition_to(Phase::HalfOpen { in_flight: 0, completed: 0 });
        }
        if let Phase::HalfOpen { in_flight, completed } = &mut self.phase {
            if *in_flight + *completed >= self.settings.probes {
                return None;
            }
            *in_flight += 1;
        }
        Some(BreakerPermit { generation: self.generation })
    }

    /// Records the outcome of a call.
    pub fn complete(
        &mut self,
        now: MonoTime,
        call: BreakerPermit,
        outcome: CallOutcome,
    ) -> Option<BreakerTransition> {
        if call.generation != self.generation {
            return None;
        }
        let slow = match outcome {
            CallOutcome::Responded(took) => self.settings.p95.is_some_and(|bound| took > bound),
            CallOutcome::TimedOut => self.settings.p95.is_some(),
            CallOutcome::Failed | CallOutcome::NotSent => false,
        };
        let failed = matches!(outcome, CallOutcome::TimedOut | CallOutcome::Failed);
        let was_sent = outcome != CallOutcome::NotSent;
        match &mut self.phase {
            Phase::Closed { window, streak, streak_since, .. } if was_sent => {
                if !failed {
                    *streak = 0;
                } else if *streak == 0 {
                    (*streak, *streak_since) = (1, now);
                } else {
                    *streak = streak.saturating_add(1);
                }
                let cause = if *streak >= self.settings.consecutive_failures
                    && now.since(*streak_since) >= MIN_STREAK_DURATION
                {
                    Some(TripReason::ConsecutiveFailures)
                } else {
                    window.record(&self.settings, now, failed, slow)
                };
                cause.map(|cause| self.open(now, cause))
            }
            Phase::HalfOpen { in_flight, completed } => {
                *in_flight -= 1;
                if was_sent && (failed || slow) {
                    return Some(self.open(now, TripReason::Probe));
                }
                *completed += u32::from(was_sent);
                (*completed >= self.settings.probes).then(|| self.close(now))
            }
            // An open breaker has no calls of its own, and outcomes from earlier states are ignored.
            Phase::Closed { .. } | Phase::Open { .. } => None,
        }
    }

    /// Records whether the store is reachable. Losing the connection opens the breaker immediately, and regaining it
    /// closes the breaker without probes.
    pub fn set_reachable(&mut self, now: MonoTime, reachable: bool) -> Option<BreakerTransition> {
        match (&mut self.phase, reachable) {
            (Phase::Open { until: None }, true) => Some(self.close(now)),
            (Phase::Open { until }, false) => {
                *until = None;
                None
            }
            (Phase::Closed { .. } | Phase::HalfOpen { .. }, false) => {
                Some(self.open(now, TripReason::Unreachable))
            }
            (_, true) => None,
        }
    }

    /// Returns the state at `now`.
    pub fn state(&self, now: MonoTime) -> BreakerState {
        match self.phase {
            Phase::Closed { .. } => BreakerState::Closed,
            Phase::Open { until: Some(until) } if now >= until => BreakerState::HalfOpen,
            Phase::Open { .. } => BreakerState::Open,
            Phase::HalfOpen { .. } => BreakerState::HalfOpen,
        }
    }

    /// Returns the number of trips by cause.
    pub fn opened(&self) -> [(TripReason, u64); TripReason::ALL.len()] {
        core::array::from_fn(|at| (TripReason::ALL[at], self.opened[at]))
    }

    fn open(&mut self, now: MonoTime, cause: TripReason) -> BreakerTransition {
        if let Phase::Closed { since, .. } = self.phase
            && now.since(since) >= self.settings.window
        {
            self.relapses = 0;
        }
        let wait = (cause != TripReason::Unreachable).then(|| self.next_wait());
        self.opened[cause as usize] += 1;
        self.transition_to(Phase::Open { until: wait.map(|wait| now + wait) });
        BreakerTransition::Opened { cause, wait }
    }

    fn close(&mut self, now: MonoTime) -> BreakerTransition {
        let window = CallWindow::new(now);
        self.transition_to(Phase::Closed { since: now, window, streak: 0, streak_since: now });
        BreakerTransition::Closed
    }

    fn transition_to(&mut self, phase: Phase) {
        self.generation += 1;
        self.phase = phase;
    }

    /// The back-off with jitter: between half and all of it, so that nodes that opened together do not probe together.
    fn next_wait(&mut self) -> Micros {
        let BreakerSettings { backoff, max_backoff, .. } = self.settings;
        let whole = backoff.times(1 << self.relapses.min(32)).min(max_backoff);
        self.relapses = self.relapses.saturating_add(1);
        let half = whole.divided_by(2);
        half + Micros(self.random.next_u64() % (half.0 + 1))
    }
}

impl fmt::Debug for Breaker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let phase = match self.phase {
            Phase::Closed { .. } => "closed",
            Phase::Open { .. } => "open",
            Phase::HalfOpen { .. } => "half open",
        };
        f.debug_struct("Breaker").field("phase", &phase).field("turn", &self.generation).finish()
    }
}
