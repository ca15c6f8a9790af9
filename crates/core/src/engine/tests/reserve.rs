//! Reservations, concurrency slots and idempotency keys.
use super::*;

/// Two nodes in one region and one in another, after their initial anti-entropy passes.
fn world() -> World {
    let mut world = World::new(&[EU, EU, US]);
    world.run(4_000);
    world
}

#[test]
fn settlement_refunds_unused_units_everywhere() {
    for settler in [0, 1] {
        let mut world = world();
        let reservation = world.reserve(0, 40);
        world.run(200);
        assert_eq!(world.used_everywhere(), [40; 3]);
        // A repeated settlement has the same result, and refunds nothing.
        for keep in [15, 3] {
            assert_eq!(world.settle(settler, &reservation, keep), Ok(15));
            world.run(200);
            assert_eq!(world.used_everywhere(), [15; 3]);
        }
        assert_eq!(world.nodes[0].reservations.stats().open, settler);
        world.run(6_000);
        assert_eq!(
            (world.used_everywhere(), world.nodes[0].reservations.stats().open),
            (vec![15; 3], 0)
        );
    }
}

#[test]
fn expired_reservation_is_refunded_everywhere() {
    for is_settled_late in [false, true] {
        let mut world = world();
        let reservation = world.reserve(0, 40);
        assert!(!world.ask(0, "k", 20), "of the minute's 50");
        world.run(5_100);
        if is_settled_late {
            assert_eq!(world.settle(0, &reservation, 3), Err(UpdateError::Expired));
        }
        world.run(1_000);
        assert_eq!(world.used_everywhere(), [0; 3]);
    }
}

#[test]
fn anti_entropy_expires_orphaned_reservation() {
    let mut world = world();
    world.reserve(1, 40);
    world.kill(1);
    world.run(70_000);
    assert_eq!([EU, US].map(|region| world.stored(region, "k")), [0; 2]);
}

#[test]
fn charge_on_expiry_is_refunded_only_by_settlement() {
    let mut world = world();
    let [settled, abandoned] = [20, 25].map(|cost| {
        let reserve = world
            .reserving(0)
            .reserve
            .map(|terms| ReservationTerms { charge_on_expiry: true, ..terms });
        *world
            .check_with(0, cost, &CheckOptions { reserve, ..CheckOptions::default() })
            .reservation
            .expect("room")
    });
    assert_eq!(world.settle(0, &settled, 5), Ok(5));
    world.run(6_100);
    assert_eq!(world.settle(0, &abandoned, 0), Err(UpdateError::Expired));
    world.run(200);
    assert_eq!(
        (world.used_everywhere(), world.nodes[0].reservations.stats().open),
        (vec![30; 3], 0)
    );
}

#[test]
fn short_settlement_is_retained_briefly_unless_it_charges_more() {
    let mut world = world();
    let reservation = world.reserve(0, 1);
    let minutes = [1, 2].map(|actual| {
        let first =
            world.nodes[1].settle(&world.policies, world.now, reservation.clone(), actual, true);
        let UpdateStep::Send(command, _) = first else { panic!("{first:?}") };
        command.idempotency.expect("it is idempotent").ttl.as_millis() / 60_000
    });
    assert_eq!(minutes, [1, 15]);
}

#[test]
fn lost_hold_or_settlement_stays_charged() {
    for has_hold in [false, true] {
        let mut world = world();
        let reservation = world.reserve(0, 40);
        let replica = world.stores[EU].clone();
        assert_eq!(world.settle(0, &reservation, 40), Ok(40));
        if has_hold {
            world.fail_over(EU, replica);
        } else {
            world.wipe(EU);
        }
        world.run(70_000);
        assert_eq!(world.used_everywhere(), [40; 3]);
    }
}

