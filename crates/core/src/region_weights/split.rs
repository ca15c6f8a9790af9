//! Splits a quota into a base share for each configured region.

use alloc::{boxed::Box, vec::Vec};

use crate::ids::RegionNumber;

/// Maximum number of configured regions.
pub const MAX_REGIONS: usize = 32;
/// The largest weight.
pub const MAX_WEIGHT: u32 = 1_000_000;

/// An invalid set of region weights.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RegionWeightsError {
    /// There are no regions, or more than [`MAX_REGIONS`].
    #[error("names {found} regions, not 1 to {MAX_REGIONS}")]
    Regions {
        /// The number of regions given.
        found: usize,
    },
    /// Two regions have the same number.
    #[error("two regions have the same number: rename one of them")]
    Duplicate,
    /// A weight exceeds [`MAX_WEIGHT`], or all weights are 0.
    #[error("the weight {weight} is not between 0 and {MAX_WEIGHT}, or all weights are 0")]
    Weight {
        /// The largest weight given.
        weight: u32,
    },
}

/// Configured regions and their weights.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct RegionWeights {
    /// Sorted by region number.
    weights: Box<[(RegionNumber, u32)]>,
    total: u64,
}

impl RegionWeights {
    /// Validates regions and their weights. A region with weight 0 has no base share and relies on transfers.
    pub fn new(regions: &[(RegionNumber, u32)]) -> Result<Self, RegionWeightsError> {
        if regions.is_empty() || regions.len() > MAX_REGIONS {
            return Err(RegionWeightsError::Regions { found: regions.len() });
        }
        let mut weights = regions.to_vec();
        weights.sort_unstable();
        if weights.windows(2).any(|pair| pair[0].0 == pair[1].0) {
            return Err(RegionWeightsError::Duplicate);
        }
        let heaviest = weights.iter().map(|(_, weight)| *weight).max().unwrap_or_default();
        if heaviest == 0 || heaviest > MAX_WEIGHT {
            return Err(RegionWeightsError::Weight { weight: heaviest });
        }
        let total = weights.iter().map(|(_, weight)| u64::from(*weight)).sum();
        Ok(Self { weights: weights.into(), total })
    }

    /// Gives all regions the same weight.
    pub fn even(regions: &[RegionNumber]) -> Result<Self, RegionWeightsError> {
        Self::new(&regions.iter().map(|region| (*region, 1)).collect::<Vec<_>>())
    }

    /// The configured regions, by number.
    pub fn regions(&self) -> impl ExactSizeIterator<Item = RegionNumber> {
        self.weights.iter().map(|(region, _)| *region)
    }

    /// Whether a region is configured.
    pub fn has(&self, region: RegionNumber) -> bool {
        self.weights.binary_search_by_key(&region, |(region, _)| *region).is_ok()
    }

    /// Returns a region's weight and the total weight.
    pub(crate) fn fraction(&self, region: RegionNumber) -> (u32, u64) {
        (self.weight(region), self.total)
    }

    /// Packs each region and weight into an integer, for hashing.
    pub(super) fn numbers(&self) -> impl Iterator<Item = u64> {
        self.weights.iter().map(|(region, weight)| u64::from(region.0) << 32 | u64::from(*weight))
    }

    /// The weight of a region; 0 for one that is not configured.
    pub fn weight(&self, region: RegionNumber) -> u32 {
        let at = self.weights.binary_search_by_key(&region, |(region, _)| *region);
        at.map_or(0, |at| self.weights[at].1)
    }

    /// Returns a region's base share of `quota`, apportioned by the D'Hondt method. The shares add up to `quota`
    /// (INV-12), and none decreases when the quota is raised.
    pub fn base(&self, quota: u64, region: RegionNumber) -> u64 {
        self.bases(quota).find(|(of, _)| *of == region).map_or(0, |(_, base)| base)
    }

    /// All regions and their [bases](Self::base).
    pub(crate) fn bases(&self, quota: u64) -> impl Iterator<Item = (RegionNumber, u64)> {
        // Every region gets at least its proportional share rounded down, so start from there.
        let mut bases = [0; MAX_REGIONS];
        let whole = quota / self.total;
        let rest = quota % self.total;
        let weight = |at: usize| u64::from(self.weights[at].1);
        for (at, base) in bases[..self.weights.len()].iter_mut().enumerate() {
            *base = whole * weight(at) + rest * weight(at) / self.total;
        }
        for _ in bases.iter().sum()..quota {
            // Find the largest weight / (base + 1), without dividing.
            let product =
                |one, other: usize| u128::from(weight(one)) * u128::from(bases[other] + 1);
            let better = |best, at| if product(at, best) > product(best, at) { at } else { best };
            let next = (1..self.weights.len()).fold(0, better);
            bases[next] += 1;
        }
        self.regions().zip(bases)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::amount::MAX_COUNT;
    use proptest::prelude::*;

    #[test]
    fn rejects_invalid_weights() {
        assert_eq!(RegionWeights::new(&[]), Err(RegionWeightsError::Regions { found: 0 }));
        let same = [(RegionNumber(1), 1), (RegionNumber(1), 2)];
        assert_eq!(RegionWeights::new(&same), Err(RegionWeightsError::Duplicate));
        assert_eq!(
            RegionWeights::new(&[(RegionNumber(1), 0)]),
            Err(RegionWeightsError::Weight { weight: 0 })
        );
        let heavy = [(RegionNumber(1), MAX_WEIGHT + 1)];
        assert!(matches!(RegionWeights::new(&heavy), Err(RegionWeightsError::Weight { .. })));
    }

    #[test]
    fn remainder_goes_to_the_lowest_region_numbers() {
        let split = RegionWeights::even(&[RegionNumber(3), RegionNumber(1), RegionNumber(2)])
            .expect("fine");
        let bases = [1, 2, 3].map(|n| split.base(8, RegionNumber(n)));
        assert_eq!(bases, [3, 3, 2]);
        assert_eq!(split.base(8, RegionNumber(9)), 0, "not configured");
    }

    proptest! {
        /// INV-12: the bases add up to the quota exactly.
        #[test]
        fn bases_add_up(
            weights in prop::collection::vec(0..=MAX_WEIGHT, 1..=MAX_REGIONS),
            quota in 1..=MAX_COUNT,
        ) {
            prop_assume!(weights.iter().any(|weight| *weight > 0));
            let regions: Vec<_> =
                weights.iter().enumerate().map(|(i, w)| (RegionNumber(i as u32), *w)).collect();
            let split = RegionWeights::new(&regions).expect("fine");
            let sum: u64 = split.regions().map(|r| split.base(quota, r)).sum();
            prop_assert_eq!(sum, quota);
            for region in split.regions() {
                prop_assert!(split.base(quota - 1, region) <= split.base(quota, region));
            }
        }
    }
}
