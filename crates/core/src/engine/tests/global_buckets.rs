//! Global token buckets: how levels replicate, and events that must not refill them.
use super::*;
use crate::policy::RequestLimit;

/// One global bucket of 100 tokens that drains in `window`. Requests may override the quota.
fn bucket(window: &str) -> String {
    let lines = format!("window = '{window}'\nalgorithm = 'token-bucket'");
    global(100, "eventual", &lines).replace("key =", "request_limits = true\nkey =")
}

/// One region with one node.
fn one_region() -> World {
    let mut world = World::tuned(&bucket("1s"), &[EU], |settings| settings.regions = sharing(1));
    world.run(6_000);
    world
}

fn two_regions(window: &str) -> World {
    let mut world = World::of(&bucket(window), &[EU, US]);
    world.run(5_000);
    world
}

impl World {
    /// Whether a check with its own quota passes.
    fn passes_with(&mut self, quota: u64, cost: u64) -> bool {
        let limits = [RequestLimit::new("l", quota)];
        self.check_with(0, cost, &CheckOptions { limits: &limits, ..CheckOptions::default() })
            .allowed
    }

    /// Asserts each node's level of `k`, to within the token that rounding may add.
    #[track_caller]
    fn assert_levels(&mut self, expected: u64) {
        let levels = self.used_everywhere();
        assert!(
            levels.iter().all(|level| level.abs_diff(expected) <= 1),
            "{levels:?} for {expected}"
        );
    }
}

#[test]
fn fresh_usage_raises_level_in_all_regions() {
    let mut world = two_regions("100s");
    assert!(world.ask(0, "k", 30) && world.ask(1, "k", 40));
    world.run(10_000);
    world.assert_levels(60);
    // The entries have more than the level when the next window begins.
    world.run(80_000);
    assert!(world.ask(0, "k", 20));
    world.run(6_000);
    assert!(world.ask(1, "k", 20));
    world.run(1_000);
    world.assert_levels(33);
}

/// A bucket of 1,000 tokens, with its rate written per second and per minute.
fn equivalent_buckets(homes: &[usize]) -> [World; 2] {
    [(50, "1s"), (3_000, "1m")].map(|(quota, window)| {
        let lines = format!("window = '{window}'\nalgorithm = 'token-bucket'\nburst = 1000");
        let mut world = World::of(&global(quota, "eventual", &lines), homes);
        world.run(5_000);
        world
    })
}

#[test]
fn settlement_in_the_next_window_refunds_all_regions() {
    for mut world in equivalent_buckets(&[EU, US]) {
        for node in [0, 1].repeat(15) {
            let reservation = world.reserve(node, 252);
            world.run(410);
            assert_eq!(world.settle(node, &reservation, 12), Ok(12));
        }
        world.run(1_000);
        world.assert_levels(0);
    }
}

#[test]
fn settlement_refunds_all_regions_however_many_windows_have_passed() {
    for millis in [1_400, 1_980, 3_000] {
        for mut world in equivalent_buckets(&[EU, US]) {
            let reservation = world.reserve(0, 600);
            world.run(millis);
            assert!(world.ask(1, "k", 50));
            assert_eq!(world.settle(0, &reservation, 300), Ok(300));
            world.run(5_000 - millis);

            // The second region starts to drain one gossip interval later.
            let levels = world.used_everywhere();
            assert!(levels.iter().all(|level| (100..=105).contains(level)), "{millis}: {levels:?}");
        }
    }
}

#[test]
fn expired_reservation_refunds_the_level_in_all_regions() {
    for mut world in equivalent_buckets(&[EU, US]) {
        world.reserve(0, 600);
        world.run(7_000);
        world.assert_levels(0);
    }
}

#[test]
fn restored_usage_adds_only_undrained_tokens() {
    for loses_node in [false, true] {
        let mut world = two_regions("100s");
        assert!(world.ask(0, "k", 50) && world.ask(1, "k", 50));
        world.run(70_000);
        world.wipe(EU);
        if loses_node {
            world.restart(0);
        }
        world.run(1_000);
        world.assert_levels(29);
    }
}

