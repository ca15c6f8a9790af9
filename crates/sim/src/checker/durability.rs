//! Durability: a stored count is never lost.
//!
//! An entry's counters never decrease while its window is live, whatever happens to nodes, links or other stores. The
//! only exception is data loss in the store itself, after which the convergence checker verifies that the other stores
//! restore it.

use super::{Checker, History, Observation, RegressedEntry, Violations};
use crate::{queue::SimTime, store::ServerChoice};

/// Checks that stored entries never decrease.
#[derive(Debug, Default)]
pub(crate) struct Durability {
    violations: Violations,
}

impl Checker for Durability {
    fn observe(&mut self, history: &History, at: SimTime, seen: &Observation<'_>) {
        let Observation::Stored { region, key, server: ServerChoice::Current, .. } = *seen else {
            return;
        };
        for RegressedEntry { entry, before } in &history.regressed {
            let of = history.keys[key].show(entry.window_id);
            let origin = entry.id;
            let now = entry.counts;
            let what = format_args!(
                "{of}: store {region} had {before:?} of {origin}, and now has {now:?}"
            );
            self.violations.record(at, what);
        }
    }

    fn violations(&self) -> &Violations {
        &self.violations
    }
}

#[cfg(test)]
mod tests {
    use tidegate_core::time::Micros;

    use super::{super::testing::*, *};

    /// Both stores have 5 units of region 0.
    fn bench() -> CheckerBench<Durability> {
        let mut bench = CheckerBench::new(history(), Durability::default());
        bench.admit(0, 5);
        bench.store(AT, 1, [5, 0]);
        bench
    }

    #[test]
    fn detects_decreased_or_missing_entry() {
        for (used, violations) in [(5, 0), (4, 1), (0, 1)] {
            let mut bench = bench();
            bench.store(AT, 1, [used, 2]);
            assert_eq!(bench.finish(), violations, "{used}");
        }
    }

    #[test]
    fn only_wiped_store_may_lose_counts() {
        let mut bench = bench();
        bench.observe(Observation::StoreLost { region: 0 });
        bench.store(AT, 0, [0, 0]);
        assert_eq!(bench.checker.violations().count, 0);
        bench.store(AT, 1, [0, 0]);
        assert_eq!(bench.finish(), 1);
    }

    #[test]
    fn expired_window_may_be_dropped() {
        let mut bench = bench();
        bench.store(AT + Micros::from_millis(500), 1, [0, 0]);
        assert_eq!(bench.finish(), 0);
    }
}