/// A stale replica still has a hold that was already settled.
#[test]
fn settlement_repeated_after_failover_keeps_later_usage() {
    let mut world = world();
    let reservation = world.reserve(0, 40);
    let replica = world.stores[EU].clone();
    assert_eq!(world.settle(0, &reservation, 0), Ok(0));
    world.fail_over(EU, replica);
    world.run(500);
    assert!(world.ask(0, "k", 30));
    assert!(world.settle(1, &reservation, 0).is_ok());
    world.run(500);
    assert_eq!(world.used_everywhere(), [30; 3]);
}

#[test]
fn abandoned_degraded_reservation_is_not_billed() {
    for fate in FATES {
        for name in [None, Some("a")] {
            let mut world = world();
            let mut options = CheckOptions {
                reserve: world.reserving(0).reserve,
                ..name.map(named).unwrap_or_default()
            };
            options.reserve.as_mut().expect("terms").charge_on_expiry = true;
            let (command, mut pending) = world.plan(0, 20, &options);
            let early = crate::check::TimeoutRace::default();
            pending.allow_early_decision(early.clone());
            let decision = world.nodes[0].decide_early(world.now, &pending, &early).unwrap();
            assert!(decision.allowed && decision.degraded && decision.reservation.is_some());

            let result = fate.of(|| world.apply(0, &command)).flatten();
            world.complete(0, pending, result);
            world.run(7_000);
            assert_eq!(
                [EU, US].map(|region| world.stored(region, "k")),
                [0; 2],
                "{fate:?} {name:?}"
            );
        }
    }
}

#[test]
fn degraded_estimate_counts_against_the_allowance_until_it_is_settled() {
    let mut world = world();
    world.down = Some(EU);
    // The node's share is half of the minute's 50.
    let reservation = world.reserve(0, 20);
    assert!(!world.ask(0, "k", 6));
    assert_eq!(world.settle(0, &reservation, 3), Ok(3));
    assert!(!world.ask(0, "k", 23) && world.ask(0, "k", 22));

    world.down = None;
    world.run(2_000);
    assert_eq!(world.used_everywhere(), [25; 3]);
}

#[test]
fn queued_settlement_frees_the_unused_part_of_a_hold() {
    let mut world = World::of(&global(100, "eventual", "window = '1h'"), &[EU]);
    let reservation = world.reserve(0, 100);
    world.down = Some(EU);
    assert!(!world.ask(0, "k", 1));
    assert_eq!(world.settle(0, &reservation, 30), Ok(30));
    assert!(!world.ask(0, "k", 71) && world.ask(0, "k", 70));
}

#[test]
fn partial_settlement_counts_once_if_the_outage_outlasts_its_stored_progress() {
    for (is_degraded, charge_on_expiry) in [(false, false), (false, true), (true, false)] {
        let mut world = World::of(&global(100, "eventual", "window = '400d'"), &[EU]);
        world.down = is_degraded.then_some(EU);
        let mut options = world.reserving(0);
        options.reserve.as_mut().expect("terms").charge_on_expiry = charge_on_expiry;
        let reservation = world.check_with(0, 80, &options).reservation.expect("there is room");

        world.down = None;
        let partial = world.nodes[0].settle(&world.policies, world.now, *reservation, 7, false);
        let renewed = world.run_update(0, partial).expect("open").decision.reservation;

        world.down = Some(EU);
        assert_eq!(world.settle(0, &renewed.expect("still open"), 12), Ok(12));
        world.now += Micros::from_secs(3_600);
        world.down = None;
        world.run(3_000);
        assert_eq!(world.used(0, "k"), 12, "{is_degraded} {charge_on_expiry}");
    }
}

