//! Outcomes of the calls in a sliding window of ten parts.

use super::{BreakerSettings, TripReason};
use crate::time::{Micros, MonoTime};

/// Parts of a window.
const PARTS: usize = 10;
/// One call in this many may be slow: a 95th percentile is above a bound exactly when more than a twentieth of the
/// values are.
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
    /// When the current part began.
    began: MonoTime,
}

impl CallWindow {
    pub(super) fn new(now: MonoTime) -> Self {
        Self { parts: [CallInterval::default(); PARTS], at: 0, began: now }
    }

    /// Counts a call. When a part ends, the whole window is evaluated. So a hiccup that is shorter than a part weighs
    /// no more than its share, however few calls came before it.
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
            cause = self.judge(settings);
            self.turn(1);
        }
        self.began += length.times(over);
        let part = &mut self.parts[self.at];
        part.calls += 1;
        part.failed += u64::from(failed);
        part.slow += u64::from(slow);
        cause
    }

    /// Replaces this many of the oldest parts with new ones.
    fn turn(&mut self, parts: u64) {
        for _ in 0..parts {
            self.at = (self.at + 1) % PARTS;
            self.parts[self.at] = CallInterval::default();
        }
    }

    fn judge(&self, settings: &BreakerSettings) -> Option<TripReason> {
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
