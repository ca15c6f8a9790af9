//! Denial reasons, waiting checks, and callers who spray requests across regions.

use super::*;
use crate::check::{LimitVerdict, MAX_WAIT, UnitsElsewhere, WaitQueue};

/// Two regions that share 60 units.
fn sharing_sixty(lines: &str) -> World {
    let lines = format!("window = '1h'\nwait = '500ms'\n{lines}");
    let mut world = World::tuned(&global(60, "strict", &lines), &[EU, US], |settings| {
        settings.regions = sharing(2);
    });
    world.run(6_000);
    world
}

#[test]
fn check_waits_only_for_reachable_units() {
    let mut world = sharing_sixty("");
    let denial = world.check(0, 40);
    assert!(denial.may_wait() && denial.limits[0].remaining == 60, "{denial:?}");
    world.run(200);
    assert!(world.ask(0, "k", 40));
    world.run(200);

    let [eu, us] = [0, 1].map(|at| world.check(at, 21));
    assert_eq!([eu.reason, us.reason], [Some(Reason::Limit); 2]);
    let [eu, us] = [eu, us].map(|used_up| used_up.limits[0].retry_after.expect("a time").0);
    assert!(eu.abs_diff(us) <= 1_000_000, "{eu} and {us}");

    world.run_partitioned(5_000, |_, _| false);
    let stranded = world.check(0, 15);
    let LimitVerdict { elsewhere, retry_after, .. } = stranded.limits[0];
    assert_eq!(
        (stranded.reason, elsewhere),
        (Some(Reason::QuotaElsewhere), Some(UnitsElsewhere::Withheld))
    );
    assert!(!stranded.may_wait() && retry_after <= Some(Micros::from_secs(10)), "{stranded:?}");

    world.down = Some(EU);
    let outage = world.check(0, 1);
    assert_eq!((outage.reason, outage.limits[0].remaining), (Some(Reason::StoreUnavailable), 0));
}

#[test]
fn exhausted_limit_is_binding_and_prevents_waiting() {
    let second = "[[policy.limit]]\nname = 'second'\nquota = 50\nwindow = '1h'\nscope = 'region'";
    let mut world = sharing_sixty(second);
    assert!(world.ask(0, "k", 25));
    let denial = world.check(0, 30);
    assert_eq!(
        (denial.reason, denial.binding, denial.may_wait()),
        (Some(Reason::Limit), Some(1), false)
    );
    assert_eq!(denial.limits[0].remaining, 0, "only `quota_elsewhere` denies with enough left");
}

#[test]
fn all_limits_of_a_burst_request_their_units_together() {
    let mut world = sharing_sixty(
        "[[policy.limit]]\nname = 'month'\nquota = 80\nwindow = '30d'\nscope = 'global'\n\
         consistency = 'strict'",
    );
    // The region holds 30 of the hour, and 40 of the month.
    assert_eq!((0..60).filter(|_| world.ask(0, "k", 1)).count(), 30);
    world.run(200);
    assert_eq!((0..30).filter(|_| world.ask(0, "k", 1)).count(), 30);
}

#[test]
fn waiting_is_bounded_by_time_units_and_slots() {
    let mut world = sharing_sixty("");
    let now = world.now;
    let mut queue = WaitQueue::default();
    let mut denial = world.check(0, 31);
    assert!(queue.enter(&denial, now, Micros::from_millis(1)).is_none(), "too short to be of use");
    let (waiter, pause) = queue.enter(&denial, now, MAX_WAIT).expect("a place");
    assert_eq!(Some(pause), denial.limits[0].retry_after);
    assert!(queue.enter(&denial, now, MAX_WAIT).is_none(), "only one of them can pass");
    assert_eq!(waiter.pause(&denial, now + Micros::from_millis(499)), Some(Micros::from_millis(1)));
    assert_eq!(waiter.pause(&denial, now + Micros::from_millis(500)), None);
    queue.leave(waiter);

    denial.limits[0].remaining = u64::MAX;
    let mut flood = |caller| {
        denial.limits[0].caller.0[0] = caller;
        core::iter::from_fn(|| queue.enter(&denial, now, MAX_WAIT)).count()
    };
    let indices: Vec<_> = (0..100).map(&mut flood).collect();
    assert_eq!((indices[0], indices.iter().sum::<usize>()), (1_639, 8_192));
    assert!(indices[20] > 0, "twenty floods leave places for others");
}

/// How many of 60 simultaneous requests each region admits, given its request count in the previous window.
fn sprayed_after(before: [u64; 3]) -> [usize; 3] {
    let mut world = World::of(&global(60, "eventual", "window = '1m'"), &[EU, US, AP]);
    world.run(5_000);
    let send = |world: &mut World, at, count| (0..count).filter(|_| world.ask(at, "k", 1)).count();
    (0..3).for_each(|at| _ = send(&mut world, at, before[at]));
    world.run(60_000);
    [0, 1, 2].map(|at| send(&mut world, at, 60))
}

#[test]
fn shares_apply_only_after_demand_exceeds_quota() {
    assert_eq!(sprayed_after([60, 60, 60]), [20, 20, 20]);
    assert_eq!(sprayed_after([90, 30, 0]), [45, 15, 0]);
    assert_eq!(sprayed_after([61, 0, 0]), [60, 0, 0]);
    assert_eq!(sprayed_after([20, 20, 20]), [60, 60, 60]);
}

#[test]
fn a_trickle_before_a_spray_does_not_end_the_shares() {
    let mut world = World::of(&global(60, "eventual", "window = '1m'"), &[EU, US, AP]);
    let spray = |world: &mut World| (0..180).filter(|at| world.ask(at % 3, "k", 1)).count();
    world.run(5_000);
    spray(&mut world);
    world.run(60_000);
    for at in 0..18 {
        assert!(world.ask(at % 3, "k", 1));
        world.run(50);
    }
    let admitted = 18 + spray(&mut world);
    assert!(admitted <= 66, "{admitted}");
}

#[test]
fn shares_end_soon_after_first_denial() {
    let mut world = World::of(&global(60, "eventual", "window = '1m'"), &[EU, US]);
    world.run(5_000);
    assert!(world.ask(0, "k", 60) && !world.ask(0, "k", 1));
    world.run(60_000);
    let denial = world.check(1, 60);
    assert_eq!(denial.reason, Some(Reason::QuotaElsewhere));
    assert_eq!(denial.limits[0].retry_after, Some(Micros::from_millis(500)));
    world.run(500);
    assert!(world.ask(1, "k", 60));
}
