//! How many merges may be under way at the store: congestion control by delay.
//!
//! Checks wait in Redis behind merges, and a record with transfers or refunds takes far longer than a plain one. With a
//! fixed number, a sweep of such records can make calls time out. Their senders repeat them, so the overload lasts.

use crate::{
    store::{Entries, OperationReply},
    time::Micros,
};

/// The least and the most merges under way.
const MIN_SIZE: usize = 32;
const MAX_SIZE: usize = 512;
/// A command has this part of the window, so that Redis has the next one while a reply is on its way.
const COMMANDS: usize = 4;
/// A reply is late after this part of the store's timeout. A measured round trip would be no base: under a long
/// backlog, no reply is free of the delay that merges themselves cause.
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
    /// The most merges under way.
    pub(crate) const fn size(&self) -> usize {
        self.size
    }

    /// The most merges in one command.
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

    /// Notes that a command of `count` merges was answered. The window grows only while merges wait for it.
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

    /// Notes that a command of `count` merges was slow, or has timed out. A whole window of such halves it.
    pub(crate) fn handle_delay(&mut self, count: usize) {
        self.size = self.size.saturating_sub(count.div_ceil(2)).max(MIN_SIZE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Micros = Micros::from_millis(30);

    /// Keeps a store busy that is `distance` away, and takes `each` for a merge. Returns how long the last call took.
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
    fn a_long_backlog_of_costly_merges_stays_far_from_the_timeout() {
        let mut window = MergeWindow::default();
        for distance in [200, 1_000, 7_000].map(Micros) {
            run(&mut window, distance, Micros(5));
            assert_eq!(window.size(), MAX_SIZE, "{distance:?}");
            let took = run(&mut window, distance, Micros(200));
            assert!(took < TIMEOUT.divided_by(2), "{took:?} at {distance:?}");
        }
    }
}
