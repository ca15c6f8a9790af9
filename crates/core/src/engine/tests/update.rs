//! Reports, settlements of any amount, and the size of holds.

use alloc::format;

use super::{reserve::ATTRIBUTES, *};
use crate::check::{CheckOptions, Reservation, ReservationTerms};

const HOUR: Micros = Micros::from_secs(3_600);

/// Two nodes on the store of the first, and one in another region. They share 1,000 units; `settings` are of the policy.
fn world(settings: &str) -> World {
    let mut world = World::new(vec![
        session("eu", "eu-0", 1),
        session("eu", "eu-1", 2),
        session("us", "us-0", 3),
    ]);
    let text = format!(
        "[[policy]]\nname = 'p'\nkey = ['api_key']\n{settings}\n\
         [[policy.limit]]\nname = 'l'\nquantity = 1000\nwindow = '1h'\nscope = 'global'\nconsistency = 'plain'"
    );
    world.policies = PolicySet::parse(&text).expect("a policy");
    for (a, b) in [(0, 1), (0, 2), (1, 2)] {
        world.connect(a, b);
    }
    world.run(1_000, |_, _| true);
    world
}

impl World {
    fn report(&self, at: usize, cost: u64, key: Option<&str>) -> UpdateStep {
        let options =
            CheckOptions { idempotency_key: key.map(|key| (key, HOUR)), ..CheckOptions::default() };
        let subject = CheckSubject { attributes: &ATTRIBUTES("k"), cost };
        self.nodes[at]
            .0
            .report(&self.policies, &SECRET, self.now, subject, &options)
            .expect("planned")
    }

    fn settlement(
        &self,
        at: usize,
        reservation: &Reservation,
        actual: u64,
        is_final: bool,
    ) -> UpdateStep {
        self.nodes[at].0.settle(&self.policies, self.now, reservation.clone(), actual, is_final)
    }

    fn written(
        &mut self,
        at: usize,
        reservation: &Reservation,
        actual: u64,
        is_final: bool,
    ) -> UpdateAnswer {
        self.run_update(at, 0, self.settlement(at, reservation, actual, is_final))
            .expect("accepted")
    }

    /// Lets the first command of an update time out, after the store has carried it out or without that.
    fn time_out(
        &mut self,
        at: usize,
        step: UpdateStep,
        is_applied: bool,
    ) -> Result<Box<UpdateAnswer>, UpdateError> {
        let UpdateStep::Send(command, ticket) = step else { panic!("{step:?}") };
        if is_applied {
            self.nodes[0].1.apply(&command, wall(self.now)).expect("room");
        }
        let failure = if is_applied { StoreFailure::Timeout } else { StoreFailure::Unreachable };
        let UpdateStep::Done(answer) =
            self.nodes[at].0.handle_update(self.now, ticket, &Err(failure))
        else {
            panic!("sent")
        };
        answer
    }

    /// The use in the store and in the other region, after background calls for some seconds.
    fn used_after(&mut self, seconds: u64) -> [u64; 2] {
        for _ in 0..5 * seconds {
            self.look_after(2);
            self.run(200, |_, _| true);
        }
        [self.used(0, "k"), self.used(2, "k")]
    }

