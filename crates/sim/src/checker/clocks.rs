//! Tracks node clocks and the periods in which they agreed. Window IDs derive from the local clock, so checkers must
//! allow skewed nodes to count in different windows.

use std::collections::VecDeque;

use tidegate_core::time::{ClusterTime, Micros, Window};

use crate::{queue::SimTime, scenario::RunSchedule};

/// The largest skew at which clocks are considered to agree. Window bounds tolerate this much.
const SKEW_TOLERANCE: Micros = Micros::from_millis(500);
/// The number of skew periods to retain before merging the oldest.
const MAX_TIMES: usize = 4_096;

/// A period in which clocks differed.
#[derive(Debug, Clone, Copy)]
struct SkewPeriod {
    from: SimTime,
    to: SimTime,
    by: Micros,
}

/// The clocks of all incarnations.
#[derive(Debug, Default)]
pub(crate) struct ObservedClocks {
    /// Each incarnation's last sampled offset from true time.
    offsets: Vec<Option<i64>>,
    apart: VecDeque<SkewPeriod>,
    /// The largest step of any clock since the last comparison. For a moment that clock differed from others, even if
    /// all have made the same step by the next sample.
    stepped: Micros,
    /// The lowest offset at the last comparison that found a live node.
    slowest: Option<i64>,
    looked: SimTime,
}

impl ObservedClocks {
    pub(super) fn note(
        &mut self,
        incarnation: usize,
        truth: &RunSchedule,
        at: SimTime,
        shows: ClusterTime,
    ) {
        let new = shows.0 as i64 - truth.cluster_time(at).0 as i64;
        if let Some(old) = super::history::get_or_grow(&mut self.offsets, incarnation).replace(new)
        {
            self.stepped = self.stepped.max(Micros(new.abs_diff(old)));
        }
    }

    fn offsets<'a>(&'a self, alive: &'a [bool]) -> impl Iterator<Item = i64> + 'a {
        self.offsets
            .iter()
            .zip(alive)
            .filter(|(_, alive)| **alive)
            .filter_map(|(offset, _)| *offset)
    }

    /// Compares the clocks of live nodes once all have been sampled.
    pub(super) fn compare(&mut self, alive: &[bool], at: SimTime) {
        let range = self.offsets(alive).min().zip(self.offsets(alive).max());
        // Time also steps back if all nodes stop, and the next one starts with an older clock.
        if let Some((min, max)) = range
            && let Some(previous) = self.slowest.replace(min)
            && max < previous
        {
            self.stepped = self.stepped.max(Micros(previous.abs_diff(max)));
        }

        let by = Micros(range.map_or(0, |(min, max)| max.abs_diff(min)));
        let by = by.max(std::mem::take(&mut self.stepped));
        let from = std::mem::replace(&mut self.looked, at);
        // Skew this small is ignored for all windows.
        if by <= Micros::from_millis(50) {
            return;
        }
        match self.apart.back_mut() {
            Some(last) if last.to == from && by.0.abs_diff(last.by.0) <= last.by.0 / 8 => {
                (last.to, last.by) = (at, last.by.max(by));
            }
            _ => self.apart.push_back(SkewPeriod { from, to: at, by }),
        }
        if self.apart.len() > MAX_TIMES
            && let Some(oldest) = self.apart.pop_front()
            && let Some(next) = self.apart.front_mut()
        {
            (next.from, next.by) = (oldest.from, next.by.max(oldest.by));
        }
    }

    /// Whether the clocks agreed on window IDs between `from` and `to`.
    pub(crate) fn agree(&self, window: Window, from: SimTime, to: SimTime) -> bool {
        let max = SKEW_TOLERANCE.min(window.nominal_length().divided_by(2));
        // Clocks that differed at the last sample are assumed to differ still.
        let meets =
            |apart: &&SkewPeriod| apart.from <= to && (from <= apart.to || apart.to == self.looked);
        self.apart.iter().filter(meets).all(|apart| apart.by <= max)
    }

    /// Returns the clock furthest ahead, extrapolated from the last samples, or true time if no node is alive.
    pub(super) fn latest(&self, alive: &[bool], truth: &RunSchedule, at: SimTime) -> ClusterTime {
        ClusterTime(
            truth.cluster_time(at).0.saturating_add_signed(self.offsets(alive).max().unwrap_or(0)),
        )
    }