#[test]
fn an_idempotency_key_is_charged_once_at_any_node() {
    let mut world = world();
    let used = [0, 1].map(|at| world.check_with(at, 30, &named("a")).limits[0].used);
    assert!(used == [30; 2] && !world.check_with(0, 30, &named("b")).allowed);
    let [first, again] = [0, 1].map(|at| {
        let options = CheckOptions { reserve: world.reserving(at).reserve, ..named("c") };
        world.check_with(at, 5, &options).reservation.expect("reserved")
    });
    assert_eq!(first, again);
    let (command, pending) = world.plan(0, 4, &named("a"));
    let result = world.apply(0, &command);
    assert!(matches!(
        world.nodes[0].complete(world.now, pending, result, &[]),
        Completion::IdempotencyMismatch
    ));
    world.run(200);
    assert_eq!(world.used_everywhere(), [35; 3]);
}

/// A client that honors `Retry-After` and retries with the same key must be admitted.
#[test]
fn denied_check_is_reevaluated_under_same_idempotency_key() {
    let mut world = world();
    let reservation = world.reserve(0, 40);
    assert!(!world.check_with(0, 30, &named("a")).allowed);
    assert_eq!(world.settle(0, &reservation, 0), Ok(0));
    assert!((0..2).all(|_| world.check_with(0, 30, &named("a")).allowed));
    assert_eq!(world.used(0, "k"), 30);
}

#[test]
fn fallback_decision_is_replayed_and_counted_once() {
    let mut world = world();
    let pending_checks = [(); 2].map(|()| world.plan(0, 3, &named("a")).1);
    let [first, second] =
        pending_checks.map(|pending| world.complete(0, pending, Err(StoreFailure::Unreachable)));
    assert!(first.allowed && first.degraded && second == first);
    assert_eq!(world.check_with(0, 3, &named("a")), first);
    world.run(61_000);
    assert_eq!(world.used_everywhere(), [3; 3]);
    assert!(!world.check_with(0, 3, &named("a")).degraded, "it is forgotten in time");
}

/// A command with an idempotency key is resent if no reply arrives. No node has replicated the first attempt's change.
#[test]
fn resent_checks_count_once_in_all_regions() {
    let mut world = world();
    for (command, mut pending) in [(); 2].map(|()| world.plan(0, 4, &named("a"))) {
        world.apply(0, &command).expect("carried out");
        assert!(pending.try_resend() && !pending.try_resend(), "once more");
        assert!(world.decide(0, CheckPlan::Send(command, pending)).allowed);
    }
    world.run(1_000);
    assert_eq!([EU, US].map(|region| world.stored(region, "k")), [4; 2]);
}

/// The retry gets only the stored response, and the client sees no failure.
#[test]
fn unanswered_charge_survives_data_loss_once_cached() {
    for (ms_until_loss, is_settled_before, used) in [(0, false, 0), (0, true, 1), (250, false, 11)]
    {
        let mut world = world();
        let options = CheckOptions { reserve: world.reserving(0).reserve, ..named("a") };
        let (command, mut pending) = world.plan(0, 11, &options);
        world.apply(0, &command).expect("carried out");
        assert!(pending.try_resend());
        let reservation = world.decide(0, CheckPlan::Send(command, pending)).reservation;
        let reservation = reservation.expect("reserved");
        if is_settled_before {
            assert_eq!(world.settle(1, &reservation, 1), Ok(1));
        }
        world.run(ms_until_loss);
        world.wipe(EU);
        assert!(world.settle(1, &reservation, 1).is_ok());
        world.run(7_000);
        assert_eq!(world.used_everywhere(), [used; 3], "{ms_until_loss} {is_settled_before}");
    }
}

#[test]
fn check_counts_once_if_reply_is_lost_and_resend_fails() {
    let mut world = world();
    let (command, mut pending) = world.plan(0, 4, &named("a"));
    world.apply(0, &command).expect("carried out");
    assert!(pending.try_resend());
    assert!(world.complete(0, pending, Err(StoreFailure::Unreachable)).allowed);
    world.run(1_000);
    assert_eq!([EU, US].map(|region| world.stored(region, "k")), [4; 2]);
}

