//! Transfers of rights whose way to the receiver's store fails.

use super::*;
use crate::{
    rights::RightsAccount,
    store::{Counts, Work},
};

/// Regions that may spend 45 units each. The first node is of `us`, and has requested units of `eu`.
fn requested(homes: &[usize]) -> World {
    let mut world = World::tuned(&global(90, "strict", "window = '1h'"), homes, |settings| {
        (settings.regions, settings.shards, settings.accounts_max) = (sharing(2), 1, 16);
    });
    world.run(6_000);
    assert!(!world.ask(0, "k", 60));
    world
}

impl World {
    /// The transfers of `k` in a region's store.
    fn account(&self, region: usize) -> RightsAccount {
        let record = self.stores[region].get(&self.key("k", 0), wall(self.now));
        record.and_then(|record| record.account).map(|account| *account).unwrap_or_default()
    }

    /// Units that `eu` has given, and that the store of `us` lacks.
    fn stranded(&self) -> u64 {
        let given = self.account(EU).given.sum();
        assert!(given >= 15, "{given}");
        given - self.account(US).received.sum()
    }
}

/// The fate of a call, if every delivery fails.
fn failing_deliveries(call: &StoreCall) -> Fate {
    let is_delivery = matches!(&call.request, StoreRequest::Command(command)
        if matches!(command.operations[0].work, Work::Transfer { total: 0, .. }));
    if is_delivery { Fate::Failed(StoreFailure::Timeout) } else { Fate::Done }
}

#[test]
fn a_transfer_is_written_again_until_the_receivers_store_has_it() {
    let mut world = requested(&[US, EU]);
    world.run_with(1_000, failing_deliveries);
    assert!(world.stranded() > 0);
    world.run(3_000);
    assert_eq!(world.stranded(), 0);
    world.run_with(70_000, |call| {
        assert_ne!(call.task(), StoreTask::Transfer, "the store has it");
        Fate::Done
    });
}

/// The giver's report reaches the store before the delivery. A sibling of the receiving node then finds the units nowhere.
#[test]
fn a_burst_may_wait_for_units_that_are_given_and_not_yet_delivered() {
    for (at, ap_was_removed) in [(0, false), (1, false), (0, true), (1, true)] {
        let policies = global(60, "strict", "window = '15m'\nwait = '500ms'");
        let homes: &[_] = if ap_was_removed { &[US, US, EU, AP] } else { &[US, US, EU] };
        let regions = sharing(homes.len() - 1);
        let mut world =
            World::tuned(&policies, homes, |settings| settings.regions = regions.clone());
        world.run(6_000);
        if ap_was_removed {
            let (now, epoch, split) = (world.now, regions.epoch(), sharing(2).weights().clone());
            let mut nodes = world.nodes.iter().map(Engine::membership);
            assert!(nodes.any(|node| node.propose_regions(now, epoch, split.clone(), Vec::new())));
            // It has no part in the next window.
            world.run(900_000);
        }
        assert!(world.ask(2, "k", 25));
        world.run(60_000);
        // `us` holds 30 units, and `eu` the last 5.
        for sent in 0..35 {
            let check = world.check(at, 1);
            let case = format!("node {at} of {homes:?}, check {sent}");
            assert!(check.allowed || check.may_wait(), "{case}: {check:?}");
            world.run_with(10, failing_deliveries);
        }
    }
}

#[test]
fn a_burst_does_not_wait_for_units_that_were_given_to_a_region_behind_a_cut() {
    let policies = global(90, "strict", "window = '1h'\nwait = '500ms'");
    let mut world =
        World::tuned(&policies, &[US, EU, AP], |settings| settings.regions = sharing(3));
    let run = |world: &mut World, ms| world.run_cut(ms, |from, to| from == 1 || to == 1);
    world.run(6_000);
    run(&mut world, 5_000);
    assert!(!world.ask(2, "k", 60));
    run(&mut world, 500);
    assert_eq!(world.account(EU).given.sum(), 30);
    for _ in 0..30 {
        assert!(world.ask(0, "k", 1));
        run(&mut world, 10);
    }
    let refusal = world.check(0, 1);
    assert_eq!((refusal.reason, refusal.may_wait()), (Some(Reason::QuotaElsewhere), false));
}

#[test]
fn a_transfer_waits_for_room_in_the_receivers_accounts() {
    let mut world = requested(&[US, EU]);
    // These accounts are of a window that has just ended, and are kept for a minute.
    let window = crate::time::Window::new(Micros::from_secs(1)).expect("in range");
    let ended = window.id_at(START);
    for key in names(16).iter().map(|name| world.key(name, 0)) {
        world.nodes[0].node.with_shard(key, |shard| {
            shard.accounts.merge(key, window, ended, Counts::default(), &RightsAccount::default())
        });
    }
    world.run(1_000);
    assert!(world.stranded() > 0);
    world.run_with(130_000, |call| match call.task() {
        StoreTask::Sweep => Fate::Failed(StoreFailure::Timeout),
        _ => Fate::Done,
    });
    assert_eq!(world.stranded(), 0);
}

#[test]
fn the_sweep_repeats_a_transfer_that_was_lost_with_the_nodes_of_both_regions() {
    let mut world = requested(&[US, EU]);
    world.run_with(300, failing_deliveries);
    assert!(world.stranded() > 0);
    (0..2).for_each(|at| world.restart(at));
    world.run(70_000);
    assert_eq!(world.stranded(), 0);
}

/// The store would not wait for that node's report after a loss, and the region could spend the units again.
#[test]
fn a_node_that_is_not_on_the_roster_takes_no_transfer_to_send_from_a_reply() {
    let mut world = requested(&[US, EU]);
    world.run(300);
    assert_eq!(world.stranded(), 0);
    world.restart(1);
    assert!(!world.ask(1, "k", 1));
    let key = world.key("k", 0);
    assert_eq!(
        world.nodes[1].node.with_shard(key, |shard| shard.accounts.transfers(&key, HOUR)),
        None
    );
}
