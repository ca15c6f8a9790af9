use proptest::prelude::*;

use super::*;

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// A limit of 100,000 a minute, whose window has just begun.
fn minute(remaining: u64, has_bound: bool) -> Option<Headroom> {
    let used = 100_000 - remaining;
    let window = ms(60_000);
    let limit = LimitState { used, remaining, window, ends_after: Some(window), has_bound };
    Headroom::of(ms(0), [limit].into_iter())
}

fn after_requests(requests: u64, cost: u64, headroom: Option<Headroom>) -> LeaseHolder<()> {
    let mut holder = LeaseHolder::new(DURATION_DEFAULT);
    holder.handle_response(headroom);
    (0..requests).for_each(|_| assert!(holder.spend(ms(0), cost).is_none()));
    holder
}

#[test]
fn a_lease_follows_demand_and_takes_a_small_share() {
    for (reason, requests, cost, headroom, expected) in [
        ("half of the demand", 100, 1, minute(64_000, false), Some((50, false))),
        ("a share of the rest", 99_999, 1, minute(64_000, false), Some((4_000, false))),
        ("a smaller one with a bound", 99_999, 1, minute(64_000, true), Some((1_000, true))),
        ("few requests", 31, 1, minute(64_000, false), None),
        ("few large requests", 31, 100, minute(64_000, false), None),
        ("nearly used up", 100, 1, minute(10_000, false), None),
        ("refused", 100, 1, None, None),
    ] {
        let request = after_requests(requests, cost, headroom).poll_request(ms(0));
        assert_eq!(
            request.map(|lease| (lease.units, lease.charge_on_expiry)),
            expected,
            "{reason}"
        );
    }
}

#[test]
fn prefetches_the_next_lease_once() {
    let mut holder = after_requests(80, 1, minute(64_000, false));
    let first = holder.poll_request(ms(0)).expect("there is demand");
    holder.handle_lease(first, minute(63_960, false), ());
    for left in (0..40).rev() {
        assert_eq!(holder.poll_ended(ms(1)), None);
        assert_eq!(holder.spend(ms(1), 1), Some((&(), left)));
        assert_eq!(holder.poll_request(ms(1)).is_some(), left == 10);
    }
    assert_eq!(holder.poll_ended(ms(1)), Some(((), 40)));
    assert!(!holder.is_idle(ms(1)));
    assert!(holder.poll_request(ms(2_001)).is_some(), "a lost request is repeated");
}

#[test]
fn discards_a_lease_if_its_limit_turned_strict_or_low() {
    for headroom in [minute(63_960, true), minute(9_999, false)] {
        let mut holder = after_requests(80, 1, minute(64_000, false));
        let request = holder.poll_request(ms(0)).expect("there is demand");
        holder.handle_lease(request, headroom, ());
        assert_eq!(holder.spend(ms(0), 1), None);
        assert_eq!(holder.poll_ended(ms(0)), Some(((), 0)));
    }
}

proptest! {
    #[test]
    fn a_lease_is_spent_within_its_window_and_settled_exactly(
        window_ends in 1_u64..4_000,
        requests in prop::collection::vec((0_u64..60, 1_u64..9), 0..200),
    ) {
        let mut holder = after_requests(800, 1, minute(64_000, true));
        let request = holder.poll_request(ms(0)).expect("there is demand");
        let ends_after = Some(ms(window_ends));
        let limit = LimitState { used: 0, remaining: 9_000, window: ms(60_000), ends_after, has_bound: true };
        let ends = holder.handle_lease(request, Headroom::of(ms(0), [limit].into_iter()), ());
        let mut now = ms(0);
        let mut spent = 0;
        for (pause, cost) in requests {
            now += ms(pause);
            if holder.spend(now, cost).is_some() {
                prop_assert!(now < ms(window_ends - 1) && now + SETTLE_WITHIN < request.ttl);
                spent += cost;
            }
        }
        prop_assert!(spent <= request.units);
        prop_assert_eq!(holder.poll_ended(ends), Some(((), spent)));
    }
}
