//! A delivery bills at most what the caller's rate limits admit in one billed window.

use super::*;

const DAY: u64 = 86_400;

/// How many checks of `cost` a delivery bills, under a daily limit with overage and these further `limits`.
fn deliverable(limits: &str, cost: u64) -> u64 {
    let policies = PolicySet::parse(&format!(
        "[[policy]]\nname = 'plan'\nkey = ['user']\nlabels = ['user']\ntier.pro.overage = ['daily']\n\
         limit = [{{ name = 'daily', quota = 9, window = '1d' }}, {limits}]"
    ))
    .unwrap();
    let subjects = [CheckSubject { attributes: &[("user", "ann"), ("tier", "pro")], cost }];
    let find = |charging| {
        let options = CheckOptions { charging, ..CheckOptions::default() };
        CheckLimits::find(&policies, &SECRET, &subjects, &options).unwrap()
    };

    let max = find(Charging::All).max_deliverable();
    assert_eq!(
        find(Charging::Delivered { times: u64::MAX, status: 200 }).planned[0].cost,
        max * cost
    );
    max
}

#[test]
fn the_tightest_rate_limit_bounds_the_longest_billed_window() {
    let rate = "{ name = 'rate', quota = 100, window = '1s', algorithm = 'fixed-window' }";
    assert_eq!(deliverable(rate, 1), 100 * DAY);
    assert_eq!(deliverable(rate, 50), 2 * DAY);
    assert_eq!(deliverable(rate, 101), 0, "no such check is ever admitted");

    let hourly = "{ name = 'hourly', quota = 10, window = '1h', algorithm = 'fixed-window' }";
    assert_eq!(deliverable(&format!("{rate}, {hourly}"), 1), 240);
    let longer = "{ name = 'longer', quota = 9, window = '30d' }";
    assert_eq!(deliverable(&format!("{rate}, {longer}"), 1), 100 * 30 * DAY);

    let bucket =
        "{ name = 'rate', quota = 1, window = '1s', algorithm = 'token-bucket', burst = 7 }";
    assert_eq!(deliverable(bucket, 1), DAY + 7);
}

#[test]
fn without_a_rate_limit_a_delivery_bills_what_one_charge_can_count() {
    let slots = "{ name = 'slots', quota = 1, window = '1m', algorithm = 'concurrency' }";
    assert_eq!(deliverable(slots, 1), MAX_DELIVERED_CHECKS);
    assert_eq!(deliverable("", 1_000_000), 1_000_000);
}
