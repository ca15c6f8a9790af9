//! An adaptive limit on the number of in-flight store calls.
//!
//! A call's latency is the length of the queue ahead of it divided by the store's throughput, so calls beyond what the
//! store can serve within the deadline are wasted. The store is shared and its speed varies, so the limit has to adapt.
//!
//! The limit starts low and grows by one per timely reply, until latency reaches half of the late threshold (slow
//! start). It at most doubles per round trip, so even the last of those calls is on time. After that it follows AIMD:
//! it grows by one per limit's worth of timely replies, and shrinks by a quarter on a late reply. It shrinks at most
//! once per deadline, since a change takes that long to have an effect.

use crate::time::{Micros, MonoTime};

/// The minimum limit, since a distant store needs some calls in flight. At 0.5 ms latency, it allows 128,000 calls per
/// second.
const MIN_LIMIT: u32 = 64;

/// The adaptive concurrency limit (AIMD) of one store's calls.
#[derive(Debug, Clone)]
pub(super) struct ConcurrencyLimit {
    initial: u32,
    max: u32,
    /// Replies that take longer are late: three quarters of the deadline, so that the limit shrinks before calls time
    /// out.
    late: Micros,
    deadline: Micros,
    limit: u32,
    /// Whether the limit is still in slow start.
    in_slow_start: bool,
    /// Timely replies since the limit last changed.
    timely: u32,
    shrunk: Option<MonoTime>,
    in_flight: u32,
}

impl ConcurrencyLimit {
    /// Creates a limit that starts at `initial` and never exceeds `max`, for calls that time out after `deadline`.
    pub(super) fn new(initial: u32, max: u32, deadline: Micros) -> Self {
        Self {
            initial,
            max,
            late: Micros(deadline.0 - deadline.0 / 4),
            deadline,
            limit: initial.max(MIN_LIMIT).min(max),
            in_slow_start: true,
            timely: 0,
            shrunk: None,
            in_flight: 0,
        }
    }

    /// Starts a call. Must be paired with exactly one [`release`](Self::release).
    pub(super) const fn acquire(&mut self) {
        self.in_flight += 1;
    }

    /// Whether another call may start.
    pub(super) const fn has_capacity(&self) -> bool {
        self.in_flight < self.limit
    }

    /// Ends a call. `took` is its latency, the deadline if it timed out, or `None` if there is no meaningful sample.
    pub(super) fn release(&mut self, now: MonoTime, took: Option<Micros>) {
        let was_full = self.in_flight.saturating_mul(2) >= self.limit;
        self.in_flight = self.in_flight.saturating_sub(1);
        let Some(took) = took else { return };
        if took > self.late {
            let seen = self.shrunk.is_none_or(|at| now.since(at) >= self.deadline);
            if seen {
                self.shrunk = Some(now);
                // An underused limit cannot grow back, so let a quiet node keep headroom for its next burst.
                let least = if was_full { MIN_LIMIT } else { self.initial.max(MIN_LIMIT) };
                self.limit = (self.limit - self.limit / 4).max(least.min(self.limit));
            }
            (self.timely, self.in_slow_start) = (0, false);
        } else if was_full {
            // An unused limit must not grow, or it would be too high when it is needed.
            self.timely += 1;
            self.in_slow_start &= took <= self.late.divided_by(2);
            if self.in_slow_start || self.timely >= self.limit {
                self.timely = 0;
                self.limit = self.limit.saturating_add(1).min(self.max);
            }
        }
    }

    pub(super) const fn limit(&self) -> u32 {
        self.limit
    }

