//! The sliding window counter: the current window's usage, plus the previous window's weighted by its overlap with a
//! window ending now. This assumes that usage was evenly spread.
//!
//! ```text
//! left := ⌈(length - elapsed) / tick⌉      all := ⌊length / tick⌋      tick := ⌈length / 2^20⌉ µs
//! used := current + ⌈previous × left / all⌉
//! ```
//!
//! The fraction is rounded up and has at most 2^20 steps, which keeps products below 2^53. The formula is Cloudflare's
//! (*How we built rate limiting capable of scaling to millions of domains*, 2017). It is approximate for uneven usage:
//! a burst at the end of a window leaves less for the next, and no aligned window admits more than the quota. See
//! `docs/how-it-works/algorithm.md`.

use super::WindowBounds;
use crate::time::{ClusterTime, Micros, StoreTime};

/// The maximum number of ticks per window.
const STEPS: u64 = 1 << 20;

/// The part of the previous window's usage that still counts at a cluster time.
pub fn still_counts(previous: u64, length: Micros, at: ClusterTime) -> u64 {
    let window = WindowBounds { starts: StoreTime(0), length };
    weight(previous, window, StoreTime(at.0 % length.0))
}

fn tick(length: Micros) -> u64 {
    length.0.div_ceil(STEPS)
}

/// Time that is left of the window at `at`.
fn left(window: WindowBounds, at: StoreTime) -> Micros {
    Micros(window.ends().since(at).0.min(window.length.0))
}

/// The part of `previous` that counts while `left` µs of a window are left.
fn part(previous: u64, left: u64, length: Micros) -> u64 {
    let all = length.0 / tick(length);
    let left = left.div_ceil(tick(length)).min(all);
    (previous / all) * left + ((previous % all) * left).div_ceil(all)
}

/// The usage of the previous window that still counts at `at`.
pub fn weight(previous: u64, window: WindowBounds, at: StoreTime) -> u64 {
    part(previous, left(window, at).0, window.length)
}

/// The time until `cost` fits under `ceiling`.
pub fn wait(
    [current, previous]: [u64; 2],
    window: WindowBounds,
    at: StoreTime,
    cost: u64,
    ceiling: u64,
) -> Micros {
    let rest = left(window, at).0;
    let length = window.length;
    if current.saturating_add(cost) <= ceiling {
        let headroom = ceiling - current - cost;
        return Micros(rest - until(previous, headroom, rest, length));
    }
    // Wait into the next window, where the current usage becomes the previous usage.
    let headroom = ceiling.saturating_sub(cost);
    Micros(rest + length.0 - until(current, headroom, length.0, length))
}

/// The largest remaining window time, up to `max`, at which the weighted `previous` usage fits within `headroom`.
fn until(previous: u64, headroom: u64, max: u64, length: Micros) -> u64 {
    if part(previous, max, length) <= headroom {
        return max;
    }
    // Invariant: the usage fits with `low` ticks left, but not with `high`.
    let tick = tick(length);
    let (mut low, mut high) = (0, max.div_ceil(tick));
    while high - low > 1 {
        let middle = low + (high - low) / 2;
        if part(previous, middle * tick, length) <= headroom { low = middle } else { high = middle }
    }
    low * tick
}

/// The time until usage falls to zero.
pub fn reset([current, previous]: [u64; 2], window: WindowBounds, at: StoreTime) -> Micros {
    let rest = left(window, at);
    match (current, previous) {
        (0, 0) => Micros::ZERO,
        (0, _) => rest,
        _ => rest + window.length,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn window(length: u64) -> WindowBounds {
        WindowBounds { starts: StoreTime(1_000_000_000), length: Micros(length) }
    }

    #[test]
    fn previous_window_decays_linearly_and_rounds_up() {
        let of = |elapsed: u64| weight(10, window(1_000_000), StoreTime(1_000_000_000 + elapsed));
        assert_eq!([0, 1, 100_000, 500_000, 900_001, 999_999].map(of), [10, 10, 9, 5, 1, 1]);
        assert_eq!(of(1_000_000), 0);
        assert_eq!(weight(10, window(1_000_000), StoreTime(5)), 10, "before its label");
    }

    proptest! {
        /// The weight is exact up to rounding to whole units and to a millionth of the window.
        #[test]
        fn weight_is_exact_up_to_rounding(
            previous in 0..=crate::amount::MAX_COUNT,
            length in 1_000_u64..=400 * 86_400 * 1_000_000,
            elapsed in 0.0..=1.0_f64,
        ) {
            let elapsed = (length as f64 * elapsed) as u64;
            let at = StoreTime(1_000_000_000 + elapsed);
            let found = weight(previous, window(length), at);
            let exact = u128::from(previous) * u128::from(length - elapsed.min(length));
            let least = exact.div_ceil(u128::from(length)) as u64;
            prop_assert!(found >= least);
            prop_assert!(found <= least + previous / (STEPS / 2) + 1);
        }

        /// A request passes after its wait, and not sooner.
        #[test]
        fn wait_is_exact(
            (current, previous) in (0..2_000_u64, 0..2_000_u64),
            length in 1_000_u64..=100_000_000,
            elapsed in 0.0..1.0_f64,
            (cost, ceiling) in (1..50_u64, 50..2_000_u64),
        ) {
            let at = StoreTime(1_000_000_000 + (length as f64 * elapsed) as u64);
            let wait = wait([current, previous], window(length), at, cost, ceiling);
            let used = |at: StoreTime| {
                let over = at >= window(length).ends();
                let (now, before) = if over { (0, current) } else { (current, previous) };
                let starts = if over { window(length).ends() } else { window(length).starts };
                now + weight(before, WindowBounds { starts, ..window(length) }, at)
            };
            prop_assert!(used(at + wait) + cost <= ceiling);
            if wait > Micros::ZERO {
                let before = StoreTime((at + wait).0 - 1);
                prop_assert!(used(before) + cost > ceiling);
            }
        }
    }
}
