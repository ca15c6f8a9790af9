//! Request cost distributions.

use crate::rng::RandomStream;

/// The maximum cost of a request, matching the server's API.
pub const MAX_COST: u64 = 1_000_000;

/// A cost, or how it is distributed. All costs are from 1 to [`MAX_COST`].
#[derive(Debug, Clone, PartialEq)]
pub enum Cost {
    /// A fixed cost.
    Constant(u64),
    /// A uniform distribution over `min..=max`.
    Uniform {
        /// The minimum cost.
        min: u64,
        /// The maximum cost.
        max: u64,
    },
    /// A truncated Pareto distribution, rounded down. Most costs are near `min`, and a few are far higher.
    Pareto {
        /// The shape parameter. Smaller values give a heavier tail.
        shape: f64,
        /// The minimum cost.
        min: u64,
        /// The maximum cost.
        max: u64,
    },
    /// Costs paired with their cumulative probabilities, the last of which is 1.
    List(Vec<(u64, f64)>),
}

impl Cost {
    /// Creates a weighted list. Weights must be positive but need not be normalized.
    pub fn list(weighted: &[(u64, f64)]) -> Self {
        let total: f64 = weighted.iter().map(|(_, weight)| weight).sum();
        let mut sum = 0.0;
        let upto = |(cost, weight): &(u64, f64)| {
            sum += weight / total;
            (*cost, sum)
        };
        Self::List(weighted.iter().map(upto).collect())
    }

    /// The mean.
    pub fn mean(&self) -> f64 {
        match self {
            Self::Constant(cost) => *cost as f64,
            Self::Uniform { min, max } => (*min + *max) as f64 / 2.0,
            // The tail-sum formula: E[X] = Σ P(X ≥ k).
            Self::Pareto { shape, min, max } => {
                let beyond = |cost| 1.0 - pareto_below(*shape, *min, *max, cost);
                *min as f64 + (*min + 1..=*max).map(beyond).sum::<f64>()
            }
            Self::List(list) => {
                let mut below = 0.0;
                let part = |(cost, upto): &(u64, f64)| {
                    let chance = upto - std::mem::replace(&mut below, *upto);
                    *cost as f64 * chance
                };
                list.iter().map(part).sum()
            }
        }
    }

    /// Samples a cost. This consumes one random number unless the cost is constant.
    pub fn draw(&self, random: &mut RandomStream) -> u64 {
        match self {
            Self::Constant(cost) => *cost,
            Self::Uniform { min, max } => min + random.below(max - min + 1),
            Self::Pareto { shape, min, max } => {
                let (low, high) = (*min as f64, *max as f64 + 1.0);
                let tail = 1.0 - libm::pow(low / high, *shape);
                let drawn = low / libm::pow(1.0 - random.fraction() * tail, 1.0 / shape);
                (drawn as u64).clamp(*min, *max)
            }
            Self::List(list) => {
                let drawn = random.fraction();
                let at = list.partition_point(|(_, upto)| *upto <= drawn);
                list[at.min(list.len() - 1)].0
            }
        }
    }
}

/// Returns P(X < `cost`) for a Pareto distribution truncated to `min..max + 1`.
fn pareto_below(shape: f64, min: u64, max: u64, cost: u64) -> f64 {
    let low = min as f64;
    let high = max as f64 + 1.0;
    let at = cost as f64;
    (1.0 - libm::pow(low / at, shape)) / (1.0 - libm::pow(low / high, shape))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all() -> Vec<(Cost, u64, u64)> {
        vec![
            (Cost::Constant(7), 7, 7),
            (Cost::Uniform { min: 3, max: 11 }, 3, 11),
            (Cost::Pareto { shape: 1.5, min: 2, max: 400 }, 2, 400),
            (Cost::Pareto { shape: 1.0, min: 1, max: 1_000 }, 1, 1_000),
            (Cost::list(&[(1, 6.0), (10, 3.0), (100, 1.0)]), 1, 100),
        ]
    }

    #[test]
    fn samples_match_mean_and_bounds() {
        for (cost, min, max) in all() {
            let mut random = RandomStream::new(7, "cost", 0);
            let drawn: Vec<u64> = (0..400_000).map(|_| cost.draw(&mut random)).collect();
            let mean = drawn.iter().sum::<u64>() as f64 / drawn.len() as f64;
            assert!((mean / cost.mean() - 1.0).abs() < 0.02, "{cost:?}: {mean}, {}", cost.mean());
            assert!(drawn.iter().all(|n| (min..=max).contains(n)), "{cost:?}");
            assert!(drawn.contains(&min), "{cost:?}");
        }
    }

    #[test]
    fn list_follows_weights() {
        let cost = Cost::list(&[(1, 6.0), (10, 3.0), (100, 1.0)]);
        let mut random = RandomStream::new(7, "cost", 0);
        let drawn: Vec<u64> = (0..100_000).map(|_| cost.draw(&mut random)).collect();
        for (wanted, share) in [(1, 0.6), (10, 0.3), (100, 0.1)] {
            let n = drawn.iter().filter(|n| **n == wanted).count() as f64;
            assert!((n / 100_000.0 - share).abs() < 0.005, "{wanted}: {n}");
        }
        assert!((cost.mean() - 13.6).abs() < 1e-9);
    }

    #[test]
    fn pareto_has_heavy_tail() {
        let mut random = RandomStream::new(7, "cost", 0);
        let cost = Cost::Pareto { shape: 1.0, min: 1, max: 1_000 };
        let large = (0..100_000).filter(|_| cost.draw(&mut random) >= 100).count();
        // The expected fraction is (1/100 - 1/1001) / (1 - 1/1001).
        assert!((800..1_000).contains(&large), "{large}");
    }
}
