//! Estimates request rates from monotonic counters.
//!
//! Rates are exponentially weighted moving averages (EWMA), in which demand decays to about a third after one time
//! constant. They are bias-corrected so that new demand is not underestimated: `rate = Σ units · weight / Σ time ·
//! weight`.

use crate::time::{ClusterTime, Micros};

/// Time constant for surge detection.
const FAST: Micros = Micros::from_millis(40);
/// Demand above this multiple of the usual rate is a surge.
const SURGE_FACTOR: f64 = 1.6;
/// Demand that falls by more than this factor is considered to have stopped.
const FALL_FACTOR: f64 = 2.5;
/// Minimum number of recent requests needed to measure a rate.
const MIN_REQUESTS: f64 = 8.0;

/// An exponentially weighted rate.
#[derive(Debug, Clone, Copy, PartialEq)]
struct EwmaRate {
    /// The time constant.
    time_constant: Micros,
    /// Units per second, before bias correction.
    sum: f64,
    /// Total weight of the observed time, from 0 to 1, for bias correction.
    watched: f64,
}

impl EwmaRate {
    const fn new(time_constant: Micros) -> Self {
        Self { time_constant, sum: 0.0, watched: 0.0 }
    }

    /// Returns the decay factor over `after`.
    fn decay(&self, after: Micros) -> f64 {
        libm::exp(-seconds(after) / seconds(self.time_constant))
    }

    fn observe(&mut self, units: f64, over: Micros) {
        let weight = 1.0 - self.decay(over);
        self.sum += (units / seconds(over) - self.sum) * weight;
        self.watched += (1.0 - self.watched) * weight;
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
    /// The short-term rate.
    fast: EwmaRate,
    /// Over an eighth of the window, 150 ms to 2 s.
    usual: EwmaRate,
    /// Over half of the window, 500 ms to 5 s.
    slow: EwmaRate,
    /// Time of the last observation.
    pub(super) at: ClusterTime,
}

impl Demand {
    /// Starts measuring at `at`, for a limit with the given window length.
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

    /// Records `units` requested between the last observation and `at`.
    pub(super) fn observe(&mut self, units: f64, at: ClusterTime) {
        for rate in [&mut self.fast, &mut self.usual, &mut self.slow] {
            rate.observe(units, at.since(self.at));
        }
        self.at = at;
    }

    /// Returns units per second at `now`, assuming no requests since the last observation. `unit` is the cost of a
    /// request. After a surge or sudden drop, the short-term rate is used if it has enough samples.
    pub(super) fn present(&self, now: ClusterTime, unit: f64) -> f64 {
        let silent = now.since(self.at);
        let usual = self.usual.per_second() * self.usual.decay(silent);
        let fast = self.fast.per_second() * self.fast.decay(silent);
        let has_enough = usual.max(fast) * seconds(FAST) >= MIN_REQUESTS * unit;
        let has_changed = fast > SURGE_FACTOR * usual || fast < usual / FALL_FACTOR;
        if has_enough && has_changed { fast } else { usual }
    }

    /// Returns this demand relative to `local`, given the ratio of their `present` rates. If that is close to the
    /// long-term ratio, the difference is noise and the long-term ratio is used.
    pub(super) fn ratio_to(&self, local: &Self, present: f64) -> f64 {
        let slow = self.slow() / local.slow();
        let is_steady = present < SURGE_FACTOR * slow && slow < SURGE_FACTOR * present;
        if is_steady { slow } else { present }
    }

    /// Returns the exponentially decayed sum of recently requested units.
    pub(super) fn recent(&self, now: ClusterTime) -> f64 {
        self.slow.sum * seconds(self.slow.time_constant) * self.slow.decay(now.since(self.at))
    }

    /// Returns the long-term rate in units per second, as of the last observation.
    pub(super) fn slow(&self) -> f64 {
        self.slow.per_second()
    }
}
