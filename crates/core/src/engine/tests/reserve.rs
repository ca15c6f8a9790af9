//! Reservations, refunds and idempotency keys.

use super::*;
use crate::{
    check::{CheckOptions, Reservation, ReservationTerms},
    engine::CallerRefundResult,
    policy::Algorithm,
    store::HoldId,
};

pub(super) const ATTRIBUTES: fn(&str) -> [(&str, &str); 2] =
    |key| [("route", "/api/x"), ("api_key", key)];
const TTL: Micros = Micros::from_secs(5);
const KEPT: Micros = Micros::from_secs(60);

impl World {
    pub(super) fn ask_in(
        &mut self,
        at: usize,
        cost: u64,
        options: &CheckOptions<'_>,
        store_up: bool,
    ) -> Decision {
        let attributes: &Attributes<'_> = &ATTRIBUTES("k");
        let subject = [CheckSubject { attributes, cost }];
        let (engine, store) = &mut self.nodes[at];
        let charge = Purpose::Charge;
        let plan = engine.plan_with(&self.policies, &SECRET, self.now, &subject, charge, options);
        let (command, ticket) = match plan.expect("planned") {
            CheckPlan::Send(command, ticket) => (command, ticket),
            CheckPlan::Replayed(decision) => return *decision,
            other => panic!("{other:?}"),
        };
        let outcome = if store_up {
            Ok(store.apply(&command, wall(self.now)).expect("room"))
        } else {
            Err(StoreFailure::Timeout)
        };
        match engine.complete(self.now, ticket, outcome) {
            Completion::Decided(decision) => decision,
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn reserve(&mut self, at: usize, cost: u64) -> Option<Reservation> {
        let id = self.nodes[at].0.hold_id();
        let reserve = Some(ReservationTerms { id, lasts: TTL, charge_on_expiry: false });
        let decision = self.ask_in(
            at,
            cost,
            &CheckOptions { limits: &[], matched: &[], idempotency_key: None, reserve },
            true,
        );
        assert_eq!(decision.allowed, decision.reservation.is_some());
        decision.reservation.map(|boxed| *boxed)
    }

    /// Has node `at` settle what was reserved, on the store of node `store`.
    fn settle_at(
        &mut self,
        at: usize,
        store: usize,
        reservation: &Reservation,
        keep: u64,
    ) -> Result<u64, UpdateError> {
        let first =
            self.nodes[at].0.settle(&self.policies, self.now, reservation.clone(), keep, true);
        self.run_update(at, store, first).map(|answer| answer.charged)
    }

    /// Runs an update of node `at` on the store of node `store`.
    pub(super) fn run_update(
        &mut self,
        at: usize,
        store: usize,
        mut step: UpdateStep,
    ) -> Result<UpdateAnswer, UpdateError> {
        loop {
            match step {
                UpdateStep::Send(command, ticket) => {
                    let reply = self.nodes[store].1.apply(&command, wall(self.now)).expect("room");
                    step = self.nodes[at].0.handle_update(self.now, ticket, &Ok(reply));
                }
                UpdateStep::Done(answer) => return answer.map(|answer| *answer),
            }
        }
    }

    /// Has all nodes of the first region query their expired reservations; their store is the first node's.
    pub(super) fn look_after(&mut self, nodes: usize) {
        let policies = self.policies.clone();
        for at in 0..nodes {
            while let Some((command, ticket)) = self.nodes[at].0.poll_command(&policies, self.now) {
                let reply = self.nodes[0].1.apply(&command, wall(self.now)).expect("room");
                self.nodes[at].0.handle_command(&policies, self.now, ticket, Ok(reply));
            }
        }
    }
}

#[test]
fn what_is_not_used_of_a_reservation_can_be_spent_everywhere() {
    let mut world = three_regions();
    let reservation = world.reserve(0, 40).expect("there is room");
    world.run(200, |_, _| true);
    assert_eq!(world.used(1, "k"), 40, "others know of it at once");
    assert_eq!(world.settle_at(0, 0, &reservation, 15), Ok(15));
    assert_eq!(world.used(0, "k"), 15);
    world.run(200, |_, _| true);
    assert_eq!(world.used(1, "k"), 15);
    // A repeated settlement has the same result, and refunds nothing.
    assert_eq!(world.settle_at(0, 0, &reservation, 3), Ok(15));
    world.run(200, |_, _| true);
    assert_eq!((world.used(0, "k"), world.used(1, "k")), (15, 15));
    assert_eq!(world.nodes[0].0.reserve_stats().open, 0);
}

#[test]
fn what_nobody_settles_comes_back_when_its_time_is_over() {
    let mut world = three_regions();
    let reservation = world.reserve(0, 40).expect("there is room");
    assert!(!world.ask(0, "k", 20), "of the minute's 50");
    world.run(5_100, |_, _| true);
    assert!(world.ask(0, "k", 20), "the store sees to it");
    world.run(1_000, |_, _| true);
    assert_eq!(world.used(1, "k"), 60, "and its node later");
    world.look_after(1);
    world.run(200, |_, _| true);
    assert_eq!((world.used(0, "k"), world.used(1, "k")), (20, 20));
    assert_eq!(world.settle_at(0, 0, &reservation, 3), Err(UpdateError::Expired));
}

#[test]
fn a_reservation_that_charges_on_expiry_is_refunded_only_by_a_settlement() {
    let mut world = three_regions();
    let [settled, abandoned] = [20, 25].map(|cost| {
        let id = world.nodes[0].0.hold_id();
        let reserve = Some(ReservationTerms { id, lasts: TTL, charge_on_expiry: true });
        let options = CheckOptions { limits: &[], matched: &[], idempotency_key: None, reserve };
        *world.ask_in(0, cost, &options, true).reservation.expect("there is room")
    });
    assert_eq!(world.settle_at(0, 0, &settled, 5), Ok(5));
    world.run(6_100, |_, _| true);
    world.look_after(1);
    assert_eq!(world.settle_at(0, 0, &abandoned, 0), Err(UpdateError::Expired));
    world.run(200, |_, _| true);
    assert_eq!((world.used(0, "k"), world.used(1, "k")), (30, 30));
    let stats = world.nodes[0].0.reserve_stats();
    assert_eq!((stats.open, stats.unsettled), (0, 0));
}

#[test]
fn a_short_reservation_is_remembered_briefly_if_its_own_node_settles_it() {
    let mut world = three_regions();
    let reservation = world.reserve(0, 1).expect("there is room");
    let minutes = [0, 1].map(|at| {
        let first =
            world.nodes[at].0.settle(&world.policies, world.now, reservation.clone(), 1, true);
        let UpdateStep::Send(command, _) = first else { panic!("{first:?}") };
        command.once.expect("it is idempotent").ttl.as_millis() / 60_000
    });
    assert_eq!(minutes, [1, 15]);
}

#[test]
fn another_node_of_the_region_settles() {
    let mut world = World::new(vec![
        session("eu", "eu-0", 1),
        session("eu", "eu-1", 1),
        session("us", "us-0", 1),
    ]);
    for (a, b) in [(0, 1), (0, 2), (1, 2)] {
        world.connect(a, b);
    }
    world.run(1_000, |_, _| true);
    let reservation = world.reserve(0, 40).expect("there is room");
    // Both are on the store of the first.
    assert_eq!(world.settle_at(1, 0, &reservation, 10), Ok(10));
    world.run(200, |_, _| true);
    assert_eq!((world.used(0, "k"), world.used(2, "k")), (10, 40), "the slot is another's");
    world.run(6_000, |_, _| true);
    world.look_after(2);
    world.run(200, |_, _| true);
    assert_eq!((world.used(0, "k"), world.used(2, "k")), (10, 10));
    let stats = world.nodes[0].0.reserve_stats();
    assert_eq!((stats.open, stats.unsettled), (0, 0));
}

#[test]
fn a_store_that_forgot_leaves_charged_what_was_reserved() {
    let mut world = three_regions();
    world.reserve(0, 40).expect("there is room");
    world.wipe(0);
    assert_eq!(world.used(0, "k"), 40, "floors bring it back");
    world.run(6_100, |_, _| true);
    world.look_after(1);
    world.run(200, |_, _| true);
    assert_eq!((world.used(0, "k"), world.used(1, "k")), (40, 40));
    assert_eq!(world.nodes[0].0.reserve_stats().unsettled, 40);
}

#[test]
fn a_name_is_charged_once_whoever_is_asked() {
    let mut world = three_regions();
    let named = |name| CheckOptions {
        limits: &[],
        matched: &[],
        idempotency_key: Some((name, KEPT)),
        reserve: None,
    };
    let first = world.ask_in(0, 30, &named("a"), true);
    let again = world.ask_in(0, 30, &named("a"), true);
    assert!(first.allowed && again.allowed);
    assert_eq!(again.limits[0].used, first.limits[0].used);
    assert!(!world.ask_in(0, 30, &named("b"), true).allowed);
    assert_eq!(world.used(0, "k"), 30);
    world.run(200, |_, _| true);
    assert_eq!(world.used(1, "k"), 30, "and counted once");
    // A reservation is the same one.
    let reserve = Some(ReservationTerms { id: HoldId(1), lasts: TTL, charge_on_expiry: false });
    let named =
        CheckOptions { limits: &[], matched: &[], idempotency_key: Some(("c", KEPT)), reserve };
    let first = world.ask_in(0, 5, &named, true).reservation.expect("reserved");
    world.run(200, |_, _| true);
    assert_eq!(world.ask_in(0, 5, &named, true).reservation, Some(first));
    assert_eq!(world.used(0, "k"), 35);
}

/// A client that waits as `Retry-After` says, and then repeats the request under its key, must get in.
#[test]
fn a_refused_check_is_decided_anew_under_its_name() {
    let mut world = three_regions();
    let reservation = world.reserve(0, 40).expect("there is room");
    let named = CheckOptions {
        limits: &[],
        matched: &[],
        idempotency_key: Some(("a", KEPT)),
        reserve: None,
    };
    assert!(!world.ask_in(0, 30, &named, true).allowed);
    assert_eq!(world.settle_at(0, 0, &reservation, 0), Ok(0));
    assert!(world.ask_in(0, 30, &named, true).allowed);
    assert!(world.ask_in(0, 30, &named, true).allowed);
    assert_eq!(world.used(0, "k"), 30);
}

#[test]
fn a_name_stands_for_one_request() {
    let mut world = three_regions();
    let named = CheckOptions {
        limits: &[],
        matched: &[],
        idempotency_key: Some(("a", KEPT)),
        reserve: None,
    };
    assert!(world.ask_in(0, 3, &named, true).allowed);
    let attributes: &Attributes<'_> = &ATTRIBUTES("k");
    let subject = [CheckSubject { attributes, cost: 4 }];
    let (engine, store) = &mut world.nodes[0];
    let plan =
        engine.plan_with(&world.policies, &SECRET, world.now, &subject, Purpose::Charge, &named);
    let Ok(CheckPlan::Send(command, ticket)) = plan else { panic!("{plan:?}") };
    let reply = store.apply(&command, wall(world.now)).expect("room");
    let completed = engine.complete(world.now, ticket, Ok(reply));
    assert!(matches!(completed, Completion::IdempotencyMismatch), "{completed:?}");
    assert_eq!(world.used(0, "k"), 3);
}

#[test]
fn what_was_answered_without_the_store_is_answered_again() {
    let mut world = three_regions();
    let named = |name| CheckOptions {
        limits: &[],
        matched: &[],
        idempotency_key: Some((name, KEPT)),
        reserve: None,
    };
    let first = world.ask_in(0, 3, &named("a"), false);
    assert!(first.allowed && first.degraded);
    let again = world.ask_in(0, 3, &named("a"), true);
    assert_eq!(again, first);
    assert_eq!(world.used(0, "k"), 3);
    world.run(61_000, |_, _| true);
    assert!(!world.ask_in(0, 3, &named("a"), true).degraded, "it is forgotten in time");
}

/// A command with an idempotency key is sent again when no answer comes. If the first was executed, no node has counted
/// it.
#[test]
fn who_sends_again_counts_what_was_carried_out_before() {
    let mut world = three_regions();
    let attributes: &Attributes<'_> = &ATTRIBUTES("k");
    let subject = [CheckSubject { attributes, cost: 4 }];
    let named = CheckOptions {
        limits: &[],
        matched: &[],
        idempotency_key: Some(("a", KEPT)),
        reserve: None,
    };
    let (engine, store) = &mut world.nodes[0];
    let plan =
        engine.plan_with(&world.policies, &SECRET, world.now, &subject, Purpose::Charge, &named);
    let Ok(CheckPlan::Send(command, mut ticket)) = plan else { panic!("{plan:?}") };
    store.apply(&command, wall(world.now)).expect("room");
    assert!(ticket.try_resend() && !ticket.try_resend(), "once more");
    let reply = store.apply(&command, wall(world.now)).expect("room");
    engine.complete(world.now, ticket, Ok(reply));
    world.run(200, |_, _| true);
    assert_eq!((world.used(0, "k"), world.used(1, "k")), (4, 4));
}

#[test]
fn callers_give_back_without_a_reservation() {
    let mut world = three_regions();
    assert!(world.ask(0, "k", 40));
    let attributes: &Attributes<'_> = &ATTRIBUTES("k");
    let subject = CheckSubject { attributes, cost: 15 };
    let cluster = world.nodes[0].0.cluster_time(world.now);
    let minute = &world.policies.policies[0].limits[1];
    let label = minute.window.id_at(cluster);
    for _ in 0..2 {
        let (engine, store) = &mut world.nodes[0];
        let name = Some(("a", KEPT));
        let planned =
            engine.plan_caller_refund(&world.policies, &SECRET, world.now, &subject, label, name);
        let (command, ticket) = planned.expect("the window is known");
        let reply = store.apply(&command, wall(world.now)).expect("room");
        let became = engine.handle_caller_refund(world.now, ticket, &Ok(reply));
        assert_eq!(became, CallerRefundResult::Charged(0));
    }
    assert!(!world.ask(0, "k", 26) && world.ask(0, "k", 25), "15 of the minute's 50, once");
    let (engine, _) = &world.nodes[0];
    let nowhere = WindowId(label.0 + 5);
    assert!(
        engine
            .plan_caller_refund(&world.policies, &SECRET, world.now, &subject, nowhere, None)
            .is_none()
    );
}

/// Four places at a time, for ten seconds at most.
fn places() -> World {
    let text = "[[policy]]\nname = \"p\"\nkey = [\"api_key\"]\n[[policy.limit]]\nname = \"l\"\n\
                quantity = 4\nwindow = \"10s\"\nalgorithm = \"concurrency\"\n";
    let mut world = three_regions();
    world.policies = PolicySet::parse(text).expect("a policy");
    assert_eq!(world.policies.policies[0].limits[0].algorithm, Algorithm::Concurrency);
    world
}

#[test]
fn places_are_taken_and_given_back() {
    let mut world = places();
    let taken: Vec<_> = (0..4).map(|_| world.reserve(0, 1).expect("there is one")).collect();
    let refused = world.ask_in(0, 1, &CheckOptions::default(), true);
    assert_eq!((refused.allowed, refused.limits[0].used), (false, 4));
    assert_eq!(refused.limits[0].retry_after, Some(TTL));
    assert_eq!(world.settle_at(0, 0, &taken[2], 0), Ok(0));
    assert!(world.ask_in(0, 1, &CheckOptions::default(), true).allowed);
    assert!(!world.ask_in(0, 1, &CheckOptions::default(), true).allowed);
    // Those of a check last as long as the window.
    world.run(5_010, |_, _| true);
    let used = world.ask_in(0, 1, &CheckOptions::default(), true).limits[0].used;
    assert_eq!(used, 2, "three have ended, one was taken");
    assert_eq!(world.nodes[0].0.stats().cells, 0, "places are no counts");
}

#[test]
fn a_store_that_forgot_places_is_told_of_them() {
    let mut world = places();
    let taken = world.reserve(0, 2).expect("there are two");
    assert!(world.ask_in(0, 1, &CheckOptions::default(), true).allowed);
    world.wipe(0);
    let policies = world.policies.clone();
    // Another check comes first: by then the node has seen the new epoch.
    assert!(world.ask_in(0, 1, &CheckOptions::default(), true).allowed);
    let mut told = 0;
    for _ in 0..20 {
        world.now += Micros::from_millis(100);
        let Some((command, ticket)) = world.nodes[0].0.poll_command(&policies, world.now) else {
            continue;
        };
        told += command.operations.len();
        // The first command gets lost.
        let outcome = if told <= 2 {
            Err(StoreFailure::Timeout)
        } else {
            Ok(world.nodes[0].1.apply(&command, wall(world.now)).expect("room"))
        };
        world.nodes[0].0.handle_command(&policies, world.now, ticket, outcome);
    }
    assert!(
        !world.ask_in(0, 1, &CheckOptions::default(), true).allowed,
        "all four are taken again"
    );
    assert_eq!(world.settle_at(0, 0, &taken, 0), Ok(0));
    assert!(world.ask_in(0, 2, &CheckOptions::default(), true).allowed);
}

#[test]
fn one_place_that_cannot_be_told_holds_up_no_other() {
    let mut world = places();
    let taken: Vec<_> = (0..3).map(|_| world.reserve(0, 1).expect("there is one").id).collect();
    world.wipe(0);
    assert!(world.ask_in(0, 1, &CheckOptions::default(), true).allowed);
    let (policies, first) = (world.policies.clone(), *taken.iter().min().expect("three"));
    let mut told = Vec::new();
    for _ in 0..30 {
        world.now += Micros::from_millis(100);
        while let Some((command, ticket)) = world.nodes[0].0.poll_command(&policies, world.now) {
            let id = command.operations[0].work.hold().expect("a place").id;
            let outcome = if id == first {
                Err(StoreFailure::Timeout)
            } else {
                told.push(id);
                Ok(world.nodes[0].1.apply(&command, wall(world.now)).expect("room"))
            };
            world.nodes[0].0.handle_command(&policies, world.now, ticket, outcome);
        }
    }
    assert_eq!(told.len(), 2, "{told:?} of {taken:?}");
    assert!(!told.contains(&first));
}

/// A cluster slot that moved begins a new epoch but has lost nothing: places that another node released stay free.
#[test]
fn a_place_that_was_given_back_elsewhere_is_not_held_again() {
    let mut world = places();
    let taken = world.reserve(0, 3).expect("there are three");
    // Another node settles, on the same store.
    let policies = world.policies.clone();
    assert_eq!(world.settle_at(1, 0, &taken, 0), Ok(0));
    let later = StoreEpoch(world.nodes[0].1.epoch().0 + 1);
    world.nodes[0].1.begin_epoch(later);
    assert!(world.ask_in(0, 1, &CheckOptions::default(), true).allowed);
    let mut told = 0;
    while let Some((command, ticket)) = world.nodes[0].0.poll_command(&policies, world.now) {
        told += 1;
        let reply = world.nodes[0].1.apply(&command, wall(world.now)).expect("room");
        world.nodes[0].0.handle_command(&policies, world.now, ticket, Ok(reply));
    }
    assert!(told >= 1);
    assert!(world.ask_in(0, 3, &CheckOptions::default(), true).allowed, "three of four are free");
}

#[test]
fn two_that_are_sent_again_under_one_name_count_once() {
    let mut world = three_regions();
    let attributes: &Attributes<'_> = &ATTRIBUTES("k");
    let subject = [CheckSubject { attributes, cost: 4 }];
    let named = CheckOptions {
        limits: &[],
        matched: &[],
        idempotency_key: Some(("a", KEPT)),
        reserve: None,
    };
    let (engine, store) = &mut world.nodes[0];
    let mut tickets = Vec::new();
    for _ in 0..2 {
        let plan = engine.plan_with(
            &world.policies,
            &SECRET,
            world.now,
            &subject,
            Purpose::Charge,
            &named,
        );
        let Ok(CheckPlan::Send(command, mut ticket)) = plan else { panic!("{plan:?}") };
        assert!(ticket.try_resend());
        tickets.push((command, ticket));
    }
    for (command, _) in &tickets {
        store.apply(command, wall(world.now)).expect("room");
    }
    for (command, ticket) in tickets {
        let reply = store.apply(&command, wall(world.now)).expect("room");
        engine.complete(world.now, ticket, Ok(reply));
    }
    assert_eq!(world.used(0, "k"), 4);
}

#[test]
fn two_without_the_store_under_one_name_count_once() {
    let mut world = three_regions();
    let attributes: &Attributes<'_> = &ATTRIBUTES("k");
    let subject = [CheckSubject { attributes, cost: 4 }];
    let named = CheckOptions {
        limits: &[],
        matched: &[],
        idempotency_key: Some(("a", KEPT)),
        reserve: None,
    };
    let (engine, _) = &mut world.nodes[0];
    let mut tickets = Vec::new();
    for _ in 0..2 {
        let plan = engine.plan_with(
            &world.policies,
            &SECRET,
            world.now,
            &subject,
            Purpose::Charge,
            &named,
        );
        let Ok(CheckPlan::Send(_, ticket)) = plan else { panic!("{plan:?}") };
        tickets.push(ticket);
    }
    for ticket in tickets {
        engine.complete(world.now, ticket, Err(StoreFailure::Timeout));
    }
    assert_eq!(world.used(0, "k"), 4);
}

#[test]
fn what_is_reserved_without_an_answer_and_admitted_is_not_given_back() {
    let mut world = three_regions();
    let attributes: &Attributes<'_> = &ATTRIBUTES("k");
    let subject = [CheckSubject { attributes, cost: 40 }];
    let id = world.nodes[0].0.hold_id();
    let options = CheckOptions {
        limits: &[],
        matched: &[],
        idempotency_key: None,
        reserve: Some(ReservationTerms { id, lasts: TTL, charge_on_expiry: false }),
    };
    let (engine, store) = &mut world.nodes[0];
    let plan =
        engine.plan_with(&world.policies, &SECRET, world.now, &subject, Purpose::Charge, &options);
    let Ok(CheckPlan::Send(command, ticket)) = plan else { panic!("{plan:?}") };
    store.apply(&command, wall(world.now)).expect("room");
    let done = engine.complete(world.now, ticket, Err(StoreFailure::Timeout));
    let Completion::Decided(decision) = done else { panic!("{done:?}") };
    assert!(decision.allowed && decision.degraded && decision.reservation.is_none());
    assert_eq!(world.used(0, "k"), 40);
    // As soon as the store answers again.
    world.look_after(1);
    world.run(7_000, |_, _| true);
    world.look_after(1);
    assert_eq!(world.used(0, "k"), 40, "admitted and counted, but the store has given it back");
}

#[test]
fn who_settles_too_late_does_not_keep_the_slot_from_being_given_back() {
    let mut world = three_regions();
    let reservation = world.reserve(0, 40).expect("there is room");
    world.run(5_100, |_, _| true);
    assert_eq!(world.settle_at(0, 0, &reservation, 3), Err(UpdateError::Expired));
    world.run(3_000, |_, _| true);
    world.look_after(1);
    world.run(200, |_, _| true);
    assert_eq!((world.used(0, "k"), world.used(1, "k")), (0, 0));
}

fn mixed() -> World {
    let text = "[[policy]]\nname = \"p\"\nkey = [\"api_key\"]\n[[policy.limit]]\nname = \"q\"\nquantity = 100\nwindow = \"1h\"\n\
                [[policy.limit]]\nname = \"l\"\nquantity = 50\nwindow = \"2s\"\nalgorithm = \"concurrency\"\n";
    let mut world = three_regions();
    world.policies = PolicySet::parse(text).expect("a policy");
    world
}

#[test]
fn a_reservation_longer_than_a_lease_can_be_settled() {
    let mut world = mixed();
    let reservation = world.reserve(0, 40).expect("there is room");
    world.run(3_000, |_, _| true);
    assert_eq!(world.settle_at(0, 0, &reservation, 40), Ok(40));
    world.run(7_000, |_, _| true);
    assert_eq!(world.used(0, "k"), 40);
}

#[test]
fn a_place_that_is_over_is_not_told() {
    let mut world = mixed();
    world.reserve(0, 40).expect("there is room");
    world.run(3_000, |_, _| true);
    world.wipe(0);
    world.used(0, "k");
    let policies = world.policies.clone();
    while let Some((command, ticket)) = world.nodes[0].0.poll_command(&policies, world.now) {
        assert!(command.operations.iter().all(|operation| operation.work.hold().is_none()));
        let reply = world.nodes[0].1.apply(&command, wall(world.now)).expect("room");
        world.nodes[0].0.handle_command(&policies, world.now, ticket, Ok(reply));
    }
}

#[test]
fn a_place_that_shadow_refused_is_not_told() {
    let text = "[[policy]]\nname = \"p\"\nshadow = true\nkey = [\"api_key\"]\n[[policy.limit]]\nname = \"l\"\n\
                quantity = 1\nwindow = \"60s\"\nalgorithm = \"concurrency\"\n";
    let mut world = three_regions();
    world.policies = PolicySet::parse(text).expect("a policy");
    for _ in 0..3 {
        assert!(world.ask_in(0, 1, &CheckOptions::default(), true).allowed);
    }
    assert_eq!(world.nodes[0].0.reserve_stats().open, 1);
}

#[test]
fn a_failover_that_lost_a_settling_does_not_give_back_what_was_used() {
    let mut world = three_regions();
    let reservation = world.reserve(0, 40).expect("there is room");
    // The replica has the reservation, but not its settlement.
    let mut replica = world.nodes[0].1.clone();
    assert_eq!(world.settle_at(0, 0, &reservation, 40), Ok(40));
    replica.begin_epoch(StoreEpoch(wall(world.now).0 + 1));
    world.nodes[0].1 = replica;
    assert_eq!(world.used(0, "k"), 40);
    world.run(7_000, |_, _| true);
    world.look_after(1);
    world.run(500, |_, _| true);
    assert_eq!((world.used(0, "k"), world.used(1, "k")), (40, 40));
}

#[test]
fn a_name_may_be_used_again_while_its_first_reservation_goes_on() {
    let mut world = three_regions();
    let options = |id, lasts| CheckOptions {
        limits: &[],
        matched: &[],
        idempotency_key: Some(("a", Micros::from_secs(2))),
        reserve: Some(ReservationTerms { id, lasts, charge_on_expiry: false }),
    };
    world.ask_in(0, 10, &options(HoldId(1), TTL), true).reservation.expect("reserved");
    world.run(3_000, |_, _| true);
    let second = world.ask_in(0, 10, &options(HoldId(2), TTL), true).reservation.expect("reserved");
    world.run(3_500, |_, _| true);
    world.look_after(1);
    assert_eq!(world.settle_at(0, 0, &second, 10), Ok(10));
}
