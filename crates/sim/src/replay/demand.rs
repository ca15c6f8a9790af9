//! The quota that a caller would have needed.

use std::collections::VecDeque;

use tidegate_core::{
    policy::Algorithm,
    time::{ClusterTime, StoreTime, Window},
};
use tidegate_model::algorithm::{WindowBounds, sliding_window};

/// The units that one caller asks of one limit, whether or not they are admitted.
#[derive(Default)]
pub(super) struct Demand {
    /// The units that still count, each with its time, oldest first.
    recent: VecDeque<(u64, u64)>,
    total: u64,
    /// The most in any window, counted as the limit counts them.
    pub(super) peak: u64,
}

impl Demand {
    pub(super) fn add(&mut self, algorithm: Algorithm, window: Window, at: u64, cost: u64) {
        let id = window.id_at(ClusterTime(at));
        let (start, length) = (window.start(id).0, window.length_of(id));
        // Windows need only their sums. Logs and buckets are measured over any span of that length.
        let (time, oldest) = match algorithm {
            Algorithm::FixedWindow => (start, start),
            Algorithm::SlidingWindow => (start, start.saturating_sub(length.0)),
            _ => (at, (at + 1).saturating_sub(length.0)),
        };

        while let Some((_, units)) = self.recent.pop_front_if(|(time, _)| *time < oldest) {
            self.total -= units;
        }
        match self.recent.back_mut() {
            Some((last, units)) if *last == time => *units += cost,
            _ => self.recent.push_back((time, cost)),
        }
        self.total += cost;

        let usage = match self.recent[0] {
            (time, previous) if algorithm == Algorithm::SlidingWindow && time < start => {
                let bounds = WindowBounds { starts: StoreTime(start), length };
                self.total - previous + sliding_window::weight(previous, bounds, StoreTime(at))
            }
            _ => self.total,
        };
        self.peak = self.peak.max(usage);
    }

    /// Takes back the latest request. It still counts in the peak, because it needed room until its refund.
    pub(super) fn refund(&mut self, cost: u64) {
        if let Some((_, units)) = self.recent.back_mut() {
            *units -= cost;
            self.total -= cost;
        }
    }
}
