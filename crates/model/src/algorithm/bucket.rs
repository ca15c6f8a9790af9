//! Token bucket and leaky bucket: a level that every request raises by its cost, and that drains at a steady
//! rate; a request passes if the level stays within the capacity.
//!
//! ```text
//! level := max(0, level - drain × ticks)      ticks := ⌊now / tick⌋ - ⌊at / tick⌋
//! passes := level + cost × unit <= capacity × unit
//! ```
//!
//! A token bucket is the mirror image: its tokens are the capacity minus the level. This is the leaky bucket form of
//! the *generic cell rate algorithm* (GCRA, ITU-T I.371), whose theoretical arrival time is the instant the level
//! reaches zero.
//!
//! A *shaping* bucket admits the same requests, but delays each until the level ahead of it has drained, so that they
//! proceed at a steady rate.
//!
//! Levels are integer *units*. A token is `unit` units, and `drain` units drain per tick, such that `drain / (unit ×
//! tick) = quota / window` exactly. Rounding errors therefore never accumulate. A tick is 1 µs, or longer if a full
//! bucket would otherwise exceed 2^53.

use crate::{
    amount::MAX_COUNT,
    time::{Micros, StoreTime, Window},
};

/// The longest time that a full bucket may take to drain.
pub const MAX_DRAINS: Micros = Micros::from_secs(4_000 * 86_400);
/// The minimum number of ticks per window.
const MIN_TICKS: u64 = 1_000;

/// The parameters of a token bucket or leaky bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Bucket {
    /// The capacity in tokens.
    pub capacity: u64,
    /// Units per token.
    pub unit: u64,
    /// Units drained per tick.
    pub drain: u64,
    /// The tick length in µs.
    pub tick: u64,
    /// Whether admitted requests get a delay, until those before them have drained.
    pub shapes: bool,
}

impl Bucket {
    /// Creates a bucket that holds `capacity` tokens and drains `quota` per window.
    ///
    /// Returns `None` if the window has no fixed length, the bucket takes over 4,000 days to drain, or a full level
    /// exceeds 2^53 even with a tick of a thousandth of the window.
    pub fn new(quota: u64, window: Window, capacity: u64) -> Option<Self> {
        let length = window.length()?.0;
        let mut tick = 1;
        while tick <= (length / MIN_TICKS).max(1) {
            if let Some(per_tick) = quota.checked_mul(tick) {
                let divisor = gcd(length, per_tick);
                let unit = length / divisor;
                let drain = per_tick / divisor;
                let full = u128::from(capacity) * u128::from(unit);
                let ttl = full.div_ceil(u128::from(drain)) * u128::from(tick);
                if full <= u128::from(MAX_COUNT)
                    && drain <= MAX_COUNT
                    && ttl <= u128::from(MAX_DRAINS.0)
                {
                    return Some(Self { capacity, unit, drain, tick, shapes: false });
                }
            }
            tick *= 10;
        }
        None
    }

    /// Enables shaping.
    #[must_use]
    pub const fn shaping(self) -> Self {
        Self { shapes: true, ..self }
    }

    const fn full(&self) -> u64 {
        self.capacity * self.unit
    }

    /// Time from `at` until this many ticks have begun.
    fn after(&self, ticks: u64, at: StoreTime) -> Micros {
        match ticks {
            0 => Micros::ZERO,
            _ => Micros(ticks.saturating_mul(self.tick).saturating_sub(at.0 % self.tick)),
        }
    }
}

fn gcd(a: u64, b: u64) -> u64 {
    if b == 0 { a } else { gcd(b, a % b) }
}

/// How full a bucket is, at the time of its [`Meter`](super::Meter).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Level {
    /// The level in units.
    pub units: u64,
    /// Units per token at the time the level was written.
    pub unit: u64,
    /// Whole tokens that reports have used beyond the capacity. They move into the level as it drains.
    pub debt: u64,
}

impl Level {
    /// The level of an unused bucket.
    pub const fn empty(bucket: &Bucket) -> Self {
        Self { units: 0, unit: bucket.unit, debt: 0 }
    }

    /// The level that takes `time` to drain.
    pub fn lasting(bucket: &Bucket, time: Micros) -> Self {
        let all = u128::from(time.min(MAX_DRAINS).0 / bucket.tick) * u128::from(bucket.drain);
        let unit = u128::from(bucket.unit);
        let debt = all.saturating_sub(u128::from(bucket.full())).div_ceil(unit);
        let units = all.saturating_sub(debt * unit) as u64;
        Self { units, unit: bucket.unit, debt: debt.min(u128::from(MAX_COUNT)) as u64 }
    }

