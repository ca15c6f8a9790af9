//! Measuring, holding and collecting the cells of ended windows.

use super::*;
use crate::forecast::DemandNote;
use crate::{
    amount::Counts,
    counts::{OwnUsage, Tally},
    ids::{Caller, SessionIndex},
    time::WindowId,
};

const SECOND: Micros = Micros::from_secs(1);
const CUT: Option<Micros> = Some(Micros::from_secs(60));
const GRACE: Micros = Micros::from_secs(2);
const BUDGET: usize = 100;

fn at(seconds: u64) -> ClusterTime {
    ClusterTime(seconds * 1_000_000)
}

fn shape() -> LimitShape {
    let window = crate::time::Window::new(SECOND).expect("a second");
    LimitShape { limit: LimitId(1), window, scope: Scope::Global }
}

fn tally(used: u64) -> Tally {
    Tally { counts: Counts { used, refunded: 0 }, offered: used }
}

fn ask(shard: &mut Shard, caller: u64, used: u64, quantity: u64) {
    let asked = OwnUsage {
        caller: Caller([caller; 2]),
        shape: shape(),
        label: WindowId(5),
        quantity,
        add: tally(used),
        replicate: true,
    };
    shard.add_own(&asked, Tick::default());
}

/// A node that applies a quantity of 10 and has admitted these amounts in window 5, by caller.
fn shard(cells_max: usize, callers: &[(u64, u64)]) -> Shard {
    let mut shard = Shard::new(cells_max);
    for (caller, used) in callers {
        ask(&mut shard, *caller, *used, 10);
    }
    shard
}

/// Another region's usage of a caller in window 5.
fn entry(caller: u64, used: u64) -> TallyEntry {
    TallyEntry {
        caller: Caller([caller; 2]),
        shape: shape(),
        label: WindowId(5),
        session: SessionIndex(1),
        tally: tally(used),
        note: DemandNote::default(),
    }
}

fn merge(shard: &mut Shard, caller: u64, used: u64) -> Option<bool> {
    let entry = entry(caller, used);
    shard
        .merge_closed(&entry, RegionIndex(1), false, Tick::default())
        .expect("room")
        .map(|grown| grown.changed)
}

fn over(shard: &Shard) -> (u64, u64, u64) {
    let over = shard.over_admitted().get(&LimitId(1)).copied().unwrap_or_default();
    (over.admitted, over.labels, over.unmeasured)
}

#[test]
fn what_was_admitted_above_the_quantity_is_measured_once_the_label_is_over() {
    let mut shard = shard(100, &[(1, 8), (2, 9), (3, 10)]);
    merge(&mut shard, 1, 5);
    shard.sweep(at(6), GRACE, None, BUDGET);
    assert_eq!(over(&shard), (0, 0, 0), "late counts may be on their way");
    shard.sweep(at(8), GRACE, None, BUDGET);
    assert_eq!(over(&shard), (3, 1, 0));
    // Late counts still count, once.
    assert_eq!(merge(&mut shard, 1, 7), Some(true));
    assert_eq!(merge(&mut shard, 2, 2), Some(true));
    assert_eq!(merge(&mut shard, 2, 2), Some(false));
    assert_eq!(over(&shard), (3 + 2 + 1, 2, 0));
    shard.sweep(at(9), GRACE, None, BUDGET);
    assert_eq!((shard.len(), over(&shard)), (0, (6, 2, 0)));
    assert_eq!(merge(&mut shard, 1, 9), None);
    assert_eq!(over(&shard), (6, 2, 1), "too late to be weighed, but not unnoticed");
}

#[test]
fn a_raised_quantity_counts_for_the_whole_label() {
    let mut shard = shard(100, &[(1, 10)]);
    ask(&mut shard, 1, 5, 15);
    ask(&mut shard, 1, 0, 5);
    shard.sweep(at(8), GRACE, None, BUDGET);
    assert_eq!(over(&shard), (0, 0, 0));
}

