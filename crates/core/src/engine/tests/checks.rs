//! Checks on a single node: windows, deadlines, the bounded cache and store outages.
use super::*;

#[test]
fn on_store_failure_decides_during_outage() {
    for (word, allowed) in [("open", true), ("closed", false), ("degrade", true)] {
        let mut world = World::of(
            &POLICIES.replace("key =", &format!("on_store_failure = '{word}'\nkey =")),
            &[EU],
        );
        world.down = Some(EU);
        let decision = world.check(0, 1);
        assert_eq!((decision.allowed, decision.degraded), (allowed, true), "{word}");
        assert_eq!(decision.reason, Some(Reason::StoreUnavailable), "{word}");
        // The store may be back long before the window ends.
        let retry_after = (!allowed).then_some(Micros::from_secs(1));
        assert!(decision.limits.iter().all(|limit| limit.retry_after == retry_after), "{word}");
    }
}

#[test]
fn drained_unwritten_units_do_not_fill_next_windows_bucket() {
    let limit = "quota = 10\nwindow = '10m'\nalgorithm = 'token-bucket'";
    let mut world = World::of(&policy("on_store_failure = 'degrade'", limit), &[EU]);
    world.run(4_000);
    world.down = Some(EU);
    assert!(world.ask(0, "k", 5));
    world.run(2_000);
    // The window began with the test, so this is over three minutes into the next one.
    world.now += Micros::from_secs(800);
    world.run(3_000);
    assert!(world.ask(0, "k", 10) && !world.ask(0, "k", 1));
}

#[test]
fn fallback_limits_from_cache_and_writes_usage_once() {
    let mut world = three_regions();
    assert!(world.ask(0, "k", 30));
    world.down = Some(EU);
    assert!(world.ask(0, "k", 15) && !world.ask(0, "k", 6), "30 + 15 + 6 > 50");
    world.run(1_000);
    world.down = None;
    assert!(!world.ask(0, "k", 6), "the sum counts before it is written");
    let mut fates =
        [Fate::ReplyLost, Fate::Failed(StoreFailure::Timeout), Fate::ReplyLost].into_iter();
    world.run_with(2_000, |call| {
        (call.task() == StoreTask::Sums).then(|| fates.next()).flatten().unwrap_or(Fate::Done)
    });
    assert_eq!(world.used_everywhere(), [45; 3]);
    assert!(world.ask(0, "k", 5) && !world.ask(0, "k", 1));
    let status = world.nodes[0].status(world.now);
    assert_eq!(
        (status.has_unwritten, status.lost_units, world.nodes[0].stats().unwritten),
        (false, 0, 0)
    );
}

#[test]
fn retried_sum_survives_failover() {
    for (is_replicated, outage) in [(false, 0), (true, 0), (true, 700)] {
        let mut world = three_regions();
        world.down = Some(EU);
        assert!(world.ask(0, "k", 13));
        world.down = None;
        let mut fates = [Fate::ReplyLost, Fate::Done].into_iter();
        world.run_with(1_000, |call| {
            let fate = (call.task() == StoreTask::Sums).then(|| fates.next()).flatten();
            fate.unwrap_or(Fate::Failed(StoreFailure::Timeout))
        });
        assert_eq!(world.stored(EU, "k"), 13);
        world.now += Micros::from_secs(outage);
        if is_replicated {
            world.fail_over(EU, world.stores[EU].clone());
        } else {
            world.wipe(EU);
        }
        world.run(3_000);
        assert_eq!(world.stored(EU, "k"), 13, "{is_replicated}, {outage} s");
        assert!(!world.nodes[0].status(world.now).has_unwritten);
    }
}

#[test]
fn fallback_splits_remaining_quota_between_nodes() {
    let mut world = World::of(&global(100, "eventual", "window = '1h'"), &[EU, EU, US]);
    assert!(world.ask(2, "k", 58));
    world.run(200);
    assert!(world.ask(0, "k", 2));
    world.down = Some(EU);
    let admitted = [0, 1].map(|at| (0..100).filter(|_| world.ask(at, "k", 1)).count());
    assert_eq!(admitted, [20, 50], "the second node has not cached the caller");
    world.down = None;
    world.run(500);
    assert_eq!(world.used_everywhere(), [130; 3]);
}

#[test]
fn long_outage_does_not_lock_out_caller() {
    for algorithm in ["fixed-window", "sliding-window", "sliding-log", "token-bucket"] {
        let limit =
            format!("quota = 10\nwindow = '1s'\nscope = 'region'\nalgorithm = '{algorithm}'");
        let mut world = World::of(&policy("", &limit), &[EU]);
        world.down = Some(EU);
        for _ in 0..300 {
            assert!(world.ask(0, "k", 1), "{algorithm}");
            world.run(200);
        }
        world.down = None;
        world.run(100);
        assert!(!world.nodes[0].status(world.now).has_unwritten, "{algorithm}");
        assert!(
            world.used(0, "k") <= 5 && world.ask(0, "k", 5),
            "{algorithm}: {}",
            world.used(0, "k")
        );
    }
}

#[test]
fn rejected_record_does_not_block_other_sums() {
    let mut world = World::new(&[EU]);
    world.down = Some(EU);
    names(10).iter().for_each(|name| assert!(world.ask(0, name, 3)));
    world.down = None;
    let bad = world.key("key-4", 0);
    world.run_with(500, |call| rejecting(bad, call));
    assert_eq!(names(10).iter().map(|name| world.stored(EU, name)).sum::<u64>(), 27);
    assert_eq!(world.nodes[0].status(world.now).lost_units, 3);
}

