//! `strict` records: how lost usage and transfers come back, and how much memory they take.
use super::*;
use crate::store::{Counts, Entries, Entry, EpochTag, LimitKind, Merge, OpKind, Operation};

fn cluster(policies: &str, tune: impl Fn(&mut EngineSettings)) -> World {
    let mut world = World::tuned(policies, &[EU, US, AP], |settings| {
        settings.regions = sharing(3);
        tune(settings);
    });
    world.run(6_000);
    world
}

/// Three regions with a share of 30 units each.
fn hourly() -> World {
    cluster(&global(90, "strict", "window = '1h'"), |_| {})
}

/// A cluster in which US has spent the whole quota, including the share of EU.
fn spent_in_us() -> World {
    let mut world = hourly();
    assert!(!world.ask(US, "k", 90));
    world.run(500);
    assert!(world.ask(US, "k", 90));
    world.run(4_000);
    assert_eq!(given_by_eu(&world), 30);
    world
}

fn stored_entries(world: &World, region: usize) -> Entries {
    let record = world.stores[region].get(&world.key("k", 0), wall(world.now));
    record.map(|record| record.entries).unwrap_or_default()
}

fn given_by_eu(world: &World) -> u64 {
    stored_entries(world, EU).given_by(RegionNumber::LOCAL, HOUR)
}

/// Drops the records of EU without starting an epoch.
fn evict(world: &mut World) {
    let mut empty = RecordTable::new(100, world.stores[EU].epoch());
    empty.set_shard_state(world.stores[EU].shard_state().clone());
    world.stores[EU] = empty;
}

fn without(region: usize) -> impl Fn(usize, usize) -> bool {
    move |from, to| from != region && to != region
}

#[test]
fn cache_restore_covers_forgotten_transfers() {
    let mut world = spent_in_us();
    world.wipe(EU);
    world.run_partitioned(26_000, without(EU));

    assert_eq!(given_by_eu(&world), 30);
    assert!(world.ask(EU, "another", 1));
    assert!(!world.ask(EU, "k", 1));
}

#[test]
fn anti_entropy_from_a_third_region_restores_forgotten_transfers() {
    let mut world = spent_in_us();
    world.wipe(EU);
    world.restart(EU);
    world.run_partitioned(26_000, without(US));

    assert_eq!(given_by_eu(&world), 30);
    assert!(world.ask(EU, "another", 1));
    assert!(!world.ask(EU, "k", 1));
}

#[test]
fn read_repair_from_a_third_region_restores_evicted_transfers() {
    let mut world = spent_in_us();
    world.restart(EU);
    world.run(10_000);
    assert_eq!(world.nodes[EU].stats().cached, 0);
    evict(&mut world);
    assert!(world.ask(EU, "k", 1), "an eviction goes unnoticed until the record is used");
    world.run_partitioned(200, without(US));

    assert!(world.nodes[AP].status(world.now).merges.repairs > 0);
    assert_eq!(given_by_eu(&world), 30);
    assert!(!world.ask(EU, "k", 1));
}

#[test]
fn the_first_reply_after_an_eviction_restores_the_cached_record() {
    let mut world = spent_in_us();
    evict(&mut world);
    world.usage(EU, "k");
    world.run_partitioned(10, without(EU));

    assert_eq!(given_by_eu(&world), 30);
    assert!(!world.ask(EU, "k", 1));
}

#[test]
fn a_late_reply_from_a_replaced_store_admits_and_charges_nothing() {
    let mut world = hourly();
    // The second reply repeats the first.
    let late = [(); 2].map(|()| {
        let (command, pending) = world.plan(EU, 30, &named("once"));
        (pending, world.apply(EU, &command))
    });
    world.wipe(EU);
    world.run(5_000);
    assert!(world.ask(EU, "k", 30));

    for (pending, reply) in late {
        assert!(!world.complete(EU, pending, reply).allowed);
    }
    world.run(1_000);
    assert_eq!(world.used_everywhere(), [30; 3]);
}

