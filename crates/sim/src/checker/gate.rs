//! Checks that no decision admits more than the locally known counts allow, for fixed windows that are not `strict`.
//!
//! After a transaction admits a request, the record's entries must sum to at most the quota. Over-admission can
//! therefore come only from late or lost counts, or from admissions without a store.
//!
//! While the store is unavailable, `closed` admits nothing and `degrade` enforces the quota against the node's cache.

use tidegate_core::{policy::OnStoreFailure, time::WindowId};

use super::{Charge, Checker, History, Observation, Violations};
use crate::queue::SimTime;

/// Checks each admission against the counts that its store or its node had.
#[derive(Debug, Default)]
pub(crate) struct GateChecker {
    violations: Violations,
    /// Units admitted beyond what the counts allowed.
    pub(super) excess: u64,
}

impl GateChecker {
    fn judge(
        &mut self,
        history: &History,
        at: SimTime,
        key: usize,
        window_id: WindowId,
        total: u64,
        by: &str,
    ) {
        let metadata = &history.keys[key];
        let quota = metadata.max_quota(window_id);
        if total > quota && metadata.enforced && metadata.is_fixed() && !metadata.is_strict() {
            self.excess += total - quota;
            let of = metadata.show(window_id);
            let what = format_args!("{of}: a {by} admitted up to {total}; the limit is {quota}");
            self.violations.record(at, what);
        }
    }

    fn check_without_store(
        &mut self,
        history: &History,
        at: SimTime,
        incarnation: usize,
        charge: &Charge,
    ) {
        let Charge { key, window_id, cost } = *charge;
        let metadata = &history.keys[key];
        match metadata.on_store_failure {
            OnStoreFailure::Closed if metadata.enforced => {
                self.excess += cost;
                let of = metadata.show(window_id);
                self.violations.record(at, format_args!("{of}: admitted without the store"));
            }
            OnStoreFailure::Degrade if history.metadata.caches_all => {
                let window = history.window(key, window_id);
                if let Some(window) =
                    window.filter(|window| !window.has_refunds && history.is_live(window, at))
                {
                    let known = window.incarnations[incarnation];
                    self.judge(
                        history,
                        at,
                        key,
                        window_id,
                        known.total + known.unwritten(),
                        "node",
                    );
                }
            }
            _ => {}
        }
    }
}

impl Checker for GateChecker {
    fn observe(&mut self, history: &History, at: SimTime, seen: &Observation<'_>) {
        match *seen {
            Observation::Stored { key, entries, spent_in: Some(window_id), .. } => {
                let of_window = entries.iter().filter(|entry| entry.window_id == window_id);
                let total = of_window.map(|entry| entry.counts.net()).sum();
                self.judge(history, at, key, window_id, total, "store");
            }
            Observation::Responded { incarnation, store: None, allowed: true, charges, .. } => {
                charges
                    .iter()
                    .for_each(|charge| self.check_without_store(history, at, incarnation, charge));
            }
            _ => {}
        }
    }

    fn violations(&self) -> &Violations {
        &self.violations
    }
}

#[cfg(test)]
mod tests {
    use super::{super::testing::*, *};

    fn bench() -> CheckerBench<GateChecker> {
        CheckerBench::new(history(), GateChecker::default())
    }

    #[test]
    fn detects_charge_that_ignores_replicated_usage() {
        for (received, violations) in [(5, 0), (6, 1)] {
            let mut bench = bench();
            bench.admit(0, 6);
            bench.store(AT, 1, [received, 0]);
            bench.admit(1, 5);
            assert_eq!(bench.checker.excess, violations);
            assert_eq!(bench.finish(), violations);
        }
    }

    #[test]
    fn degraded_decision_must_follow_failure_mode() {
        let admitted = |on_store_failure, cost| {
            let mut bench = bench();
            bench.history.keys[0].on_store_failure = on_store_failure;
            bench.admit(0, 6);
            bench.admit_without_store(0, cost);
            bench.finish()
        };
        assert_eq!(admitted(OnStoreFailure::Degrade, 4), 0);
        assert_eq!(admitted(OnStoreFailure::Degrade, 5), 1);
        assert_eq!(admitted(OnStoreFailure::Closed, 1), 1);
        assert_eq!(admitted(OnStoreFailure::Open, 50), 0);
    }
}
