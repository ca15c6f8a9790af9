//! Restoring the cache into stores that have lost data.
use super::{checks::rejecting, *};
use crate::{
    store::{Counts, MAX_CALL_COST, OpKind, OperationReply},
    store_guard::Flow,
};

/// A single region, so only the node's cache can heal the store.
fn alone(names: &[String]) -> World {
    let mut world = World::new(&[EU]);
    names.iter().for_each(|name| assert!(world.ask(0, name, 3)));
    world
}

#[test]
fn healing_starts_on_every_epoch_after_the_first() {
    let mut world = alone(&names(1));
    let status = |world: &World| world.nodes[0].restore.status();
    assert_eq!((status(&world).epoch, status(&world).running), (Some(StoreEpoch(1)), false));
    world.wipe(EU);
    assert!(world.ask(0, "other", 1));
    assert_eq!((status(&world).epochs, status(&world).running), (1, true));
}

#[test]
fn siblings_heal_global_and_regional_limits_from_their_caches() {
    let mut world = World::new(&[EU, EU]);
    assert!(world.ask(0, "k", 10) && world.ask(1, "k", 15));
    world.wipe(EU);
    // Usage recorded in the new epoch before the restore is not lost.
    assert!(world.ask(0, "k", 5));
    world.run(500);
    (0..2).for_each(|at| world.restart(at));
    assert_eq!(world.used(0, "k"), 30);
    assert!(!world.ask(0, "k", 21) && world.ask(1, "k", 20), "of the minute's 50");
}

#[test]
fn cache_restore_covers_the_previous_window() {
    for algorithm in ["fixed-window", "sliding-window", "token-bucket"] {
        let limit =
            format!("quota = 100\nscope = 'region'\nwindow = '1h'\nalgorithm = '{algorithm}'");
        let mut world = World::of(&policy("", &limit), &[EU]);
        assert!(world.ask(0, "idle", 3) && world.ask(0, "active", 5));

        // Let the cache sweep visit both records after their window has ended.
        world.now += Micros::from_secs(3_600);
        world.run(30_000);
        assert!(world.ask(0, "active", 1));

        world.wipe(EU);
        assert!(world.ask(0, "active", 1));
        world.run(1_000);
        assert_eq!([world.stored(EU, "idle"), world.stored(EU, "active")], [3, 5], "{algorithm}");
    }
}

#[test]
fn spent_window_stays_spent_across_data_loss_until_refunded() {
    let mut world = World::of(&global(10, "eventual", "window = '1h'"), &[EU, EU]);
    assert!(world.ask(0, "k", 10));
    world.wipe(EU);
    let denial = world.check(0, 1);
    assert_eq!((denial.allowed, denial.degraded, denial.limits[0].used), (false, false, 10));
    // A refund of restored usage is queued for the first five seconds.
    world.run(5_000);
    world.refund(1, 1);
    assert!(world.ask(0, "k", 1) && !world.ask(0, "k", 1));
    assert_eq!(world.stored(EU, "k"), 10);
}

#[test]
fn region_recovers_counts_after_losing_store_and_nodes() {
    let mut world = World::new(&[EU, US]);
    let names = names(1_000);
    names.iter().for_each(|name| assert!(world.ask(0, name, 3) && world.ask(1, name, 4)));
    world.run(5_000);
    world.wipe(EU);
    world.restart(0);
    assert!(world.ask(0, "key-0", 1));
    world.run(1_000);
    assert!(names[1..].iter().all(|name| world.stored(EU, name) == 7));
    assert_eq!([EU, US].map(|region| world.stored(region, "key-0")), [8; 2]);
}

#[test]
fn stale_replica_counts_in_a_new_entry() {
    let mut world = World::new(&[EU, US]);
    assert!(world.ask(0, "k", 10));
    let replica = world.stores[EU].clone();
    assert!(world.ask(0, "k", 20));
    world.run(5_000);
    world.fail_over(EU, replica);
    world.restart(0);
    assert!(world.ask(0, "k", 5));
    world.run(100);
    assert_eq!(world.used_everywhere(), [35; 2]);
}

#[test]
fn restores_evicted_record() {
    let mut world = alone(&names(1));
    world.run(10);
    world.stores[EU] = RecordTable::new(100, StoreEpoch(1));
    assert!(world.ask(0, "key-0", 1));
    world.run(10);
    assert_eq!(world.stored(EU, "key-0"), 3, "the check in between is lost in the maximum");
}

