//! Usage that waits for the store across the end of its window.

use super::*;
use crate::engine::LossCause;

const ALGORITHMS: [&str; 3] = ["fixed-window", "sliding-window", "token-bucket"];
/// The time from the start until ten minutes before the end of [`HOUR`].
const LATE_IN_THE_HOUR: Micros = Micros::from_secs(1_200);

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
fn usage_whose_retention_ends_in_flight_is_not_lost() {
    let mut world = World::of(&global(100, "eventual", "window = '1s'"), &[EU, US]);
    world.run(1_000);
    world.down = Some(EU);
    assert!(world.ask(0, "k", 4));
    world.down = None;
    let mut calls = (0..100).filter_map(|_| world.nodes[0].poll_store(&world.policies, world.now));
    let call = calls.find(|call| matches!(call.task(), StoreTask::Sums)).unwrap();

    world.now += Micros::from_secs(2);
    assert!(world.ask(0, "k", 1));
    let reply = respond(&mut world.stores[EU], &call.request, wall(world.now));
    world.nodes[0].handle_store(&world.policies, world.now, call.pending, Ok(reply));
    world.run(5_000);

    assert_eq!(world.nodes[0].take_losses(), []);
    assert_eq!(world.nodes[0].pending_usage(|_| true), 0);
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

/// Sends a check with this idempotency key while the store is down.
fn check_in_outage(world: &mut World, at: usize, cost: u64, key: &str) -> bool {
    world.down = Some(EU);
    let decision = world.check_with(at, cost, &named(key));
    world.down = None;
    assert!(decision.degraded);
    decision.allowed
}

fn two_nodes(limit: &str) -> World {
    let mut world = World::of(&policy("on_store_failure = 'degrade'", limit), &[EU, EU]);
    world.run(4_000);
    world
}

#[test]
fn a_retry_at_another_node_counts_once_whichever_attempt_misses_the_store() {
    let bucket =
        "[[policy.limit]]\nname = 'b'\nquota = 99\nwindow = '1m'\nalgorithm = 'token-bucket'";
    let free = "[[policy.limit]]\nname = 'f'\nquota = 99\nwindow = '1m'\nunit = 'tokens'";
    for more in ["", "ban = '1h'", bucket, free] {
        for outages in [[false, true], [true, false], [true, true]] {
            for pause_ms in [0, 2_000] {
                let mut world = two_nodes(&format!("quota = 100\nwindow = '1h'\n{more}"));
                for (at, is_outage) in outages.into_iter().enumerate() {
                    world.down = is_outage.then_some(EU);
                    assert!(world.check_with(at, 4, &named("a")).allowed);
                    world.down = None;
                    world.run(pause_ms);
                }

                world.run(2_000);
                assert_eq!(world.stored(EU, "k"), 4, "{more}, {outages:?}, {pause_ms} ms");
            }
        }
    }
}

#[test]
fn a_key_that_is_reused_during_an_outage_loses_no_usage() {
    let mut world = two_nodes("quota = 100\nwindow = '1h'");
    assert!(world.check_with(0, 1, &named("a")).allowed);
    assert!(check_in_outage(&mut world, 1, 4, "a"));

    world.run(2_000);
    assert_eq!(world.stored(EU, "k"), 5);
}

#[test]
fn a_bucket_refills_during_an_outage_when_checks_have_keys() {
    let mut world = two_nodes("quota = 10\nwindow = '1m'\nalgorithm = 'token-bucket'");
    for key in names(5) {
        assert!(check_in_outage(&mut world, 0, 5, &key));
        world.now += Micros::from_secs(150);
    }
}

#[test]
fn a_backlog_of_checks_with_keys_takes_a_bounded_number_of_calls() {
    let mut world = two_nodes("quota = 10000\nwindow = '1h'");
    for key in names(3_000) {
        assert!(check_in_outage(&mut world, 0, 1, &key));
    }

    let mut calls = 0;
    world.run_with(10_000, |call| {
        calls += u32::from(call.task() == StoreTask::Sums);
        Fate::Done
    });
    assert_eq!((world.stored(EU, "k"), calls), (3_000, 1_025));
}

#[test]
fn checks_with_keys_do_not_starve_other_usage() {
    let mut world = two_nodes("quota = 10000\nwindow = '1h'");
    for key in names(100) {
        assert!(check_in_outage(&mut world, 0, 1, &key));
    }
    world.down = Some(EU);
    assert!(world.ask(0, "bystander", 5));
    world.down = None;

    // As in a flood, the store never catches up with the queued checks.
    let mut calls = 0;
    world.run_with(2_000, |call| {
        calls += u32::from(call.task() == StoreTask::Sums);
        if calls <= 10 { Fate::Done } else { Fate::Failed(StoreFailure::Rejected) }
    });
    assert_eq!((world.stored(EU, "k"), world.stored(EU, "bystander")), (9, 5));
}

#[test]
fn usage_that_a_full_store_rejects_still_counts_in_the_next_window() {
    for algorithm in ["sliding-window", "sliding-log"] {
        let limit =
            format!("quota = 10\nwindow = '1h'\nalgorithm = '{algorithm}'\nscope = 'region'");
        let mut world = World::of(&policy("on_store_failure = 'degrade'", &limit), &[EU]);
        world.run(1_000);
        world.now += LATE_IN_THE_HOUR;
        assert!(check_in_outage(&mut world, 0, 10, "a"));
        assert_eq!(pending(&world), 10);
        world.run_with(1_000, |_| Fate::Failed(StoreFailure::Full));
        assert_eq!(pending(&world), 0);

        // Long enough for expired shares to be removed.
        world.now += Micros::from_secs(900);
        world.run(5_000);
        assert!(!check_in_outage(&mut world, 0, 5, "b"), "{algorithm}");

        // A full store can reply to a check that is free.
        assert!(world.ask(0, "k", 0));
        assert!(!check_in_outage(&mut world, 0, 5, "c"), "{algorithm}");

        // Once the store accepts charges again, only its usage counts.
        assert!(world.ask(0, "k", 1));
        assert!(check_in_outage(&mut world, 0, 5, "d"), "{algorithm}");
    }
}

#[test]
fn usage_that_is_rejected_after_its_share_has_ended_still_counts() {
    for share_expires in [true, false] {
        let limit = "quota = 10\nwindow = '1h'\nalgorithm = 'sliding-window'\nscope = 'region'";
        let mut world = World::of(&policy("on_store_failure = 'degrade'", limit), &[EU]);
        world.run(1_000);
        world.now += LATE_IN_THE_HOUR;
        assert!(check_in_outage(&mut world, 0, 9, "a"));

        world.run_with(5_000, |_| Fate::Failed(StoreFailure::Rejected));
        if share_expires {
            world.now += Micros::from_secs(900);
            world.run_with(5_000, |_| Fate::Failed(StoreFailure::Rejected));
        } else {
            // The store replies to a check before write-back reaches the key.
            assert!(world.ask(0, "k", 0));
        }
        assert_eq!(pending(&world), 9);
        world.run_with(5_000, |_| Fate::Failed(StoreFailure::Full));
        assert_eq!(pending(&world), 0);

        assert!(!check_in_outage(&mut world, 0, 5, "b"), "share expires: {share_expires}");
    }
}

#[test]
fn a_recreated_share_is_a_part_of_what_remains() {
    let mut world = two_nodes("quota = 20\nwindow = '1h'\nscope = 'region'");
    for key in ["a", "b", "c", "d"] {
        assert!(check_in_outage(&mut world, 0, 2, key));
    }
    world.run_with(5_000, |_| Fate::Failed(StoreFailure::Rejected));
    assert!(world.ask(0, "k", 0));
    world.run_with(5_000, |_| Fate::Failed(StoreFailure::Full));
    assert_eq!(pending(&world), 0);

    assert!(!check_in_outage(&mut world, 0, 7, "e"), "6 of the remaining 12 are its share");
    assert!(check_in_outage(&mut world, 0, 6, "f"));
}

#[test]
fn refunded_fallback_usage_does_not_count_in_the_next_window() {
    let mut world = two_nodes("quota = 10\nwindow = '1h'\nalgorithm = 'sliding-window'");
    assert!(check_in_outage(&mut world, 0, 5, "a"));
    world.run(500);
    assert_eq!(world.refund(0, 5), Refund::Charged(0));

    world.now += Micros::from_secs(3_600);
    world.run(4_000);
    assert!(check_in_outage(&mut world, 0, 5, "b"));
}
