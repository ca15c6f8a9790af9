//! Buckets, logs and holds while the store's clock is set back and forth.

use alloc::{vec, vec::Vec};

use proptest::prelude::*;

use super::*;
use crate::{
    algorithm::{Bucket, Rule, WindowBounds},
    ids::{Caller, Key, LimitId, StoreEpoch},
    time::{Micros, StoreTime, Window, WindowId},
};

const START: StoreTime = StoreTime(1_700_000_000_000_000);
const SECOND: u64 = 1_000_000;
const HOUR: u64 = 3_600 * SECOND;
/// Units per second.
const QUOTA: u64 = 10;

const KINDS: [&str; 3] = ["bucket", "shaper", "log"];

/// Builds an operation for caller 1 at `now`. Windows follow `real` time, as cluster time does.
fn operation(kind: &str, op_kind: OpKind, now: StoreTime, real: u64) -> Operation {
    let length = Micros(SECOND);
    let starts = now - Micros(real % SECOND);
    let window_id = WindowBounds { starts, length };
    let window = Window::new(length).expect("in range");
    let bucket = Bucket::new(QUOTA, window, QUOTA).expect("it fits");
    let rule = match kind {
        "bucket" => Rule::Bucket(window_id, bucket),
        "shaper" => Rule::Bucket(window_id, bucket.shaping()),
        "sliding" => Rule::SlidingWindow(window_id),
        _ => Rule::SlidingLog(window_id),
    };
    let key = Key { caller: Caller([1, 0]), limit: LimitId(1) };
    let window_id = WindowId(1_000 + real / SECOND);
    Operation {
        max_used: QUOTA,
        expires: StoreTime(u64::MAX),
        ..Operation::new(key, window_id, LimitKind::Meter(rule), op_kind)
    }
}

/// A charge without a hold.
const fn charged(cost: u64) -> OpKind {
    OpKind::Charge { cost, hold: None }
}

fn ask(table: &mut RecordTable, now: StoreTime, operation: Operation) -> OperationReply {
    match table.apply(&StoreCommand::new(vec![operation]), now).expect("room") {
        StoreReply::Done { mut operations, .. } => operations.remove(0),
        other => panic!("{other:?}"),
    }
}

/// Store time as a function of real time.
type ClockFunction = fn(u64) -> u64;

const CLOCKS: [(&str, ClockFunction); 4] = [
    (
        "back by 20 s",
        |real| if real < 5 * SECOND { real + HOUR } else { real + HOUR - 20 * SECOND },
    ),
    ("back by 10 h", |real| if real < 5 * SECOND { real + 10 * HOUR } else { real }),
    ("forward by 20 s, and back", |real| {
        real + if (3 * SECOND..6 * SECOND).contains(&real) { 20 * SECOND } else { 0 }
    }),
    ("back and forth by 30 s, each second", |real| {
        real + if (real / SECOND).is_multiple_of(2) { 30 * SECOND } else { 0 }
    }),
];

#[test]
fn compliant_caller_passes_despite_clock_jumps() {
    // Five single requests per second, and one request for all ten units per second.
    for (cost, pause) in [(1, SECOND / 5), (QUOTA, SECOND)] {
        for (clock, shows) in CLOCKS {
            for kind in KINDS {
                let mut table = RecordTable::new(10, StoreEpoch(1));
                for real in (0..60 * SECOND).step_by(usize::try_from(pause).expect("small")) {
                    let now = START + Micros(shows(real));
                    let charge = operation(kind, charged(cost), now, real);
                    let reply = ask(&mut table, now, charge);
                    assert!(reply.passes, "{kind}, {clock}, {cost} at {real}: {reply:?}");
                }
            }
        }
    }
}

/// A full bucket that takes a minute to drain, and a clock that goes back by less.
#[test]
fn retry_delay_is_accurate_after_clock_is_set_back() {
    let window = Window::new(Micros::from_secs(60)).expect("in range");
    let bucket = Bucket::new(60, window, 60).expect("it fits");
    let charge = |cost, now: StoreTime| {
        let window_id = WindowBounds { starts: now, length: Micros::from_secs(60) };
        let limit_kind = LimitKind::Meter(Rule::Bucket(window_id, bucket));
        Operation { limit_kind, max_used: 60, ..operation("bucket", charged(cost), now, 0) }
    };
    let mut table = RecordTable::new(10, StoreEpoch(1));
    assert!(ask(&mut table, START, charge(60, START)).passes);
    let back = START - Micros::from_secs(20);
    let wait = |reply: &OperationReply| reply.status.expect("a bucket").wait;
    let denied = ask(&mut table, back, charge(60, back));
    assert!(!denied.passes);
    assert_eq!(wait(&denied), Micros::from_secs(40));
    // Each denial advances the meter, although nothing is charged.
    for second in 1..40 {
        let now = back + Micros::from_secs(second);
        let denied = ask(&mut table, now, charge(60, now));
        assert_eq!((denied.passes, wait(&denied)), (false, Micros::from_secs(40 - second)));
    }
    let now = back + Micros::from_secs(40);
    assert!(ask(&mut table, now, charge(60, now)).passes);
}

