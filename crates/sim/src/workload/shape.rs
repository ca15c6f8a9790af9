//! How a load is distributed over regions and over time.
//!
//! A shape gives each region its share of the load's mean rate at each time. Over regions and a whole period the shares
//! add up to 1, whatever the shape, so the total rate is that of the scenario. Shares are piecewise constant, which
//! makes arrivals exact (and the same everywhere): no rate has to be integrated.

use tidegate_core::time::Micros;

/// Steps per sine period. Each changes the rate by at most 1.6% of the swing.
const STEPS: u64 = 200;

/// The shape of a load. Regions are indices of the topology.
#[derive(Debug, Clone, PartialEq)]
pub enum TrafficShape {
    /// Each region has a constant share; they add up to 1.
    Constant(Vec<f64>),
    /// A hot spot that moves to the next region after each period.
    Moving {
        /// How many regions there are.
        regions: usize,
        /// How long each region stays hot.
        period: Micros,
        /// That region's share; the others share the rest evenly. 1 if there is one region.
        share: f64,
    },
    /// Follow-the-sun traffic: a sine wave with a different phase in each region.
    Sine {
        /// How many regions there are.
        regions: usize,
        /// The length of a simulated day.
        period: Micros,
        /// The amplitude, relative to a region's mean: 0 to 1.
        swing: f64,
    },
    /// A low base load everywhere, plus periodic flash crowds in one region.
    Flash {
        /// How many regions there are.
        regions: usize,
        /// The constant load, even over all regions, relative to the mean rate.
        base: f64,
        /// The load that a flash adds, relative to the mean rate.
        more: f64,
        /// The region of the flashes.
        region: usize,
        /// The period of the flashes.
        every: Micros,
        /// The length of each flash, which occupies the end of its period.
        duration: Micros,
    },
}

impl TrafficShape {
    /// The number of regions.
    pub fn regions(&self) -> usize {
        match self {
            Self::Constant(shares) => shares.len(),
            Self::Moving { regions, .. }
            | Self::Sine { regions, .. }
            | Self::Flash { regions, .. } => *regions,
        }
    }

    /// A region's share, if it is constant.
    pub(super) fn still(&self, region: usize) -> Option<f64> {
        match self {
            Self::Constant(shares) => Some(shares[region]),
            _ => None,
        }
    }

    /// Whether a region ever has a share.
    pub(crate) fn reaches(&self, region: usize) -> bool {
        match self {
            Self::Constant(shares) => shares[region] > 0.0,
            Self::Moving { .. } | Self::Sine { .. } => true,
            Self::Flash { base, more, region: hot, .. } => {
                *base > 0.0 || (region == *hot && *more > 0.0)
            }
        }
    }

    /// Returns a region's share at `time` and the strictly later time at which it next changes. Times are microseconds
    /// since the load began.
    pub(super) fn share_at(&self, region: usize, time: f64) -> (f64, f64) {
        let now = time as u64;
        match *self {
            Self::Constant(ref shares) => (shares[region], f64::INFINITY),
            Self::Moving { regions, period, share } => {
                let turn = now / period.0;
                let hot = (turn % regions as u64) as usize == region;
                let rest = (1.0 - share) / (regions.max(2) - 1) as f64;
                (if hot { share } else { rest }, ((turn + 1) * period.0) as f64)
            }
            Self::Sine { regions, period, swing } => {
                let within = u128::from(now % period.0);
                let steps = u128::from(STEPS);
                let length = u128::from(period.0);
                let step = within * steps / length;
                let until = now - within as u64 + ((step + 1) * length).div_ceil(steps) as u64;
                let day = (step as f64 + 0.5) / STEPS as f64 - region as f64 / regions as f64;
                let wave = libm::cos(std::f64::consts::TAU * day);
                ((1.0 + swing * wave) / regions as f64, until as f64)
            }
            Self::Flash { regions, base, more, region: hot, every, duration } => {
                let begun = now / every.0 * every.0;
                let flash = begun + every.0 - duration.0;
                let end = begun + every.0;
                let even = base / regions as f64;
                if now < flash {
                    (even, flash as f64)
                } else {
                    (if region == hot { even + more } else { even }, end as f64)
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Integrates a region's share from 0 to `end`.
    fn total(shape: &TrafficShape, region: usize, end: u64) -> f64 {
        let mut time = 0.0;
        let mut sum = 0.0;
        while time < end as f64 {
            let (share, until) = shape.share_at(region, time);
            assert!(until > time, "{shape:?} stands still at {time}");
            assert!((0.0..).contains(&share), "{shape:?}: {share} at {time}");
            sum += share * (until.min(end as f64) - time);
            time = until;
        }
        sum
    }

    fn moving_ones() -> [TrafficShape; 4] {
        let period = Micros(999_983); // a prime, so that no step fits evenly
        [
            TrafficShape::Moving { regions: 3, period, share: 0.9 },
            TrafficShape::Sine { regions: 3, period: Micros(period.0 * 3), swing: 1.0 },
            TrafficShape::Flash {
                regions: 3,
                base: 0.3,
                more: 2.45,
                region: 2,
                every: Micros(7 * period.0),
                duration: Micros(2 * period.0),
            },
            TrafficShape::Flash {
                regions: 3,
                base: 0.0,
                more: 3.5,
                region: 0,
                every: Micros(7 * period.0),
                duration: Micros(2 * period.0),
            },
        ]
    }

    #[test]
    fn shares_average_to_one_over_full_periods() {
        let end = 21 * 999_983;
        for shape in moving_ones() {
            let sum: f64 = (0..3).map(|region| total(&shape, region, end)).sum();
            assert!((sum / end as f64 - 1.0).abs() < 1e-6, "{shape:?}: {sum}");
        }
    }

    #[test]
    fn moving_load_cycles_through_regions() {
        let shape = TrafficShape::Moving { regions: 3, period: Micros(100), share: 0.9 };
        let hot = |time| (0..3).find(|at| shape.share_at(*at, time).0 == 0.9);
        assert_eq!([0.0, 99.9, 100.0, 250.0, 300.0].map(hot), [0, 0, 1, 2, 0].map(Some));
        let (rest, until) = shape.share_at(1, 42.5);
        assert!((rest - 0.05).abs() < 1e-12 && until == 100.0);
        let alone = TrafficShape::Moving { regions: 1, period: Micros(100), share: 1.0 };
        assert_eq!(alone.share_at(0, 150.0), (1.0, 200.0));
    }

    #[test]
    fn sine_peaks_in_each_region_in_turn() {
        let shape = TrafficShape::Sine { regions: 4, period: Micros(1_000), swing: 0.8 };
        for (region, noon) in [(0, 0.0), (1, 250.0), (2, 500.0), (3, 750.0)] {
            let high = shape.share_at(region, noon).0;
            let low = shape.share_at(region, noon + 500.0).0;
            assert!((high - 1.8 / 4.0).abs() < 0.001 && (low - 0.2 / 4.0).abs() < 0.001);
        }
    }

    #[test]
    fn flash_occupies_end_of_period() {
        let every = Micros(700);
        let duration = Micros(200);
        let shape =
            TrafficShape::Flash { regions: 2, base: 0.3, more: 2.45, region: 1, every, duration };
        assert_eq!(shape.share_at(1, 499.0), (0.15, 500.0));
        assert_eq!(shape.share_at(1, 500.0), (0.15 + 2.45, 700.0));
        assert_eq!(shape.share_at(0, 500.0), (0.15, 700.0));
        assert_eq!(shape.share_at(1, 700.0), (0.15, 1_200.0));
    }
}
