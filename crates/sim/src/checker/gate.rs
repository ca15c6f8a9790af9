//! The gate: no single decision admits more than the counts at hand allow, in fixed windows that are not `strict`.
//!
//! After a step that admits a request, all entries of the store's record together are within the quantity. So a window
//! exceeds its limit only by late or lost counts, and by admissions without a store.
//!
//! Without the store, `closed` admits nothing. `degrade` stays within the quantity by what its node has cached.

use tidegate_core::{policy::OnStoreFailure, time::WindowId};

use super::{Book, Charge, Checker, Observation, Violations};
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
        book: &Book,
        at: SimTime,
        key: usize,
        window_id: WindowId,
        total: u64,
        by: &str,
    ) {
        let facts = &book.keys[key];
        let quantity = facts.max_quantity(window_id);
        if total > quantity && facts.enforced && facts.is_fixed() && !facts.is_strict() {
            self.excess += total - quantity;
            let of = facts.show(window_id);
            let what = format_args!("{of}: a {by} admitted up to {total}; the limit is {quantity}");
            self.violations.record(at, what);
        }
    }

    fn judge_without_store(&mut self, book: &Book, at: SimTime, life: usize, charge: &Charge) {
        let Charge { key, window_id, cost } = *charge;
        let facts = &book.keys[key];
        match facts.on_store_failure {
            OnStoreFailure::Closed if facts.enforced => {
                self.excess += cost;
                let of = facts.show(window_id);
                self.violations.record(at, format_args!("{of}: admitted without the store"));
            }
            OnStoreFailure::Degrade if book.facts.caches_all => {
                let window = book.window(key, window_id);
                if let Some(window) =
                    window.filter(|window| !window.has_refunds && book.is_live(window, at))
                {
                    let known = window.lives[life];
                    self.judge(book, at, key, window_id, known.total + known.unwritten(), "node");
                }
            }
            _ => {}
        }
    }
}

impl Checker for GateChecker {
    fn observe(&mut self, book: &Book, at: SimTime, seen: &Observation<'_>) {
        match *seen {
            Observation::Stored { key, entries, spent_in: Some(window_id), .. } => {
                let of_window = entries.iter().filter(|entry| entry.window_id == window_id);
                let total = of_window.map(|entry| entry.counts.net()).sum();
                self.judge(book, at, key, window_id, total, "store");
            }
            Observation::Answered { life, store: None, allowed: true, charges, .. } => {
                charges.iter().for_each(|charge| self.judge_without_store(book, at, life, charge));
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
        CheckerBench::new(book(), GateChecker::default())
    }

    #[test]
    fn a_charge_beyond_what_the_store_has_of_others_is_found() {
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
    fn an_answer_without_the_store_is_held_to_its_policy() {
        let admitted = |on_store_failure, cost| {
            let mut bench = bench();
            bench.book.keys[0].on_store_failure = on_store_failure;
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
