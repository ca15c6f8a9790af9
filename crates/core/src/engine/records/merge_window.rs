//! How many merges may be under way at the store: congestion control by delay.
//!
//! Checks wait in Redis behind merges, and a record with rights or refunds takes far longer than a plain one. With a
//! fixed number, a sweep of such records can make calls time out. Their senders repeat them, so the overload lasts.

use crate::time::Micros;

/// The least and the most merges under way.
const SIZE_MIN: usize = 32;
const SIZE_MAX: usize = 512;
/// A command has this part of the window, so that Redis has the next one while a reply is on its way.
const COMMANDS: usize = 4;
/// A call that takes this much longer than the fastest one has waited in the store.
const DELAY_MAX: Micros = Micros::from_millis(5);

/// The window of one node.
#[derive(Debug)]
pub(super) struct MergeWindow {
    size: usize,
    /// About the round trip to the store. It rises slowly, since the store may move.
    fastest: Option<Micros>,
}

impl Default for MergeWindow {
    fn default() -> Self {
        Self { size: 2 * SIZE_MIN, fastest: None }
    }
}

impl MergeWindow {
    /// The most merges under way.
    pub(super) const fn size(&self) -> usize {
        self.size
    }

    /// The most merges in one command.
    pub(super) const fn command_size(&self) -> usize {
        self.size / COMMANDS
    }

    /// Notes that a command of `count` merges was answered. The window grows only while merges wait for it.
    pub(super) fn handle_reply(&mut self, count: usize, took: Micros, has_backlog: bool) {
        let fastest = self.fastest.map_or(took, |known| took.min(known + known.divided_by(256)));
        self.fastest = Some(fastest);
        if took > fastest + DELAY_MAX {
            self.handle_delay(count);
        } else if has_backlog {
            self.size = (self.size + count.div_ceil(8)).min(SIZE_MAX);
        }
    }

    /// Notes that a command of `count` merges was slow, or has timed out. A whole window of such halves it.
    pub(super) fn handle_delay(&mut self, count: usize) {
        self.size = self.size.saturating_sub(count.div_ceil(2)).max(SIZE_MIN);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Keeps a store busy that is `distance` away, and takes `each` for a merge.
    fn run(window: &mut MergeWindow, distance: Micros, each: Micros) {
        window.handle_reply(1, distance + each, false);
        for _ in 0..100 {
            let took = distance + each.times(window.size() as u64);
            window.handle_reply(window.command_size(), took, true);
        }
    }

    #[test]
    fn the_window_follows_the_cost_of_a_merge_and_not_the_distance() {
        for distance in [Micros(200), Micros::from_millis(20)] {
            let mut window = MergeWindow::default();
            for (each, size) in [(5, SIZE_MAX), (1_000, SIZE_MIN), (5, SIZE_MAX)] {
                run(&mut window, distance, Micros(each));
                run(&mut window, distance, Micros(each));
                assert_eq!(window.size(), size, "{distance:?}, {each} µs");
            }
        }
    }
}
