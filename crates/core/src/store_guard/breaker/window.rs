//! Call outcomes in a sliding window of ten intervals.

use super::{BreakerSettings, TripReason};
use crate::time::{Micros, MonoTime};

/// Number of intervals per window.
const PARTS: usize = 10;
/// The p95 exceeds a threshold exactly when more than one call in 20 does.
const SLOW_ONE_IN: u64 = 20;

#[derive(Clone, Copy, Default)]
struct CallInterval {
    calls: u64,
    failed: u64,
    slow: u64,
}

/// Calls of the last window.
pub(super) struct CallWindow {
    parts: [CallInterval; PARTS],
    at: usize,
    /// Start of the current interval.
    began: MonoTime,
}

impl CallWindow {
    pub(super) fn new(now: MonoTime) -> Self {
        Self { parts: [CallInterval::default(); PARTS], at: 0, began: now }
    }

    /// Records a call. The window is evaluated only at the end of an interval, so that a brief hiccup is not
    /// overweighted when few calls preceded it.
    pub(super) fn record(
        &mut self,
        settings: &BreakerSettings,
        now: MonoTime,
        failed: bool,
        slow: bool,
    ) -> Option<TripReason> {
        let length = Micros(settings.window.divided_by(PARTS as u64).0.max(1));
        let over = now.since(self.began).0 / length.0;
        let mut cause = None;
        if over > 0 {
            // After a pause, calls older than the window do not count.
            self.turn((over - 1).min(PARTS as u64));
            cause = self.evaluate(settings);
            self.turn(1);
        }
        self.began += length.times(over);
        let part = &mut self.parts[self.at];
        part.calls += 1;
        part.failed += u64::from(failed);
        part.slow += u64::from(slow);
        cause
    }

    /// Advances the window by `parts` intervals.
    fn turn(&mut self, parts: u64) {
        for _ in 0..parts {
            self.at = (self.at + 1) % PARTS;
            self.parts[self.at] = CallInterval::default();
        }
    }

    fn evaluate(&self, settings: &BreakerSettings) -> Option<TripReason> {
        let sum = |count: fn(&CallInterval) -> u64| self.parts.iter().map(count).sum::<u64>();
        let calls = sum(|p| p.calls);
        let failed = sum(|p| p.failed);
        let slow = sum(|p| p.slow);
        if calls < u64::from(settings.calls_min) {
            None
        } else if failed * 100 >= calls * u64::from(settings.failures_percent) {
            Some(TripReason::Failures)
        } else if slow * SLOW_ONE_IN > calls {
            Some(TripReason::Slow)
        } else {
            None
        }
    }
}
