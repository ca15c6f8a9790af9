//! Coalesced commands are decided as if they had arrived one after the other.

use alloc::{vec, vec::Vec};

use proptest::prelude::*;

use super::*;
use crate::{
    algorithm::{Bucket, Rule, WindowBounds},
    ids::{Caller, Key, LimitId, StoreEpoch},
    time::{Micros, StoreTime, WindowId},
};

const NOW: StoreTime = StoreTime(1_700_000_000_000_000);
const LENGTH: Micros = Micros::from_secs(60);

fn window_id() -> WindowBounds {
    WindowBounds { starts: NOW - Micros::from_secs(20), length: LENGTH }
}

fn limit_kind(kind: u8) -> LimitKind {
    match kind {
        0 => LimitKind::Count,
        1 => LimitKind::Meter(Rule::SlidingWindow(window_id())),
        2 => LimitKind::Meter(Rule::SlidingLog(window_id())),
        _ => {
            let bucket = Bucket { capacity: 20, unit: 1_000, drain: 2, tick: 1_000, shapes: false };
            LimitKind::Meter(Rule::Bucket(window_id(), bucket))
        }
    }
}

fn charge(kind: u8, cost: u64, ceiling: u64) -> Operation {
    let key = Key { caller: Caller([1, 0]), limit: LimitId(u64::from(kind)) };
    let op_kind = OpKind::Charge { cost, hold: None };
    Operation {
        max_used: ceiling,
        expires: StoreTime(u64::MAX),
        ..Operation::new(key, WindowId(5), limit_kind(kind), op_kind)
    }
}

/// Sends all commands coalesced. Returns their replies in order, and the number of store calls.
fn ask(
    table: &mut RecordTable,
    commands: &[StoreCommand],
    cautious: bool,
) -> (Vec<StoreReply>, usize) {
    let mut responses: Vec<_> = commands.iter().map(|_| None).collect();
    let mut each = commands.iter().cloned().enumerate();
    let (first, command) = each.next().expect("one");
    let mut coalesced = CoalescedCommands::new(command, first, cautious);
    each.for_each(|(at, command)| coalesced.join(command, at).expect("they are alike"));
    let mut calls = 0;
    loop {
        while let Some(command) = coalesced.next_command().filter(|_| !coalesced.is_empty()) {
            calls += 1;
            for (at, response) in coalesced.handle(&table.apply(&command, NOW).expect("room")) {
                assert!(responses[at].replace(response).is_none(), "{at} is answered once");
            }
        }
        let mut rest = coalesced.rest();
        let Some((command, at)) = rest.next() else { break };
        let mut next = CoalescedCommands::new(command, at, true);
        rest.for_each(|(command, at)| next.join(command, at).expect("they are alike"));
        coalesced = next;
    }
    (responses.into_iter().map(|response| response.expect("answered")).collect(), calls)
}

/// Whether the limit passed, its counts, and its usage and wait if the store reports them.
type LimitState = (bool, Counts, Option<(u64, Micros)>);

/// Whether each was admitted, and the state of its limits without the reset time.
fn reported(replies: &[StoreReply]) -> Vec<(bool, Vec<LimitState>)> {
    let each = |reply: &StoreReply| match reply {
        StoreReply::Done { admitted, operations, .. } => {
            let weighed = |o: &OperationReply| o.status.map(|w| (w.used, w.wait));
            let parts = operations.iter().map(|o| (o.passes, o.counts, weighed(o)));
            (*admitted, parts.collect())
        }
        other => panic!("{other:?}"),
    };
    replies.iter().map(each).collect()
}

fn table(kinds: &[u8], used: u64) -> RecordTable {
    let mut table = RecordTable::new(10, StoreEpoch(1));
    for kind in kinds.iter().filter(|_| used > 0) {
        table.apply(&StoreCommand::new(vec![charge(*kind, used, 100)]), NOW).expect("room");
    }
    table
}

