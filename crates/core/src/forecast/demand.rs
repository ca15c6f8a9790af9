//! Request rates, from counts that only grow.
//!
//! Rates are exponentially weighted moving averages (EWMA): demand of a time constant ago weighs a third of the present
//! one. A rate that has not been watched for long is corrected for that, so that a sudden demand is not taken for a
//! small one: `rate = Σ units · weight / Σ time · weight`.

use crate::time::{ClusterTime, Micros};

/// How far back a surge is looked for.
const FAST: Micros = Micros::from_millis(40);
/// This many times the usual demand is a surge.
const SURGE_FACTOR: f64 = 1.6;
/// This many times below the usual, a demand has ended.
const FALL_FACTOR: f64 = 2.5;
/// Fewer recent requests than this are too few to measure a rate.
const MIN_REQUESTS: f64 = 8.0;

/// An exponentially weighted rate.
#[derive(Debug, Clone, Copy, PartialEq)]
struct EwmaRate {
    /// The time constant.
    memory: Micros,
    /// Units per second, as if there had been none before it was watched.
    sum: f64,
    /// Of the weight of all time before now, the part that was watched: 0 to 1.
    watched: f64,
}

impl EwmaRate {
    const fn new(memory: Micros) -> Self {
        Self { memory, sum: 0.0, watched: 0.0 }
    }

    /// The weight that is left of the past after a time.
    fn fading(&self, after: Micros) -> f64 {
        libm::exp(-seconds(after) / seconds(self.memory))
    }

    fn observe(&mut self, units: f64, over: Micros) {
        let news = 1.0 - self.fading(over);
        self.sum += (units / seconds(over) - self.sum) * news;
        self.watched += (1.0 - self.watched) * news;
    }

    fn per_second(&self) -> f64 {
        if self.watched > 0.0 { self.sum / self.watched } else { 0.0 }
    }
}

pub(super) fn seconds(span: Micros) -> f64 {
    span.0 as f64 / 1e6
}

/// The demand of one region for one key.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Demand {
    /// Over the last moments.
    fast: EwmaRate,
    /// Over an eighth of the window, 150 ms to 2 s.
    usual: EwmaRate,
    /// Over half of the window, 500 ms to 5 s.
    slow: EwmaRate,
    /// As of when it is known.
    pub(super) at: ClusterTime,
}

impl Demand {
    /// No demand yet for a limit with windows of this length, watched from `at` on.
    pub(super) fn new(window: Micros, at: ClusterTime) -> Self {
        let part = |n, least, max| {
            EwmaRate::new(
                window.divided_by(n).clamp(Micros::from_millis(least), Micros::from_millis(max)),
            )
        };
        Self {
            fast: EwmaRate::new(FAST),
            usual: part(8, 150, 2_000),
            slow: part(2, 500, 5_000),
            at,
        }
    }

    /// Observes `units` that were requested since the last observation, until the later time `at`.
    pub(super) fn observe(&mut self, units: f64, at: ClusterTime) {
        for rate in [&mut self.fast, &mut self.usual, &mut self.slow] {
            rate.observe(units, at.since(self.at));
        }
        self.at = at;
    }

    /// Units per second at `now`, if no more requests came until then. Requests cost `unit`. After a surge or a sudden
    /// end only the last moments count, if they have enough requests.
    pub(super) fn present(&self, now: ClusterTime, unit: f64) -> f64 {
        let silent = now.since(self.at);
        let usual = self.usual.per_second() * self.usual.fading(silent);
        let fast = self.fast.per_second() * self.fast.fading(silent);
        let has_enough = usual.max(fast) * seconds(FAST) >= MIN_REQUESTS * unit;
        let has_changed = fast > SURGE_FACTOR * usual || fast < usual / FALL_FACTOR;
        if has_enough && has_changed { fast } else { usual }
    }

    /// This demand as a multiple of the `local` region's, given the ratio of their `present` rates. While that is near the
    /// ratio over the longer time, it differs by chance, and the longer time is the better measure.
    pub(super) fn ratio_to(&self, local: &Self, present: f64) -> f64 {
        let slow = self.slow() / local.slow();
        let is_steady = present < SURGE_FACTOR * slow && slow < SURGE_FACTOR * present;
        if is_steady { slow } else { present }
    }

    /// Units requested within the longer time, of which the latest count most.
    pub(super) fn recent(&self, now: ClusterTime) -> f64 {
        self.slow.sum * seconds(self.slow.memory) * self.slow.fading(now.since(self.at))
    }

    /// Units per second over a longer time, until the last observation.
    pub(super) fn slow(&self) -> f64 {
        self.slow.per_second()
    }
}
