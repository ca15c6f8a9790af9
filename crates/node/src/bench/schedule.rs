//! When requests are due. Pure arithmetic: time is an argument, counted from the start of the load.

use std::time::Duration;

use super::RequestRate;

/// The request schedule for a whole run or a single lane.
#[derive(Debug, Clone, Copy)]
pub(super) struct Schedule {
    rate: RequestRate,
    /// The length of the run.
    pub(super) duration: Duration,
    lane: u64,
    lanes: u64,
    taken: u64,
}

impl Schedule {
    pub(super) fn new(rate: RequestRate, duration: Duration) -> Self {
        Self { rate, duration, lane: 0, lanes: 1, taken: 0 }
    }

    /// The time between two requests; `None` in a closed loop.
    pub(super) fn period(&self) -> Option<Duration> {
        match self.rate {
            RequestRate::PerSecond(rate) => Some(Duration::from_secs_f64(1.0 / rate)),
            RequestRate::Max => None,
        }
    }

    /// The part of the schedule for lane `lane` of `lanes`: every `lanes`th request.
    pub(super) fn lane(self, lane: usize, lanes: usize) -> Self {
        Self { lane: lane as u64, lanes: lanes as u64, ..self }
    }

    /// Takes the next request if it is due by `now`, and returns its scheduled time.
    pub(super) fn take(&mut self, now: Duration) -> Option<Duration> {
        let due = match self.rate {
            RequestRate::PerSecond(rate) => {
                Duration::from_secs_f64((self.taken * self.lanes + self.lane) as f64 / rate)
            }
            RequestRate::Max => now,
        };
        (due <= now && due < self.duration).then(|| {
            self.taken += 1;
            due
        })
    }

    /// Returns the total number of requests scheduled or, in a closed loop, taken.
    pub(super) fn offered(&self) -> u64 {
        match self.rate {
            RequestRate::PerSecond(rate) => {
                let all = (self.duration.as_secs_f64() * rate).ceil() as u64;
                all.saturating_sub(self.lane).div_ceil(self.lanes)
            }
            RequestRate::Max => self.taken,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn drained(lane: &mut Schedule, now: Duration) -> Vec<u128> {
        std::iter::from_fn(|| lane.take(now)).map(|due| due.as_millis()).collect()
    }

    #[test]
    fn requests_are_evenly_spaced() {
        let mut lane = Schedule::new(RequestRate::PerSecond(10.0), SECOND).lane(0, 1);
        assert_eq!(drained(&mut lane, Duration::ZERO), [0]);
        assert_eq!(drained(&mut lane, Duration::from_millis(250)), [100, 200]);
        assert_eq!(drained(&mut lane, SECOND * 5).len(), 7);
        assert_eq!(lane.offered(), 10);
    }

    #[test]
    fn lanes_share_the_schedule_in_turn() {
        let schedule = Schedule::new(RequestRate::PerSecond(10.0), SECOND);
        let mut lanes: Vec<_> = (0..3).map(|lane| schedule.lane(lane, 3)).collect();
        assert_eq!(drained(&mut lanes[1], SECOND), [100, 400, 700]);
        assert_eq!(lanes.iter().map(Schedule::offered).collect::<Vec<_>>(), [4, 3, 3]);
    }

    #[test]
    fn offered_equals_requests_taken() {
        for rate in [0.5, 1.0, 3.0, 7.7, 999.9, 12_345.6] {
            let schedule = Schedule::new(RequestRate::PerSecond(rate), SECOND * 3);
            let mut lane = schedule.lane(0, 1);
            assert_eq!(drained(&mut lane, SECOND * 60).len() as u64, lane.offered(), "{rate}");
        }
    }

    #[test]
    fn closed_loop_is_always_due() {
        let mut lane = Schedule::new(RequestRate::Max, SECOND).lane(0, 1);
        assert_eq!(lane.take(Duration::from_millis(999)), Some(Duration::from_millis(999)));
        assert_eq!(lane.take(SECOND), None);
        assert_eq!(lane.offered(), 1);
    }
}