#[test]
fn expired_idempotency_key_is_reusable_while_reservation_is_open() {
    let mut world = world();
    let [_, second] = [(); 2].map(|()| {
        let options = CheckOptions {
            idempotency_key: Some(("a", Micros::from_secs(2))),
            ..world.reserving(0)
        };
        let reservation = world.check_with(0, 10, &options).reservation.expect("reserved");
        world.run(3_200);
        reservation
    });
    assert_eq!(world.settle(0, &second, 10), Ok(10));
}

/// Four concurrency slots, each held for at most ten seconds.
fn slots() -> World {
    World::of(&policy("", "quota = 4\nwindow = '10s'\nalgorithm = 'concurrency'"), &[EU, EU])
}

#[test]
fn slots_are_acquired_and_released() {
    let mut world = slots();
    let taken = [(); 4].map(|()| world.reserve(0, 1));
    let denied = world.check(0, 1).limits.remove(0);
    assert_eq!(
        (denied.allowed, denied.used, denied.retry_after),
        (false, 4, Some(Micros::from_secs(1)))
    );
    assert_eq!(world.settle(0, &taken[2], 0), Ok(0));
    assert!(world.ask(0, "k", 1) && !world.ask(0, "k", 1));
    // A plain check holds its slot for the length of the window.
    world.run(5_010);
    assert_eq!(world.check(0, 1).limits[0].used, 2, "three have ended, and one was taken");
}

#[test]
fn releasing_a_check_frees_all_its_slots_and_keeps_its_other_charges() {
    let policies = "[[policy]]\nname = 'p'\nkey = ['api_key']\nlimit = [\n\
        { name = 'long', quota = 1, window = '1m', algorithm = 'concurrency' },\n\
        { name = 'short', quota = 1, window = '1s', algorithm = 'concurrency' },\n\
        { name = 'total', quota = 100, window = '400d' }]";
    let mut world = World::of(policies, &[EU, EU]);

    // The second request outlasts its short slot, which must not keep the long one from being released.
    for (requests, duration_ms) in [(1, 0), (2, 2_000), (3, 0)] {
        let decision = world.check(0, 1);
        assert!(decision.allowed && !world.check(1, 1).allowed);
        assert_eq!(decision.limits[2].used, requests);

        world.run(duration_ms);
        assert_eq!(world.settle(1, &decision.reservation.unwrap(), 0), Ok(0));
    }
}

#[test]
fn a_retried_check_can_release_the_slot_of_the_original() {
    let mut world = slots();
    let options = CheckOptions { idempotency_key: Some(("order", TTL)), ..CheckOptions::default() };
    assert!(world.check_with(0, 4, &options).allowed);

    let retry = world.check_with(1, 4, &options);
    assert_eq!(world.settle(1, &retry.reservation.unwrap(), 0), Ok(0));
    assert_eq!(world.used(0, "k"), 0);
}

#[test]
fn lost_slots_are_free() {
    let mut world = slots();
    let [finished, running] = [3, 1].map(|cost| world.reserve(0, cost));
    assert_eq!(world.settle(1, &finished, 0), Ok(0));
    world.wipe(EU);
    world.run(2_000);
    assert!(world.ask(0, "k", 4));

    assert!(world.settle(0, &running, 0).is_ok());
    assert_eq!(world.used(0, "k"), 4);
}

#[test]
fn reservation_outlives_its_slot() {
    let place =
        "[[policy.limit]]\nname = 'places'\nquota = 50\nwindow = '2s'\nalgorithm = 'concurrency'";
    let mut world = World::of(&(policy("", "quota = 100\nwindow = '1h'") + place), &[EU]);
    let [settled, _] = [30, 20].map(|cost| world.reserve(0, cost));
    world.run(3_000);
    assert_eq!(world.settle(0, &settled, 30), Ok(30));
    world.wipe(EU);
    world.run(1_000);
    assert_eq!(world.used(0, "k"), 50);
}

