//! Usage that waits for the store across the end of its window.

use super::*;
use crate::engine::LossCause;

const ALGORITHMS: [&str; 3] = ["fixed-window", "sliding-window", "token-bucket"];

fn queue(world: &World, step: UpdateStep) {
    let UpdateStep::Send(_, pending) = step else { panic!("{step:?}") };
    let step = world.nodes[0].handle_update(world.now, pending, &Err(StoreFailure::Unreachable));
    assert!(matches!(step, UpdateStep::Done(Ok(_))), "{step:?}");
}

/// Starts an outage, uses 7 units in a settlement, a report and a check, and lets `hours` pass.
fn outage(algorithm: &str, hours: u64) -> World {
    let limit = format!("window = '1h'\nalgorithm = '{algorithm}'");
    let mut world = World::of(&global(100, "eventual", &limit), &[EU, US]);
    world.run(1_000);
    let reservation = world.reserve(0, 10);

    world.down = Some(EU);
    queue(&world, world.nodes[0].settle(&world.policies, world.now, reservation, 1, true));
    queue(&world, world.report(0, 2, &CheckOptions::default()));
    assert!(world.ask(0, "k", 4));
    world.now += Micros::from_secs(3_600 * hours + 60);
    world
}

fn pending(world: &World) -> u64 {
    world.nodes[0].pending_usage(|usage| usage.window_id == HOUR)
}

#[test]
fn usage_is_written_to_the_window_that_admitted_it() {
    for algorithm in ALGORITHMS {
        for hands_off in [false, true] {
            let mut world = outage(algorithm, 1);
            assert!(world.ask(0, "k", 8));
            if hands_off {
                let writes = world.nodes[0].take_pending(&SECRET, world.now);
                world.nodes[0].adopt_pending(&world.policies, &SECRET, world.now, &writes).unwrap();
            }
            assert!(pending(&world) >= 7, "{algorithm}");

            world.down = None;
            world.run(5_000);

            for region in [EU, US] {
                let record = world.stores[region].get(&world.key("k", 0), wall(world.now)).unwrap();
                let totals = [HOUR, HOUR.next()].map(|window| record.total(window));
                assert_eq!(totals, [7, 8], "{algorithm}, region {region}, handoff: {hands_off}");
            }
            assert_eq!(pending(&world), 0);
            assert_eq!(world.nodes[0].take_losses(), []);
        }
    }
}

#[test]
fn anti_entropy_restores_an_ended_window() {
    let mut world = outage("fixed-window", 1);
    world.down = None;
    world.run(5_000);

    world.wipe(EU);
    world.run(20_000);
    assert_eq!(world.stored(EU, "k"), 7);
}

#[test]
fn usage_that_outlives_its_retention_is_neither_written_nor_lost() {
    for is_batched in [false, true] {
        let mut world = outage("fixed-window", 0);
        if is_batched {
            world.down = None;
            world.run_with(100, |_| Fate::Failed(StoreFailure::Rejected));
        }
        world.now += Micros::from_secs(7_200);
        world.down = None;
        world.run(5_000);

        assert_eq!(world.nodes[0].take_losses(), []);
        assert_eq!(world.nodes[0].status(world.now).lost_units, 0);
        assert_eq!((pending(&world), world.used(0, "k")), (0, 0));
    }
}

#[test]
fn updates_that_fail_for_a_day_are_reported_as_lost() {
    let mut world = outage("fixed-window", 25);
    world.down = None;
    world.run_with(1_000, |_| Fate::Failed(StoreFailure::Rejected));

    let losses = world.nodes[0].take_losses();
    let causes: Vec<_> = losses.iter().map(|loss| (loss.cause, loss.units)).collect();
    assert_eq!(causes, [(LossCause::TimedOut, 3)]);
    assert_eq!(pending(&world), 0);
}

#[test]
fn writes_in_flight_are_still_pending() {
    let world = outage("fixed-window", 0);
    let before = pending(&world);

    let calls = (0..100).filter_map(|_| world.nodes[0].poll_store(&world.policies, world.now));
    let writes = calls.filter(|call| matches!(call.task(), StoreTask::Sums | StoreTask::Update));
    assert_eq!((writes.count(), pending(&world)), (3, before));
}

#[test]
fn unconfirmed_writes_are_not_repeated_after_their_keys_expire() {
    let mut world = World::of(&global(100, "eventual", "window = '1h'"), &[EU, US]);
    world.run(1_000);
    world.down = Some(EU);
    queue(&world, world.report(0, 2, &CheckOptions::default()));
    assert!(world.ask(0, "k", 4));

    world.down = None;
    world.run_with(2_000, |_| Fate::ReplyLost);
    assert_eq!(world.stored(EU, "k"), 6);

    world.now += Micros::from_secs(900);
    world.run(5_000);
    assert_eq!(world.stored(EU, "k"), 6);
    assert_eq!(world.nodes[0].status(world.now).uncertain_units, 6);
    assert_eq!(pending(&world), 0);
}
