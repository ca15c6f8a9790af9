//! Reference implementations of every algorithm except fixed windows, used by the central limiter, the ledger and the
//! checkers.
//!
//! They are deliberately independent of the core implementations that they verify.

use std::collections::VecDeque;

use tidegate_core::{
    policy::{Algorithm, Limit},
    time::{ClusterTime, Micros, Window, WindowId},
};

/// The tolerance for floating-point error.
pub const ROUNDING: f64 = 1e-6;

/// How usage expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MeterKind {
    /// Drains at a constant rate.
    Bucket,
    /// Decays over the next window.
    SlidingWindow,
    /// Expires one window length after the request.
    SlidingLog,
    /// Expires when the request ends, as in a concurrency limit.
    Concurrency,
}

/// A limit with a meter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MeterSpec {
    /// The algorithm.
    pub kind: MeterKind,
    /// The limit's window.
    pub window: Window,
    /// Units per window.
    pub quota: u64,
    /// The maximum level.
    pub capacity: u64,
}

impl MeterSpec {
    /// The meter of a limit; `None` for fixed windows.
    pub fn of(limit: &Limit) -> Option<Self> {
        let kind = match limit.algorithm {
            Algorithm::FixedWindow => return None,
            Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_) => MeterKind::Bucket,
            Algorithm::SlidingWindow => MeterKind::SlidingWindow,
            Algorithm::SlidingLog => MeterKind::SlidingLog,
            Algorithm::Concurrency => MeterKind::Concurrency,
        };
        Some(Self { kind, window: limit.window, quota: limit.quota, capacity: limit.capacity() })
    }

    /// Returns the units that the rate allows over `time`.
    pub fn units_in(&self, time: Micros) -> f64 {
        self.quota as f64 * time.0 as f64 / self.window.nominal_length().0 as f64
    }
}

/// One key's exact usage, with no replication delay.
#[derive(Debug, Clone, Default)]
pub struct IdealMeter {
    /// The time of the latest read.
    at: ClusterTime,
    /// A bucket's level, a log's sum, or the current window's usage.
    current: f64,
    /// The previous window's usage (sliding windows only).
    previous: f64,
    /// Each charge's expiry and cost, sorted by expiry (logs and concurrency limits only).
    ends: VecDeque<(ClusterTime, f64)>,
}

impl IdealMeter {
    /// Returns the usage at `now`. The meter's time never moves backwards.
    pub fn level(&mut self, spec: &MeterSpec, now: ClusterTime) -> f64 {
        let before = self.at;
        let now = now.max(self.at);
        self.at = now;
        match spec.kind {
            MeterKind::Bucket => {
                self.current = (self.current - spec.units_in(now.since(before))).max(0.0);
            }
            MeterKind::SlidingWindow => {
                let window_id = spec.window.id_at(now);
                (self.current, self.previous) = match window_id.0 - spec.window.id_at(before).0 {
                    0 => (self.current, self.previous),
                    1 => (0.0, self.current),
                    _ => (0.0, 0.0),
                };
                let left = spec.window.end(window_id).since(now).0 as f64;
                return self.current + self.previous * left / spec.window.nominal_length().0 as f64;
            }
            MeterKind::SlidingLog | MeterKind::Concurrency => {
                while let Some((_, cost)) =
                    self.ends.front().copied().filter(|(ends, _)| *ends <= now)
                {
                    self.ends.pop_front();
                    self.current -= cost;
                }
            }
        }
        self.current
    }

    /// Whether there is capacity for `cost` at `now`.
    pub fn has_capacity(&mut self, spec: &MeterSpec, now: ClusterTime, cost: u64) -> bool {
        self.level(spec, now) + cost as f64 <= spec.capacity as f64 + ROUNDING
    }

    /// Charges `cost` unconditionally and returns the excess over capacity, which is negative if there is headroom.
    ///
    /// A concurrency slot is occupied for `held`, which defaults to the window length.
    pub fn charge(
        &mut self,
        spec: &MeterSpec,
        at: ClusterTime,
        cost: u64,
        held: Option<Micros>,
    ) -> f64 {
        self.level(spec, at);
        let cost = cost as f64;
        let length = spec.window.nominal_length();
        if let Some(count) = self.count_of(spec, spec.window.id_at(at)) {
            *count += cost;
        }
        if matches!(spec.kind, MeterKind::SlidingLog | MeterKind::Concurrency) {
            let held = held.filter(|_| spec.kind == MeterKind::Concurrency);
            let ends = at + held.map_or(length, |held| held.min(length));
            self.ends.insert(self.ends.partition_point(|(other, _)| *other <= ends), (ends, cost));
        }
        self.level(spec, at) - spec.capacity as f64
    }

    /// Refunds usage charged in `window_id`. Concurrency slots are unaffected, since they expire on their own.
    pub fn refund(&mut self, spec: &MeterSpec, now: ClusterTime, window_id: WindowId, amount: f64) {
        self.level(spec, now);
        let Some(count) =
            self.count_of(spec, window_id).filter(|_| spec.kind != MeterKind::Concurrency)
        else {
            return;
        };
        *count = (*count - amount).max(0.0);
        take_from(self.ends.iter_mut(), amount);
    }

    /// Removes `amount` of the most recent usage.
    pub fn forgive(&mut self, spec: &MeterSpec, amount: f64) {
        if spec.kind == MeterKind::SlidingWindow {
            self.current -= amount;
        } else if spec.kind != MeterKind::Concurrency {
            self.current = (self.current - amount).max(0.0);
            // Removing the oldest entries instead would soon put the log over by the same units again.
            take_from(self.ends.iter_mut().rev(), amount);
        }
    }

    /// Returns the counter for `window_id`, unless it has expired.
    fn count_of(&mut self, spec: &MeterSpec, window_id: WindowId) -> Option<&mut f64> {
        match spec.window.id_at(self.at).0.saturating_sub(window_id.0) {
            _ if spec.kind != MeterKind::SlidingWindow => Some(&mut self.current),
            0 => Some(&mut self.current),
            1 => Some(&mut self.previous),
            _ => None,
        }
    }
}

/// Subtracts a total of `amount` from `entries`, in order.
fn take_from<'a>(entries: impl Iterator<Item = &'a mut (ClusterTime, f64)>, mut amount: f64) {
    for (_, cost) in entries {
        let less = amount.min(*cost);
        (*cost, amount) = (*cost - less, amount - less);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_expires_according_to_algorithm() {
        let levels = |kind| {
            let window = Window::new(Micros::from_secs(1)).unwrap();
            let spec = MeterSpec { kind, window, quota: 8, capacity: 10 };
            let mut meter = IdealMeter::default();
            let over =
                meter.charge(&spec, ClusterTime(500_000), 12, Some(Micros::from_millis(300)));
            assert_eq!(over, 2.0);
            [750_000, 1_250_000, 1_500_000, 2_000_000].map(|at| meter.level(&spec, ClusterTime(at)))
        };
        assert_eq!(levels(MeterKind::Bucket), [10.0, 6.0, 4.0, 0.0]);
        assert_eq!(levels(MeterKind::SlidingWindow), [12.0, 9.0, 6.0, 0.0]);
        assert_eq!(levels(MeterKind::SlidingLog), [12.0, 12.0, 0.0, 0.0]);
        assert_eq!(levels(MeterKind::Concurrency), [12.0, 0.0, 0.0, 0.0]);
    }
}
