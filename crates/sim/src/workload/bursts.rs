//! Bursty traffic: a Poisson process whose rate changes between two at random (a two-state
//! Markov-modulated Poisson process).

use serde::Deserialize;
use tidegate_core::time::Micros;

use crate::{duration, rng::RandomStream};

/// The two states of a bursty load, quiet and busy in either order.
#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Bursts {
    /// The rates of the two states. Only their ratio counts, since the mean rate is the load's.
    pub rates: [f64; 2],
    /// The mean duration of each state; it is exponentially distributed.
    #[serde(deserialize_with = "duration::pair")]
    pub stays: [Micros; 2],
    /// Whether all regions change at once; otherwise each has its own times.
    pub together: bool,
}

impl Default for Bursts {
    fn default() -> Self {
        Self { rates: [1.0, 9.0], stays: [3, 1].map(Micros::from_secs), together: false }
    }
}

impl Bursts {
    /// How many times the mean rate each state has.
    fn factors(&self) -> [f64; 2] {
        let stays = self.stays.map(|stay| stay.0 as f64);
        let time = stays[0] + stays[1];
        let mean = (self.rates[0] * stays[0] + self.rates[1] * stays[1]) / time;
        self.rates.map(|rate| rate / mean)
    }
}

/// One region's states over time.
#[derive(Debug)]
pub(super) struct Burstiness {
    factors: [f64; 2],
    stays: [f64; 2],
    state: usize,
    until: f64,
    random: RandomStream,
}

impl Burstiness {
    /// Starts at a time in microseconds, as if the states had been going on for ever.
    pub(super) fn new(bursts: Bursts, seed: u64, index: u64, start: f64) -> Self {
        let stays = bursts.stays.map(|stay| stay.0 as f64);
        // The upper half of the index is the load, and the lower half the region.
        let index = if bursts.together { index >> 32 << 32 } else { index };
        let mut random = RandomStream::new(seed, "bursts", index);
        let state = usize::from(random.fraction() * (stays[0] + stays[1]) >= stays[0]);
        let until = start + random.exponential(stays[state]);
        Self { factors: bursts.factors(), stays, state, until, random }
    }

    /// The pace at a time, and until when it lasts. Times must not fall.
    pub(super) fn at(&mut self, time: f64) -> (f64, f64) {
        while self.until <= time {
            self.state = 1 - self.state;
            self.until += self.random.exponential(self.stays[self.state]);
        }
        (self.factors[self.state], self.until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BURSTS: Bursts = Bursts {
        rates: [1.0, 9.0],
        stays: [Micros::from_secs(3), Micros::from_secs(1)],
        together: false,
    };

    #[test]
    fn the_mean_rate_factor_is_one() {
        assert_eq!(BURSTS.factors(), [1.0 / 3.0, 3.0]);
    }

    #[test]
    fn states_last_as_long_as_they_should() {
        let mut states = Burstiness::new(BURSTS, 7, 1, 0.0);
        let (mut time, mut busy, mut changes) = (0.0, 0.0, 0);
        while time < 40_000e6 {
            let (pattern, until) = states.at(time);
            assert!(until > time);
            busy += if pattern > 1.0 { until - time } else { 0.0 };
            (time, changes) = (until, changes + 1);
        }
        assert!((busy / time - 0.25).abs() < 0.01, "{}", busy / time);
        assert!((19_000..21_000).contains(&changes), "{changes}");
    }

    #[test]
    fn regions_change_together_or_each_by_itself() {
        let first =
            |together, index| Burstiness::new(Bursts { together, ..BURSTS }, 7, index, 0.0).at(0.0);
        let (here, there, next_load) = (1 << 32 | 1, 1 << 32 | 2, 2 << 32 | 1);
        assert_eq!(first(true, here), first(true, there));
        assert_ne!(first(true, here), first(true, next_load));
        assert_ne!(first(false, here), first(false, there));
    }
}
