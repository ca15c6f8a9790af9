//! `strict` limits with long windows: any region can spend the whole quota, but no more.

use super::*;

const QUOTA: u64 = 1_000;

fn open(regions: usize) -> World {
    let mut world = World::new(&vec![0; regions], &(0..regions).collect::<Vec<_>>());
    world.settle();
    world
}

/// Spends until the quota is exhausted, allowing time for transfers.
fn spend(world: &mut World, at: usize) -> u64 {
    let mut spent = 0;
    let mut denied = 0;
    while denied < 10 {
        let passes = world.check(at, "/long").allowed;
        spent += u64::from(passes);
        denied = if passes { 0 } else { denied + 1 };
        world.run(if passes { 0 } else { 100 * MS });
    }
    spent
}

#[test]
fn single_region_spends_exact_quota_across_data_loss() {
    let mut world = open(1);
    assert_eq!((0..600).filter(|_| world.check(0, "/long").allowed).count(), 600);
    world.wipe(0);
    assert_eq!(spend(&mut world, 0), QUOTA - 600);
}

#[test]
fn denied_checks_cost_nothing_across_data_loss() {
    let mut world = open(2);
    for cost in [1, 1_001, 1_000_000, 1] {
        assert_eq!(world.check_cost(1, "/long", cost).allowed, cost == 1, "{cost}");
        world.run(SECOND);
    }
    world.wipe(1);
    assert_eq!(2 + spend(&mut world, 1) + spend(&mut world, 0), QUOTA);
}

#[test]
fn cost_above_allocation_is_allowed_after_a_round_trip() {
    let mut world = open(2);
    let denied = world.check_cost(1, "/long", 700);
    assert!(!denied.allowed, "a region holds 500");
    let wait = denied.limits[0].retry_after.expect("it will pass");
    assert!(wait <= Micros(10 * DELAY), "{denied:?}");
    world.run(wait.0);
    assert!(world.check_cost(1, "/long", 700).allowed);
    world.run(SECOND);
    let denied = world.check_cost(0, "/long", 400);
    assert!(!denied.allowed, "300 are left");
    assert!(denied.limits[0].retry_after > Some(Micros::from_secs(1)));
}
