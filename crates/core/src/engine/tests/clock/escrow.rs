//! `strict` limits under clock skew: a region spends nothing while it disagrees with the others about the window.

use super::*;
use crate::check::Reason;

/// Runs one check, returning the reason if it is denied.
fn spend(world: &mut World, at: usize) -> Result<(), Option<Reason>> {
    let decision = world.check(at, "/strict");
    if decision.allowed { Ok(()) } else { Err(decision.reason) }
}

/// Builds a connected cluster in which every region can spend.
fn open(off: &[i64]) -> World {
    let nodes: Vec<_> = (0..off.len()).collect();
    let mut world = World::new(off, &nodes);
    world.settle();
    world
}

#[test]
fn skewed_region_is_suspended_until_its_clock_is_fixed() {
    for step in [20 * SECOND as i64, -20 * SECOND as i64] {
        let mut world = open(&[0, 0, 0]);
        assert_eq!([0, 1, 2].map(|at| spend(&mut world, at)), [Ok(()); 3]);
        world.stores[1].off = step;
        let suspended = Err(Some(Reason::StoreUnavailable));
        world.run(1_100 * MS);
        assert_eq!([0, 1, 2].map(|at| spend(&mut world, at)), [Ok(()), suspended, Ok(())]);
        assert!(world.nodes[1].engine.escrow.is_suspended(world.mono(1)));
        world.stores[1].off = 0;
        world.run(1_100 * MS);
        assert_eq!([0, 1, 2].map(|at| spend(&mut world, at)), [Ok(()); 3]);
    }
}

#[test]
fn two_regions_with_disagreeing_clocks_are_both_suspended() {
    let mut world = open(&[0, 0]);
    assert_eq!([0, 1].map(|at| spend(&mut world, at)), [Ok(()); 2]);
    world.stores[1].off = -20 * SECOND as i64;
    world.run(1_100 * MS);
    let suspended = Err(Some(Reason::StoreUnavailable));
    assert_eq!([0, 1].map(|at| spend(&mut world, at)), [suspended; 2]);
}

#[test]
fn suspended_until_clocks_catch_up_with_cluster_time() {
    // Both clocks are set forward and back: no region can detect that the other's is off.
    let mut world = open(&[0, 0]);
    assert_eq!([0, 1].map(|at| spend(&mut world, at)), [Ok(()); 2]);
    for off in [20 * SECOND as i64, 0] {
        world.stores.iter_mut().for_each(|store| store.off = off);
        world.run(1_100 * MS);
    }
    let suspended = Err(Some(Reason::StoreUnavailable));
    assert_eq!([0, 1].map(|at| spend(&mut world, at)), [suspended; 2]);
    world.run(41 * SECOND);
    assert_ne!([0, 1].map(|at| spend(&mut world, at)), [suspended; 2]);
}

#[test]
fn region_that_recovers_under_a_wrong_clock_keeps_its_usage() {
    let mut world = open(&[0, 0]);
    assert_eq!(spend(&mut world, 1), Ok(()));
    world.run(200 * MS);
    // The node and its store crash while the other store's clock steps back, so after the restart the median of the two
    // clocks is far in the past.
    world.stores[0].off = -204 * SECOND as i64;
    world.wipe(1);
    world.restart(1, 0);
    world.connect(0, 1);
    world.settle();
    assert!(spend(&mut world, 1).is_err());
    world.stores[0].off = 0;
    world.run(2_000 * MS);
    let decision = world.check(1, "/strict");
    assert!(decision.allowed);
    assert_eq!(decision.limits[0].used, 2);
}

#[test]
fn wiped_store_serves_again_after_recovery() {
    let mut world = open(&[0, 0]);
    let spent = |world: &mut World, at| (0..90).filter(|_| spend(world, at).is_ok()).count();
    assert_eq!(spent(&mut world, 1), 45);
    world.wipe(1);
    assert_eq!(spend(&mut world, 1), Err(Some(Reason::StoreRecovering)));
    world.run(500 * MS);
    assert_eq!(spent(&mut world, 0) + spent(&mut world, 1), 45);
}

#[test]
fn single_region_spends_after_clock_steps_back() {
    let mut world = open(&[0]);
    for off in [-20 * SECOND as i64, -600 * MINUTE] {
        world.stores[0].off = off;
        world.run(1_100 * MS);
        assert_eq!(spend(&mut world, 0), Ok(()), "{off} µs");
    }
}