    pub(super) const fn in_flight(&self) -> u32 {
        self.in_flight
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const DEADLINE: Micros = Micros::from_millis(30);

    impl ConcurrencyLimit {
        fn try_acquire(&mut self) -> bool {
            self.has_capacity().then(|| self.acquire()).is_some()
        }
    }

    #[test]
    fn caps_calls_in_flight() {
        let mut concurrency = ConcurrencyLimit::new(MIN_LIMIT, 3, DEADLINE);
        assert_eq!([0; 5].map(|_| concurrency.try_acquire()), [true, true, true, false, false]);
        concurrency.release(MonoTime(1), None);
        assert_eq!((concurrency.try_acquire(), concurrency.try_acquire()), (true, false));
        assert_eq!((concurrency.limit(), concurrency.in_flight()), (3, 3));
    }

    #[test]
    fn late_replies_shrink_once_per_deadline_to_the_minimum() {
        let mut concurrency =
            ConcurrencyLimit { limit: 128, ..ConcurrencyLimit::new(MIN_LIMIT, 1_000, DEADLINE) };
        let late = |concurrency: &mut ConcurrencyLimit, ms: u64| {
            assert!(concurrency.try_acquire());
            concurrency.release(MonoTime(ms * 1_000), Some(Micros::from_millis(23)));
            concurrency.limit()
        };
        assert_eq!(late(&mut concurrency, 0), 96);
        assert_eq!(late(&mut concurrency, 29), 96);
        assert_eq!(late(&mut concurrency, 30), 72);
        for round in 2..50 {
            late(&mut concurrency, round * 30);
        }
        assert_eq!(concurrency.limit(), MIN_LIMIT);
    }

    #[test]
    fn shrinks_below_initial_only_under_load() {
        let mut concurrency = ConcurrencyLimit::new(256, 8_192, DEADLINE);
        assert!(concurrency.try_acquire());
        concurrency.release(MonoTime(0), Some(DEADLINE));
        assert_eq!(concurrency.limit(), 256);
        while concurrency.try_acquire() {}
        concurrency.release(MonoTime(30_000), Some(DEADLINE));
        assert_eq!(concurrency.limit(), 192);
    }

    #[test]
    fn grows_only_under_load() {
        let mut concurrency = ConcurrencyLimit {
            in_slow_start: false,
            ..ConcurrencyLimit::new(MIN_LIMIT, 64, DEADLINE)
        };
        concurrency.max = 100;
        for _ in 0..1_000 {
            assert!(concurrency.try_acquire());
            concurrency.release(MonoTime(0), Some(Micros::from_millis(1)));
        }
        assert_eq!(concurrency.limit(), 64);
        while concurrency.try_acquire() {}
        for _ in 0..64 {
            concurrency.release(MonoTime(0), Some(Micros::from_millis(1)));
            assert!(concurrency.try_acquire());
        }
        assert_eq!(concurrency.limit(), 65);
    }

    /// Fills the limit, and completes this many calls after `took`, each followed by another.
    fn complete_calls(concurrency: &mut ConcurrencyLimit, calls: u32, took: Micros) -> u32 {
        while concurrency.try_acquire() {}
        for _ in 0..calls {
            concurrency.release(MonoTime(0), Some(took));
            while concurrency.try_acquire() {}
        }
        concurrency.limit()
    }

    #[test]
    fn doubles_during_slow_start() {
        let mut concurrency = ConcurrencyLimit::new(MIN_LIMIT, 8_192, DEADLINE);
        assert_eq!(concurrency.limit(), 64);
        assert_eq!(complete_calls(&mut concurrency, 64, Micros::from_millis(11)), 128);
        assert_eq!(complete_calls(&mut concurrency, 128, Micros::from_millis(1)), 256);
        // A reply above half of the late threshold ends slow start.
        assert_eq!(complete_calls(&mut concurrency, 1, Micros::from_millis(12)), 256);
        assert_eq!(complete_calls(&mut concurrency, 255, Micros::from_millis(1)), 257);
        assert_eq!(complete_calls(&mut concurrency, 257, Micros::from_millis(1)), 258);
        assert_eq!(
            complete_calls(
                &mut ConcurrencyLimit::new(MIN_LIMIT, 200, DEADLINE),
                500,
                Micros::from_millis(1)
            ),
            200
        );
    }

    #[test]
    fn late_reply_ends_slow_start() {
        let mut concurrency =
            ConcurrencyLimit { limit: 128, ..ConcurrencyLimit::new(MIN_LIMIT, 8_192, DEADLINE) };
        assert_eq!(complete_calls(&mut concurrency, 1, Micros::from_millis(23)), 96);
        concurrency.in_flight = 0;
        assert_eq!(complete_calls(&mut concurrency, 95, Micros::from_millis(1)), 96);
        assert_eq!(complete_calls(&mut concurrency, 1, Micros::from_millis(1)), 97);
    }

    /// Simulates a sequential store at three times its capacity. Returns the fraction of timely replies among calls
    /// started after `from`, and the final limit.
    fn in_time(per_ms: u64, from: MonoTime, mut concurrency: ConcurrencyLimit) -> (f64, u32) {
        let mut queue: VecDeque<MonoTime> = VecDeque::new();
        let mut good = 0_u64;
        let mut late = 0_u64;
        for us in 0..5_000_000_u64 {
            let now = MonoTime(us);
            if us % (1_000 / (3 * per_ms)) == 0 && concurrency.try_acquire() {
                queue.push_back(now);
            }
            if us % (1_000 / per_ms) == 0
                && let Some(began) = queue.pop_front()
            {
                let took = now.since(began);
                good += u64::from(began >= from && took <= DEADLINE);
                late += u64::from(began >= from && took > DEADLINE);
                concurrency.release(now, Some(took.min(DEADLINE)));
            }
        }
        (good as f64 / (good + late) as f64, concurrency.limit())
    }

    #[test]
    fn avoids_timeouts_at_triple_overload() {
        for per_ms in [8, 20, 50] {
            let (found, limit) =
                in_time(per_ms, MonoTime(0), ConcurrencyLimit::new(MIN_LIMIT, 8_192, DEADLINE));
            assert!(found > 0.999, "{per_ms} per ms: {found}");
            // The store stays busy too: the limit covers at least a third of a deadline's work.
            assert!(u64::from(limit) >= 10 * per_ms, "{per_ms} per ms: {limit}");
        }
        // An even slower store is overwhelmed by the initial limit, but only briefly.
        let (found, _) =
            in_time(3, MonoTime(500_000), ConcurrencyLimit::new(MIN_LIMIT, 8_192, DEADLINE));
        assert!(found > 0.999, "{found}");
    }

    #[test]
    fn outperforms_fixed_and_high_initial_limits() {
        // With a fixed limit, nearly all calls time out.
        let fixed = ConcurrencyLimit {
            late: Micros::from_secs(1),
            limit: 8_192,
            ..ConcurrencyLimit::new(MIN_LIMIT, 8_192, DEADLINE)
        };
        let (blind, _) = in_time(20, MonoTime(2_000_000), fixed);
        assert!(blind < 0.01, "{blind}");
        // With a high initial limit, the first calls do.
        let high = ConcurrencyLimit {
            limit: 1_024,
            in_slow_start: false,
            ..ConcurrencyLimit::new(MIN_LIMIT, 8_192, DEADLINE)
        };
        let (first, _) = in_time(8, MonoTime(0), high.clone());
        let low = in_time(8, MonoTime(0), ConcurrencyLimit::new(MIN_LIMIT, 8_192, DEADLINE)).0;
        assert!(first < low, "{first} {low}");
    }
}
