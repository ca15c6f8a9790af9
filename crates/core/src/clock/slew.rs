//! A clock that runs on monotonic time and is slewed towards a target. Once in use it never goes back, and never runs
//! slower than half its speed.

use super::offset;
use crate::time::{ClusterTime, Micros, MonoTime};

/// Lag above this is stepped rather than slewed. It exceeds measurement noise, but is well below the tolerance on
/// window bounds.
const STEP: Micros = Micros::from_millis(100);
/// While slewing, the clock gains or loses one part in this many: it runs at 1.5 or 0.5 times its speed.
const SLEW: u64 = 2;

#[derive(Debug, Clone, Copy)]
pub(super) struct SlewedClock {
    /// The reference point: the clock read `shows` at this instant.
    at: MonoTime,
    shows: ClusterTime,
    /// The target minus monotonic time.
    target: i64,
}

impl SlewedClock {
    /// Creates a clock that reads `time` at `now`.
    pub(super) fn new(now: MonoTime, time: ClusterTime) -> Self {
        Self { at: now, shows: time, target: offset(time, now) }
    }

    pub(super) const fn target(&self) -> i64 {
        self.target
    }

    pub(super) fn time(&self, now: MonoTime) -> ClusterTime {
        let elapsed = now.since(self.at);
        let max = (elapsed.0 / SLEW) as i64;
        let gap = self.target - offset(self.shows, self.at);
        ClusterTime((self.shows + elapsed).0.saturating_add_signed(gap.clamp(-max, max)))
    }

    /// Slews it towards `target`, if there is one. A clock that is not `in_use` is set to it at once.
    pub(super) fn aim(&mut self, now: MonoTime, target: Option<i64>, in_use: bool) {
        // Threads may pass slightly out-of-order times, which must not move the clock backwards.
        let now = now.max(self.at);
        self.set(now, self.time(now));
        self.target = target.unwrap_or(self.target);
        let goal = ClusterTime(now.0.saturating_add_signed(self.target));
        if !in_use || goal.since(self.shows) > STEP {
            self.set(now, goal);
        }
    }

    pub(super) fn set(&mut self, now: MonoTime, time: ClusterTime) {
        self.at = self.at.max(now);
        self.shows = time;
    }

    /// Like [`set`](Self::set), and makes that time the target as well.
    pub(super) fn rest_at(&mut self, now: MonoTime, time: ClusterTime) {
        self.set(now, time);
        self.target = offset(time, self.at);
    }
}
