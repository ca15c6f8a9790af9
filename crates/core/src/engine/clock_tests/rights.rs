//! Rights and clocks: nothing is spent in windows that differ from the other regions', or that were used before.

use super::*;
use crate::check::Reason;

/// Until shortly after the next minute begins by true time.
fn run_to_the_next_minute(world: &mut World) {
    let into = (START + world.now) % MINUTE as u64;
    world.run(MINUTE as u64 - into + 100 * MS);
}

/// Checks once. Returns whether it was admitted, or why not.
fn spend(world: &mut World, at: usize) -> Result<(), Option<Reason>> {
    let decision = world.check(at, "/strict");
    if decision.allowed { Ok(()) } else { Err(decision.reason) }
}

/// All have connected, and may spend.
fn open(off: &[i64]) -> World {
    let nodes: Vec<_> = (0..off.len()).collect();
    let mut world = World::new(off, &nodes);
    world.settle();
    world
}

#[test]
fn a_region_whose_store_is_off_spends_no_rights_until_it_is_set_right() {
    for step in [20 * SECOND as i64, -20 * SECOND as i64] {
        let mut world = open(&[0, 0, 0]);
        assert_eq!([0, 1, 2].map(|at| spend(&mut world, at)), [Ok(()); 3]);
        world.stores[1].off = step;
        let suspended = Err(Some(Reason::StoreUnavailable));
        world.run(1_100 * MS);
        assert_eq!([0, 1, 2].map(|at| spend(&mut world, at)), [Ok(()), suspended, Ok(())]);
        assert!(world.nodes[1].engine.rights.are_suspended(world.mono(1)));
        world.stores[1].off = 0;
        world.run(1_100 * MS);
        assert_eq!([0, 1, 2].map(|at| spend(&mut world, at)), [Ok(()); 3]);
    }
}

#[test]
fn of_two_regions_that_disagree_on_the_time_neither_spends() {
    let mut world = open(&[0, 0]);
    assert_eq!([0, 1].map(|at| spend(&mut world, at)), [Ok(()); 2]);
    world.stores[1].off = -20 * SECOND as i64;
    world.run(1_100 * MS);
    let suspended = Err(Some(Reason::StoreUnavailable));
    assert_eq!([0, 1].map(|at| spend(&mut world, at)), [suspended; 2]);
}

#[test]
fn cluster_time_that_ran_ahead_of_a_clock_is_waited_for() {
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
fn a_region_that_begins_anew_with_a_clock_behind_does_not_open_windows_that_were_used() {
    let mut world = open(&[0, 0]);
    assert_eq!(spend(&mut world, 1), Ok(()));
    // It dies with its store, and when it is back the other store's clock has been set back: what both
    // show in the middle is long past.
    world.stores[0].off = -204 * SECOND as i64;
    world.stores[1].table = RecordTable::new(1_000, StoreEpoch(2));
    world.restart(1, 0);
    world.connect(0, 1);
    world.settle();
    assert!(spend(&mut world, 1).is_err());
    world.stores[0].off = 0;
    world.run(2_000 * MS);
    assert_eq!(spend(&mut world, 1), Err(Some(Reason::StoreClosed)), "it was spent before");
    run_to_the_next_minute(&mut world);
    assert_eq!(spend(&mut world, 1), Ok(()));
}

#[test]
fn a_region_that_has_forgotten_everything_opens_nothing_before_it_has_met_another() {
    let mut world = open(&[0, 0]);
    world.stores[1].table = RecordTable::new(1_000, StoreEpoch(2));
    world.restart(1, 0);
    let closed = Err(Some(Reason::StoreClosed));
    for _ in 0..2 {
        run_to_the_next_minute(&mut world);
        assert_eq!(spend(&mut world, 1), closed);
    }
    world.connect(0, 1);
    world.settle();
    assert_eq!(spend(&mut world, 1), closed);
    run_to_the_next_minute(&mut world);
    assert_eq!(spend(&mut world, 1), Ok(()));
}

#[test]
fn a_store_that_forgets_is_open_again_when_its_node_has_reported() {
    let mut world = open(&[0, 0]);
    let spent = |world: &mut World, at| (0..90).filter(|_| spend(world, at).is_ok()).count();
    assert_eq!(spent(&mut world, 1), 45);
    world.stores[1].table = RecordTable::new(1_000, StoreEpoch(2));
    assert_eq!(spend(&mut world, 1), Err(Some(Reason::StoreClosed)));
    world.run(500 * MS);
    assert_eq!(spent(&mut world, 0) + spent(&mut world, 1), 45);
}

#[test]
fn a_store_that_forgets_is_not_spent_from() {
    let mut world = open(&[0]);
    world.nodes[0].engine.rights().suspend(true);
    assert_eq!(spend(&mut world, 0), Err(Some(Reason::StoreUnavailable)));
    world.nodes[0].engine.rights().suspend(false);
    assert_eq!(spend(&mut world, 0), Ok(()));
}

#[test]
fn a_region_without_others_spends_rights_after_its_clock_was_set_back() {
    let mut world = open(&[0]);
    for off in [-20 * SECOND as i64, -600 * MINUTE] {
        world.stores[0].off = off;
        world.run(1_100 * MS);
        assert_eq!(spend(&mut world, 0), Ok(()), "{off} µs");
    }
}