#[test]
fn slot_denied_in_shadow_mode_has_no_token() {
    let mut world = World::of(
        &policy("shadow = true", "quota = 1\nwindow = '60s'\nalgorithm = 'concurrency'"),
        &[EU],
    );
    let [first, second] = [(); 2].map(|()| world.check(0, 1));
    assert!(first.reservation.is_some());
    assert!(second.allowed && second.reservation.is_none());
}

#[test]
fn mass_expiry_is_refunded_over_several_transactions() {
    let mut world = World::of(&global(1_000, "eventual", "window = '1h'"), &[EU, US]);
    let count = 3 * crate::store::MAX_ENDED_HOLDS as u64 + 1;
    (0..count).for_each(|_| drop(world.reserve(0, 1)));
    world.run(1_000);
    assert_eq!(world.stored(US, "k"), count);
    world.run(8_000);
    assert_eq!(world.stored(US, "k"), 0);
}

#[test]
fn degraded_reservation_is_settled_once_at_any_node_of_its_region() {
    for (fate, actual) in FATES.into_iter().flat_map(|fate| [(fate, 3), (fate, 30)]) {
        let mut world = world();
        assert!(world.ask(0, "k", 2));
        let (command, mut pending) = world.plan(0, 20, &world.reserving(0));
        let early = crate::check::TimeoutRace::default();
        pending.allow_early_decision(early.clone());
        let decision = world.nodes[0].decide_early(world.now, &pending, &early).unwrap();
        let reservation = decision.reservation.expect("a token");
        assert_eq!(world.settle(2, &reservation, actual), Err(UpdateError::Expired));

        // The settlement overtakes the charge.
        assert_eq!(world.settle(1, &reservation, actual), Ok(actual));
        world.run(300);
        let result = fate.of(|| world.apply(0, &command)).flatten();
        world.complete(0, pending, result);
        assert_eq!(world.settle(0, &reservation, actual), Ok(actual));

        world.run(7_000);
        assert_eq!(world.settle(0, &reservation, 0), Ok(actual));
        assert_eq!(world.used_everywhere(), [2 + actual; 3], "{fate:?}");
    }
}

#[test]
fn degraded_reservation_expires() {
    let mut world = world();
    let (_, pending) = world.plan(0, 20, &world.reserving(0));
    let reservation = world.complete(0, pending, Err(StoreFailure::Unreachable)).reservation;
    world.run(6_000);
    assert_eq!(world.settle(1, &reservation.expect("a token"), 7), Err(UpdateError::Expired));
}

#[test]
fn original_token_settles_a_degraded_reservation_that_another_node_renewed() {
    let mut world = world();
    let (_, pending) = world.plan(0, 20, &world.reserving(0));
    let decision = world.complete(0, pending, Err(StoreFailure::Unreachable));
    let reservation = *decision.reservation.expect("a token");
    world.run(3_000);
    let renewal =
        world.nodes[0].settle(&world.policies, world.now, reservation.clone(), 2_u64, false);
    world.run_update(0, renewal).expect("renewed");

    world.run(3_000);
    assert_eq!(world.settle(1, &reservation, 7), Ok(7));
    world.run(1_000);
    assert_eq!(world.used_everywhere(), [7; 3]);
}

#[test]
fn reservation_cannot_escape_a_cost_rule() {
    let rule = "cost = [{ match = { route = '/search' }, amount = 5 }]";
    let limit = "[[policy.limit]]\nname = 'l'\nquota = 10\nwindow = '1m'";
    let text = ["[[policy]]\nname = 'p'\nkey = []", rule, limit].join("\n");
    let policies = PolicySet::parse(&text).unwrap();
    let world = World::of(&text, &[EU]);
    let options = world.reserving(0);
    for (route, is_valid) in [("/search", false), ("/other", true)] {
        let subject = CheckSubject { attributes: &[("route", route)], cost: 1 };
        let found = CheckLimits::find(&policies, &SECRET, &[subject], &options);
        assert_eq!(found.is_ok(), is_valid, "{route}");
    }
}
