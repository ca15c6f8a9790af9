//! Delay-based congestion control for merges.
//!
//! Checks queue behind merges in Redis, and records with transfers or refunds take far longer to merge than plain ones.
//! With a fixed limit, an anti-entropy pass over such records can cause timeouts, and retransmissions then sustain the
//! overload.

use crate::{
    store::{Entries, OperationReply},
    time::Micros,
};

/// Bounds on the number of merges in flight.
const MIN_SIZE: usize = 32;
const MAX_SIZE: usize = 512;
/// The window is split across this many commands, so that Redis stays busy while a reply is in transit.
const COMMANDS: usize = 4;
/// A reply is late after the store timeout divided by this. A measured round trip would be a poor baseline, since under
/// a long backlog every reply includes the delay that merges cause.
const LATE_AFTER_PART: u64 = 3;

/// The window of one node, in merges of ordinary records.
#[derive(Debug)]
pub(crate) struct MergeWindow {
    size: usize,
    /// The expected load of a stored record. Even a change of one entry makes Redis read all of them.
    record_load: usize,
}

impl Default for MergeWindow {
    fn default() -> Self {
        Self { size: 2 * MIN_SIZE, record_load: 1 }
    }
}

impl MergeWindow {
    /// The maximum number of merges in flight.
    pub(crate) const fn size(&self) -> usize {
        self.size
    }

    /// The maximum number of merges per command.
    pub(crate) const fn command_size(&self) -> usize {
        self.size / COMMANDS
    }

    /// How much of the window a merge of these entries takes.
    pub(crate) fn load_of(&self, entries: &Entries) -> usize {
        entries.load().max(self.record_load)
    }

    /// Learns the size of the stored records. The estimate rises at once, and decays over a few commands.
    pub(crate) fn observe_records(&mut self, replies: &[OperationReply]) {
        let total: usize = replies.iter().map(|reply| reply.entries.load()).sum();
        let mean = total.checked_div(replies.len()).unwrap_or(1);
        self.record_load = mean.max(self.record_load / 2);
    }

    /// Handles a timeout. If even the smallest window causes one, the records must be larger than expected.
    pub(crate) fn handle_timeout(&mut self, load: usize) {
        if self.size == MIN_SIZE && self.record_load < MIN_SIZE {
            self.record_load *= 2;
        }
        self.handle_delay(load);
    }

    /// Records the reply to a command of `count` merges. The window only grows while there is a backlog.
    pub(crate) fn handle_reply(
        &mut self,
        count: usize,
        took: Micros,
        timeout: Option<Micros>,
        has_backlog: bool,
    ) {
        if timeout.is_some_and(|timeout| took > timeout.divided_by(LATE_AFTER_PART)) {
            self.handle_delay(count);
        } else if has_backlog {
            self.size = (self.size + count.div_ceil(8)).min(MAX_SIZE);
        }
    }

    /// Records that a command of `count` merges was slow or timed out. A full window of slow merges halves the size.
    pub(crate) fn handle_delay(&mut self, count: usize) {
        self.size = self.size.saturating_sub(count.div_ceil(2)).max(MIN_SIZE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Micros = Micros::from_millis(30);

    /// Saturates a store with latency `distance` that takes `each` per merge. Returns the duration of the last call.
    fn run(window: &mut MergeWindow, distance: Micros, each: Micros) -> Micros {
        let mut took = Micros::ZERO;
        for _ in 0..10_000 {
            took = distance + each.times(window.size() as u64);
            window.handle_reply(window.command_size(), took, Some(TIMEOUT), true);
        }
        took
    }

    #[test]
    fn repeated_timeouts_leave_one_merge_in_flight_until_replies_return() {
        let mut window = MergeWindow::default();
        (0..20).for_each(|_| window.handle_timeout(window.command_size()));
        assert_eq!(window.load_of(&Entries::new()), window.size());

        let small = [OperationReply::new(true, crate::store::Counts::default())];
        (0..5).for_each(|_| window.observe_records(&small));
        assert_eq!(window.load_of(&Entries::new()), 1);
    }

    #[test]
    fn costly_backlog_stays_well_below_timeout() {
        let mut window = MergeWindow::default();
        for distance in [200, 1_000, 7_000].map(Micros) {
            run(&mut window, distance, Micros(5));
            assert_eq!(window.size(), MAX_SIZE, "{distance:?}");
            let took = run(&mut window, distance, Micros(200));
            assert!(took < TIMEOUT.divided_by(2), "{took:?} at {distance:?}");
        }
    }
}