#[test]
fn cache_restore_covers_a_charge_whose_first_reply_was_lost() {
    let mut world = hourly();
    let (command, mut pending) = world.plan(EU, 30, &named("once"));
    let _lost = world.apply(EU, &command);
    assert!(pending.try_resend());
    let replay = world.apply(EU, &command);
    assert!(world.complete(EU, pending, replay).allowed);

    world.wipe(EU);
    world.run(5_000);
    assert_eq!(world.used_everywhere(), [30; 3]);
}

#[test]
fn a_reset_refunds_all_epochs_and_leaves_transfers_in_place() {
    let mut world = spent_in_us();
    world.wipe(US);
    world.run(5_000);

    world.reset_at(EU, 0);
    world.run(1_000);
    assert!(world.ask(US, "k", 90));
    assert!(!world.ask(EU, "k", 1));
}

#[test]
fn a_record_that_exceeds_one_frame_is_replicated_in_full() {
    let mut world = hourly();
    let transfer = |epoch| {
        let epoch = EpochTag(u32::MAX - epoch);
        Entry::transfer(
            RegionNumber(u32::MAX - 1),
            epoch,
            RegionNumber(u32::MAX - 2),
            HOUR,
            1 << 33,
        )
    };
    let (mut command, _) = world.plan(EU, 1, &CheckOptions::default());
    let merge = Merge { entries: (0..2_500).map(transfer).collect(), ..Merge::default() };
    command.operations[0].op_kind = OpKind::Merge;
    command.operations[0].merge = Some(merge.into());
    world.apply(EU, &command).expect("merged");

    world.wipe(US);
    world.run(3_000);
    assert_eq!(stored_entries(&world, US).all().len(), 2_500);
}

#[test]
fn a_prepaid_plan_combines_billing_months_credits_and_reservations() {
    let mut world = cluster(&global(90, "strict", "window = 'month'\nanchor = 'since'"), |_| {});
    let reserve = |world: &mut World, at, cost| {
        (0..5).find_map(|_| {
            world.run(300);
            world.check_since(at, anchor::LATE, cost, &world.reserving(at)).reservation
        })
    };

    let first = reserve(&mut world, EU, 80).expect("the other regions give their shares");
    assert!(reserve(&mut world, US, 20).is_none());
    assert_eq!(world.settle(EU, &first, 50), Ok(50));

    let attributes = [("api_key", "k"), ("since", anchor::LATE)];
    assert_eq!(world.credit_to(&attributes, AP, 1, 60), Ok(150));
    world.run(500);
    world.wipe(EU);
    world.restart(EU);
    world.run(10_000);

    let second = reserve(&mut world, US, 100).expect("the refund and the credit are available");
    assert_eq!(world.settle(US, &second, 100), Ok(100));
    for region in [EU, US, AP] {
        assert!(reserve(&mut world, region, 1).is_none());
    }
}

#[test]
fn usage_includes_a_credit_from_another_region_in_the_allocation() {
    let mut world = hourly();
    assert_eq!(world.credit_to(&[("api_key", "k")], AP, 1, 60), Ok(150));
    world.run(500);
    assert_eq!(world.usage(EU, "k").limits[0].allocation.map(|usage| usage.held), Some(50));
}

#[test]
fn store_failures_suggest_retry_within_seconds() {
    let assert_retries_soon = |decision: Decision, reason| {
        assert_eq!((decision.allowed, decision.reason), (false, Some(reason)));
        let wait = decision.limits[0].retry_after.expect("a Retry-After");
        assert!((Micros::from_secs(1)..=Micros::from_secs(5)).contains(&wait), "{wait:?}");
    };

    let mut world = hourly();
    world.wipe(EU);
    assert_retries_soon(world.check(EU, 1), Reason::StoreRecovering);
    world.down = Some(EU);
    assert_retries_soon(world.check(EU, 1), Reason::StoreUnavailable);

    for mode in ["closed", "degrade"] {
        let settings = format!("on_store_failure = '{mode}'");
        let mut world = World::of(&policy(&settings, "quota = 90\nwindow = 'year'"), &[EU, EU]);
        world.run(1_000);
        world.down = Some(EU);
        assert_retries_soon(world.check(0, 60), Reason::StoreUnavailable);
    }
}

