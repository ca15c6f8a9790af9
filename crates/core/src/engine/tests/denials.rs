//! The denial cache.
use super::*;

const HOURLY: &str = "window = '1h'";

fn world(policies: &str, homes: &[usize]) -> World {
    World::tuned(policies, homes, |settings| settings.max_denials = 64)
}

/// A region with two nodes, in which `k` has used 9 of 10 units, and floods the first node with a cost of 2.
fn flooded() -> World {
    let mut world = world(&global(10, "eventual", HOURLY), &[EU, EU]);
    assert!(world.ask(0, "k", 9));
    assert!(world.flood(2), "the third denial is remembered");
    world
}

impl World {
    /// Sends three checks for `k` that the store must deny. Returns whether the next is denied from the cache.
    fn flood(&mut self, cost: u64) -> bool {
        for _ in 0..3 {
            assert!(!self.remembers(cost, &CheckOptions::default()));
            self.now += Micros(10);
            assert!(!self.ask(0, "k", cost));
        }
        self.remembers(cost, &CheckOptions::default())
    }

    fn remembers(&self, cost: u64, options: &CheckOptions<'_>) -> bool {
        matches!(self.try_plan(0, "k", cost, Purpose::Charge, options), CheckPlan::Replayed(_))
    }
}

fn reserving() -> CheckOptions<'static> {
    let terms = ReservationTerms { id: HoldId(7), ttl: TTL, charge_on_expiry: false };
    CheckOptions { reserve: Some(terms), ..CheckOptions::default() }
}

#[test]
fn cached_denial_counts_down_and_expires() {
    let mut world = flooded();
    let first = world.check(0, 2);
    world.refund(1, 5);
    world.run(490);
    let mut later = world.check(0, 2);
    let verdict = &mut later.limits[0];
    verdict.reset_after = Micros(verdict.reset_after.0 + 490_000);
    verdict.retry_after = verdict.retry_after.map(|wait| Micros(wait.0 + 490_000));
    verdict.staleness = first.limits[0].staleness;
    assert_eq!(later, first);
    world.run(10);
    assert!(world.ask(0, "k", 2), "the refund through the other node shows");
}

#[test]
fn one_store_call_renews_cached_denial_during_flood() {
    let mut world = flooded();
    world.run(1_000);
    assert!(!world.ask(0, "k", 2) && world.remembers(2, &CheckOptions::default()));
    world.run(2_000);
    assert!(world.flood(2));
}

#[test]
fn cached_denial_expires_at_retry_after() {
    let bucket = policy("", "quota = 10\nwindow = '1s'\nalgorithm = 'token-bucket'");
    let mut world = world(&bucket, &[EU]);
    assert!(world.ask(0, "k", 10) && world.flood(1));
    let wait = world.check(0, 1).limits[0].retry_after.expect("a token will come");
    world.now += wait;
    assert!(world.ask(0, "k", 1));
}

#[test]
fn other_checks_reach_the_store() {
    let mut world = flooded();
    assert!(!world.remembers(2, &named("order")) && !world.remembers(2, &reserving()));
    assert!(world.ask(0, "other", 2) && world.ask(0, "k", 1));
    world.policies = parse(&global(10, "eventual", HOURLY));
    assert!(world.remembers(2, &CheckOptions::default()), "the limit is the same");
    world.policies = parse(&global(12, "eventual", HOURLY));
    assert!(world.ask(0, "k", 2));
}

#[test]
fn local_refund_invalidates_cached_and_in_flight_denials() {
    let mut world = flooded();
    world.refund(0, 1);
    assert!(world.ask(0, "k", 2));
    world.now += Micros(10);
    let CheckPlan::Send(command, pending) =
        world.try_plan(0, "k", 2, Purpose::Charge, &CheckOptions::default())
    else {
        panic!("the old denial has ended")
    };
    let denial = world.apply(0, &command);
    world.refund(0, 2);
    assert!(!world.complete(0, pending, denial).allowed);
    assert!(world.ask(0, "k", 2));
}

#[test]
fn denial_is_not_cached_while_units_may_be_freed() {
    let mut reserved = world(&global(10, "eventual", HOURLY), &[EU]);
    assert!(reserved.check_with(0, 10, &reserving()).allowed && !reserved.flood(1));

    let slots = policy("", "quota = 1\nwindow = '1m'\nalgorithm = 'concurrency'");
    let mut occupied = world(&slots, &[EU]);
    assert!(occupied.ask(0, "k", 1) && !occupied.flood(1));

    for (regions, is_remembered) in [(1, true), (2, false)] {
        let mut strict =
            World::tuned(&global(10, "strict", HOURLY), &[EU, US][..regions], |settings| {
                (settings.max_denials, settings.regions) = (64, sharing(regions));
            });
        strict.run(5_000);
        assert!(strict.ask(0, "k", 10 / regions as u64));
        assert_eq!(strict.flood(1), is_remembered, "of {regions} regions");
    }
}

#[test]
fn cached_denials_are_reported_as_demand() {
    let mut world = world(&global(10_000, "eventual", HOURLY), &[EU, US]);
    assert!(world.ask(1, "k", 1));
    world.run(5_000);
    assert!(world.ask(0, "k", 9_999));
    world.run(500);
    assert!(world.flood(1));
    (0..50).for_each(|_| assert!(!world.ask(0, "k", 1)));
    world.run(1_000);
    let CheckPlan::Send(command, _) =
        world.try_plan(0, "k", 1, Purpose::Charge, &CheckOptions::default())
    else {
        panic!("the denial has ended")
    };
    // This includes the store's last denial and the final check in `flood`.
    assert_eq!(command.operations[0].denied, 52);
}

#[test]
fn one_off_keys_neither_grow_the_table_nor_evict_a_flood() {
    let mut world = flooded();
    names(1_000).iter().for_each(|key| assert!(!world.ask(0, key, 11)));
    let tables = world.nodes[0].denials.tables.iter();
    assert_eq!(tables.map(|table| table.with(|table| table.len())).sum::<usize>(), 64);
    assert!(world.remembers(2, &CheckOptions::default()));
}
