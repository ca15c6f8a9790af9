//! A new region whose store has many buckets. Its nodes found them one by one.

use super::*;
use crate::{rights::RosterChange, store::RosterCall};

const BUCKETS: usize = 8;
const HALF: usize = BUCKETS / 2;
/// The node of `us`. The first two are of `eu`.
const FAR: usize = 2;

/// The founder has reached half of the buckets of `eu` when its sibling starts. They are not connected yet.
fn half_founded(founder: usize) -> World {
    let strict = global(90, "strict", "window = '1h'");
    let mut world = World::unconnected(&strict, &[EU, EU, US], |settings| {
        (settings.regions, settings.buckets) = (sharing(2), BUCKETS);
    });
    world.dead = Some(1 - founder);
    world.connect(founder, FAR);
    world.run_stalled(6_000, founder, HALF);
    assert_eq!(world.roster_status(founder).not_admitted, HALF);
    world.dead = None;
    world.connect(1 - founder, FAR);
    world
}

impl World {
    /// Lets time pass, while the founder's attempts to begin fail from this bucket on.
    fn run_stalled(&mut self, ms: u64, founder: usize, from: usize) {
        let founder = SessionNumber::of(self.nodes[founder].session());
        self.run_with(ms, |call| match &call.request {
            StoreRequest::Roster(bucket, RosterCall::Change(_, RosterChange::Begin { by, .. }))
                if by.is_of_same_node(founder) && bucket.index() >= from =>
            {
                Fate::Failed(StoreFailure::Timeout)
            }
            _ => Fate::Done,
        });
    }

    fn roster_status(&self, at: usize) -> RosterStatus {
        self.nodes[at].status(self.now).roster
    }

    #[track_caller]
    fn assert_opens(&mut self) {
        self.run(5_000);
        (0..2).for_each(|at| assert_eq!(self.roster_status(at), RosterStatus::default()));
    }
}

#[test]
fn a_node_that_starts_during_the_founding_closes_no_bucket() {
    for founder in 0..2 {
        let mut world = half_founded(founder);
        world.run_stalled(5_000, founder, HALF);
        world.connect(0, 1);
        (HALF..BUCKETS).for_each(|reached| world.run_stalled(8_000, founder, reached));
        world.assert_opens();
    }
}

#[test]
fn the_founder_may_go_on_under_another_number() {
    let mut world = half_founded(0);
    world.connect(0, 1);
    let first = world.nodes[0].membership.member();
    // As if its request for admission had never reached the last bucket.
    let last = world.rosters.get_mut(&(EU, CallerBucket(BUCKETS as u16 - 1))).expect("read");
    *last = RecordTable::new(0, last.epoch());
    world.run_stalled(8_000, 0, HALF);
    assert_ne!(world.nodes[0].membership.member(), first);
    world.assert_opens();
}

#[test]
fn the_time_without_other_regions_does_not_count_against_the_founder() {
    let mut world = half_founded(0);
    world.connect(0, 1);
    world.disconnect(1, FAR);
    world.run_stalled(20_000, 0, HALF);
    world.connect(1, FAR);
    world.run_stalled(5_000, 0, HALF);
    world.assert_opens();
}

/// An empty bucket looks the same whether it is new or has lost its counts.
#[test]
fn buckets_that_the_founder_does_not_reach_begin_closed() {
    let mut world = half_founded(0);
    world.connect(0, 1);
    world.run_stalled(20_000, 0, HALF);
    let status = world.roster_status(1);
    assert_eq!((status.not_admitted, status.closed), (0, HALF));
}

#[test]
fn a_node_without_siblings_waits_for_no_founder() {
    let mut world = half_founded(0);
    world.restart(0);
    world.kill(1);
    world.run(8_000);
    let status = world.roster_status(0);
    assert_eq!((status.not_admitted, status.closed), (0, HALF));
}
