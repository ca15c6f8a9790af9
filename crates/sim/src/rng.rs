//! Independent random streams derived from one seed.
//!
//! Each stream is seeded from a purpose and an index, such as a region or link, so adding a stream or a draw leaves the
//! others unchanged. Distributions are implemented here because libraries may change their sampling between versions,
//! and they use `libm` because `std` may round differently across platforms.

use rand::{Rng, SeedableRng, rngs::Xoshiro256PlusPlus};

/// One stream of random numbers.
#[derive(Debug, Clone)]
pub struct RandomStream(Xoshiro256PlusPlus);

impl RandomStream {
    /// The stream of `seed` for `purpose` and `index`.
    pub fn new(seed: u64, purpose: &str, index: u64) -> Self {
        Self(Xoshiro256PlusPlus::seed_from_u64(mix(mix(seed) ^ mix(fnv(purpose)) ^ index)))
    }

    /// Returns a uniform value in `[0, 1)`.
    pub fn fraction(&mut self) -> f64 {
        // The 53 bits that a double holds exactly.
        (self.0.next_u64() >> 11) as f64 / (1_u64 << 53) as f64
    }

    /// Returns a uniform integer in `0..n`, or 0 if `n` is 0.
    pub fn below(&mut self, n: u64) -> u64 {
        // Multiply-shift has a negligible bias of at most n / 2^64.
        ((u128::from(self.0.next_u64()) * u128::from(n)) >> 64) as u64
    }

    /// Returns `true` with probability `share`. Consumes no randomness if `share` is 0 or less.
    pub fn chance(&mut self, share: f64) -> bool {
        share > 0.0 && self.fraction() < share
    }

    /// An exponentially distributed number with this mean.
    pub fn exponential(&mut self, mean: f64) -> f64 {
        -libm::log(1.0 - self.fraction()) * mean
    }

    /// Returns the underlying generator.
    pub fn into_rng(self) -> Xoshiro256PlusPlus {
        self.0
    }
}

/// Hashes a name with FNV-1a.
fn fnv(name: &str) -> u64 {
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
    name.bytes().fold(0xcbf2_9ce4_8422_2325, step)
}

/// Spreads every bit of `x` over all bits of the result (the finaliser of SplitMix64).
fn mix(x: u64) -> u64 {
    let x = x.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_are_deterministic_and_distinct() {
        let draws = |seed, purpose, index| {
            let mut stream = RandomStream::new(seed, purpose, index);
            [stream.below(u64::MAX), stream.below(u64::MAX)]
        };
        assert_eq!(draws(1, "links", 0), draws(1, "links", 0));
        assert_ne!(draws(1, "links", 0), draws(2, "links", 0));
        assert_ne!(draws(1, "links", 0), draws(1, "links", 1));
        assert_ne!(draws(1, "links", 0), draws(1, "stores", 0));
    }

    #[test]
    fn output_is_stable_across_platforms() {
        let mut stream = RandomStream::new(1, "links", 0);
        let seen = [stream.below(1_000_000), stream.below(1_000_000), stream.below(1_000_000)];
        assert_eq!(seen, FIRST);
    }
    const FIRST: [u64; 3] = [131_786, 678_154, 58_675];

    #[test]
    fn fnv_matches_test_vectors() {
        assert_eq!(fnv(""), 0xcbf2_9ce4_8422_2325);
        assert_eq!(fnv("a"), 0xaf63_dc4c_8601_ec8c);
        assert_eq!(fnv("foobar"), 0x8594_4171_f739_67e8);
    }

    #[test]
    fn exponential_has_requested_mean() {
        let mut stream = RandomStream::new(7, "arrivals", 0);
        let mean = (0..100_000).map(|_| stream.exponential(3.0)).sum::<f64>() / 100_000.0;
        assert!((2.95..3.05).contains(&mean), "{mean}");
    }

    #[test]
    fn below_is_uniform_and_in_range() {
        let mut stream = RandomStream::new(7, "callers", 0);
        let mut seen = [0_u32; 5];
        (0..5_000).for_each(|_| seen[stream.below(5) as usize] += 1);
        assert!(seen.iter().all(|n| (850..1_150).contains(n)), "{seen:?}");
        assert_eq!(stream.below(0), 0);
    }
}
