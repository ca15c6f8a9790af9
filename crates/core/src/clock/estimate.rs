//! The offset of another clock, as an interval that narrows with every reading.

use crate::time::{Micros, MonoTime};

/// Maximum drift between healthy clocks: one part in this many (500 ppm), twice that of a poor crystal.
const DRIFT_PER: u64 = 2_000;
/// An estimate is ignored after this long without a reading. Its error has grown to ±1.8 s by then.
pub(crate) const MAX_AGE: Micros = Micros::from_secs(3_600);
/// Upper bound on timestamps (the year 2255). Lua in Redis cannot represent larger integers exactly.
pub(crate) const MAX_TIME: u64 = 1 << 53;

/// An interval that contains `clock - monotonic`, assuming truthful readings and healthy clocks.
///
/// Because offsets are relative to the monotonic clock, a step of the local *store* clock affects no other estimate. A
/// reading outside the interval means that the clock was stepped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Estimate {
    low: i64,
    high: i64,
    /// When the bounds were computed; at most a few milliseconds before the newest reading.
    at: MonoTime,
    /// When the reading was requested: the clock showed this time at or after that instant.
    sent_at: MonoTime,
}

impl Estimate {
    /// Creates an estimate from a reading, taken no earlier than `sent_at`, that puts the clock between `earliest` and
    /// `latest` at `now`. Returns `None` if the times are invalid.
    pub(crate) fn new(
        sent_at: MonoTime,
        now: MonoTime,
        earliest: u64,
        latest: u64,
    ) -> Option<Self> {
        if latest >= MAX_TIME || now.0 >= MAX_TIME || earliest > latest {
            return None;
        }
        // All of them are below 2^53.
        let offset = |shows: u64| shows as i64 - now.0 as i64;
        Some(Self { low: offset(earliest), high: offset(latest), at: now, sent_at })
    }

    /// The best guess at `clock - monotonic`, in µs.
    pub(crate) const fn offset(&self) -> i64 {
        self.low + (self.high - self.low) / 2
    }

    /// Returns the error bound of [`offset`](Self::offset).
    pub(crate) fn error(&self, now: MonoTime) -> Micros {
        let half = ((self.high - self.low) as u64).div_ceil(2);
        Micros(half) + Micros(self.drift(now))
    }

    /// Whether it is too old to count.
    pub(crate) fn is_old(&self, now: MonoTime) -> bool {
        now.since(self.at) >= MAX_AGE
    }

    /// Returns how much the interval has widened since `at`, in whole µs.
    fn drift(&self, now: MonoTime) -> u64 {
        now.since(self.at).0 / DRIFT_PER
    }

    /// Intersects the interval with a newer reading, or replaces it if they are disjoint.
    pub(crate) fn update(&mut self, new: Self) {
        let drift = self.drift(new.at);
        let wider = drift as i64;
        let low = new.low.max(self.low - wider);
        let high = new.high.min(self.high + wider);
        if low <= high {
            // Carry over fractions of a microsecond, which add up when readings are frequent.
            let at = self.at + Micros(drift * DRIFT_PER);
            *self = Self { low, high, at, sent_at: self.sent_at.max(new.sent_at) };
        } else if new.sent_at >= self.sent_at {
            // The clock was stepped. A reading requested before the last one is ignored, since it may predate the step.
            *self = new;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn estimate(now: u64, earliest: u64, latest: u64) -> Estimate {
        Estimate::new(MonoTime(now), MonoTime(now), earliest, latest).expect("a time")
    }

    #[test]
    fn error_shrinks_with_readings_and_grows_with_time() {
        let mut known = estimate(1_000, 51_000, 53_000);
        assert_eq!((known.offset(), known.error(MonoTime(1_000))), (51_000, Micros(1_000)));
        assert_eq!(known.error(MonoTime(2_001_000)), Micros(2_000));
        known.update(estimate(1_000, 52_500, 60_000));
        assert_eq!((known.offset(), known.error(MonoTime(1_000))), (51_750, Micros(250)));
        // Two seconds later it may have drifted by a millisecond.
        known.update(estimate(2_001_000, 2_001_000 + 40_000, 2_001_000 + 90_000));
        assert_eq!(known.error(MonoTime(2_001_000)), Micros(1_250));
    }

    #[test]
    fn follows_a_step_and_ignores_stale_readings() {
        let reading = |sent_at: u64, now: u64, shows: u64| {
            Estimate::new(MonoTime(sent_at), MonoTime(now), shows, shows + now - sent_at)
                .expect("a time")
        };
        let mut known = reading(0, 100, 50_000);
        known.update(reading(1_000, 1_200, 9_000_000));
        assert_eq!(known.offset(), 8_998_900);
        known.update(reading(900, 1_300, 50_950));
        assert_eq!(known.offset(), 8_998_900, "it was made before the clock was set");
        known.update(reading(1_100, 1_400, 51_150));
        assert_eq!(known.offset(), 49_900, "it was set back");
    }

    #[test]
    fn rejects_invalid_readings_and_expires_old_ones() {
        assert_eq!(Estimate::new(MonoTime(0), MonoTime(0), 0, u64::MAX), None);
        assert_eq!(Estimate::new(MonoTime(0), MonoTime(0), 2, 1), None);
        let known = estimate(0, 5, 5);
        assert!(!known.is_old(MonoTime(MAX_AGE.0 - 1)) && known.is_old(MonoTime(MAX_AGE.0)));
    }

    proptest! {
        /// With healthy clocks, the true offset stays within the error bound for any network delays.
        #[test]
        fn true_offset_is_within_the_error_bound(
            start in 400_000_000_u64..1 << 52,
            ppm in -400_i64..=400,
            readings in prop::collection::vec((0_u64..5_000_000, 0_u64..200_000, 0_u64..200_000), 1..40),
        ) {
            let truth = |mono: u64| (start as i64 + mono as i64 + mono as i64 * ppm / 1_000_000) as u64;
            let (mut now, mut known): (u64, Option<Estimate>) = (0, None);
            for (pause, there, back) in readings {
                let sent_at = now + pause;
                now = sent_at + there + back;
                let shows = truth(sent_at + there);
                let new = Estimate::new(MonoTime(sent_at), MonoTime(now), shows, shows + (now - sent_at));
                let new = new.expect("a time");
                match &mut known {
                    Some(known) => known.update(new),
                    None => known = Some(new),
                }
                let known = known.expect("just read");
                let off = (truth(now) as i64 - now as i64) - known.offset();
                // Allow for rounding and for up to 0.4 s of uncorrected drift while a reading is in flight.
                prop_assert!(off.unsigned_abs() <= known.error(MonoTime(now)).0 + 170, "{off} {known:?}");
            }
        }
    }
}