#[test]
fn while_a_region_is_out_of_touch_cells_are_held_within_a_bound() {
    let callers: Vec<_> = (0..20).map(|caller| (caller, 8)).collect();
    let mut held = shard(160, &callers);
    held.sweep(at(60), GRACE, CUT, BUDGET);
    assert_eq!(held.len(), 20);
    assert_eq!(merge(&mut held, 3, 4), Some(true));
    assert_eq!(over(&held), (2, 1, 0), "found after the cut");
    held.sweep(at(61), GRACE, None, BUDGET);
    assert_eq!((held.len(), over(&held)), (0, (2, 1, 0)));

    let mut full = shard(80, &callers);
    full.sweep(at(60), GRACE, CUT, BUDGET);
    full.sweep(at(60), GRACE, CUT, BUDGET);
    assert!(full.len() <= 10, "an eighth of 80");
    assert_eq!(over(&full), (0, 0, 20 - full.len() as u64));
}

#[test]
fn cells_from_before_the_gap_are_not_held() {
    let mut shard = shard(160, &[(1, 11)]);
    shard.sweep(at(60), GRACE, CUT, BUDGET);
    assert_eq!(shard.len(), 1);
    // The first peer is back, and another one is out of touch now.
    shard.sweep(at(61), GRACE, Some(Micros::from_secs(10)), BUDGET);
    assert_eq!((shard.len(), over(&shard)), (0, (1, 1, 0)));
}

#[test]
fn who_never_decided_about_a_caller_does_not_measure_it() {
    let mut shard = Shard::new(100);
    shard.merge(&entry(1, 50), RegionIndex(1), false, Tick::default()).expect("room");
    shard.sweep(at(8), GRACE, None, BUDGET);
    assert_eq!(over(&shard), (0, 0, 0));
}

#[test]
fn quantities_are_forgotten_with_their_labels() {
    let mut shard = Shard::new(100_000);
    for round in 1..=3 {
        // Another quantity for each caller, nearly as many as the table holds; all are exceeded by one.
        for caller in 0..4_000 {
            let quantity = round * 10_000 + 2 * caller;
            ask(&mut shard, caller, quantity + 1, quantity);
        }
        // Raised a thousand times within the window: the earlier quantities are released.
        for more in 0..1_000 {
            ask(&mut shard, 0, 0, round * 10_000 + 2 * more + 1);
        }
        shard.sweep(at(9), GRACE, None, 10_000);
        assert_eq!((shard.len(), over(&shard).1), (0, round * 3_999), "in round {round}");
    }
}

#[test]
fn what_there_is_no_room_to_weigh_is_counted_as_unmeasured() {
    let mut shard = Shard::new(100_000);
    for caller in 0..5_000 {
        ask(&mut shard, caller, 2 * caller + 2, 2 * caller + 1);
        ask(&mut shard, caller, 0, 2 * caller + 1);
    }
    shard.sweep(at(8), GRACE, None, 10_000);
    assert_eq!(over(&shard), (4_096, 4_096, 904));
    // The table has no room for the raised quantity. So the cell becomes unmeasured, and its old excess is dropped.
    ask(&mut shard, 0, 0, 100_000);
    assert_eq!(over(&shard), (4_095, 4_095, 905));
}

#[test]
fn what_is_collected_before_a_round_came_to_measure_it_is_measured_then() {
    for gap in [None, CUT] {
        let mut shard = shard(1_000, &[(1, 11), (2, 11), (3, 11)]);
        shard.sweep(at(60), GRACE, gap, 1);
        shard.sweep(at(60), GRACE, gap, 1);
        shard.sweep(at(60), GRACE, None, BUDGET);
        assert_eq!((shard.len(), over(&shard)), (0, (3, 3, 0)), "gap: {gap:?}");
    }
}

#[test]
fn measuring_goes_on_where_the_budget_ended() {
    let mut shard = shard(100, &[(1, 11), (2, 11), (3, 11)]);
    for round in 1..=3 {
        shard.sweep(at(8), GRACE, None, 1);
        assert_eq!(over(&shard), (round, round, 0));
    }
    shard.sweep(at(8), GRACE, None, 1);
    assert_eq!(over(&shard), (3, 3, 0));
}