    fn try_reserve(&mut self, cost: u64, key: Option<&str>) -> Decision {
        let terms = ReservationTerms {
            id: self.nodes[0].0.hold_id(),
            lasts: Micros::from_secs(5),
            charge_on_expiry: false,
        };
        let options = CheckOptions {
            idempotency_key: key.map(|key| (key, HOUR)),
            reserve: Some(terms),
            limits: &[],
            matched: &[],
        };
        self.ask_in(0, cost, &options, true)
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn partial_settlements_count_once_at_any_node_and_in_any_order(
        parts in prop::collection::vec((0_usize..2, 0_u64..200, any::<bool>()), 0..8),
        more in 0_u64..50,
    ) {
        let mut world = world("");
        let reservation = world.reserve(0, 100).unwrap();
        let total = parts.iter().map(|(_, used, _)| *used).max().unwrap_or(0) + more;
        for (at, used, is_queued) in parts {
            if is_queued {
                world.time_out(at, world.settlement(at, &reservation, used, false), false).unwrap();
            } else {
                world.written(at, &reservation, used, false);
            }
        }
        for at in [1, 0] {
            prop_assert_eq!(world.written(at, &reservation, total, true).charged, total);
        }
        prop_assert_eq!(world.used_after(1), [total; 2]);
    }
}

#[test]
fn a_stream_outlives_its_time_to_live_and_keeps_what_it_settled_when_it_dies() {
    let mut world = world("");
    let reservation = world.reserve(0, 100).unwrap();
    for used in [10, 10, 30] {
        world.written(1, &reservation, used, false);
        assert_eq!(world.used_after(4), [100; 2]);
    }
    assert_eq!(world.used_after(4), [30; 2]);
    assert_eq!(
        world.run_update(1, 0, world.settlement(1, &reservation, 40, true)),
        Err(UpdateError::Expired)
    );
}

#[test]
fn a_stream_may_go_on_with_what_it_holds() {
    let mut world = world("");
    let reservation = world.reserve(0, 1_000).unwrap();
    assert!(world.written(0, &reservation, 999, false).decision.allowed);
    assert!(!world.written(0, &reservation, 1_200, false).decision.allowed);
}

#[test]
fn a_report_counts_once_whether_its_first_command_arrived_or_not() {
    for is_applied in [false, true] {
        let mut world = world("");
        for at in [0, 1, 0] {
            assert!(
                world
                    .time_out(at, world.report(at, 70, Some("a")), is_applied)
                    .unwrap()
                    .decision
                    .degraded
            );
        }
        assert_eq!(
            world.time_out(0, world.report(0, 71, Some("a")), false),
            Err(UpdateError::IdempotencyMismatch)
        );
        assert_eq!(world.used_after(1), [70; 2]);
        assert_eq!(world.nodes[0].0.status(world.now).updates, UpdateStats::default());
    }
}

#[test]
fn queued_reports_use_up_the_share_of_their_node() {
    let mut world = world("");
    for (cost, has_room) in [(499, true), (1, false)] {
        assert_eq!(
            world.time_out(0, world.report(0, cost, None), false).unwrap().decision.allowed,
            has_room
        );
        assert_eq!(world.ask_in(0, 0, &CheckOptions::default(), false).allowed, has_room);
    }
}

#[test]
fn a_full_queue_refuses_reports() {
    let mut world = world("");
    let accepted = (0..=UPDATES_MAX)
        .filter(|_| world.time_out(0, world.report(0, 1, None), false).is_ok())
        .count();
    assert_eq!(accepted, UPDATES_MAX);
}

#[test]
fn a_settlement_that_waits_beyond_its_time_to_live_is_counted() {
    let mut world = world("");
    let reservation = world.reserve(0, 100).unwrap();
    world.written(1, &reservation, 20, false);
    world.time_out(1, world.settlement(1, &reservation, 60, true), false).unwrap();
    world.run(20_000, |_, _| true);
    assert_eq!(world.used_after(1), [60; 2]);
}

#[test]
fn a_stream_goes_on_after_the_store_has_lost_it() {
    let mut world = world("");
    let [small, first] = [50, 100].map(|cost| world.reserve(0, cost).unwrap());
    let newest = world.written(0, &first, 130, false).decision.reservation.unwrap();
    world.run(200, |_, _| true);
    world.nodes[0].1 = RecordTable::new(1_000, StoreEpoch(wall(world.now).0));
    assert_eq!(world.written(1, &newest, 150, false).charged, 150);
    assert_eq!(world.written(0, &first, 160, true).charged, 160);
    assert_eq!(world.written(0, &small, 5, true).charged, 50, "it may have been refunded before");
    assert_eq!(world.used_after(3), [210; 2]);
}

#[test]
fn small_settlements_do_not_shrink_later_holds_and_a_repeated_request_holds_the_same() {
    let mut world = world("");
    let first = world.try_reserve(200, Some("a")).reservation.unwrap();
    for _ in 0..30 {
        let reservation = world.reserve(0, 200).unwrap();
        world.written(0, &reservation, 1, true);
    }
    assert_eq!(world.reserve(0, 200).unwrap().cost(), 200);
    assert_eq!(world.try_reserve(200, Some("a")).reservation, Some(first));
}

#[test]
fn a_refusal_says_when_enough_holds_end() {
    let mut world = world("reserve_max = '50%'");
    for _ in 0..2 {
        world.reserve(0, 200).unwrap();
        world.run(1_000, |_, _| true);
    }
    let why = |decision: Decision| {
        (decision.reason, decision.limits[0].retry_after.map(Micros::as_secs_ceil))
    };
    assert_eq!(why(world.try_reserve(101, None)), (Some(Reason::ReserveMax), Some(3)));
    assert_eq!(why(world.try_reserve(301, None)), (Some(Reason::ReserveMax), Some(4)));
    assert_eq!(why(world.try_reserve(501, None)), (Some(Reason::CostExceedsLimit), None));
    assert!(world.ask(0, "k", 600), "checks may use the rest");
    let mut check = |cost| why(world.ask_in(0, cost, &CheckOptions::default(), true));
    assert_eq!(check(1), (Some(Reason::Limit), Some(3)));
    assert!(check(401).1 > Some(1_000), "only the next window has room");
}

#[test]
fn a_cancellation_does_not_overtake_use_that_waits() {
    for is_applied in [false, true] {
        let mut world = world("");
        let reservation = world.reserve(0, 100).unwrap();
        world.time_out(0, world.settlement(0, &reservation, 900, false), is_applied).unwrap();
        assert_eq!(world.written(0, &reservation, 0, true).charged, 900);
        assert_eq!(world.used_after(1), [900; 2]);
    }
}