proptest! {
    /// For any costs, coalescing yields the same decisions and records as sequential execution. A denied command may be
    /// ordered ahead of one that arrived before it.
    #[test]
    fn coalescing_matches_sequential_execution(
        kinds in prop::sample::subsequence(vec![0_u8, 1, 2, 3], 1..=3),
        costs in prop::collection::vec(1..4_u64, 1..40),
        same in any::<bool>(),
        level in any::<bool>(),
        ceilings in prop::collection::vec(15..25_u64, 40),
        used in 0..22_u64,
        cautious in any::<bool>(),
    ) {
        let command = |at: usize| {
            let at = if same { 0 } else { at };
            let cost = costs[at];
            let ceiling = ceilings[if level { 0 } else { at }];
            StoreCommand::new(kinds.iter().map(|kind| charge(*kind, cost, ceiling)).collect())
        };
        let commands: Vec<_> = (0..costs.len()).map(command).collect();
        prop_assert!(commands.iter().all(can_coalesce));
        let mut alone = table(&kinds, used.min(20));
        let mut together = alone.clone();
        let (found, calls) = ask(&mut together, &commands, cautious);
        let found = reported(&found);
        let mut apply = |at: usize| reported(&[alone.apply(&command(at), NOW).expect("room")]);
        if same {
            let expected: Vec<_> = (0..costs.len()).flat_map(&mut apply).collect();
            prop_assert_eq!(&found, &expected);
        } else {
            // Replay the admitted commands first. None of the others may fit afterwards.
            let mut order: Vec<_> = found.iter().enumerate().collect();
            order.sort_by_key(|(_, (admitted, limits))| (!admitted, limits[0].1.used));
            for (at, (admitted, _)) in order {
                prop_assert_eq!(apply(at)[0].0, *admitted, "{}", at);
            }
        }
        for (admitted, limits) in &found {
            // INV-4.
            prop_assert_eq!(limits.iter().all(|(passes, ..)| *passes), *admitted);
        }
        if kinds == [0] && level {
            prop_assert!(calls <= 3, "{} calls", calls);
        }
        for kind in kinds {
            let peek = Operation { op_kind: OpKind::Peek, ..charge(kind, 1, 20) };
            let peek = StoreCommand::new(vec![peek]);
            let snapshot = |table: &mut RecordTable| table.apply(&peek, NOW).expect("room");
            prop_assert_eq!(snapshot(&mut alone), snapshot(&mut together));
        }
    }
}

#[test]
fn identical_commands_need_few_calls() {
    let commands = |count| vec![StoreCommand::new(vec![charge(0, 1, 100)]); count];
    let calls = |used, count, cautious| {
        let mut table = table(&[0], used);
        let (responses, calls) = ask(&mut table, &commands(count), cautious);
        let admitted = reported(&responses).iter().filter(|(admitted, _)| *admitted).count();
        assert_eq!(admitted as u64, (100 - used).min(count as u64));
        calls
    };
    // All fit, none fit, and some fit.
    assert_eq!(calls(0, 100, false), 1);
    assert_eq!(calls(100, 100, false), 1);
    assert_eq!(calls(100, 100, true), 1);
    assert_eq!(calls(70, 100, true), 2);
    assert_eq!(calls(70, 100, false), 2);
}

#[test]
fn incompatible_commands_are_not_coalesced() {
    let one = StoreCommand::new(vec![charge(0, 1, 100)]);
    let with = |change: fn(&mut Operation)| {
        let mut command = one.clone();
        change(&mut command.operations[0]);
        command
    };
    for other in [
        with(|o| o.window_id = WindowId(6)),
        with(|o| o.key.limit = LimitId(9)),
        with(|o| o.limit_kind = limit_kind(1)),
        StoreCommand::new(vec![charge(0, 1, 100), charge(1, 1, 100)]),
    ] {
        let mut coalesced = CoalescedCommands::new(one.clone(), 1, false);
        assert_eq!(coalesced.join(other.clone(), 2), Err(Box::new((other, 2))));
    }
    let terms = |o: &mut Operation| {
        let hold = HoldTerms { id: HoldId(1), ttl: LENGTH, on_expiry: OnExpiry::Refund };
        o.op_kind = OpKind::Charge { cost: 1, hold: Some(hold) };
    };
    for alone in [
        with(|o| o.op_kind = OpKind::Peek),
        with(|o| o.enforce = false),
        with(|o| o.limit_kind = LimitKind::Concurrency),
        with(terms),
        StoreCommand::default(),
        StoreCommand::new(vec![charge(0, 1, 100), charge(0, 1, 100)]),
    ] {
        assert!(!can_coalesce(&alone), "{alone:?}");
    }
    let mut coalesced = CoalescedCommands::new(one.clone(), 0, false);
    for tag in 1..CoalescedCommands::<usize>::MAX_COMMANDS {
        assert_eq!(coalesced.join(one.clone(), tag), Ok(()));
    }
    assert!(coalesced.join(one, 0).is_err());
}

