//! Resets: an operator frees a caller in all regions.
use super::*;

impl World {
    /// Requests the reset of `k` under a limit at the first node.
    fn reset(&mut self, limit: usize) -> CallerReset {
        let (key, at) = (self.key("k", limit), self.nodes[0].cluster_time(self.now));
        let reset = CallerReset {
            id: self.nodes[0].hold_id().0,
            at,
            caller: key.caller,
            limit: key.limit,
            anchor: None,
        };
        assert!(self.nodes[0].reset_caller(self.now, reset, true));
        self.run(500);
        reset
    }

    /// Another node receives a reset.
    fn pass_on(&mut self, at: usize, reset: CallerReset) {
        assert!(self.nodes[at].reset_caller(self.now, reset, false));
        self.run(500);
    }
}

#[test]
fn a_reset_frees_a_caller_in_all_regions_once() {
    let mut world = three_regions();
    (0..3).for_each(|at| assert!(world.ask(at, "k", 30)));
    world.run(5_000);
    let reset = world.reset(0);
    assert_eq!(world.used_everywhere(), [0; 3]);
    assert!(!world.ask(0, "k", 21), "the other limit keeps its count");
    (1..3).for_each(|at| world.pass_on(at, reset));
    world.reset(1);
    assert!(world.ask(0, "k", 50));
    world.pass_on(0, reset);
    // A node that starts later ignores it, although the store has forgotten it.
    world.run(61_000);
    world.restart(0);
    world.pass_on(0, reset);
    assert_eq!(world.used_everywhere(), [50; 3]);
}

#[test]
fn a_region_that_misses_a_reset_takes_it_from_its_own_entry_and_keeps_its_later_use() {
    let mut world = World::new(&[EU, US]);
    assert!(world.ask(1, "k", 30));
    world.run(5_000);
    world.disconnect(0, 1);
    world.reset(0);
    assert!(world.ask(1, "k", 5));
    world.connect(0, 1);
    world.run(500);
    assert_eq!(world.used_everywhere(), [5; 2]);
}

#[test]
fn a_reset_frees_every_algorithm_and_the_use_of_a_dead_region() {
    for algorithm in ["fixed-window", "sliding-window", "token-bucket"] {
        let mut world = World::of(
            &global(100, "eventual", &format!("window = '1m'\nalgorithm = '{algorithm}'")),
            &[EU, US, AP],
        );
        world.run(55_000);
        (0..3).for_each(|at| assert!(world.ask(at, "k", 30)));
        world.run(if algorithm == "fixed-window" { 1_000 } else { 6_000 });
        world.kill(2);
        let reset = world.reset(0);
        world.pass_on(1, reset);
        assert_eq!([0, 1].map(|at| world.used(at, "k")), [0; 2], "{algorithm}");
    }
}

#[test]
fn a_reset_frees_the_use_of_other_regions_whichever_sibling_is_first() {
    let mut world = World::new(&[EU, US, EU]);
    assert!(world.ask(0, "k", 10) && world.ask(1, "k", 30));
    world.run(5_000);
    let (key, at) = (world.key("k", 0), world.nodes[0].cluster_time(world.now));
    let reset = CallerReset { id: 7, at, caller: key.caller, limit: key.limit, anchor: None };
    world.pass_on(2, reset);
    assert!(world.nodes[0].reset_caller(world.now, reset, true));
    world.run(500);
    assert_eq!(world.used_everywhere(), [0; 3]);
}

#[test]
fn a_reset_waits_for_its_store_and_outlives_a_loss_of_it() {
    let mut world = three_regions();
    assert!(world.ask(0, "k", 40));
    world.down = Some(EU);
    world.reset(0);
    world.down = None;
    world.run(1_500);
    assert_eq!(world.used_everywhere(), [0; 3]);
    world.wipe(EU);
    world.run(1_000);
    assert_eq!(world.used_everywhere(), [0; 3]);
}

#[test]
fn a_reservation_from_before_a_reset_refunds_no_later_use() {
    let mut world = three_regions();
    let reservation = world.reserve(0, 20);
    world.reset(0);
    assert!(world.ask(0, "k", 30));
    world.settle(0, &reservation, 0).expect("it is still settled");
    world.run(500);
    assert_eq!(world.used_everywhere(), [30; 3]);
    assert!(world.ask(0, "k", 20), "the limit that was not reset has its refund");
}

#[test]
fn a_reset_lifts_a_denial_for_too_many_reservations() {
    let limits = [
        global(9_000, "eventual", "window = '1h'"),
        global(9_000, "eventual", "window = '1h'\nalgorithm = 'token-bucket'"),
        global(9_000, "strict", "window = '1h'"),
    ];
    for limit in limits {
        let policies = format!(
            "{limit}[[policy.limit]]\nname = 'other'\nquantity = 9000\nwindow = '1d'\nscope = 'region'"
        );
        let mut world = World::tuned(&policies, &[EU, US], |node| node.regions = sharing(2));
        world.run(6_000);
        let first = world.reserve(0, 1);
        world.now += Micros(1);
        let others: Vec<_> = (1..crate::store::HOLDS_MAX).map(|_| world.reserve(0, 1)).collect();

        let denial = world.check_with(0, 1, &world.reserving(0));
        assert_eq!(denial.reason, Some(Reason::TooManyReservations), "{limit}");
        assert_eq!(denial.limits[0].remaining, 8_000);
        assert_eq!(denial.limits[0].retry_after.map(Micros::as_secs_ceil), Some(5));

        world.reset(0);
        world.reset(1);
        world.reserve(0, 1);
        assert_eq!(world.settle(0, &others[0], 1), Ok(1));
        assert_eq!(world.settle(0, &first, 1), Err(UpdateError::Expired), "reset, then evicted");
    }
}