    /// Drains the level from `before` to `at`.
    ///
    /// A level written under a different quota is first converted to this bucket's units. One written under a larger
    /// burst is clamped to the capacity, so that callers do not wait for the old burst to drain at the new rate.
    pub fn drain(&mut self, bucket: &Bucket, before: StoreTime, at: StoreTime) {
        if self.unit != bucket.unit {
            // Use doubles to match the Lua script.
            let units = self.units as f64 * bucket.unit as f64 / self.unit as f64;
            (self.units, self.unit) = (libm::ceil(units) as u64, bucket.unit);
        }
        self.units = self.units.min(bucket.full());
        if self.debt == 0 {
            self.units = drained(self.units, bucket, before, at);
        } else {
            self.repay(bucket, (at.0 / bucket.tick).saturating_sub(before.0 / bucket.tick));
        }
    }

    /// Drains for some ticks, and moves as much of the debt into the level as fits.
    fn repay(&mut self, bucket: &Bucket, ticks: u64) {
        // As in the script: exact below 2^53, and good to 16 digits above.
        let headroom =
            bucket.full().saturating_sub(self.units) as f64 + ticks as f64 * bucket.drain as f64;
        let repaid = libm::floor(headroom / bucket.unit as f64).min(self.debt as f64);
        self.debt -= repaid as u64;
        self.units = bucket.full().saturating_sub((headroom - repaid * bucket.unit as f64) as u64);
    }

    /// Charges `cost` unconditionally. Any excess over the capacity becomes debt.
    pub fn report(&mut self, bucket: &Bucket, cost: u64) {
        self.debt = self.debt.saturating_add(cost).min(MAX_COUNT);
        self.repay(bucket, 0);
    }

    /// Adds tokens that were used at `used_by` or before, less what has drained since, up to the capacity.
    pub fn add_past_usage(
        &mut self,
        bucket: &Bucket,
        amount: u64,
        used_by: StoreTime,
        at: StoreTime,
    ) {
        let more = drained(amount.min(bucket.capacity) * bucket.unit, bucket, used_by, at);
        self.units += more.min(bucket.full().saturating_sub(self.units));
    }

    /// Tokens that are used, rounded up.
    pub const fn used(&self, bucket: &Bucket) -> u64 {
        self.units.div_ceil(bucket.unit) + self.debt
    }

    /// Whether `cost` more units fit.
    pub const fn has_capacity(&self, bucket: &Bucket, cost: u64) -> bool {
        cost <= bucket.capacity && cost * bucket.unit <= bucket.full().saturating_sub(self.units)
    }

    /// Charges a cost that is known to fit.
    pub fn charge(&mut self, bucket: &Bucket, cost: u64) {
        self.units += cost.min(bucket.capacity) * bucket.unit;
    }

    /// Refunds `amount`, which was used no later than `used_by`.
    ///
    /// The level at that time is unknown and assumed to be full, so that a busy caller gets a full refund. Nothing is
    /// refunded once a full bucket would have drained, since callers cannot bank unused capacity.
    pub fn refund(&mut self, bucket: &Bucket, amount: u64, used_by: StoreTime, at: StoreTime) {
        let of_debt = amount.min(self.debt);
        self.debt -= of_debt;
        let amount = amount - of_debt;
        let still_there = drained(bucket.full(), bucket, used_by, at);
        let refund = (amount.min(bucket.capacity) * bucket.unit).min(still_there);
        self.units = self.units.saturating_sub(refund);
    }

    /// The time until `cost` more units fit.
    pub fn wait(&self, bucket: &Bucket, at: StoreTime, cost: u64) -> Micros {
        let headroom = bucket.full() - cost.min(bucket.capacity) * bucket.unit;
        self.time_until(bucket, at, headroom)
    }

    /// The time until the bucket has drained.
    pub fn reset(&self, bucket: &Bucket, at: StoreTime) -> Micros {
        self.time_until(bucket, at, 0)
    }

    /// Time until the debt is repaid and the level has fallen to `units`; about [`MAX_DRAINS`] at most.
    fn time_until(&self, bucket: &Bucket, at: StoreTime, units: u64) -> Micros {
        let over = self.units.saturating_sub(units);
        if self.debt == 0 {
            return bucket.after(over.div_ceil(bucket.drain), at);
        }
        let over = over as f64 + self.debt as f64 * bucket.unit as f64;
        let ticks = libm::ceil(over / bucket.drain as f64) as u64;
        bucket.after(ticks.min(MAX_DRAINS.0 / bucket.tick), at)
    }
}

