//! Checks whose client is answered before the store has replied.
use super::*;
use crate::check::EarlyAnswer;

impl World {
    /// Plans a check whose client may be answered early.
    fn plan_early(&self, options: &CheckOptions<'_>) -> (StoreCommand, CheckTicket, EarlyAnswer) {
        let ((command, mut ticket), early) = (self.plan(0, 1, options), EarlyAnswer::default());
        ticket.allow_early_answer(early.clone());
        (command, ticket, early)
    }

    /// Answers the client of a check whose first ticket still waits. Returns whether the request is admitted.
    fn answer_early(&self, options: &CheckOptions<'_>) -> bool {
        let (_, mut second) = self.plan(0, 1, options);
        second.give_early_answer();
        self.complete(0, second, Err(StoreFailure::Timeout)).allowed
    }
}

#[test]
fn a_check_that_is_answered_early_counts_once_if_it_was_admitted_or_charged() {
    for (failure, fate, used) in [
        ("degrade", FATES[0], 1),
        ("degrade", FATES[2], 1),
        ("closed", FATES[0], 1),
        ("closed", FATES[2], 0),
    ] {
        let mut world = World::of(
            &POLICIES.replace("key =", &format!("on_store_failure = '{failure}'\nkey =")),
            &[EU, US],
        );
        let (command, ticket, early) = world.plan_early(&CheckOptions::default());
        assert!(early.begin());
        assert_eq!(world.answer_early(&CheckOptions::default()), failure == "degrade");
        if failure == "closed" {
            early.note_refusal();
        }
        let result = fate.of(|| world.apply(0, &command)).flatten();
        world.complete(0, ticket, result);
        world.run(500);
        assert_eq!(world.used_everywhere(), [used; 2], "{failure}, {fate:?}");
    }
}

/// The store's timeout and the client's deadline may end at the same moment.
#[test]
fn a_late_failure_is_no_answer_to_an_idempotency_key() {
    let mut world = World::new(&[EU]);
    let (_, ticket, early) = world.plan_early(&named("a"));
    assert!(early.begin());
    world.complete(0, ticket, Err(StoreFailure::Timeout));
    assert!(world.answer_early(&named("a")));
    world.run(500);
    assert_eq!(world.used(0, "k"), 1);
}

#[test]
fn a_reply_that_is_being_evaluated_answers_the_client() {
    let world = World::new(&[EU]);
    let (_, ticket, early) = world.plan_early(&CheckOptions::default());
    assert!(world.complete(0, ticket, Err(StoreFailure::Timeout)).allowed);
    assert!(!early.begin() && !early.is_given());
}
