//! Regions that share a `strict` bucket or sliding window, explored to the end by a model checker.
//!
//! Each region's store runs the real [`step`]. Transfers arrive late, twice or never. Terms end, and a store loses its
//! record, which a node restores. A central meter receives every admission, and must never exceed the capacity.

use stateright::{Checker, HasDiscoveries, Model, Property};
use tidegate_core::{
    algorithm::Renewal,
    ids::{Caller, ConfigEpoch, Key, LimitId, RegionNumber, SessionNumber, StoreEpoch},
    rights::{RegionShares, RegionTotals, Regions, RightsAccount, Roster, RosterChange},
    store::*,
    time::{ClusterTime, Micros, StoreTime, WindowId},
};

/// Time passes in ticks of 1 µs. A share renews in this many.
const PERIOD: u64 = 2;
const TERM: u64 = 2 * PERIOD;
const SESSION: SessionNumber = SessionNumber(1);
const EPOCH: StoreEpoch = StoreEpoch(1);
const BOUND: &str = "the central meter stays within the capacity";

/// A store with one key.
struct OneRecord<'a> {
    record: &'a mut Option<Record>,
    roster: &'a Roster,
}

impl Records for OneRecord<'_> {
    fn get(&self, _: &Key, _: StoreTime) -> Option<Record> {
        self.record.clone()
    }
    fn epoch(&self) -> StoreEpoch {
        EPOCH
    }
    fn roster(&self) -> &Roster {
        self.roster
    }
    fn make_room(&mut self, _: usize, _: StoreTime) -> bool {
        true
    }
    fn put(&mut self, _: &Key, record: Record) {
        // Only the net use matters from here on, so records that agree in it are one state.
        let current = Counts { used: record.current.net(), refunded: 0 };
        *self.record = Some(Record { current, previous: Counts::default(), ..record });
    }
    fn change<T>(
        &mut self,
        _: &Key,
        _: StoreTime,
        change: impl FnOnce(&mut Record) -> T,
    ) -> Option<T> {
        self.record.as_mut().map(change)
    }
    fn recall(&self, _: &Key, _: &RequestId, _: StoreTime) -> Option<IdempotencyRecord> {
        None
    }
    fn remember(&mut self, _: &Key, _: RequestId, _: StoreTime, _: IdempotencyRecord) {}
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct RenewalWorld {
    now: u64,
    records: Vec<Option<Record>>,
    /// The central meter, in units × `PERIOD`: a bucket's level, or the use of this window and the one before.
    central: [u64; 2],
    has_lost: bool,
}

/// Regions form a ring: each gives to the next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum RenewalEvent {
    Tick,
    Spend(usize),
    Give(usize),
    Receive(usize),
    Lose(usize),
}

/// What is wrong on purpose, to see that the checker finds it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RenewalFault {
    /// A giver's share is free again when the term ends.
    TransfersAreNotCarried,
    /// A received share renews use of the time before it came.
    RenewsBeforeArrival,
    /// After a loss, the term before is not restored.
    PreviousTermIsLost,
}

struct RenewalModel {
    rule: Renewal,
    bases: Vec<u64>,
    /// The most that a region gives in a term.
    given_max: u64,
    roster: Roster,
    mistake: Option<RenewalFault>,
}

impl RenewalModel {
    fn new(rule: fn(Micros) -> Renewal, bases: &[u64], given_max: u64) -> Self {
        let (region, opens) = (RegionNumber(0), ClusterTime(0));
        let regions = Regions::alone(region);
        let shares = RegionShares::begin(&regions, region, opens);
        let mut roster = Roster::default();
        let founds = Some((region, EPOCH));
        roster.apply(&RosterChange::Begin {
            by: SESSION,
            stopped: vec![],
            founds,
            shares,
            regions: regions.into(),
            opens,
        });
        Self { rule: rule(Micros(PERIOD)), bases: bases.to_vec(), given_max, roster, mistake: None }
    }

    fn capacity(&self) -> u64 {
        self.bases.iter().sum()
    }

    /// The level of the central meter, in units × `PERIOD`.
    fn level(world: &RenewalWorld) -> u64 {
        world.central[0] + world.central[1] * (PERIOD - world.now % PERIOD) / PERIOD
    }

    /// Carries out some work in a region, whose node knows `known` of the record. Returns whether it passes.
    fn apply(&self, world: &mut RenewalWorld, region: usize, work: Work, known: &Record) -> bool {
        let start = known.window_id.0 * TERM;
        let at = ClusterTime(world.now.min(start + TERM));
        let request = RightsRequest {
            session: SESSION,
            epoch: EPOCH,
            is_first_epoch: true,
            config: ConfigEpoch(0),
            quantity: self.capacity(),
            base: self.bases[region],
            allowance: 0,
            window_start: ClusterTime(start),
            account: known.account.as_deref().cloned().unwrap_or_default(),
            renewal: Some(RenewalRequest {
                rule: self.rule,
                term: Micros(TERM),
                at,
                kept: 0,
                in_debt: false,
            }),
        };
        if let Some(Record { window_id, account: Some(account), .. }) = &mut world.records[region] {
            match self.mistake {
                Some(RenewalFault::TransfersAreNotCarried) if *window_id < known.window_id => {
                    **account = RightsAccount::default();
                }
                Some(RenewalFault::RenewsBeforeArrival) if *window_id == known.window_id => {
                    _ = account.merge(&request.account);
                }
                _ => {}
            }
        }
        let key = Key { caller: Caller([1, 0]), limit: LimitId(1) };
        let operation = Operation::new(key, known.window_id, Basis::Rights(request.into()), work);
        let command = StoreCommand::new(vec![Operation { floor: known.current, ..operation }]);
        let mut store = OneRecord { record: &mut world.records[region], roster: &self.roster };
        match step(&mut store, &command, StoreTime(1)) {
            Ok(StoreReply::Done { operations, .. }) => operations[0].passes,
            other => panic!("{other:?}"),
        }
    }
}

