//! Tests of the store transaction, run against the in-memory record table.

use alloc::{vec, vec::Vec};

use proptest::prelude::*;

use super::*;
use crate::{
    gcounter::tests::entry,
    ids::{Caller, Key, LimitId, RegionNumber, StoreEpoch},
    time::{StoreTime, WindowId},
};

const NOW: StoreTime = StoreTime(10_000_000);

fn key(n: u64) -> Key {
    Key { caller: Caller([n, 0]), limit: LimitId(1) }
}

fn charge(n: u64, window_id: u64, cost: u64, ceiling: u64) -> Operation {
    let max_used = ceiling;
    let expires = StoreTime(20_000_000);
    let op_kind = OpKind::Charge { cost, hold: None };
    Operation {
        max_used,
        expires,
        ..Operation::new(key(n), WindowId(window_id), LimitKind::Count, op_kind)
    }
}

fn ask(table: &mut RecordTable, operations: Vec<Operation>) -> (bool, Vec<OperationReply>) {
    match table.apply(&StoreCommand::new(operations), NOW).expect("room") {
        StoreReply::Done { admitted, operations, .. } => (admitted, operations),
        other => panic!("{other:?}"),
    }
}

fn used(table: &mut RecordTable, n: u64, window_id: u64) -> u64 {
    let peek = Operation { op_kind: OpKind::Peek, ..charge(n, window_id, 1, 0) };
    ask(table, vec![peek]).1[0].total()
}

#[test]
fn charges_up_to_the_ceiling_and_no_further() {
    let mut table = RecordTable::new(10, StoreEpoch(1));
    assert!(ask(&mut table, vec![charge(1, 5, 7, 10)]).0);
    assert!(!ask(&mut table, vec![charge(1, 5, 4, 10)]).0);
    assert!(ask(&mut table, vec![charge(1, 5, 3, 10)]).0);
    assert_eq!(used(&mut table, 1, 5), 10);
}

#[test]
fn new_window_starts_at_zero_and_keeps_the_previous() {
    let mut table = RecordTable::new(10, StoreEpoch(1));
    ask(&mut table, vec![charge(1, 5, 7, 10)]);
    ask(&mut table, vec![charge(1, 6, 2, 10)]);
    assert_eq!((used(&mut table, 1, 5), used(&mut table, 1, 6)), (7, 2));
    // A late charge in the previous window counts there.
    assert!(!ask(&mut table, vec![charge(1, 5, 4, 10)]).0);
    assert!(ask(&mut table, vec![charge(1, 5, 3, 10)]).0);
    assert_eq!((used(&mut table, 1, 5), used(&mut table, 1, 6)), (10, 2));
    // Two windows later, nothing is left of either.
    ask(&mut table, vec![charge(1, 8, 1, 10)]);
    assert_eq!((used(&mut table, 1, 7), used(&mut table, 1, 8)), (0, 1));
}

#[test]
fn rejects_a_window_older_than_the_previous() {
    let mut table = RecordTable::new(10, StoreEpoch(1));
    ask(&mut table, vec![charge(1, 8, 1, 10)]);
    let command = StoreCommand::new(vec![charge(2, 8, 1, 10), charge(1, 6, 1, 10)]);
    // The reply has the newest window of each record.
    let newest = vec![WindowId(0), WindowId(8)];
    let epoch = StoreEpoch(1);
    assert_eq!(table.apply(&command, NOW), Ok(StoreReply::WrongWindow { now: NOW, epoch, newest }));
    assert_eq!(used(&mut table, 2, 8), 0);
}

#[test]
fn rejects_a_window_outside_its_bounds() {
    let mut table = RecordTable::new(10, StoreEpoch(1));
    for (not_before, not_after) in [(NOW.0 + 1, u64::MAX), (0, NOW.0)] {
        let operation = Operation {
            not_before: StoreTime(not_before),
            not_after: StoreTime(not_after),
            ..charge(1, 5, 1, 10)
        };
        let command = StoreCommand::new(vec![operation]);
        let newest = vec![WindowId(0)];
        let epoch = StoreEpoch(1);
        assert_eq!(
            table.apply(&command, NOW),
            Ok(StoreReply::WrongWindow { now: NOW, epoch, newest })
        );
    }
    assert!(table.is_empty());
}

