//! A flood of single-use keys under one policy must not displace anyone else from a node's tables.

use super::*;

const HOURLY: &str = "quota = 10\nwindow = '1h'\nscope = 'region'";

/// A node with 64 cached records and 4,096 sums per shard.
fn world(shards: usize) -> World {
    World::tuned(&policy("", HOURLY), &[EU], |settings| {
        settings.shards = shards;
        settings.max_cached = 64 * shards;
    })
}

/// Runs `action` under a second policy.
fn flooded<T>(world: &mut World, limit: &str, action: impl FnOnce(&mut World) -> T) -> T {
    let flooded = parse(&policy("", limit).replace("'p'", "'flooded'"));
    let original = mem::replace(&mut world.policies, flooded);
    let result = action(world);
    world.policies = original;
    result
}

fn ask_once(world: &mut World, callers: usize) {
    for name in names(callers) {
        assert!(world.ask(0, &name, 1));
    }
}

#[test]
fn cache_keeps_other_limits_and_returning_callers() {
    let mut world = world(1);
    assert!(world.ask(0, "customer", 10));
    flooded(&mut world, HOURLY, |world| {
        assert!(world.ask(0, "regular", 5) && world.ask(0, "regular", 5));
        ask_once(world, 1_000);

        world.down = Some(EU);
        assert!(!world.ask(0, "regular", 1));
    });
    assert!(!world.ask(0, "customer", 1));
    assert_eq!(world.nodes[0].stats().cached, 64);
}

#[test]
fn only_single_use_keys_of_the_flooded_limit_lose_usage() {
    let mut world = world(1);
    assert!(flooded(&mut world, HOURLY, |world| world.ask(0, "cached", 1)));

    world.down = Some(EU);
    assert!(world.ask(0, "early", 3));
    let limit = flooded(&mut world, HOURLY, |world| {
        assert!(["cached", "repeated", "repeated"].iter().all(|name| world.ask(0, name, 1)));
        ask_once(world, 5_000);
        world.key("cached", 0).limit
    });
    assert!(world.ask(0, "late", 3));

    world.down = None;
    world.run(2_000);
    assert_eq!(["early", "late"].map(|name| world.stored(EU, name)), [3, 3]);
    flooded(&mut world, HOURLY, |world| {
        assert_eq!(["cached", "repeated"].map(|name| world.stored(EU, name)), [2, 2]);
    });
    assert_eq!(world.nodes[0].stats().lost_units, [(Some(limit), 5_004 - 4_096)].into());
}

#[test]
fn expired_sums_are_evicted_without_a_loss() {
    let mut world = world(1);
    world.down = Some(EU);
    flooded(&mut world, &HOURLY.replace("1h", "1s"), |world| ask_once(world, 1_000));

    world.now += Micros::from_secs(3);
    ask_once(&mut world, 4_000);
    assert_eq!(world.nodes[0].status(world.now).lost_units, 0);
}

#[test]
fn few_sums_do_not_wait_for_a_backlog() {
    let mut world = world(16);
    world.down = Some(EU);
    flooded(&mut world, HOURLY, |world| ask_once(world, 2_000));
    ask_once(&mut world, 20);

    let limit = world.key("", 0).limit;
    let commands = (0..2).filter_map(|_| world.nodes[0].write_back.poll(world.now));
    let operations = commands.flat_map(|(command, _)| command.operations);
    assert_eq!(operations.filter(|operation| operation.key.limit == limit).count(), 20);
}

#[test]
fn other_limits_can_still_become_hot() {
    let world = world(1);
    let key = world.key("customer", 0);
    let (_, limit) = world.policies.limit(key.limit).unwrap();
    let spec = world.nodes[0].node.spec_for(limit, crate::ids::Caller([0; 2])).unwrap();
    let flood = names(20)
        .into_iter()
        .map(|name| Key { limit: crate::ids::LimitId(1), ..world.key(&name, 0) });

    let mut hot_keys = crate::forecast::HotKeys::new(8);
    for key in flood.clone().chain([key]).chain(flood) {
        hot_keys.watch(&key, spec, TTL, world.now);
    }
    assert!(hot_keys.get(&key).is_some());
}
