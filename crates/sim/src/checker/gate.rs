//! The gate: no single step of a store admits more than it should.
//!
//! The checker keeps its own minimum of every record: what the store charged since its memory was last empty, raised to
//! all use that any requesting node knew of its region when it planned. A step is right only if
//!
//! - the record in the store's answer is at least that minimum: a missing floor, or a merge that loses counts, shows
//!   here, and
//! - the charge had room: record + cost + the other regions' counts that the node had received is at most the quantity
//!   (and, of a `bounded` limit, what all regions may overdraw). Of an `eventual` limit, a node that has just started
//!   leaves their shares to regions that have not sent it anything.
//!
//! Admissions without the store must satisfy the same, by the policy: `degrade` by what the node knows of its region,
//! `closed` not at all.
//!
//! Unlike the bound over a whole window this has no slack at all. What a store has lost is allowed for exactly as far
//! as the requesting node could not know better.

use tidegate_core::policy::{Consistency, OnStoreFailure};

use super::{Book, Checker, Observation, Violations, rights_bound::overdrafts};
use crate::queue::SimTime;

/// Checks each step of a store against a record of its own.
#[derive(Debug, Default)]
pub struct GateChecker {
    violations: Violations,
}

impl Checker for GateChecker {
    fn name(&self) -> &'static str {
        "gate"
    }

    fn observe(&mut self, book: &Book, at: SimTime, seen: &Observation<'_>) {
        let (life, stepped) = match *seen {
            Observation::StoreExecuted { life, .. } => (life, true),
            Observation::Answered { life, store: None, allowed: true, .. } => (life, false),
            _ => return,
        };
        for weighed in &book.step_audits {
            let (step, facts) = (weighed.step, &book.keys[weighed.step.key]);
            // Under rights, other regions' counts do not decide. The bound has a checker of its own.
            if stepped && facts.has_rights() {
                continue;
            }
            match facts.on_store_failure {
                _ if stepped => {}
                OnStoreFailure::Open => continue,
                OnStoreFailure::Closed => {
                    let of = facts.show(step.window_id);
                    self.violations.record(at, format_args!("{of}: admitted without the store"));
                    continue;
                }
                OnStoreFailure::Degrade if facts.enforced => {}
                OnStoreFailure::Degrade => continue,
            }
            let least = weighed.record + step.cost;
            if step.holds < least {
                let of = facts.show(step.window_id);
                self.violations.record(
                    at,
                    format_args!(
                        "{of}: the store has {} for session {life}, and must have at least {least}",
                        step.holds
                    ),
                );
            }
            if !facts.is_fixed() {
                continue;
            }
            let quantity = facts.max_quantity(step.window_id);
            let room = match facts.consistency {
                Consistency::Bounded { overdraft_per_million } => {
                    quantity + overdrafts(book, quantity, overdraft_per_million)
                }
                _ => quantity,
            };
            if step.cost > 0 && least + weighed.others + weighed.kept > room {
                let of = facts.show(step.window_id);
                self.violations.record(
                    at,
                    format_args!(
                        "{of}: session {life} admitted {} beside {} here, {} elsewhere and {} kept for others; the limit is {}",
                        step.cost, weighed.record, weighed.others, weighed.kept, room
                    ),
                );
            }
        }
    }

    fn violations(&self) -> &Violations {
        &self.violations
    }
}

#[cfg(test)]
mod tests {
    use tidegate_core::time::Micros;

    use super::{
        super::{LifeFacts, StepOperation, testing::*},
        *,
    };
    use crate::store::ServerChoice;

    fn bench() -> CheckerBench<GateChecker> {
        CheckerBench::new(book(), GateChecker::default())
    }

    fn step(bench: &mut CheckerBench<GateChecker>, life: usize, cost: u64, holds: u64) {
        let planned = bench.book.mark();
        bench.step_at(ServerChoice::Current, life, planned, (cost, holds));
    }

    #[test]
    fn a_server_that_was_replaced_is_held_to_what_it_knows() {
        let of = |server, holds| {
            let mut bench = bench();
            step(&mut bench, 0, 3, 3);
            bench.observe(Observation::StoreLost { region: 0, kept: None });
            let planned = bench.book.mark();
            bench.step_at(server, 0, planned, (1, holds));
            bench.finish()
        };
        assert_eq!((of(ServerChoice::Current, 1), of(ServerChoice::Replaced, 4)), (0, 0));
        assert_eq!(of(ServerChoice::Replaced, 3), 1, "it has forgotten nothing");
    }

