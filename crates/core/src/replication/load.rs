//! Tracks whether this node, or another in its region, is busy enough to hold back quiet callers.

use super::Replication;
use crate::{
    node_tables::{HoldBack, QuietRule},
    time::{Micros, MonoTime},
};

/// A node becomes busy with this many changes of quiet callers in one [`INTERVAL`], and stays busy with half as many.
const BUSY_CHANGES: u64 = 500;
const INTERVAL: Micros = Micros::from_secs(1);
/// Keeps a single burst from making a node busy. A node under load flushes at least ten times per second.
const MAX_CHANGES_PER_FLUSH: u64 = BUSY_CHANGES / 4;
/// How long a node counts as busy after the last evidence of it.
const COOLDOWN: Micros = Micros::from_secs(10);

/// The rate of quiet callers' changes. They count whether or not they are sent, so holding back does not lower it.
#[derive(Debug, Default)]
pub(super) struct Load {
    interval_start: MonoTime,
    changes: u64,
    busy_until: MonoTime,
    /// Covers this node and its siblings. `None` if none has been busy.
    region_busy_until: Option<MonoTime>,
}

impl Load {
    pub(super) fn is_busy(&self, now: MonoTime) -> bool {
        now < self.busy_until
    }

    pub(super) fn mark_region_busy(&mut self, now: MonoTime) {
        self.region_busy_until = Some(now + COOLDOWN);
    }

    fn record(&mut self, now: MonoTime, changes: u64) {
        if now.since(self.interval_start) >= INTERVAL {
            self.interval_start = now;
            self.changes = 0;
        }
        self.changes += changes.min(MAX_CHANGES_PER_FLUSH);

        let required = if self.is_busy(now) { BUSY_CHANGES / 2 } else { BUSY_CHANGES };
        if self.changes >= required {
            self.busy_until = now + COOLDOWN;
            self.mark_region_busy(now);
        }
    }
}

impl Replication {
    /// The rule for this node's changes.
    pub(crate) fn node_quiet_rule(&self, now: MonoTime) -> QuietRule {
        self.quiet_rule(self.load.is_busy(now))
    }

    /// The rule for the store's records. The node that reads them may be idle while a sibling is busy.
    pub(crate) fn region_quiet_rule(&self, now: MonoTime) -> QuietRule {
        self.quiet_rule(self.load.region_busy_until.is_some_and(|until| now < until))
    }

    fn quiet_rule(&self, is_busy: bool) -> QuietRule {
        let hold_back = match self.load.region_busy_until {
            None => HoldBack::Never,
            Some(_) if is_busy => HoldBack::Active,
            Some(_) => HoldBack::Inactive,
        };
        let regions = 1 + self.destinations.len() + self.unmet_regions();
        QuietRule { regions: regions as u64, hold_back }
    }

    /// Records how many changes of one flush belonged to quiet callers.
    pub(super) fn record_quiet_changes(&mut self, now: MonoTime, changes: u64) {
        if self.destinations.is_empty() {
            return;
        }

        let was_busy = self.load.is_busy(now);
        self.load.record(now, changes);
        if was_busy {
            self.stats.held_back += changes;
        } else {
            self.is_report_due |= self.load.is_busy(now);
        }
    }
}