/// Fails any call that touches the record `bad`.
pub(super) fn rejecting(bad: Key, call: &StoreCall) -> Fate {
    let has_it = matches!(&call.request, StoreRequest::Command(command) if command.operations.iter().any(|o| o.key == bad));
    if has_it { Fate::Failed(StoreFailure::Record) } else { Fate::Done }
}

#[test]
fn unanswered_check_is_rewritten_only_with_idempotency_key() {
    for (options, is_carried_out, used) in [
        (CheckOptions::default(), true, 4),
        (CheckOptions::default(), false, 0),
        (named("a"), true, 4),
        (named("a"), false, 4),
    ] {
        let mut world = three_regions();
        let (command, pending) = world.plan(0, 4, &options);
        let _ = is_carried_out.then(|| world.apply(0, &command));
        assert!(world.complete(0, pending, Err(StoreFailure::Timeout)).allowed);
        world.run(1_000);
        assert_eq!(world.used_everywhere(), [used; 3], "{options:?}, {is_carried_out}");
    }
}

#[test]
fn full_cache_evicts_one_off_keys_without_denying() {
    let tune = |settings: &mut EngineSettings| (settings.shards, settings.max_cached) = (1, 16);
    let mut world = World::tuned(&global(100, "eventual", "window = '1h'"), &[EU, US], tune);
    assert!(world.ask(0, "k", 1));
    for name in names(99) {
        assert!(world.ask(0, "k", 1));
        assert!(
            world.ask(0, &name, 100)
                && !world.ask(0, "k", 101)
                && world.nodes[0].stats().cached <= 16
        );
        world.run(60);
    }
    world.down = Some(EU);
    assert!(!world.ask(0, "k", 1), "the caller that returns is still cached");
    assert!(world.ask(0, "key-0", 1), "an evicted caller gets the node's part of the whole quota");
}

#[test]
fn denied_requests_create_no_records() {
    for algorithm in ["fixed-window", "sliding-window", "token-bucket"] {
        let each = global(100, "eventual", &format!("window = '1h'\nalgorithm = '{algorithm}'"));
        let all = "[[policy]]\nname = 'all'\nkey = []\nlimit = [{ name = 'l', quota = 1, window = '1h', scope = 'region' }]";
        let mut world = World::of(&(each + all), &[EU]);
        assert!(world.ask(0, "first", 1), "{algorithm}");
        for (n, name) in names(100).iter().enumerate() {
            world.down = (n % 2 == 1).then_some(EU);
            assert!(!world.ask(0, name, 1));
        }
        assert_eq!((world.nodes[0].stats().cached, world.stores[EU].len()), (2, 2), "{algorithm}");
    }
}

#[test]
fn cached_records_expire_after_the_next_window() {
    let mut world = three_regions();
    names(3).iter().for_each(|name| assert!(world.ask(0, name, 1)));
    world.run(500);
    let cached = |world: &World| [0, 1].map(|at| world.nodes[at].stats().cached);
    assert_eq!(cached(&world), [6, 0], "a node that only merges caches nothing");
    world.run(160_000);
    assert_eq!(cached(&world), [3, 0]);
}

#[test]
fn skewed_node_retries_with_store_clock() {
    for hours in [-2, 2] {
        let mut world = three_regions();
        let shows = ClusterTime(START.0.saturating_add_signed(hours * 3_600_000_000));
        world.nodes[0]
            .node
            .clock
            .with(|clock| *clock = HybridClock::new(MonoTime(0), shows, Micros::from_millis(500)));
        world.nodes[0].handle_timeout(world.now);
        let (command, pending) = world.plan(0, 1, &CheckOptions::default());
        let result = world.apply(0, &command);
        let Completion::Retry(command, pending) =
            world.nodes[0].complete(world.now, pending, result, &[])
        else {
            panic!("decided in the wrong window")
        };
        let decision = world.decide(0, CheckPlan::Send(command, pending));
        assert!(decision.allowed && !decision.degraded, "{decision:?}");
        assert_eq!(world.nodes[0].stats().window_retries, 1);
    }
}

#[test]
fn store_skips_command_past_its_deadline() {
    let mut world = World::tuned(POLICIES, &[EU], |settings| {
        settings.max_call_time = Some(Micros::from_millis(30));
    });
    let late = |world: &mut World, command: &StoreCommand, ms| {
        world.stores[EU].apply(command, wall(world.now) + Micros::from_millis(ms)).expect("room")
    };
    let (command, _) = world.plan(0, 1, &CheckOptions::default());
    assert!(
        matches!(late(&mut world, &command, 31), StoreReply::Done { .. }),
        "the store's clock is unknown"
    );
    world.run(1_000);
    let (command, pending) = world.plan(0, 1, &CheckOptions::default());
    let reply = late(&mut world, &command, 30);
    // If the store's clock is ahead of the estimate, the client is still waiting, so the check is retried.
    let Completion::Retry(command, _) = world.nodes[0].complete(world.now, pending, Ok(reply), &[])
    else {
        panic!("it was carried out")
    };
    assert!(matches!(late(&mut world, &command, 59), StoreReply::Done { .. }));
}