    /// The clock that was furthest behind at the last sample.
    pub(super) fn earliest(&self, alive: &[bool], truth: &RunSchedule) -> Option<ClusterTime> {
        let min = self.offsets(alive).min()?;
        Some(ClusterTime(truth.cluster_time(self.looked).0.saturating_add_signed(min)))
    }
}

#[cfg(test)]
mod tests {
    use super::{super::testing::history, *};

    const SECOND: u64 = 1_000_000;

    /// Samples two clocks once per second, with the given skews in milliseconds.
    fn clocks(apart: &[u64]) -> (ObservedClocks, RunSchedule) {
        let truth = history().metadata.schedule;
        let mut clocks = ObservedClocks::default();
        for (n, ms) in apart.iter().enumerate() {
            let at = SimTime(n as u64 * SECOND);
            clocks.note(0, &truth, at, truth.cluster_time(at));
            clocks.note(1, &truth, at, truth.cluster_time(at) + Micros::from_millis(*ms));
            clocks.compare(&[true, true], at);
        }
        (clocks, truth)
    }

    #[test]
    fn skew_persists_until_next_sample() {
        let window = Window::new(Micros::from_secs(60)).expect("in range");
        let since = |(clocks, _): (ObservedClocks, RunSchedule)| {
            let at = clocks.looked + Micros::from_millis(10);
            clocks.agree(window, at, at)
        };
        assert!(!since(clocks(&[0, 9_000])));
        assert!(since(clocks(&[0, 9_000, 0, 0])));
    }

    #[test]
    fn simultaneous_steps_count_as_skew() {
        let (mut clocks, truth) = clocks(&[0, 0]);
        let at = SimTime(2 * SECOND);
        for incarnation in 0..2 {
            clocks.note(incarnation, &truth, at, truth.cluster_time(at) + Micros::from_secs(30));
        }
        clocks.compare(&[true, true], at);
        let window = Window::new(Micros::from_secs(60)).expect("in range");
        assert!(clocks.agree(window, SimTime(0), SimTime(SECOND / 2)));
        assert!(!clocks.agree(window, SimTime(0), at));
    }

    #[test]
    fn full_restart_counts_as_skew_only_with_an_older_clock() {
        for (seconds_behind, agrees) in [(0, true), (28, false)] {
            let (mut clocks, truth) = clocks(&[30_000, 30_000]);
            clocks.compare(&[false, true], SimTime(2 * SECOND));
            clocks.compare(&[false, false], SimTime(3 * SECOND));

            let at = SimTime(4 * SECOND);
            let shows = truth.cluster_time(at) + Micros::from_secs(30 - seconds_behind);
            clocks.note(2, &truth, at, shows);
            clocks.compare(&[false, false, true], at);

            let window = Window::new(Micros::from_secs(3)).expect("in range");
            assert_eq!(clocks.agree(window, SimTime(2 * SECOND), at), agrees);
        }
    }

    #[test]
    fn skew_affects_only_overlapping_intervals() {
        let (clocks, _) = clocks(&[0, 0, 400, 400, 90_000, 0, 0]);
        let agree = |length, from: u64, to: u64| {
            let window = Window::new(length).expect("in range");
            clocks.agree(window, SimTime(from * SECOND), SimTime(to * SECOND))
        };
        assert!(agree(Micros::from_secs(60), 0, 2));
        assert!(agree(Micros::from_secs(1), 0, 0) && agree(Micros::from_secs(1), 6, 6));
        assert!(!agree(Micros::from_secs(1), 5, 6), "one has stepped back since the fourth second");
        assert!(!agree(Micros::from_millis(700), 2, 3), "400 ms are more than half of it");
        assert!(!agree(Micros::from_secs(60), 2, 4));
    }

    #[test]
    fn clock_bounds_ignore_dead_nodes() {
        let (clocks, truth) = clocks(&[200]);
        let time = truth.cluster_time(SimTime(0));
        assert_eq!(clocks.earliest(&[true, true], &truth), Some(time));
        assert_eq!(clocks.earliest(&[false, true], &truth), Some(time + Micros::from_millis(200)));
        assert_eq!(clocks.earliest(&[false, false], &truth), None);
        let later = clocks.latest(&[true, true], &truth, SimTime(SECOND));
        assert_eq!(later, time + Micros::from_millis(1_200));
    }
}