    #[test]
    fn a_clock_that_was_set_forward_excuses_every_server() {
        let mut bench = bench();
        step(&mut bench, 0, 3, 3);
        bench.observe(Observation::StoreLost { region: 0, kept: None });
        bench.observe(Observation::StoreExpired { region: 0 });
        let planned = bench.book.mark();
        bench.step_at(ServerChoice::Replaced, 0, planned, (1, 1));
        bench.step_at(ServerChoice::Current, 0, planned, (1, 1));
        assert_eq!(bench.finish(), 0);
    }

    #[test]
    fn steps_within_what_is_known_are_right() {
        let mut bench = bench();
        bench.admit(0, 6);
        bench.replicate(0, 1, 6);
        bench.admit(1, 4);
        step(&mut bench, 1, 0, 4);
        assert_eq!(bench.finish(), 0);
    }

    #[test]
    fn a_charge_beyond_what_was_told_of_others_is_found() {
        let mut bench = bench();
        bench.admit(0, 6);
        bench.replicate(0, 1, 6);
        bench.admit(1, 5);
        assert_eq!(bench.finish(), 1);
    }

    #[test]
    fn a_store_that_forgot_must_be_lifted_by_what_the_node_knows() {
        let mut bench = bench();
        bench.admit(0, 6);
        bench.observe(Observation::StoreLost { region: 0, kept: None });
        step(&mut bench, 0, 1, 7);
        step(&mut bench, 0, 1, 2);
        assert_eq!(bench.finish(), 1, "the second one was not lifted");
    }

    #[test]
    fn what_nobody_can_know_after_a_loss_may_be_admitted_again() {
        let mut bench = bench();
        // Charged, but the answer has not arrived: no node has the count.
        step(&mut bench, 0, 6, 6);
        bench.observe(Observation::StoreLost { region: 0, kept: None });
        step(&mut bench, 0, 9, 9);
        assert_eq!(bench.finish(), 0);
    }

    #[test]
    fn a_store_rolled_back_holds_what_it_held() {
        let mut bench = bench();
        step(&mut bench, 0, 6, 6);
        bench.observe(Observation::StoreSaved { region: 0, loss: 3 });
        step(&mut bench, 0, 2, 8);
        bench.observe(Observation::StoreLost { region: 0, kept: Some(3) });
        step(&mut bench, 0, 1, 7);
        step(&mut bench, 0, 4, 11);
        assert_eq!(bench.finish(), 1, "11 are beyond the limit of 10");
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

    #[test]
    fn who_has_just_begun_leaves_their_parts_to_those_it_does_not_know() {
        let found = |consistency, told: bool, age: Micros, cost| {
            let mut book = book();
            book.keys[0].consistency = consistency;
            book.facts.reclaim_after = Micros::from_secs(4);
            let mut bench = CheckerBench::new(book, GateChecker::default());
            bench.observe_at(AT, Observation::Started(LifeFacts { node: 1, region: 1, since: AT }));
            if told {
                bench.replicate(0, 2, 0);
            }
            let (planned, at) = (bench.book.mark(), AT + age);
            let steps = [StepOperation { key: 0, window_id: LABEL, cost, holds: cost }];
            let server = ServerChoice::Current;
            bench.observe_at(
                at,
                Observation::StoreExecuted { life: 2, planned, server, steps: &steps },
            );
            bench.finish()
        };
        let (eventual, soon) = (Consistency::Eventual, Micros::from_secs(3));
        assert_eq!(found(eventual, false, soon, 5), 0);
        assert_eq!(found(eventual, false, soon, 6), 1, "half of it is not its own");
        assert_eq!(found(eventual, true, soon, 6), 0, "it has heard of the other");
        assert_eq!(found(eventual, false, Micros::from_secs(5), 6), 0, "it has waited long enough");
        assert_eq!(found(Consistency::Plain, false, soon, 6), 0);
    }

    #[test]
    fn a_refused_step_lifts_the_record_too() {
        let mut bench = bench();
        bench.admit(0, 6);
        bench.observe(Observation::StoreLost { region: 0, kept: None });
        step(&mut bench, 0, 0, 0);
        assert_eq!(bench.finish(), 1);
    }
}