#[test]
fn exceeded_shadow_limit_is_reported_but_not_enforced() {
    let mut table = RecordTable::new(10, StoreEpoch(1));
    let shadow = Operation { enforce: false, ..charge(1, 5, 3, 2) };
    let (admitted, replies) = ask(&mut table, vec![shadow, charge(2, 5, 3, 10)]);
    assert!(admitted);
    assert_eq!(replies.iter().map(|r| r.passes).collect::<Vec<_>>(), [false, true]);
    assert_eq!((used(&mut table, 1, 5), used(&mut table, 2, 5)), (0, 3));
}

#[test]
fn two_operations_on_one_key_see_each_other() {
    let mut table = RecordTable::new(10, StoreEpoch(1));
    assert!(!ask(&mut table, vec![charge(1, 5, 6, 10), charge(1, 5, 6, 10)]).0);
    assert_eq!(used(&mut table, 1, 5), 0);
    assert!(ask(&mut table, vec![charge(1, 5, 5, 10), charge(1, 5, 5, 10)]).0);
    assert_eq!(used(&mut table, 1, 5), 10);
}

#[test]
fn full_table_rejects_new_keys() {
    let mut table = RecordTable::new(1, StoreEpoch(1));
    ask(&mut table, vec![charge(1, 5, 1, 10)]);
    let both = StoreCommand::new(vec![charge(1, 5, 1, 10), charge(2, 5, 1, 10)]);
    assert_eq!(table.apply(&both, NOW), Err(TableFull));
    assert_eq!(used(&mut table, 1, 5), 1, "not half charged");
    assert_eq!(table.sweep(StoreTime(20_000_000), 100), 1);
    assert!(table.apply(&both, NOW).is_err());
    ask(&mut table, vec![charge(2, 5, 1, 10)]);
}

#[test]
fn full_table_drops_expired_records() {
    let mut table = RecordTable::new(1, StoreEpoch(1));
    let mortal = Operation { expires: StoreTime(NOW.0 + 1), ..charge(1, 5, 1, 10) };
    ask(&mut table, vec![mortal]);
    let other = StoreCommand::new(vec![charge(2, 5, 1, 10)]);
    assert_eq!(table.apply(&other, NOW), Err(TableFull));
    assert!(table.apply(&other, StoreTime(NOW.0 + 1)).is_ok(), "without a sweep from outside");
    assert_eq!(table.len(), 1);
}

/// A table of 6,400 records that expire at 20 s.
fn table_with_capacity(max_records: usize) -> RecordTable {
    let mut table = RecordTable::new(max_records, StoreEpoch(1));
    for n in 0..6_400 {
        ask(&mut table, vec![charge(crate::sharding::mix(n), 5, 1, 10)]);
    }
    table.sweep_lazily(NOW, 0);
    table
}

#[test]
fn lazy_sweep_keeps_up_with_short_lived_records() {
    let mut table = table_with_capacity(100_000);
    for tick in 1..=500 {
        let now = StoreTime(NOW.0 + tick);
        for n in 0..80 {
            let caller = crate::sharding::mix(10_000 * tick + n);
            let brief = Operation { expires: StoreTime(now.0 + 1), ..charge(caller, 5, 1, 10) };
            table.apply(&StoreCommand::new(vec![brief]), now).expect("room");
        }
        table.sweep_lazily(now, 2_048);
        assert!(table.len() < 6_400 * 5 / 4, "{} records in tick {tick}", table.len());
    }
}

#[test]
fn lazy_sweep_spends_its_budget_on_expired_records() {
    let mut table = table_with_capacity(100_000);
    assert_eq!(table.sweep_lazily(NOW, 2_048), 0);
    assert_eq!(table.sweep_lazily(StoreTime(20_000_000), 2_048), 2_048);
}

#[test]
fn lazy_sweep_speeds_up_when_half_full() {
    for (max_records, calls) in [(100_000, 100), (10_000, 1)] {
        let mut table = table_with_capacity(max_records);
        ask(&mut table, vec![Operation { expires: StoreTime(NOW.0 + 1), ..charge(1, 5, 1, 10) }]);
        let found = (1..=200).find(|_| table.sweep_lazily(StoreTime(NOW.0 + 1), 8_192) == 1);
        assert!(
            found.is_some_and(|call| usize::abs_diff(call, calls) <= 1),
            "{found:?} of {calls}"
        );
    }
}

