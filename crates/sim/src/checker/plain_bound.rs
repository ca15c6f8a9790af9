//! The bound of `plain` limits: no window admits more than its quantity and the counts still under way.
//!
//! Take the last admission of a region *k* in a window. Its store then held less than the quantity less the others'
//! counts that the requesting node had received. So all regions together admitted at most
//!
//! > L + Σ over the other regions *j* of what *j* admitted and that node had not received,
//!
//! where the sum is what *j* admitted within the true staleness of that node's view, and at most L each. This holds for
//! every region that admitted; the tightest of them is the bound that is checked. Two amounts are added: what was
//! admitted without a store (a policy's answer to a failed store), and charges that *k*'s store had accepted and lost,
//! unless a requesting node knew of them. For a regional limit other regions do not count, and the bound is L itself.
//!
//! An `eventual` limit has the same bound: its nodes leave more room, never less. Limits under rights have a tighter
//! bound of their own, see `rights_bound.rs`.

use super::{Book, Checker, LastStep, Observation, Violations, WindowBook};
use crate::queue::SimTime;

/// Checks that `plain` limits are exceeded at most by the counts that were under way.
#[derive(Debug, Default)]
pub struct PlainBound {
    violations: Violations,
    excess: u64,
}

impl PlainBound {
    /// Units admitted beyond the bound, over all windows.
    pub const fn excess(&self) -> u64 {
        self.excess
    }
}

/// The most that the plain rule may admit in a window.
fn bound(book: &Book, window: &WindowBook) -> u64 {
    let facts = &book.keys[window.key];
    let quantity = facts.max_quantity(window.window_id);
    let over = |asking: usize, last: &LastStep| -> u64 {
        let others = (0..book.regions).filter(|region| *region != asking);
        let untold = |region: usize| {
            book.counts_in(window, region).net().saturating_sub(last.received[region])
        };
        let untold: u64 = if facts.region.is_some() { 0 } else { others.map(untold).sum() };
        untold + last.forgotten
    };
    let last_steps = window.last_step.iter().enumerate();
    let tightest = last_steps.filter_map(|(k, last)| Some(over(k, last.as_ref()?))).min();
    quantity + tightest.unwrap_or(0) + window.without_store
}

impl Checker for PlainBound {
    fn name(&self) -> &'static str {
        "plain-bound"
    }

    fn observe(&mut self, _book: &Book, _at: SimTime, _seen: &Observation<'_>) {}

    fn close(&mut self, book: &Book, at: SimTime, window: &WindowBook) {
        let facts = &book.keys[window.key];
        let admitted = window.net().saturating_sub(window.uncounted + window.charged_late);
        let bound = bound(book, window);
        if facts.enforced && facts.is_fixed() && !facts.has_rights() && admitted > bound {
            let of = facts.show(window.window_id);
            self.excess += admitted - bound;
            self.violations
                .record(at, format_args!("{of}: {admitted} admitted; the bound is {bound}"));
        }
    }

    fn violations(&self) -> &Violations {
        &self.violations
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{Charge, testing::*},
        *,
    };
    use tidegate_core::policy::Consistency;

    fn bench() -> CheckerBench<PlainBound> {
        CheckerBench::new(book(), PlainBound::default())
    }

    #[test]
    fn what_was_on_the_way_may_be_over() {
        let mut bench = bench();
        bench.admit(0, 6);
        bench.replicate(0, 1, 4);
        bench.admit(1, 6);
        assert_eq!(bench.finish(), 0, "12 of 10, but 2 were not told");
    }

    #[test]
    fn more_than_what_was_on_the_way_is_found() {
        let mut bench = bench();
        bench.admit(0, 6);
        bench.replicate(0, 1, 6);
        // Region 1 has received all 6, and admits 5.
        bench.admit(1, 5);
        assert_eq!(bench.finish(), 1);
    }

    #[test]
    fn a_region_that_alone_exceeds_the_limit_is_found() {
        let mut bench = bench();
        bench.admit(0, 11);
        assert_eq!(bench.finish(), 1);
    }

    #[test]
    fn what_was_told_after_the_plan_does_not_tighten_the_bound() {
        let charges = [Charge { key: 0, window_id: LABEL, cost: 6 }];
        let mut bench = bench();
        bench.admit(0, 6);
        let planned = bench.book.mark();
        bench.replicate(0, 1, 6);
        bench.step(1, planned, 6);
        let store = Some(true);
        bench.observe(Observation::Answered {
            life: 1,
            planned,
            store,
            allowed: true,
            charges: &charges,
        });
        assert_eq!(bench.finish(), 0);
    }

    #[test]
    fn what_no_store_agreed_to_is_set_apart() {
        let mut bench = bench();
        bench.admit(0, 10);
        bench.admit_without_store(0, 5);
        assert_eq!(bench.finish(), 0);
    }

    #[test]
    fn a_lost_store_may_give_again_what_the_asking_node_cannot_know() {
        let again = |told: u64, again: u64| {
            let mut bench = bench();
            bench.admit(0, 10);
            bench.replicate(0, 1, 8);
            bench.observe(Observation::Stopped { life: 0 });
            bench.observe(Observation::StoreLost { region: 0, kept: None });
            bench.observe(Observation::Started(super::super::LifeFacts {
                node: 0,
                region: 0,
                since: SimTime(0),
            }));
            bench.replicate_life(0, 1, 2, told);
            bench.admit(2, again);
            bench.finish()
        };
        assert_eq!(again(7, 3), 0);
        assert_eq!(again(7, 4), 1, "7 were known, and 4 more are 11");
        assert_eq!(again(0, 10), 0, "it had heard from nobody");
    }

    #[test]
    fn limits_under_rights_are_judged_elsewhere() {
        let admitted = |consistency| {
            let mut bench = bench();
            bench.book.keys[0].consistency = consistency;
            bench.admit(0, 11);
            bench.finish()
        };
        assert_eq!(admitted(Consistency::Bounded { overdraft_per_million: 1 }), 0);
        assert_eq!(admitted(Consistency::Eventual), 1);
        assert_eq!(admitted(Consistency::Strict), 0);
    }

    #[test]
    fn a_shadow_limit_binds_nobody() {
        let mut bench = bench();
        bench.book.keys[0].enforced = false;
        bench.admit(0, 50);
        assert_eq!(bench.finish(), 0);
    }
}
