//! Tests usage reports in the store: token bucket debt, and the bound on log size.

use alloc::vec;

use proptest::prelude::*;

use super::*;
use crate::{
    algorithm::{Bucket, MAX_LOG_QUOTA, MeterState, Rule, WindowBounds},
    ids::{Caller, Key, LimitId},
    time::{Micros, Window},
};

const KEY: Key = Key { caller: Caller([1, 0]), limit: LimitId(1) };
const MINUTE: WindowBounds = WindowBounds { starts: StoreTime(0), length: Micros::from_secs(60) };

fn apply(
    table: &mut RecordTable,
    rule: Rule,
    op_kind: OpKind,
    now: StoreTime,
) -> (bool, LimitStatus) {
    let operation = Operation::new(KEY, WindowId(0), LimitKind::Meter(rule), op_kind);
    let command = StoreCommand::new(vec![Operation {
        max_used: MAX_COUNT,
        expires: MINUTE.ends(),
        ..operation
    }]);
    let Ok(StoreReply::Done { admitted, operations, .. }) = table.apply(&command, now) else {
        panic!("not done")
    };
    (admitted, operations[0].status.expect("a meter"))
}

proptest! {
    #[test]
    fn a_debt_drains_at_the_rate_of_its_bucket(quota in 1_u64..100_000, burst in 1_u64..1_000, debt in 1_u64..1_000_000) {
        let bucket = Bucket::new(quota, Window::new(MINUTE.length).unwrap(), burst).unwrap();
        let mut table = RecordTable::new(1, StoreEpoch(1));
        let rule = Rule::Bucket(MINUTE, bucket);
        let (_, status) = apply(&mut table, rule, OpKind::Report { cost: burst + debt }, StoreTime(0));
        let wait = ((debt + 1) * MINUTE.length.0).div_ceil(quota);
        prop_assert_eq!((status.used, status.wait), (burst + debt, Micros(wait)));
        for (at, passes) in [(wait / 2, false), (wait - 1, false), (wait, true)] {
            let look = OpKind::Charge { cost: 0, hold: None };
            prop_assert_eq!(apply(&mut table, rule, look, StoreTime(at)).0, passes);
        }
    }
}

#[test]
fn reports_do_not_grow_a_log_without_bound() {
    let mut table = RecordTable::new(1, StoreEpoch(1));
    for count in 1..=1_500 {
        let (_, status) = apply(
            &mut table,
            Rule::SlidingLog(MINUTE),
            OpKind::Report { cost: 1 },
            StoreTime(count),
        );
        assert_eq!(status.used, count);
    }
    let meter = table.get(&KEY, StoreTime(0)).and_then(|record| record.meter).expect("a meter");
    assert!(
        matches!(meter.held, MeterState::Log(log) if log.entries().len() as u64 == MAX_LOG_QUOTA)
    );
}