#[test]
fn refunds_in_ended_windows_are_skipped() {
    let refund = |window_id| Operation { op_kind: OpKind::refund(1), ..charge(1, window_id, 1, 0) };
    let mut table = RecordTable::new(10, StoreEpoch(1));
    ask(&mut table, vec![charge(1, 8, 1, 10)]);

    let late = Operation { not_after: NOW, ..refund(8) };
    let (admitted, replies) = ask(&mut table, vec![refund(6), late, charge(1, 8, 2, 10)]);
    assert!(admitted);
    assert_eq!(replies.iter().map(|r| r.passes).collect::<Vec<_>>(), [false, false, true]);
    assert_eq!(used(&mut table, 1, 8), 3);
}

#[test]
fn every_reply_has_the_epoch() {
    let mut table = RecordTable::new(10, StoreEpoch(7));
    for not_after in [u64::MAX, NOW.0] {
        let operation = Operation { not_after: StoreTime(not_after), ..charge(1, 5, 1, 10) };
        let reply = table.apply(&StoreCommand::new(vec![operation]), NOW).expect("room");
        assert_eq!(reply.epoch(), StoreEpoch(7));
    }
}

#[test]
fn new_epoch_keeps_records() {
    let mut table = RecordTable::new(10, StoreEpoch(1));
    ask(&mut table, vec![charge(1, 5, 7, 10)]);
    table.begin_epoch(StoreEpoch(2), NOW);
    let reply = table.apply(&StoreCommand::default(), NOW).expect("room");
    assert_eq!((reply.epoch(), used(&mut table, 1, 5)), (StoreEpoch(2), 7));
}

#[test]
fn scan_returns_every_record() {
    let mut table = RecordTable::new(1_000, StoreEpoch(1));
    for n in 0..300 {
        ask(&mut table, vec![charge(n, 5, 1, 10)]);
    }
    let mut seen = Vec::new();
    let mut from = Some(0);
    while let Some(slot) = from {
        from = table.copy_from(slot, 64, &mut seen);
        assert!(seen.len() <= 64 * (slot as usize / 64 + 1));
    }
    let mut callers: Vec<_> = seen.iter().map(|(key, _)| key.caller.0[0]).collect();
    callers.sort_unstable();
    assert_eq!(callers, (0..300).collect::<Vec<_>>());
}

#[test]
fn a_peek_leaves_no_trace() {
    let mut table = RecordTable::new(10, StoreEpoch(1));
    assert_eq!(used(&mut table, 1, 5), 0);
    assert!(table.is_empty());
}

proptest! {
    /// INV-4: a command is admitted whole or charges nothing; and no window exceeds its ceiling.
    #[test]
    fn all_or_nothing_and_never_above_the_ceiling(
        commands in prop::collection::vec(
            prop::collection::vec((0_u64..4, 1_u64..6, 0_u64..2, any::<bool>()), 1..5), 1..60)
    ) {
        const CEILING: u64 = 12;
        let mut table = RecordTable::new(100, StoreEpoch(1));
        for parts in commands {
            let operations: Vec<_> = parts
                .iter()
                .map(|(n, cost, window_id, enforce)| Operation {
                    enforce: *enforce, ..charge(*n, 5 + window_id, *cost, CEILING)
                })
                .collect();
            let before: Vec<_> =
                (0..4).flat_map(|n| [used(&mut table, n, 5), used(&mut table, n, 6)]).collect();
            let command = StoreCommand::new(operations.clone());
            let reply = table.apply(&command, NOW).expect("room");
            let after: Vec<_> =
                (0..4).flat_map(|n| [used(&mut table, n, 5), used(&mut table, n, 6)]).collect();
            prop_assert!(after.iter().all(|used| *used <= CEILING));
            let StoreReply::Done { admitted, operations: replies, .. } = reply else {
                panic!("labels are in bounds")
            };
            let charged: u64 = if admitted {
                parts.iter().zip(&replies).filter(|(_, r)| r.passes).map(|(p, _)| p.1).sum()
            } else {
                0
            };
            prop_assert_eq!(after.iter().sum::<u64>(), before.iter().sum::<u64>() + charged);
        }
    }
}

