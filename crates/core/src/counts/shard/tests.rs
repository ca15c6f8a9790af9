//! Bounds on the slots of a cell and of a shard.

use super::*;
use crate::{amount::Counts, time::Micros};

fn entry(caller: u64, session: u16) -> TallyEntry {
    let window = Window::new(Micros::from_secs(1)).expect("a second");
    let shape = LimitShape { limit: LimitId(1), window, scope: Scope::Global };
    let tally = Tally { counts: Counts { used: 1, refunded: 0 }, offered: 1 };
    let session = SessionIndex(session);
    TallyEntry {
        caller: Caller([caller; 2]),
        shape,
        label: WindowId(5),
        session,
        tally,
        note: DemandNote::default(),
    }
}

fn add_own(shard: &mut Shard, caller: u64) {
    let TallyEntry { caller, shape, label, tally: add, .. } = entry(caller, 0);
    let asked = OwnUsage { caller, shape, label, quantity: 9, add, replicate: true };
    shard.add_own(&asked, Tick::default());
}

/// How many slots of a peer fit, if it sends `sessions` slots for each caller.
fn taken(shard: &mut Shard, callers: u64, sessions: u16) -> usize {
    let told = (0..callers).flat_map(|c| (1..=sessions).map(move |s| entry(c, s)));
    let is_taken = |e: &TallyEntry| {
        shard.merge(e, RegionIndex(1), false, Tick::default()).is_ok_and(|grown| grown.changed)
    };
    told.filter(is_taken).count()
}

#[test]
fn the_slots_of_a_cell_are_bounded_and_one_is_its_own() {
    let mut shard = Shard::new(10_000);
    assert_eq!(taken(&mut shard, 1, 5_000), SLOTS_PER_CELL_MAX - 1);
    add_own(&mut shard, 0);
    assert_eq!(shard.slots, SLOTS_PER_CELL_MAX);
    // Existing slots still grow, and another caller's cell has room.
    let more = TallyEntry { tally: entry(0, 1).tally.plus(entry(0, 1).tally), ..entry(0, 1) };
    assert!(shard.merge(&more, RegionIndex(1), false, Tick::default()).is_ok_and(|g| g.changed));
    assert_eq!(taken(&mut shard, 2, 10), 10);
}

#[test]
fn all_slots_are_bounded_and_each_cell_has_room_for_its_own() {
    let mut shard = Shard::new(64);
    assert_eq!(taken(&mut shard, 60, 100), 64 * (SLOTS_PER_CELL - 1));
    assert_eq!(shard.len(), 5, "what has no room for a slot gets no cell");
    (0..64).for_each(|caller| add_own(&mut shard, caller));
    assert_eq!(shard.slots, 64 * SLOTS_PER_CELL);
    // They are removed with their window.
    while shard.sweep(ClusterTime(9_000_000), Micros::ZERO, None, 100) > 0 {}
    assert_eq!(shard.slots, 0);
    assert_eq!(taken(&mut shard, 1, 10), 10);
}

#[test]
fn limits_of_requests_and_of_peers_leave_shapes_for_those_of_the_files() {
    let mut shard = Shard::new(100_000);
    let of_limit = |limit: u32| {
        let usual = entry(0, 1);
        TallyEntry { shape: LimitShape { limit: LimitId(limit), ..usual.shape }, ..usual }
    };
    for limit in 1..=5_000 {
        let _ = shard.merge(&of_limit(limit), RegionIndex(1), false, Tick::default());
    }
    let TallyEntry { caller, shape, label, .. } = of_limit(0);
    assert!(shard.has_room(caller, shape, label, false));
    assert!(!shard.has_room(caller, shape, label, true));
}

#[test]
fn limits_of_requests_leave_cells_for_those_of_the_files() {
    let mut shard = Shard::new(64);
    (0..48).for_each(|caller| add_own(&mut shard, caller));
    let TallyEntry { caller, shape, label, .. } = entry(48, 0);
    assert!(shard.has_room(caller, shape, label, false));
    assert!(!shard.has_room(caller, shape, label, true));
}