impl Model for RenewalModel {
    type State = RenewalWorld;
    type Action = RenewalEvent;

    fn init_states(&self) -> Vec<RenewalWorld> {
        let records = vec![None; self.bases.len()];
        vec![RenewalWorld { now: TERM, records, central: [0; 2], has_lost: false }]
    }

    fn actions(&self, world: &RenewalWorld, events: &mut Vec<RenewalEvent>) {
        events.extend((world.now < 2 * TERM + PERIOD).then_some(RenewalEvent::Tick));
        for at in 0..self.bases.len() {
            events.extend([
                RenewalEvent::Spend(at),
                RenewalEvent::Give(at),
                RenewalEvent::Receive(at),
            ]);
            events.extend((!world.has_lost).then_some(RenewalEvent::Lose(at)));
        }
    }

    fn next_state(&self, world: &RenewalWorld, event: RenewalEvent) -> Option<RenewalWorld> {
        let (mut next, regions) = (world.clone(), self.bases.len());
        let mut known = Record::fresh(WindowId(world.now / TERM), StoreTime(0), EpochTag::ALL);
        let given_by = |at: usize| {
            let account = world.records[at]
                .as_ref()
                .and_then(|record| record.account_of(WindowId(world.now / TERM)));
            account.map_or(0, |account| account.given.sum())
        };
        match event {
            RenewalEvent::Tick => {
                next.now += 1;
                next.central = match self.rule {
                    Renewal::Bucket(_) => [world.central[0].saturating_sub(self.capacity()), 0],
                    Renewal::SlidingWindow(_) if next.now % PERIOD == 0 => [0, world.central[0]],
                    Renewal::SlidingWindow(_) => world.central,
                };
            }
            RenewalEvent::Spend(at) => {
                if self.apply(&mut next, at, Work::Charge { cost: 1, hold: None }, &known) {
                    next.central[0] += PERIOD;
                }
            }
            RenewalEvent::Give(at) => {
                let to = RegionNumber(((at + 1) % regions) as u32);
                let total = self.given_max.min(given_by(at) + 1);
                self.apply(&mut next, at, Work::Transfer { to, total }, &known);
            }
            RenewalEvent::Receive(at) => {
                let from = (at + regions - 1) % regions;
                let received =
                    RegionTotals::from_iter([(RegionNumber(from as u32), given_by(from))]);
                known.account = Some(RightsAccount { received, ..RightsAccount::default() }.into());
                self.apply(&mut next, at, Work::Report { cost: 0 }, &known);
            }
            RenewalEvent::Lose(at) => {
                next.has_lost = true;
                let lost = next.records[at].take()?;
                if lost.window_id == known.window_id
                    || self.mistake != Some(RenewalFault::PreviousTermIsLost)
                {
                    self.apply(&mut next, at, Work::Lift, &lost);
                }
            }
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(BOUND, |model: &Self, world| {
                Self::level(world) <= model.capacity() * PERIOD
            }),
            Property::sometimes(
                "a region uses more than its base",
                |model: &Self, world: &RenewalWorld| {
                    world.records[0]
                        .as_ref()
                        .is_some_and(|record| record.current.net() > model.bases[0])
                },
            ),
            Property::sometimes(
                "all is used in the second term, after a loss",
                |model: &Self, world: &RenewalWorld| {
                    world.has_lost
                        && world.now > 2 * TERM
                        && Self::level(world) == model.capacity() * PERIOD
                },
            ),
        ]
    }
}

#[test]
fn two_regions_stay_within_one_bucket() {
    let model = RenewalModel::new(Renewal::Bucket, &[1, 1], 1);
    model.checker().threads(2).spawn_bfs().join().assert_properties();
}

#[test]
fn large_regions_together_stay_within_one_bucket_or_sliding_window() {
    for rule in [Renewal::Bucket, Renewal::SlidingWindow] {
        for (bases, given_max) in [(&[2, 1][..], 2), (&[1, 1, 0], 1)] {
            let checker =
                RenewalModel::new(rule, bases, given_max).checker().threads(2).spawn_bfs().join();
            println!(
                "{:?}, {bases:?}: {} distinct states",
                checker.model().rule,
                checker.unique_state_count()
            );
            checker.assert_properties();
        }
    }
}

#[test]
fn large_mistakes_in_renewal_are_found() {
    use RenewalFault::*;
    for mistake in [TransfersAreNotCarried, RenewsBeforeArrival, PreviousTermIsLost] {
        let model = RenewalModel {
            mistake: Some(mistake),
            ..RenewalModel::new(Renewal::Bucket, &[3, 1], 3)
        };
        let checker = model.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
        assert!(checker.discovery(BOUND).is_some(), "{mistake:?}");
    }
}