#[test]
fn counts_late_reply_from_previous_epoch() {
    let mut world = World::new(&[EU, US]);
    world.run(100);
    let (command, pending) = world.plan(0, 10, &CheckOptions::default());
    let late = world.apply(0, &command);
    world.wipe(EU);
    assert!(world.ask(0, "k", 5));
    world.run(5_000);
    assert!(world.complete(0, pending, late).allowed);
    world.run(200);
    assert_eq!(
        (world.used_everywhere(), world.nodes[0].restore.status().stale_replies),
        (vec![15; 2], 1)
    );
}

#[test]
fn restores_late_reply_right_after_another_restore() {
    let mut world = World::new(&[EU]);
    world.run(100);
    assert!(world.ask(0, "k", 1));
    let (command, pending) = world.plan(0, 10, &CheckOptions::default());
    let late = world.apply(0, &command);
    world.wipe(EU);
    assert!(world.ask(0, "k", 5));
    world.run(100);
    assert!(world.complete(0, pending, late).allowed);
    world.run(5_000);
    assert_eq!(world.stored(EU, "k"), 16);
}

#[test]
fn replicates_last_change_when_denial_reveals_new_epoch() {
    let mut world = World::of(&global(10, "eventual", "window = '1h'"), &[EU, US]);
    world.run(5_000);
    assert!(world.ask(0, "k", 10));
    world.wipe(EU);
    assert!(!world.ask(0, "k", 1));
    world.run(500);
    assert_eq!([EU, US].map(|region| world.stored(region, "k")), [10; 2]);
}

#[test]
fn healing_commands_are_bounded_and_paced() {
    let names = names(1_000);
    let mut world = alone(&names);
    world.wipe(EU);
    world.used(0, "k");
    let mut waiting = Vec::new();
    while let Some(call) = world.nodes[0].poll_store(&world.policies, world.now) {
        assert!(
            matches!(&call.request, StoreRequest::Command(command) if command.cost() <= MAX_CALL_COST + 8)
        );
        waiting.push(call);
    }
    assert_eq!(waiting.len(), 4, "in flight");
    assert!(waiting.iter().all(|call| call.flow() == Flow::Backlog));
    assert!(world.nodes[0].next_store(world.now) > world.now);
    for call in waiting {
        world.nodes[0].handle_store(
            &world.policies,
            world.now,
            call.pending,
            Err(StoreFailure::Unreachable),
        );
    }
    world.run(1_000);
    assert!(names.iter().all(|name| world.stored(EU, name) == 3));
}

#[test]
fn bad_record_does_not_block_healing() {
    let names = names(100);
    let mut world = alone(&names);
    world.wipe(EU);
    let bad = world.key("key-0", 0);
    world.run_with(10_000, |call| rejecting(bad, call));
    let status = world.nodes[0].restore.status();
    assert_eq!((status.running, status.left_out), (false, 1));
    assert!(names[1..].iter().all(|name| world.stored(EU, name) == 3));
    // The next reply for that record reveals the loss.
    assert!(world.ask(0, "key-0", 1));
    world.run(10);
    assert_eq!(world.stored(EU, "key-0"), 4);
}

#[test]
fn skips_only_a_damaged_record() {
    for (failure, ms, healed) in [
        (StoreFailure::Timeout, 20_000, 3),
        (StoreFailure::Record, 2_000, 0),
        (StoreFailure::Rejected, 60_000, 3),
    ] {
        let mut world = alone(&names(1));
        world.wipe(EU);
        world.run_with(ms, |_| Fate::Failed(failure));
        world.run(1_000);
        assert_eq!(
            (world.stored(EU, "key-0"), world.nodes[0].restore.status().running),
            (healed, false),
            "{failure:?}"
        );
    }
}

#[test]
fn heals_previous_sliding_window() {
    let mut world =
        World::of(&global(100, "eventual", "window = '10s'\nalgorithm = 'sliding-window'"), &[EU]);
    assert!(world.ask(0, "k", 80));
    world.run(14_000);
    assert!(world.ask(0, "k", 10));
    world.wipe(EU);
    world.run(1_000);
    assert_eq!(world.used(0, "k"), 50);
    world.run(15_000);
    world.wipe(EU);
    world.run_with(1_000, |call| panic!("nothing counts any more: {call:?}"));
}

