//! Renewal: how used rights become free again under a global bucket or sliding window.
//!
//! A region holds a *share* of the limit's capacity, and runs the algorithm on that share alone:
//!
//! ```text
//! bucket:           used := max(0, used - share × elapsed / period)      period = burst × window / quantity
//! sliding window:   used := current + ⌈previous × left / window⌉
//! ```
//!
//! The store counts what is renewed like a refund. So a record's net use is the region's level, and spending,
//! transfers and healing are those of fixed windows. `docs/how-it-works/proofs.md` has the proof.

use super::{WindowBounds, sliding_window};
use crate::time::{ClusterTime, Micros, StoreTime};

/// The rule by which used rights become free again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Renewal {
    /// A full share drains at a steady rate within this time, 1 µs or more.
    Bucket(Micros),
    /// Use fades over the window after its own. Windows have this length.
    SlidingWindow(Micros),
}

/// How far a region's use has been renewed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct RenewalMark {
    /// The time up to which it was renewed.
    pub at: ClusterTime,
    /// Of a bucket: the part of a unit that has drained, in units × µs. Of a sliding window: the use in the window
    /// before that of `at`.
    pub rest: u64,
    /// Whether reports have raised the use beyond the region's share.
    pub in_debt: bool,
}

impl RenewalMark {
    /// A mark without a debt.
    pub const fn new(at: ClusterTime, rest: u64) -> Self {
        Self { at, rest, in_debt: false }
    }
}

/// What counts as used in a region, as of a mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct RenewingUse {
    pub(crate) used: u64,
    pub(crate) mark: RenewalMark,
}

impl Renewal {
    /// The time in which a whole share is renewed.
    pub const fn period(self) -> Micros {
        match self {
            Self::Bucket(period) | Self::SlidingWindow(period) => period,
        }
    }

    /// Use that was carried over into a term that begins at `start`.
    pub(crate) const fn carried(self, used: u64, start: ClusterTime) -> RenewingUse {
        let rest = match self {
            Self::Bucket(_) => 0,
            Self::SlidingWindow(_) => used,
        };
        RenewingUse { used, mark: RenewalMark::new(start, rest) }
    }

    /// The part of a region's use that a refund can take back. Use of the previous window only fades.
    pub(crate) fn refundable(self, level: RenewingUse) -> u64 {
        match self {
            Self::Bucket(_) => level.used,
            Self::SlidingWindow(length) => level.by_window(length)[0],
        }
    }

    /// What is left of a region's use at a later time, if the region holds `share` units meanwhile.
    pub(crate) fn advance(self, from: RenewingUse, share: u64, to: ClusterTime) -> RenewingUse {
        if to <= from.mark.at {
            return from;
        }
        let (used, rest) = match self {
            Self::Bucket(period) => drain(from, share, period, to),
            Self::SlidingWindow(length) => slide(from, length, to),
        };
        RenewingUse { used, mark: RenewalMark { at: to, rest, ..from.mark } }
    }
}

/// The use and the rest of a bucket at a later time.
fn drain(from: RenewingUse, share: u64, period: Micros, to: ClusterTime) -> (u64, u64) {
    // The script has no other numbers than these. They are exact below 2^53, and good to 16 digits above.
    let (period, elapsed) = (period.0 as f64, to.since(from.mark.at).0 as f64);
    let progress = share as f64 * elapsed + (from.mark.rest as f64).min(period - 1.0);
    let drained = libm::floor(progress / period);
    if drained >= from.used as f64 {
        return (0, 0);
    }
    let rest = (progress - drained * period).clamp(0.0, period - 1.0);
    (from.used - drained as u64, rest as u64)
}

/// The use and the rest of a sliding window at a later time.
fn slide(from: RenewingUse, length: Micros, to: ClusterTime) -> (u64, u64) {
    let [current, previous] =
        match (from.by_window(length), to.0 / length.0 - from.mark.at.0 / length.0) {
            (same, 0) => same,
            ([current, _], 1) => [0, current],
            _ => [0, 0],
        };
    (from.used.min(current + still_counts(previous, length, to)), previous)
}

impl RenewingUse {
    /// Under a sliding window: the use in the window of the mark, and in the one before.
    pub(crate) fn by_window(self, length: Micros) -> [u64; 2] {
        let RenewalMark { at, rest: previous, .. } = self.mark;
        [self.used.saturating_sub(still_counts(previous, length, at)), previous]
    }
}

/// The part of the previous window's use that counts at a cluster time.
pub(crate) fn still_counts(previous: u64, length: Micros, at: ClusterTime) -> u64 {
    let (window, at) = window_at(length, at);
    sliding_window::weight(previous, window, at)
}

/// The window around a cluster time, and that time, in the form that [`sliding_window`] computes with.
pub(crate) const fn window_at(length: Micros, at: ClusterTime) -> (WindowBounds, StoreTime) {
    (WindowBounds { starts: StoreTime(0), length }, StoreTime(at.0 % length.0))
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use proptest::prelude::*;

    use super::*;

    const SECOND: Micros = Micros::from_secs(1);

    fn used_after(renewal: Renewal, used: u64, share: u64, times: &[u64]) -> u64 {
        let start = RenewingUse { used, mark: RenewalMark::default() };
        times.iter().fold(start, |from, to| renewal.advance(from, share, ClusterTime(*to))).used
    }

    #[test]
    fn a_bucket_drains_at_the_rate_of_its_share() {
        let after = |share| used_after(Renewal::Bucket(SECOND), 30, share, &[250_000]);
        assert_eq!([0, 40, 80, 400].map(after), [30, 20, 10, 0]);
    }

    #[test]
    fn use_of_a_sliding_window_fades_in_the_next_one() {
        let after = |time| used_after(Renewal::SlidingWindow(SECOND), 40, 40, &[time]);
        assert_eq!([999_999, 1_000_000, 1_250_000, 2_000_000].map(after), [40, 40, 30, 0]);
    }

    proptest! {
        #[test]
        fn many_steps_renew_as_much_as_one(
            used in 0_u64..1_000_000,
            share in 0_u64..1_000_000,
            times in prop::collection::vec(0_u64..2_500_000, 1..40),
        ) {
            let latest: Vec<u64> = times.iter().copied().max().into_iter().collect();
            for renewal in [Renewal::Bucket(SECOND), Renewal::SlidingWindow(SECOND)] {
                let [many, one] = [&times, &latest].map(|times| used_after(renewal, used, share, times));
                prop_assert_eq!(many, one);
            }
        }
    }
}
