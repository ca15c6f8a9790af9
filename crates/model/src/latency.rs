//! Typical latencies between cloud regions, shared by `tidegate dev` and the simulator.

use crate::time::Micros;

/// Typical round trips between common region names of public clouds, in milliseconds.
const TYPICAL: &[(&str, &str, u64)] = &[
    ("us-east", "us-west", 65),
    ("us-east", "eu-west", 70),
    ("us-east", "ap-south", 190),
    ("us-east", "ap-northeast", 150),
    ("us-west", "eu-west", 130),
    ("us-west", "ap-south", 220),
    ("us-west", "ap-northeast", 100),
    ("eu-west", "ap-south", 120),
    ("eu-west", "ap-northeast", 210),
    ("ap-south", "ap-northeast", 125),
    ("eu", "us", 80),
    ("eu", "ap", 180),
    ("us", "ap", 150),
];

/// The round trip between any other two regions, in milliseconds.
const OTHER: u64 = 100;

/// The typical round-trip time between two different regions, or 100 ms for unrecognized names.
pub fn typical_round_trip(one: &str, other: &str) -> Micros {
    let pair = |&&(a, b, _): &&(&str, &str, u64)| (a, b) == (one, other) || (b, a) == (one, other);
    Micros::from_millis(TYPICAL.iter().find(pair).map_or(OTHER, |(_, _, ms)| *ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_are_symmetric() {
        for &(one, other, ms) in TYPICAL {
            assert_eq!(typical_round_trip(one, other), Micros::from_millis(ms));
            assert_eq!(typical_round_trip(other, one), Micros::from_millis(ms));
        }
        assert_eq!(typical_round_trip("eu", "mars"), Micros::from_millis(OTHER));
    }
}