#[test]
fn a_wrong_window_is_reported_to_all_coalesced_checks() {
    let mut table = table(&[0], 1);
    let late = Operation { not_after: NOW, ..charge(0, 1, 100) };
    let (responses, calls) = ask(&mut table, &vec![StoreCommand::new(vec![late]); 3], false);
    assert_eq!((responses.len(), calls), (3, 1));
    assert!(responses.iter().all(|reply| matches!(reply, StoreReply::WrongWindow { .. })));
}

/// On an exhausted bucket, each distinct cost has its own retry delay and needs its own call.
#[test]
fn calls_per_group_are_bounded() {
    let mut table = table(&[3], 20);
    let commands: Vec<_> =
        (0..100).map(|n| StoreCommand::new(vec![charge(3, 1 + n % 50, 20)])).collect();
    let mut coalesced = CoalescedCommands::new(commands[0].clone(), 0, true);
    for (at, command) in commands.iter().enumerate().skip(1) {
        coalesced.join(command.clone(), at).expect("they are alike");
    }
    let mut calls = 0;
    let mut completed = 0;
    while let Some(command) = coalesced.next_command() {
        calls += 1;
        completed += coalesced.handle(&table.apply(&command, NOW).expect("room")).len();
    }
    assert_eq!(
        (calls, completed),
        (CoalescedCommands::<usize>::MAX_CALLS, 2 * CoalescedCommands::<usize>::MAX_CALLS)
    );
    assert_eq!(coalesced.rest().count(), 100 - completed);
}

#[test]
fn a_share_is_found_in_a_few_calls() {
    for (kind, share) in [0, 1].into_iter().flat_map(|kind| (1..60).map(move |share| (kind, share)))
    {
        // In the previous window, this region had `share` sixtieths of the demand.
        let mut table = RecordTable::new(10, StoreEpoch(1));
        let before = Operation { window_id: WindowId(4), denied: 3 * share, ..charge(kind, 0, 60) };
        let other = Entry::new(RegionNumber(1), EpochTag(1), WindowId(4), Counts::default());
        let entries = vec![Entry { denied: 3 * (60 - share), ..other }];
        for operation in [before.clone().merging(Merge { entries, ..Merge::default() }), before] {
            table.apply(&StoreCommand::new(vec![operation]), NOW).expect("room");
        }
        let sprayed = Operation { quota: 60, demand_cap_duration: LENGTH, ..charge(kind, 1, 60) };
        let (replies, calls) = ask(&mut table, &vec![StoreCommand::new(vec![sprayed]); 60], false);
        let admitted = reported(&replies).iter().filter(|(admitted, _)| *admitted).count();
        assert_eq!(admitted as u64, share);
        assert!(calls <= 12, "{calls} calls for a share of {share}");
    }
}

#[test]
fn a_reset_is_no_demand() {
    // This region alone had the previous window's demand, so its share is everything.
    let mut table = RecordTable::new(10, StoreEpoch(1));
    let before = Operation { window_id: WindowId(4), denied: 90, ..charge(0, 0, 60) };
    let entries = vec![EntryKind::Reset { generation: 90 }.encode(WindowId(4))];
    for operation in [before.clone().merging(Merge { entries, ..Merge::default() }), before] {
        table.apply(&StoreCommand::new(vec![operation]), NOW).expect("room");
    }
    let sprayed = Operation { quota: 60, demand_cap_duration: LENGTH, ..charge(0, 1, 60) };
    let (replies, _) = ask(&mut table, &vec![StoreCommand::new(vec![sprayed]); 60], false);
    assert!(reported(&replies).iter().all(|(admitted, _)| *admitted));
}