proptest! {
    /// A jumping clock admits no more than if every jump, forward or backward, were elapsed time.
    #[test]
    fn admissions_are_bounded_by_total_clock_travel(
        steps in prop::collection::vec((-3_000_000..3_000_000_i64, 1..4_u64), 1..100),
        kind in prop::sample::select(&KINDS[..]),
    ) {
        let mut table = RecordTable::new(10, StoreEpoch(1));
        let mut now = START;
        let mut way = 0;
        let mut admitted = 0;
        for (step, cost) in steps {
            now = StoreTime(now.0.saturating_add_signed(step));
            way += step.unsigned_abs();
            while ask(&mut table, now, operation(kind, charged(cost), now, 0)).passes {
                admitted += cost;
            }
            // Per window length, a log admits its quota and a bucket drains the same amount.
            let windows = if kind == "log" { way / SECOND * SECOND } else { way };
            prop_assert!(admitted <= QUOTA + windows * QUOTA / SECOND, "{kind}: {admitted}");
        }
    }
}

proptest! {
    /// A single charge is applied in place. Adding an operation forces staged writes, which must give the same result.
    #[test]
    fn in_place_charge_matches_staged_charge(
        kind in prop::sample::select(&["bucket", "shaper", "log", "sliding", "count"][..]),
        steps in prop::collection::vec(
            (0..700_000_u64, -100_000..100_000_i64, 1..6_u64, 0..12_u64, any::<bool>()), 1..100
        ),
    ) {
        let [mut alone, mut beside] = [(); 2].map(|()| RecordTable::new(10, StoreEpoch(1)));
        let mut real = 0;
        for (step, error, cost, denied, enforce) in steps {
            real += step;
            let now = StoreTime((START + Micros(real)).0.saturating_add_signed(error));
            let mut charge = operation(kind, charged(cost), now, real);
            if kind == "count" {
                charge.limit_kind = LimitKind::Count;
            }
            (charge.enforce, charge.denied, charge.expires) = (enforce, denied, now + Micros(HOUR));
            let key = charge.key;
            let other = Key { caller: Caller([2, 0]), ..key };
            let peek = Operation { key: other, op_kind: OpKind::Peek, ..charge.clone() };
            let reply = ask(&mut alone, now, charge.clone());
            let command = StoreCommand::new(vec![charge, peek]);
            let Ok(StoreReply::Done { admitted, operations, .. }) = beside.apply(&command, now) else {
                panic!("the window fits")
            };
            prop_assert_eq!(admitted, reply.passes || !enforce);
            prop_assert_eq!(&operations[0], &reply);
            prop_assert_eq!(alone.get(&key, now), beside.get(&key, now));
        }
    }
}

#[test]
fn holds_last_at_most_twice_their_ttl() {
    let ttl = Micros::from_secs(30);
    let terms = |id| Some(HoldTerms { id: HoldId(id), ttl, on_expiry: OnExpiry::Refund });
    for limit_kind in [LimitKind::Concurrency, LimitKind::Count] {
        let charge = |id, now| {
            let op_kind = OpKind::Charge { cost: QUOTA, hold: terms(id) };
            Operation { limit_kind: limit_kind.clone(), ..operation("bucket", op_kind, now, 0) }
        };
        let mut table = RecordTable::new(10, StoreEpoch(1));
        assert!(ask(&mut table, START, charge(1, START)).passes);
        let back = START - Micros(10 * HOUR);
        let denied = ask(&mut table, back, charge(2, back));
        assert!(!denied.passes, "{limit_kind:?}");
        if limit_kind == LimitKind::Concurrency {
            assert_eq!(denied.status.map(|weighed| weighed.wait), Some(ttl));
        }
        let last = StoreTime((back + ttl).0 - 1);
        assert!(!ask(&mut table, last, charge(2, last)).passes, "{limit_kind:?}");
        assert!(ask(&mut table, back + ttl, charge(2, back + ttl)).passes, "{limit_kind:?}");
    }
}

#[test]
fn refund_reports_and_frees_its_amount() {
    for kind in KINDS {
        let mut table = RecordTable::new(10, StoreEpoch(1));
        // In the second half of a window.
        let real = 6 * SECOND / 10;
        let later = 7 * SECOND / 10;
        let now = START + Micros(real);
        assert!(ask(&mut table, now, operation(kind, charged(5), now, real)).passes);
        let now = START + Micros(later);
        let refunds: Vec<_> = (0..3)
            .map(|_| ask(&mut table, now, operation(kind, OpKind::refund(3), now, later)))
            .map(|reply| (reply.refund, reply.counts.net()))
            .collect();
        assert_eq!(refunds, [(3, 2), (2, 0), (0, 0)], "{kind}");
        let peek = ask(&mut table, now, operation(kind, OpKind::Peek, now, later));
        assert_eq!(peek.status.map(|weighed| weighed.used), Some(0), "{kind}");
    }
}