/// Merges `entries` into caller 1's record with a single command.
fn merge(table: &mut RecordTable, entries: &[Entry]) {
    let operation = |entry: &Entry| {
        charge(1, entry.window_id.0, 0, 0)
            .merging(Merge { entries: vec![*entry], ..Merge::default() })
    };
    assert!(ask(table, entries.iter().map(operation).collect()).0);
}

proptest! {
    /// The entries include the store's current one, as after an eviction.
    #[test]
    fn merges_converge_despite_reordering_and_duplicates(
        (entries, shuffled) in prop::collection::vec(entry(), 1..20)
            .prop_flat_map(|entries| (Just(entries.clone()), Just(entries.repeat(2)).prop_shuffle())),
    ) {
        let [mut at_once, mut one_by_one] = [(); 2].map(|()| RecordTable::new(10, StoreEpoch(1)));
        merge(&mut at_once, &entries);
        shuffled.chunks(1).for_each(|one| merge(&mut one_by_one, one));
        let all: Entries = entries.into_iter().collect();
        for window_id in [5, 6] {
            let expected = all.net(WindowId(window_id));
            prop_assert_eq!((used(&mut at_once, 1, window_id), used(&mut one_by_one, 1, window_id)), (expected, expected));
            let held = |entries: &Entries| {
                let received = entries.given_to(RegionNumber::LOCAL, WindowId(window_id));
                (200 + received).saturating_sub(entries.given_by(RegionNumber::LOCAL, WindowId(window_id)))
            };
            for table in [&at_once, &one_by_one] {
                prop_assert_eq!(held(&table.get(&key(1), NOW).expect("a record").entries), held(&all));
            }
        }
    }
}

#[test]
fn merged_entries_count_without_advancing_the_window() {
    let mut table = RecordTable::new(10, StoreEpoch(1));
    let other = |window_id, used| {
        Entry::new(RegionNumber(1), EpochTag(1), WindowId(window_id), Counts { used, refunded: 1 })
    };
    merge(&mut table, &[other(5, 7), other(7, 10)]);
    let charges = [5, 4, 1].map(|cost| ask(&mut table, vec![charge(1, 5, cost, 10)]).0);
    assert_eq!((charges, used(&mut table, 1, 7)), ([false, true, false], 9));
}

#[test]
fn a_full_window_still_accepts_local_entries_and_credits() {
    let window_id = WindowId(5);
    let usage =
        |region, tag| Entry::new(region, EpochTag(tag), window_id, Counts { used: 1, refunded: 0 });
    let mut entries: Entries =
        (1..MAX_ENTRIES as u32 + 10).map(|tag| usage(RegionNumber(1), tag)).collect();
    assert!(entries.is_full(window_id) && !entries.is_full(window_id.next()));

    entries.merge(usage(RegionNumber::LOCAL, 1));
    entries.merge(EntryKind::Credit { number: 1, units: 500 }.encode(window_id));
    assert_eq!(entries.net(window_id), MAX_ENTRIES as u64 + 1);
    assert_eq!(entries.credit(window_id), 500);
    assert_eq!(entries.all().iter().copied().collect::<Entries>(), entries);
}

#[test]
fn batched_merges_match_individual_merges() {
    let merge = |window_id, used, denied| {
        let epoch = EpochTag::of(StoreEpoch(1));
        let counts = Counts { used, refunded: 0 };
        let local = Entry::new(RegionNumber::LOCAL, epoch, WindowId(window_id), counts);
        let entries = vec![Entry { denied, ..local }];
        charge(1, window_id, 0, 0).merging(Merge { entries, ..Merge::default() })
    };
    let mut table = RecordTable::new(10, StoreEpoch(1));
    // The second merge advances the new record, leaving it without counts.
    ask(&mut table, vec![merge(5, 4, 0), merge(7, 0, 3)]);
    let late = table.apply(&StoreCommand::new(vec![charge(1, 5, 1, 10)]), NOW);
    assert!(matches!(late, Ok(StoreReply::WrongWindow { .. })), "{late:?}");
}
