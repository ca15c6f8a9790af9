//! Throttles log messages whose rate is driven by clients or a failing store.

use std::sync::atomic::{AtomicU64, Ordering};

use tidegate_core::time::{Micros, MonoTime};

/// The minimum time between log lines of one kind.
const INTERVAL: Micros = Micros::from_secs(10);

/// When one kind of event was logged last, and how often it has happened since.
#[derive(Debug, Default)]
pub struct LogThrottle {
    /// The earliest time to log again, in microseconds.
    next: AtomicU64,
    unlogged: AtomicU64,
}

impl LogThrottle {
    /// Counts an event. Returns how many there were since the last log line, if another line may be written now.
    pub fn take_count(&self, now: MonoTime) -> Option<u64> {
        self.unlogged.fetch_add(1, Ordering::Relaxed);
        let next = self.next.load(Ordering::Relaxed);
        let may = now.0 >= next
            && self
                .next
                .compare_exchange(next, (now + INTERVAL).0, Ordering::Relaxed, Ordering::Relaxed)
                .is_ok();
        may.then(|| self.unlogged.swap(0, Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_once_per_interval_with_count() {
        let throttle = LogThrottle::default();
        let at = |ms: u64| throttle.take_count(MonoTime(ms * 1_000));
        assert_eq!([at(5), at(6), at(10_004)], [Some(1), None, None]);
        assert_eq!([at(10_005), at(10_006)], [Some(3), None]);
    }
}