#[test]
fn an_outage_does_not_speed_up_the_refill() {
    for is_wiped in [false, true] {
        for seconds in [10, 60] {
            let mut world = World::of(&bucket("100s"), &[EU]);
            world.run(5_000);
            assert!(world.ask(0, "k", 50));

            world.down = Some(EU);
            assert!(world.ask(0, "k", 40));
            world.run(seconds * 1_000);
            if is_wiped {
                world.wipe(EU);
            }
            world.down = None;
            world.run(1_000);

            world.assert_levels(89 - seconds);
        }
    }
}

#[test]
fn restore_adds_to_usage_that_reached_the_empty_store_first() {
    let mut world = World::of(&bucket("100s"), &[EU]);
    world.run(5_000);
    assert!(world.ask(0, "k", 50));

    world.wipe(EU);
    assert!(world.ask(0, "k", 40));
    world.run(1_000);

    world.assert_levels(89);
}

#[test]
fn level_after_eviction_is_capped_at_senders_level() {
    let mut world = two_regions("100s");
    assert!(world.ask(1, "k", 100));
    world.run(70_000);
    world.stores[EU] = RecordTable::new(100, StoreEpoch(1));
    assert!(world.ask(1, "k", 1));
    world.run(1_000);
    assert!((30..=33).contains(&world.used(0, "k")), "{}", world.used(0, "k"));
}

#[test]
fn higher_level_wins_after_partition() {
    let mut world = two_regions("100s");
    assert!(world.ask(0, "k", 100) && world.ask(1, "k", 60));
    world.run_partitioned(30_000, |_, _| false);
    world.run(3_000);
    world.assert_levels(67);
}

#[test]
fn anti_entropy_does_not_refill_bucket_after_quota_change() {
    // During a partition, `us` keeps the first quota.
    for is_partitioned in [false, true] {
        let mut world = two_regions("10h");
        assert!(world.passes_with(10, 1));
        world.run(1_000);
        assert!(world.passes_with(1_000, 900));
        world.run_partitioned(70_000, |from, _| !is_partitioned || from == 1);
        assert!(world.nodes[1].stats().replication.swept > 0);
        assert!(!world.passes_with(1_000, 200), "{is_partitioned}");

        world.run(3_000);
        let record = world.stores[US].get(&world.key("k", 0), wall(world.now)).expect("a record");
        assert_eq!(record.quota, 1_000, "{is_partitioned}");
    }
}

#[test]
fn reading_usage_does_not_refill_a_bucket_of_another_quota() {
    for quota in [10, 1_000] {
        let mut world = one_region();
        assert!(world.passes_with(quota, quota));
        world.used(0, "k");
        world.run(200);
        assert!(!world.passes_with(quota, quota / 2), "{quota}");
        assert!(world.passes_with(quota, quota / 10), "{quota}");
    }
}

#[test]
fn a_settlement_refunds_only_tokens_that_have_not_drained() {
    // The reserving region measures from the charge, and the other from the end of the window. A late refund carries
    // what the reserving region freed, so there they agree.
    for (wait, cost, free) in [(1_700, 100, [15, 15]), (500, 45, [60, 100]), (50, 1, [95, 100])] {
        let mut world = two_regions("1s");
        let reservation = world.reserve(0, 100);
        world.run(wait);
        assert!(world.ask(0, "k", cost));
        world.run(100);
        world.settle(0, &reservation, 0).expect("accepted");
        world.run(100);
        for (at, free) in free.into_iter().enumerate() {
            // The result depends a little on when frames are sent.
            let found = 100 - world.used(at, "k");
            assert!((free..=free + 20).contains(&found), "{wait} ms, node {at}: {found}");
        }
    }
}

#[test]
fn healing_preserves_bucket_debt() {
    let mut world = one_region();
    world.run_update(0, world.report(0, 10_000, &CheckOptions::default())).expect("accepted");
    world.run(100);
    world.wipe(EU);
    assert!(world.ask(0, "another", 1));
    world.run(10_000);
    assert!(!world.ask(0, "k", 1));
    assert!((8_900..9_200).contains(&world.used(0, "k")));
}