/// The memory of each node's tables after four times as many callers as a cache holds have each spent `cost` in EU.
fn table_bytes(consistency: &str, cost: u64) -> [usize; 3] {
    let policies = global(900, consistency, "window = 'month'");
    let mut world = cluster(&policies, |settings| {
        settings.shards = 1;
        settings.max_cached = 256;
    });
    for callers in names(1_024).chunks(16) {
        let denied: Vec<_> = callers.iter().filter(|name| !world.ask(EU, name, cost)).collect();
        world.run(100);
        assert!(denied.iter().all(|name| world.ask(EU, name, cost)));
    }
    [EU, US, AP].map(|at| world.nodes[at].stats().memory.counts)
}

#[test]
fn strict_callers_take_no_more_memory_than_eventual_ones() {
    let eventual = table_bytes("eventual", 1);
    assert_eq!(table_bytes("strict", 1), eventual);

    let with_transfers = table_bytes("strict", 800);
    assert!(
        with_transfers.iter().all(|bytes| *bytes <= eventual[EU]),
        "{with_transfers:?} against {eventual:?}"
    );
}

#[test]
fn a_year_of_daily_epochs_loses_no_usage_and_no_credit() {
    const DAYS: u64 = 366;
    for consistency in ["eventual", "strict"] {
        let mut world = cluster(&global(9_000, consistency, "window = '366d'"), |_| {});
        assert_eq!(world.credit(EU, 1, 600), Ok(9_600));
        assert!(world.ask(EU, "idle", 1));

        for day in 1..=DAYS {
            for region in [EU, US, AP] {
                let report = world.report(region, 1, &CheckOptions::default());
                world.run_update(region, report).expect("accepted");
                world.fail_over(region, world.stores[region].clone());
            }
            // Replicating every day would take minutes in a debug build.
            if day % 122 == 0 {
                world.run(200);
            }
        }
        world.run(6_000);
        world.wipe(EU);
        world.restart(EU);
        world.run(10_000);

        assert_eq!(world.used_everywhere(), [3 * DAYS; 3], "{consistency}");
        assert_eq!(world.usage(EU, "k").limits[0].remaining, 9_600 - 3 * DAYS);
        let idle = world.stores[EU].get(&world.key("idle", 0), wall(world.now)).expect("restored");
        assert_eq!(idle.entries.all().len(), 1);
    }
}

#[test]
fn records_with_many_epochs_count_as_several_in_the_cache_and_in_batches() {
    let policies = global(9_000, "eventual", "window = '1h'");
    let mut world = cluster(&policies, |settings| settings.max_cached = 4_000);
    let counts = Counts { used: 1, refunded: 0 };
    let usage = |tag| Entry::new(RegionNumber::LOCAL, EpochTag(tag), HOUR, counts);
    for name in names(30) {
        let limit_kind = LimitKind::Count;
        let mut seed = Operation::new(world.key(&name, 0), HOUR, limit_kind, OpKind::Merge);
        seed.expires = StoreTime(u64::MAX);
        let merge = Merge { entries: (100..1_200).map(usage).collect(), ..Merge::default() };
        world.apply(EU, &StoreCommand::new(vec![seed.merging(merge)])).expect("merged");
        assert!(world.ask(EU, &name, 1));
        world.run(100);
    }
    assert!(world.nodes[EU].stats().cached <= 12);

    world.fail_over(EU, world.stores[EU].clone());
    world.wipe(US);
    world.run_with(10_000, |call| {
        if let StoreRequest::Command(command) = &call.request {
            let merges = command.operations.iter().filter_map(|one| one.merge.as_ref());
            let entries: usize = merges.map(|merge| merge.entries.len()).sum();
            assert!(entries < 3_500, "{entries} entries in one command");
        }
        Fate::Done
    });
    assert!(names(30).iter().all(|name| world.stored(US, name) == 1_101));
}
