//! Resetting a caller's usage in all regions.
use super::*;

impl World {
    /// Returns whether the node's store has confirmed the reset.
    pub(super) fn apply_reset(&mut self, node: usize, reset: CallerReset, is_origin: bool) -> bool {
        let mut step = self.nodes[node].resets().begin(&self.policies, self.now, reset, is_origin);
        while let ResetStep::Send(command, pending) = step {
            let result = self.apply(node, &command);
            step = self.nodes[node].resets().handle(self.now, pending, &result);
        }
        matches!(step, ResetStep::Done)
    }

    /// Resets `k` under a limit, without a message to the other regions.
    pub(super) fn reset_at(&mut self, node: usize, limit: usize) -> CallerReset {
        let Key { caller, limit } = self.key("k", limit);
        let at = self.nodes[node].cluster_time(self.now);
        let reset = CallerReset { at, caller, limit, anchor: None };
        assert!(self.apply_reset(node, reset, true));
        reset
    }

    fn reset(&mut self, limit: usize) -> CallerReset {
        let reset = self.reset_at(0, limit);
        self.run(500);
        reset
    }
}

#[test]
fn concurrent_resets_and_refunds_free_each_unit_once() {
    let mut world = three_regions();
    (0..3).for_each(|at| assert!(world.ask(at, "k", 20)));
    let reservation = world.reserve(2, 10);
    world.run(1_000);

    world.reset_at(0, 0);
    world.reset_at(1, 0);
    assert_eq!(world.settle(2, &reservation, 4), Ok(4));
    (0..3).for_each(|at| assert!(world.ask(at, "k", 5)));
    world.run(1_000);
    assert_eq!(world.used_everywhere(), [15; 3]);
    assert!(!world.ask(0, "k", 26), "the other limit keeps its count");
}

#[test]
fn a_remote_reset_empties_only_the_reservations_that_it_saw() {
    for consistency in ["eventual", "strict"] {
        let policies = global(1_000, consistency, "window = '1h'");
        let mut world = World::tuned(&policies, &[EU, US], |node| node.regions = sharing(2));
        world.run(6_000);
        let seen = world.reserve(1, 20);
        world.run(500);

        world.reset_at(0, 0);
        let unseen = world.reserve(1, 10);
        assert!(world.ask(1, "k", 30));
        world.run(500);

        assert_eq!(world.settle(1, &seen, 0), Ok(0));
        assert_eq!(world.settle(1, &unseen, 3), Ok(3));
        world.run(500);
        assert_eq!(world.used_everywhere(), [33; 2], "{consistency}");
    }
}

#[test]
fn a_late_message_spares_the_next_window_and_then_expires() {
    let policies = policy("", "quota = 9\nwindow = '2s'\nscope = 'region'");
    let mut world = World::of(&policies, &[EU, US]);
    let reset = world.reset_at(0, 0);
    assert!(reset.needs_message(&world.policies));
    world.run(2_000);

    assert!(world.ask(1, "k", 7));
    assert!(world.apply_reset(1, reset, false));
    assert_eq!(world.used(1, "k"), 7);

    world.run(4_000);
    assert!(!world.apply_reset(1, reset, false));
}

#[test]
fn missed_reset_applies_after_partition_and_keeps_later_usage() {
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
fn reset_clears_every_algorithm_including_dead_regions() {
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
        assert_eq!(reset.needs_message(&world.policies), algorithm == "token-bucket");
        assert!(world.apply_reset(1, reset, false));
        assert_eq!([0, 1].map(|at| world.used(at, "k")), [0; 2], "{algorithm}");
    }
}

#[test]
fn reset_needs_the_store_and_survives_data_loss() {
    let mut world = three_regions();
    assert!(world.ask(0, "k", 40));
    let reset = world.reset(0);

    world.down = Some(EU);
    assert!(!world.apply_reset(0, reset, true));
    world.down = None;
    world.wipe(EU);
    world.run(1_000);
    assert_eq!(world.used_everywhere(), [0; 3]);
}

#[test]
fn reservation_from_before_reset_refunds_no_later_usage() {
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
            "{limit}[[policy.limit]]\nname = 'other'\nquota = 9000\nwindow = '1d'\nscope = 'region'"
        );
        let mut world = World::tuned(&policies, &[EU, US], |node| node.regions = sharing(2));
        world.run(6_000);
        let first = world.reserve(0, 1);
        world.now += Micros(1);
        let others: Vec<_> = (1..crate::store::MAX_HOLDS).map(|_| world.reserve(0, 1)).collect();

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
