//! Bursty traffic, modeled as a two-state Markov-modulated Poisson process.

use crate::rng::RandomStream;

/// The rates of the quiet and the busy state, as multiples of the load's mean rate.
const FACTORS: [f64; 2] = [1.0 / 3.0, 3.0];
/// The mean duration of each state, in microseconds. Durations are exponentially distributed.
const MEAN_DWELL_MICROS: [f64; 2] = [3e6, 1e6];

/// One region's states over time.
#[derive(Debug)]
pub(super) struct Burstiness {
    state: usize,
    until: f64,
    random: RandomStream,
}

impl Burstiness {
    /// Starts in the stationary distribution at `start`, in microseconds.
    pub(super) fn new(seed: u64, index: u64, start: f64) -> Self {
        let mut random = RandomStream::new(seed, "bursts", index);
        let state = usize::from(
            random.fraction() * (MEAN_DWELL_MICROS[0] + MEAN_DWELL_MICROS[1])
                >= MEAN_DWELL_MICROS[0],
        );
        let until = start + random.exponential(MEAN_DWELL_MICROS[state]);
        Self { state, until, random }
    }

    /// Returns the rate multiplier at `time` and when it next changes. `time` must not decrease between calls.
    pub(super) fn at(&mut self, time: f64) -> (f64, f64) {
        while self.until <= time {
            self.state = 1 - self.state;
            self.until += self.random.exponential(MEAN_DWELL_MICROS[self.state]);
        }
        (FACTORS[self.state], self.until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dwell_times_match_configured_means() {
        let mut states = Burstiness::new(7, 1, 0.0);
        let mut time = 0.0;
        let mut busy = 0.0;
        let mut changes = 0;
        while time < 40_000e6 {
            let (pattern, until) = states.at(time);
            assert!(until > time);
            busy += if pattern > 1.0 { until - time } else { 0.0 };
            (time, changes) = (until, changes + 1);
        }
        assert!((busy / time - 0.25).abs() < 0.01, "{}", busy / time);
        assert!((19_000..21_000).contains(&changes), "{changes}");
    }
}
