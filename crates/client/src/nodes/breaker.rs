//! The circuit breaker of one node.

use std::time::Duration;

use tokio::time::Instant;

/// When the client stops sending checks to a node, and how often it tries again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CircuitBreaker {
    /// How many failures in a row open it, at least 1. Checks that wait at the same time count once. Default: 5.
    pub failures: u32,
    /// While it is open, the node receives one check in this time. Default: 1 s.
    pub pause: Duration,
}

impl CircuitBreaker {
    /// A breaker that lets every check pass.
    pub const OFF: Self = Self { failures: u32::MAX, pause: Duration::ZERO };
}

impl Default for CircuitBreaker {
    fn default() -> Self {
        Self { failures: 5, pause: Duration::from_secs(1) }
    }
}

#[derive(Debug)]
pub(super) struct BreakerState {
    settings: CircuitBreaker,
    failures: u32,
    /// When the last failure was counted, or the last probe began.
    since: Instant,
}

impl BreakerState {
    pub(super) const fn new(settings: CircuitBreaker, now: Instant) -> Self {
        Self { settings, failures: 0, since: now }
    }

    pub(super) const fn is_open(&self) -> bool {
        self.failures >= self.settings.failures
    }

    /// Whether a check may be sent. Time alone allows the next probe, so a cancelled one blocks nothing.
    pub(super) fn try_pass(&mut self, now: Instant) -> bool {
        let is_probe = self.is_open() && now.duration_since(self.since) >= self.settings.pause;
        if is_probe {
            self.since = now;
        }
        is_probe || !self.is_open()
    }

    /// Returns whether this answer has closed the breaker.
    pub(super) const fn handle_answer(&mut self) -> bool {
        let was_open = self.is_open();
        self.failures = 0;
        was_open
    }

    /// Returns whether this failure has opened the breaker.
    pub(super) fn handle_failure(&mut self, began: Instant, now: Instant) -> bool {
        // One short stall fails all checks under way. It must not cost a busy service a whole pause.
        if self.is_open() || began < self.since {
            return false;
        }
        (self.failures, self.since) = (self.failures + 1, now);
        self.is_open()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn five_stalls_open_it_and_an_answered_probe_closes_it() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let mut breaker = BreakerState::new(CircuitBreaker::default(), start);
        for began in [0, 20, 40, 60, 80] {
            assert!(breaker.try_pass(at(began)));
            let opened = (0..100).filter(|_| breaker.handle_failure(at(began), at(began + 20)));
            assert_eq!(opened.count(), usize::from(began == 80));
        }
        let passes = [1_099, 1_100, 1_101, 2_100].map(|now| breaker.try_pass(at(now)));
        assert_eq!(passes, [false, true, false, true]);
        assert!(breaker.handle_answer() && breaker.try_pass(at(2_101)));
    }
}
