//! Two regions whose configuration changes while windows begin and are used, explored to the end by a model checker.
//!
//! The model uses the types of stores and nodes. One window begins at each instant. Any region may make the next
//! configuration once it has noted the last one as agreed. Regions receive it one after the other.
//! Their reports arrive late or never, and nodes may spend by an old reading of their store. A region may
//! lose its store and its nodes.

use stateright::{Checker, Model, Property};
use tidegate_core::{
    ids::{ConfigEpoch, RegionNumber},
    rights::*,
    time::ClusterTime,
};

const QUANTITY: u64 = 4;
/// Windows begin at 0, 1, and so on.
const WINDOWS: usize = 4;
/// Windows that begin this long from now are still unused.
const FENCE: u64 = 1;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct ModelRegion {
    /// Which configuration its nodes have.
    configured: u64,
    /// The parts that its store keeps.
    shares: RegionShares,
    /// What a node has read of them.
    read: RegionShares,
    /// The latest reports of this region and the other one.
    received: [Option<StoreConfig>; 2],
    /// The most that it may have spent in each window.
    used: [u64; WINDOWS],
    /// Windows that begin then or later are open.
    opens: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct World {
    now: u64,
    has_lost: bool,
    /// For each configuration after the first: from when on the one before is agreed.
    changes: Vec<ClusterTime>,
    regions: [ModelRegion; 2],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum SharesEvent {
    Tick,
    Configure(usize),
    Adopt(usize),
    Agree(usize),
    Read(usize),
    /// A region receives the other one's report.
    Receive(usize),
    Spend(usize, usize),
    /// A region loses its store and its nodes, and begins anew.
    Lose(usize),
}

/// What is wrong on purpose, to see that the checker finds it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ModelFault {
    None,
    /// The new part is used before the other region has adopted it.
    NoSessionIsAwaited,
    /// Windows that were begun are split anew.
    NoFence,
    /// Nodes spend by an older configuration than their store has adopted.
    OutdatedNodesSpend,
}

struct SharesModel {
    /// The weights of both regions, by configuration.
    weights: Vec<[u32; 2]>,
    /// How many windows begin, up to [`WINDOWS`].
    windows: usize,
    loses: bool,
    mistake: ModelFault,
}

fn number(region: usize) -> RegionNumber {
    RegionNumber(region as u32)
}

impl SharesModel {
    fn split(&self, epoch: usize) -> RegionWeights {
        let weights = self.weights[epoch];
        RegionWeights::new(&[(number(0), weights[0]), (number(1), weights[1])]).expect("weights")
    }

    fn regions(&self, world: &World, epoch: u64) -> Regions {
        let changes = world.changes[..epoch as usize].iter().enumerate();
        let next = |before: Regions, (at, agreed): (usize, &ClusterTime)| {
            before.next(self.split(at + 1), *agreed)
        };
        changes.fold(Regions::first(self.split(0)), next)
    }

    fn unused(&self, now: u64) -> ClusterTime {
        ClusterTime(now + if self.mistake == ModelFault::NoFence { 0 } else { FENCE })
    }
}

impl Model for SharesModel {
    type State = World;
    type Action = SharesEvent;

    fn init_states(&self) -> Vec<World> {
        let region = |at| {
            let shares =
                RegionShares::begin(&Regions::first(self.split(0)), number(at), ClusterTime(0));
            ModelRegion {
                configured: 0,
                read: shares.clone(),
                received: [Some(shares.newest()); 2],
                shares,
                used: [0; WINDOWS],
                opens: 0,
            }
        };
        vec![World {
            now: 0,
            has_lost: false,
            changes: Vec::new(),
            regions: [region(0), region(1)],
        }]
    }

    fn actions(&self, world: &World, events: &mut Vec<SharesEvent>) {
        if world.now + 1 < self.windows as u64 {
            events.push(SharesEvent::Tick);
        }
        for at in 0..2 {
            let all = [
                SharesEvent::Configure,
                SharesEvent::Adopt,
                SharesEvent::Agree,
                SharesEvent::Read,
                SharesEvent::Receive,
            ];
            events.extend(all.map(|event| event(at)));
            if self.loses && !world.has_lost {
                events.push(SharesEvent::Lose(at));
            }
            events.extend((0..=world.now as usize).map(|window| SharesEvent::Spend(at, window)));
        }
    }

    fn next_state(&self, world: &World, event: SharesEvent) -> Option<World> {
        let mut next = world.clone();
        let unused = self.unused(world.now);
        match event {
            SharesEvent::Tick => next.now += 1,
            SharesEvent::Configure(at) => {
                let region = &mut next.regions[at];
                if region.configured + 1 >= self.weights.len() as u64 {
                    return None;
                }
                if region.configured == world.changes.len() as u64 {
                    let newest = region.shares.newest();
                    next.changes
                        .push(newest.agreed.filter(|_| newest.epoch.0 == region.configured)?);
                }
                region.configured += 1;
            }
            SharesEvent::Adopt(at) => {
                let region = &mut next.regions[at];
                let regions = self.regions(world, region.configured);
                if !region.shares.adopt(&regions, number(at), Some(unused)) {
                    return None;
                }
                region.received[at] = Some(region.shares.newest());
            }
            SharesEvent::Agree(at) => {
                let region = &mut next.regions[at];
                let (epoch, mut configs) =
                    (ConfigEpoch(region.configured), RegionConfigs::default());
                for (of, adopted) in region.received.iter().enumerate() {
                    adopted.iter().for_each(|adopted| {
                        configs.note(number(of), adopted);
                    });
                }
                let agreed = configs.agreed(&self.regions(world, region.configured), epoch);
                let agreed = match self.mistake {
                    ModelFault::NoSessionIsAwaited => Some(region.shares.newest().from),
                    _ => agreed,
                };
                if !region.shares.agree(epoch, agreed?) {
                    return None;
                }
                region.received[at] = Some(region.shares.newest());
            }
            SharesEvent::Read(at) => next.regions[at].read = world.regions[at].shares.clone(),
            SharesEvent::Receive(at) => {
                let reported = world.regions[1 - at].received[1 - at]?;
                match &mut next.regions[at].received[1 - at] {
                    Some(received) => {
                        received.merge(&reported);
                    }
                    none => *none = Some(reported),
                }
            }
            SharesEvent::Spend(at, window) => {
                let region = &mut next.regions[at];
                let start = ClusterTime(window as u64);
                let is_current = region.shares.allows_spending(region.read.newest().epoch, start);
                let is_served = is_current || self.mistake == ModelFault::OutdatedNodesSpend;
                if !is_served || start.0 < region.opens {
                    return None;
                }
                let regions = self.regions(world, region.configured);
                let part =
                    region.read.part(&regions, start, |whose| whose.base(QUANTITY, number(at)));
                region.used[window] = region.used[window].max(part);
            }
            SharesEvent::Lose(at) => {
                next.has_lost = true;
                let region = &mut next.regions[at];
                let regions = self.regions(world, region.configured);
                region.opens = world.now + FENCE;
                let opens = ClusterTime(region.opens);
                region.shares = RegionShares::begin(&regions, number(at), opens);
                region.read = region.shares.clone();
                region.received = [None; 2];
                region.received[at] = Some(region.shares.newest());
            }
        }
        (next != *world).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        fn sum(world: &World, window: usize) -> u64 {
            world.regions.iter().map(|region| region.used[window]).sum()
        }
        vec![
            Property::always("parts are no more than the quantity", |_, world: &World| {
                (0..WINDOWS).all(|window| sum(world, window) <= QUANTITY)
            }),
            Property::sometimes(
                "a window is split by the newest",
                |model: &Self, world: &World| {
                    let regions = Regions::first(model.split(model.weights.len() - 1));
                    let is_new = |(at, region): (usize, &ModelRegion)| {
                        region.used[model.windows - 1] == regions.base(QUANTITY, number(at))
                    };
                    world.regions.iter().enumerate().all(is_new)
                },
            ),
        ]
    }
}

const WEIGHTS: [[u32; 2]; 3] = [[1, 3], [3, 1], [1, 1]];

fn explore(name: &str, change: SharesModel) {
    let checker = change.checker().threads(2).spawn_bfs().join();
    println!("{name}: {} distinct states", checker.unique_state_count());
    checker.assert_properties();
}

#[test]
fn weights_change_within_two_windows() {
    for loses in [false, true] {
        let weights = WEIGHTS[..2].to_vec();
        explore(
            "two windows",
            SharesModel { weights, windows: 2, loses, mistake: ModelFault::None },
        );
    }
}

#[test]
fn large_weights_turn_around() {
    let change = SharesModel {
        weights: WEIGHTS[..2].to_vec(),
        windows: 4,
        loses: false,
        mistake: ModelFault::None,
    };
    explore("one change", change);
}

#[test]
fn large_weights_turn_around_and_back() {
    let change = SharesModel {
        weights: WEIGHTS.to_vec(),
        windows: 3,
        loses: false,
        mistake: ModelFault::None,
    };
    explore("two changes", change);
}

#[test]
fn large_a_region_is_lost_while_weights_turn_around() {
    let change = SharesModel {
        weights: WEIGHTS[..2].to_vec(),
        windows: 3,
        loses: true,
        mistake: ModelFault::None,
    };
    explore("one change, and a loss", change);
}

#[test]
fn large_a_region_is_lost_while_weights_turn_around_and_back() {
    let change = SharesModel {
        weights: WEIGHTS.to_vec(),
        windows: 2,
        loses: true,
        mistake: ModelFault::None,
    };
    explore("two changes, and a loss", change);
}

#[test]
fn large_mistakes_are_found() {
    for mistake in
        [ModelFault::NoSessionIsAwaited, ModelFault::NoFence, ModelFault::OutdatedNodesSpend]
    {
        let weights = WEIGHTS[..2].to_vec();
        let change = SharesModel { weights, windows: 4, loses: false, mistake };
        let checker = change.checker().threads(2).spawn_bfs();
        let found = checker.join().discovery("parts are no more than the quantity");
        assert!(found.is_some(), "{mistake:?}");
    }
}