/// Two regions that may spend 45 units each.
fn strict(strict_invariants: bool) -> World {
    let mut world = World::tuned(&global(90, "strict", "window = '1h'"), &[EU, US], |settings| {
        settings.regions = sharing(2);
        settings.strict_invariants = strict_invariants;
    });
    world.run(6_000);
    assert!(world.ask(0, "k", 30));
    world.run(500);
    world
}

#[test]
fn repeated_two_phase_strict_check_replays_decision() {
    let all = "[[policy]]\nname = 'all'\nkey = []\n\
        limit = [{ name = 'all', quota = 90, window = '1h', consistency = 'strict' }]";
    let policies = format!("{}\n{all}", global(90, "strict", "window = '1h'"));
    let mut world = World::tuned(&policies, &[EU, US], |settings| settings.regions = sharing(2));
    world.run(6_000);
    let idempotency_key = Some(("once", Micros::from_secs(60)));
    for _ in 0..3 {
        let (command, pending) =
            world.plan(0, 7, &CheckOptions { idempotency_key, ..CheckOptions::default() });
        let reply = world.apply_in_two_phases(&command);
        let decision = world.complete(0, pending, Ok(reply));
        assert_eq!((decision.reason, world.stored(EU, "k")), (None, 7));
    }
}

#[test]
fn strict_usage_adds_up_over_epochs() {
    let mut world = strict(true);
    for used in [31, 32] {
        world.wipe(EU);
        world.run(3_000);
        assert!(world.ask(0, "k", 1));
        world.run(500);
        assert_eq!(world.used_everywhere(), [used; 2]);
    }
    let spend = |_: &u32| {
        world.run(200);
        world.ask(1, "k", 1)
    };
    assert_eq!((0..100).filter(spend).count(), 90 - 32, "the rest is transferred");
}

#[test]
fn no_double_spend_after_losing_store_and_nodes() {
    let mut world = World::tuned(&global(90, "strict", "window = '1h'"), &[EU, US], |settings| {
        settings.regions = sharing(2);
    });
    let spend = |world: &mut World, name| {
        let is_admitted = |_: &u32| {
            world.run(200);
            world.ask(0, name, 1)
        };
        (0..100).filter(is_admitted).count()
    };
    world.run(6_000);
    assert_eq!(spend(&mut world, "k"), 90, "half of these came from the other region");
    world.wipe(EU);
    world.restart(0);
    world.run(60_000);
    assert!(world.ask(0, "another", 1), "the region is open");
    assert_eq!(spend(&mut world, "k"), 0);
    assert_eq!(world.used_everywhere(), [90; 2]);
}

#[test]
fn a_restore_that_the_store_skips_is_retried() {
    let mut world = strict(false);
    world.wipe(EU);
    let engine = &world.nodes[0];
    let epoch = world.stores[EU].epoch();
    engine.handle_epoch(StoreShard::ALL, epoch);
    let call = engine.poll_store(&world.policies, world.now).expect("due");
    assert_eq!(call.flow(), Flow::Recovery);
    assert!(
        matches!(&call.request, StoreRequest::Command(command) if command.operations[0].op_kind == OpKind::Merge)
    );
    let operations = vec![OperationReply::new(false, Counts::default())];
    let reply = StoreReply::Done { admitted: true, now: wall(world.now), epoch, operations };
    engine.handle_store(
        &world.policies,
        world.now,
        call.pending,
        Ok(StoreResponse::Command(reply)),
    );
    assert_eq!(engine.status(world.now).broken.get(&Invariant::Healed), Some(&1));
    world.run(3_000);
    assert_eq!(world.stored(EU, "k"), 30, "it was tried again");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// INV-11: a restore covers everything in the cache, despite any failures and repeated data loss.
    #[test]
    fn healing_restores_all_cached_usage(
        steps in prop::collection::vec((0_usize..40, 1_u64..4, 0_u8..10), 1..60),
        mut rng in any::<u32>(),
    ) {
        let names = names(40);
        let mut admitted = [3; 40];
        let mut world = alone(&names);
        for (caller, cost, what) in steps {
            match what {
                0 => world.wipe(EU),
                1 | 2 => world.run_with(300, |_| FATES[draw(&mut rng)]),
                _ => admitted[caller] += cost * u64::from(world.ask(0, &names[caller], cost)),
            }
        }
        world.run(3_000);
        prop_assert!(!world.nodes[0].restore.status().running);
        prop_assert_eq!(names.iter().map(|name| world.stored(EU, name)).collect::<Vec<_>>(), admitted);
    }
}