/// The level that remains after draining from `before` to `at`.
fn drained(units: u64, bucket: &Bucket, before: StoreTime, at: StoreTime) -> u64 {
    // A store transaction reads the level several times at the same instant.
    if at <= before {
        return units;
    }
    let ticks = at.0 / bucket.tick - before.0 / bucket.tick;
    // Comparing first keeps the product below 2^53.
    if ticks >= units.div_ceil(bucket.drain) { 0 } else { units - ticks * bucket.drain }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn window(micros: u64) -> Window {
        Window::new(Micros(micros)).expect("in range")
    }

    #[test]
    fn parameters_are_reduced_and_exact() {
        let of = |quota, micros, capacity| Bucket::new(quota, window(micros), capacity);
        let bucket = of(10, 1_000_000, 20).expect("it fits");
        assert_eq!((bucket.unit, bucket.drain, bucket.tick), (100_000, 1, 1));
        let three = of(3, 1_000_000, 3).expect("it fits");
        assert_eq!((three.unit, three.drain, three.tick), (1_000_000, 3, 1));
        // 999,983 is prime: with ticks of 1 µs a full bucket of a day would not fit.
        let day = of(999_983, 86_400_000_000, 999_983).expect("it fits");
        assert_eq!(day.tick, 10);
        assert!(of(1_000_000_000, 86_400_000_000, 1_000_000_000).is_some());
        assert_eq!(of(999_983, 400 * 86_400_000_000, MAX_COUNT), None);
        assert_eq!(of(1, 400 * 86_400_000_000, 1_000_000_000_000), None);
    }

    proptest! {
        /// As long as the level never reaches zero, no token is lost to rounding, however many requests there are.
        #[test]
        fn admits_exactly_rate_plus_capacity(
            quota in 1..5_000_u64,
            capacity in 16..100_u64,
            gaps in prop::collection::vec(0..3_000_u64, 1..300),
        ) {
            let bucket = Bucket::new(quota, window(1_000_000), capacity).expect("it fits");
            let mut level = Level::empty(&bucket);
            let mut admitted = 0_u64;
            let start = StoreTime(1_700_000_000_123_457);
            let mut at = start;
            for gap in core::iter::once(0).chain(gaps) {
                let now = at + Micros(gap);
                level.drain(&bucket, at, now);
                at = now;
                while level.has_capacity(&bucket, 1) {
                    level.charge(&bucket, 1);
                    admitted += 1;
                }
                let max = capacity as u128 * 1_000_000
                    + u128::from(quota) * u128::from(at.since(start).0);
                prop_assert_eq!(u128::from(admitted), max / 1_000_000);
            }
        }

        #[test]
        fn wait_is_exact(
            quota in 1..2_000_u64,
            micros in 1_000..100_000_000_u64,
            capacity in 1..2_000_u64,
            (cost, now) in (1..50_u64, 0..1_000_000_000_u64),
            filled in 0.0..=1.0_f64,
        ) {
            let Some(bucket) = Bucket::new(quota, window(micros), capacity) else { return Ok(()) };
            let cost = cost.min(capacity);
            let units = (bucket.full() as f64 * filled) as u64;
            let level = Level { debt: 0, units, unit: bucket.unit };
            let at = StoreTime(now);
            let wait = level.wait(&bucket, at, cost);
            let then = |now: StoreTime| {
                let mut level = level;
                level.drain(&bucket, at, now);
                level.has_capacity(&bucket, cost)
            };
            prop_assert!(then(at + wait));
            prop_assert!(wait == Micros::ZERO || !then(StoreTime((at + wait).0 - 1)));
            prop_assert!(wait <= MAX_DRAINS);
        }
    }

    #[test]
    fn smaller_burst_clamps_level() {
        let [large, small] = [1_000, 50]
            .map(|quota| Bucket::new(quota, window(60_000_000), quota).expect("it fits"));
        let mut level = Level::empty(&large);
        let at = StoreTime(60_000_000);
        level.charge(&large, 995);
        level.drain(&small, at, at);
        assert_eq!((level.used(&small), level.wait(&small, at, 1)), (50, Micros(1_200_000)));
    }

    #[test]
    fn refund_is_capped_by_undrained_capacity() {
        let bucket = Bucket::new(10, window(1_000_000), 10).expect("it fits");
        let used_by = StoreTime(1_000_000);
        let left = |after: u64, refund: u64| {
            let mut level = Level { debt: 0, units: bucket.full(), unit: bucket.unit };
            level.refund(&bucket, refund, used_by, used_by + Micros(after));
            level.used(&bucket)
        };
        // A busy caller gets a full refund, capped at the level.
        assert_eq!([0, 300_000, 600_000].map(|after| left(after, 4)), [6, 6, 6]);
        assert_eq!(left(0, 99), 0);
        // By now a full bucket would have drained partly, and then completely.
        assert_eq!([800_000, 1_000_000].map(|after| left(after, 4)), [8, 10]);
    }

    #[test]
    fn quota_change_converts_level_units() {
        let slow = Bucket::new(10, window(1_000_000), 10).expect("it fits");
        let fast = Bucket::new(30, window(1_000_000), 30).expect("it fits");
        let mut level = Level::empty(&slow);
        level.charge(&slow, 7);
        level.drain(&fast, StoreTime(5), StoreTime(5));
        assert_eq!(level.used(&fast), 7);
        level.drain(&slow, StoreTime(5), StoreTime(5));
        assert_eq!(
            (level.used(&slow), level.has_capacity(&slow, 3), level.has_capacity(&slow, 4)),
            (7, true, false)
        );
    }
}
