//! Seeded random choices that favour extremes.

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tidegate_core::store::MAX_COUNT;

/// A source of random choices.
pub(super) struct FuzzRng(StdRng);

impl FuzzRng {
    pub(super) fn new(seed: u64) -> Self {
        Self(StdRng::seed_from_u64(seed))
    }

    pub(super) fn below(&mut self, end: usize) -> usize {
        self.0.random_range(0..end)
    }

    pub(super) fn one_in(&mut self, times: usize) -> bool {
        self.below(times) == 0
    }

    pub(super) fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())].clone()
    }

    /// A list of up to `max` items.
    pub(super) fn list<T>(&mut self, max: usize, mut item: impl FnMut(&mut Self) -> T) -> Vec<T> {
        (0..self.below(max + 1)).map(|_| item(self)).collect()
    }

    /// Returns a number up to 2^53 - 1: small, at an integer-width boundary, or of random magnitude.
    pub(super) fn count(&mut self) -> u64 {
        match self.below(4) {
            0 => self.pick(&[0, 1, 2, 3, 10, 1_000]),
            1 => self.pick(&[1, MAX_COUNT / 2, MAX_COUNT - 1, MAX_COUNT]),
            2 => (1 << self.pick(&[8, 16, 24, 31, 32, 52])) - self.pick(&[0, 1]),
            _ => self.0.random_range(0..=MAX_COUNT) >> self.below(53),
        }
    }

    /// Returns a 64-bit number.
    pub(super) fn wide(&mut self) -> u64 {
        let choices = [self.count(), MAX_COUNT + 1, (1 << 63) - 1, 1 << 63, u64::MAX];
        if self.one_in(2) { choices[0] } else { self.pick(&choices) }
    }

    /// Returns a 32-bit number.
    pub(super) fn narrow(&mut self) -> u32 {
        u32::try_from(self.count()).unwrap_or(u32::MAX)
    }

    /// Returns a number up to 2^53 - 1, biased toward the boundaries of a limit of `size`.
    pub(super) fn around(&mut self, size: u64) -> u64 {
        let any = self.count();
        self.pick(&[1, 1, size / 7, size / 2, size, size + 1, any, any]).min(MAX_COUNT)
    }

    /// Truncates `bytes` or overwrites a few of them.
    pub(super) fn damage(&mut self, mut bytes: Vec<u8>) -> Vec<u8> {
        if bytes.is_empty() || self.one_in(5) {
            bytes.truncate(self.below(bytes.len() + 1));
            return bytes;
        }
        for _ in 0..=self.below(3) {
            let at = self.below(bytes.len());
            let any = self.0.random();
            bytes[at] = self.pick(&[0, 0x7f, 0xff, any]);
        }
        bytes
    }
}
