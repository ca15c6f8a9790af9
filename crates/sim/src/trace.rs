//! A 64-bit hash of the time and content of every event in a run.
//!
//! Bytes are read as little-endian words, so the hash is portable. Each word costs just one multiplication, since every
//! request contributes several. The mixing step is invertible, so runs that differ in a single word never collide.
//! Other non-adversarial runs collide with a probability of about 2^-64.

/// An incremental hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TraceHash(u64);

const BASIS: u64 = 0xcbf2_9ce4_8422_2325;
/// An odd number whose bits look random (2^64 divided by the golden ratio).
const FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;

impl TraceHash {
    /// Returns the initial state.
    pub(crate) const fn new() -> Self {
        Self(BASIS)
    }

    /// Feeds a number.
    pub(crate) const fn number(&mut self, n: u64) {
        let product = (self.0 ^ n).wrapping_mul(FACTOR);
        // The upper half of a product depends on all bits of its factors.
        self.0 = product ^ (product >> 32);
    }

    /// Hashes `bytes` without their length. Hash the length separately if it varies.
    pub(crate) fn bytes(&mut self, bytes: &[u8]) {
        let (whole, rest) = bytes.as_chunks::<8>();
        whole.iter().for_each(|chunk| self.number(u64::from_le_bytes(*chunk)));
        if !rest.is_empty() {
            let mut last = [0; 8];
            last[..rest.len()].copy_from_slice(rest);
            self.number(u64::from_le_bytes(last));
        }
    }

    /// The hash so far.
    pub(crate) const fn value(self) -> u64 {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn of(numbers: &[u64]) -> u64 {
        let mut trace = TraceHash::new();
        numbers.iter().for_each(|n| trace.number(*n));
        trace.value()
    }

    #[test]
    fn hash_is_stable_across_platforms() {
        let mut trace = TraceHash::new();
        trace.number(1);
        trace.bytes(b"tidegate-sim");
        assert_eq!(trace.value(), SEEN);
    }
    const SEEN: u64 = 0x20fd_e17f_76d7_f2ba;

    #[test]
    fn bytes_hash_as_zero_padded_words() {
        let mut trace = TraceHash::new();
        trace.bytes(&[1, 0, 0, 0, 0, 0, 0, 0, 2, 1]);
        assert_eq!(trace.value(), of(&[1, 0x102]));
    }

    #[test]
    fn order_matters() {
        assert_ne!(of(&[1, 2]), of(&[2, 1]));
    }

    #[test]
    fn similar_inputs_do_not_collide() {
        let mut seen = BTreeSet::new();
        for a in 0..300 {
            for b in 0..300 {
                seen.insert(of(&[a, 7, b]));
                seen.insert(of(&[a << 55, b << 40, 9, 7]));
            }
        }
        assert_eq!(seen.len(), 2 * 300 * 300);
    }

    #[test]
    fn single_bit_flip_avalanches() {
        let changed: u32 =
            (0..64).map(|bit| (of(&[5, 1 << bit, 9]) ^ of(&[5, 0, 9])).count_ones()).sum();
        assert!((26 * 64..38 * 64).contains(&changed), "{changed} of {}", 64 * 64);
    }
}
