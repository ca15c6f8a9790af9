//! Resets: every region refunds what a caller has used.

use super::*;
use crate::engine::CallerReset;

/// The reset of `k` under the first limit, with this number, requested now.
fn request(world: &World, id: u64) -> CallerReset {
    let policy = &world.policies.policies[0];
    let caller = policy.caller(&SECRET, &[("api_key", "k")]);
    let at = world.nodes[0].0.cluster_time(world.now);
    CallerReset { id, at, caller, limit: policy.limits[0].id }
}

/// Tells a node of a reset, and lets it carry out what is due.
fn carry_out(world: &mut World, at: usize, reset: CallerReset) {
    let (now, policies) = (world.now, world.policies.clone());
    let (engine, store) = &mut world.nodes[at];
    assert!(engine.reset_caller(now, reset));
    while let Some((command, ticket)) = engine.poll_command(&policies, now) {
        let reply = store.apply(&command, wall(now)).expect("room");
        engine.handle_command(&policies, now, ticket, Ok(reply));
    }
}

#[test]
fn a_reset_frees_a_caller_in_every_region_that_has_heard_of_it() {
    let mut world = three_regions();
    for at in 0..3 {
        assert!(world.ask(at, "k", 30));
    }
    world.settle();
    assert!(!world.ask(0, "k", 20));
    let reset = request(&world, 7);
    carry_out(&mut world, 0, reset);
    carry_out(&mut world, 1, reset);
    world.settle();
    assert_eq!([0, 1, 2].map(|at| world.used(at, "k")), [30; 3], "only `ap` has not heard of it");
    carry_out(&mut world, 2, reset);
    world.settle();
    assert_eq!([0, 1, 2].map(|at| world.used(at, "k")), [0; 3]);
    assert!(!world.ask(1, "k", 50), "the other limit keeps its count");
    let limit = world.policies.policies[0].limits[1].id;
    let other = CallerReset { limit, ..request(&world, 8) };
    carry_out(&mut world, 1, other);
    assert!(world.ask(1, "k", 50));
    world.settle();
    carry_out(&mut world, 1, reset);
    world.settle();
    assert_eq!([0, 1, 2].map(|at| world.used(at, "k")), [50; 3], "a reset is carried out once");
}

#[test]
fn what_a_departed_session_has_counted_is_refunded_too() {
    let mut world = three_regions();
    assert!(world.ask(0, "k", 40));
    world.settle();
    world.restart(0);
    world.connect(0, 1);
    world.connect(0, 2);
    world.settle();
    assert_eq!(world.used(1, "k"), 40);
    let reset = request(&world, 7);
    carry_out(&mut world, 0, reset);
    world.settle();
    assert_eq!([0, 1, 2].map(|at| world.used(at, "k")), [0; 3]);

    // A node that starts later ignores the reset: what was used since stays.
    assert!(world.ask(0, "k", 40));
    world.settle();
    world.restart(0);
    world.connect(0, 1);
    world.settle();
    carry_out(&mut world, 0, reset);
    assert_eq!(world.used(1, "k"), 40);
}

#[test]
fn a_store_that_does_not_answer_is_called_again() {
    let mut world = three_regions();
    assert!(world.ask(0, "k", 40));
    let (now, policies, reset) = (world.now, world.policies.clone(), request(&world, 7));
    let (engine, _) = &world.nodes[0];
    assert!(engine.reset_caller(now, reset));
    let (_, ticket) = engine.poll_command(&policies, now).expect("a command");
    engine.handle_command(&policies, now, ticket, Err(StoreFailure::Timeout));
    assert!(engine.poll_command(&policies, now).is_none(), "not at once");
    assert!(engine.next_store(now) <= now + Micros::from_secs(1));
    assert!(engine.poll_command(&policies, now + Micros::from_secs(1)).is_some());
}

#[test]
fn a_reservation_from_before_a_reset_refunds_no_later_use() {
    let mut world = three_regions();
    let reservation = world.reserve(0, 20).expect("there is room");
    let reset = request(&world, 7);
    carry_out(&mut world, 0, reset);
    assert!(world.ask(0, "k", 30));
    let settlement = world.nodes[0].0.settle(&world.policies, world.now, reservation, 0, true);
    world.run_update(0, 0, settlement).expect("it is still settled");
    world.settle();
    assert_eq!([0, 1].map(|at| world.used(at, "k")), [30; 2]);
    assert!(world.ask(0, "k", 20), "the limit that was not reset has its refund");
}
