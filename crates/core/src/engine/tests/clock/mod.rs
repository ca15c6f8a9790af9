//! Windows stay aligned and counts stay exact under clock skew, drift and steps.

use alloc::{boxed::Box, collections::BTreeMap, vec, vec::Vec};
use core::mem;

use rand::{SeedableRng, rngs::Xoshiro256PlusPlus};

mod escrow;
mod long_windows;
mod meters;

use super::respond;
use crate::{
    check::{CheckLimits, CheckOptions, CheckSubject, Decision, Purpose},
    engine::*,
    ids::{Boot, NodeId, RegionName, RegionNumber, Secret, StoreEpoch},
    lock::OneThread,
    policy::{Attributes, PolicySet},
    region_weights::{RegionWeights, Regions},
    store::RecordTable,
    time::{Micros, WindowId},
};

const POLICIES: &str = r#"
[[policy]]
name = "everywhere"
match = { route = "/global" }
key = ["api_key"]
[[policy.limit]]
name = "minute"
quota = 100
window = "1m"
scope = "global"
consistency = "eventual"

[[policy]]
name = "here"
match = { route = "/region" }
key = ["api_key"]
[[policy.limit]]
name = "minute"
quota = 40
window = "1m"
scope = "region"

[[policy]]
name = "strict"
match = { route = "/strict" }
key = ["api_key"]
[[policy.limit]]
name = "minute"
quota = 90
window = "1m"
scope = "global"
consistency = "strict"

[[policy]]
name = "long"
match = { route = "/long" }
key = ["api_key"]
[[policy.limit]]
name = "ten-minutes"
quota = 1000
window = "10m"
scope = "global"
consistency = "strict"
"#;
const SECRET: Secret = Secret([3; 16]);
const REGIONS: [&str; 3] = ["eu", "us", "ap"];
/// Falls on a minute boundary.
const START: u64 = 1_700_000_040_000_000;
const MS: u64 = 1_000;
const SECOND: u64 = 1_000 * MS;
const MINUTE: i64 = 60_000_000;
/// One-way latency between any two nodes.
const DELAY: u64 = 10 * MS;

/// A region's store, with a clock of its own.
struct SkewedStore {
    table: RecordTable,
    /// Clock offset in µs.
    off: i64,
    ppm: i64,
}

struct SkewedNode {
    engine: Engine<OneThread>,
    region: usize,
    /// The origin of the node's monotonic clock.
    started: u64,
    ppm: i64,
    /// The latest window seen in a decision, by policy.
    window_ids: BTreeMap<&'static str, WindowId>,
}

/// A frame in flight: arrival time, sender, receiver and payload.
struct InFlightFrame(u64, Incarnation, Incarnation, Vec<u8>);

/// Nodes, stores and true time, in µs since the start.
struct World {
    now: u64,
    stores: Vec<SkewedStore>,
    nodes: Vec<SkewedNode>,
    mail: Vec<InFlightFrame>,
    policies: PolicySet,
    /// Admitted requests by route, region (for the regional limit) and window.
    admitted: BTreeMap<(&'static str, usize, WindowId), u64>,
}

fn drifting(elapsed: u64, ppm: i64) -> u64 {
    elapsed.saturating_add_signed(elapsed as i64 * ppm / 1_000_000)
}

impl World {
    /// Builds a connected cluster with one store per offset in `off` and one node per region index in `nodes`.
    fn new(off: &[i64], nodes: &[usize]) -> Self {
        let store = |off: &i64| SkewedStore {
            table: RecordTable::new(1_000, StoreEpoch(1)),
            off: *off,
            ppm: 0,
        };
        let mut world = Self {
            now: 0,
            stores: off.iter().map(store).collect(),
            nodes: Vec::new(),
            mail: Vec::new(),
            policies: PolicySet::parse(POLICIES).expect("the policies are right"),
            admitted: BTreeMap::new(),
        };
        for (at, region) in nodes.iter().enumerate() {
            let started = world.started(at, *region, 1, 0);
            world.nodes.push(started);
        }
        for a in 0..nodes.len() {
            (0..a).for_each(|b| world.connect(a, b));
        }
        world
    }

    /// Starts an incarnation of node `at` whose initial time estimate is off by `guess` µs.
    fn started(&self, at: usize, region: usize, boot: u64, guess: i64) -> SkewedNode {
        let id = NodeId::new(REGIONS[region], &alloc::format!("n-{at}")).expect("names");
        let incarnation = Incarnation { id, boot: Boot(boot) };
        let regions: Vec<_> = (0..self.stores.len()).map(region_number).collect();
        let regions = Regions::first(RegionWeights::even(&regions).expect("regions"));
        let settings = EngineSettings {
            shards: 1,
            max_cached: 1_000,
            regions,
            ..EngineSettings::new(incarnation)
        };
        let random = Box::new(Xoshiro256PlusPlus::seed_from_u64(at as u64));
        let guess = ClusterTime((START + self.now).saturating_add_signed(guess));
        let engine = Engine::new(settings, MonoTime(0), guess, random).expect("valid settings");
        SkewedNode { engine, region, started: self.now, ppm: 0, window_ids: BTreeMap::new() }
    }

    /// Restarts a node, which begins by reading its store's clock.
    fn restart(&mut self, at: usize, guess: i64) {
        let boot = self.nodes[at].engine.incarnation().boot.0;
        self.nodes[at] = self.started(at, self.nodes[at].region, boot + 1, guess);
        let SkewedNode { engine, region, .. } = &self.nodes[at];
        engine.handle_store_clock(MonoTime(0), MonoTime(0), self.store_time(*region));
    }

    fn wipe(&mut self, region: usize) {
        let mut table = RecordTable::new(1_000, StoreEpoch(1));
        table.begin_epoch(StoreEpoch(2), self.store_time(region));
        self.stores[region].table = table;
    }

    fn mono(&self, node: usize) -> MonoTime {
        let SkewedNode { started, ppm, .. } = self.nodes[node];
        MonoTime(drifting(self.now - started, ppm))
    }

    fn store_time(&self, region: usize) -> StoreTime {
        let SkewedStore { off, ppm, .. } = self.stores[region];
        StoreTime((START + drifting(self.now, ppm)).saturating_add_signed(off))
    }

    fn cluster_time(&self, node: usize) -> u64 {
        self.nodes[node].engine.cluster_time(self.mono(node)).0
    }

    /// The largest difference between two nodes' cluster times.
    fn spread(&self) -> u64 {
        let all = (0..self.nodes.len()).map(|node| self.cluster_time(node));
        let (least, max) = all.fold((u64::MAX, 0), |(a, b), time| (a.min(time), b.max(time)));
        max - least
    }

    fn connect(&self, a: usize, b: usize) {
        for (to, of) in [(a, b), (b, a)] {
            let incarnation = self.nodes[of].engine.incarnation().clone();
            self.nodes[to].engine.handle_connected(self.mono(to), &incarnation).expect("taken");
        }
    }

    /// Advances time in 10 ms steps, reading every store's clock once a second.
    fn run(&mut self, time: u64) {
        let end = self.now + time;
        while self.now < end {
            self.now += 10 * MS;
            let now = self.now;
            let (due, later) = mem::take(&mut self.mail).into_iter().partition(|l| l.0 <= now);
            self.mail = later;
            for InFlightFrame(_, from, to, bytes) in due {
                let to = (0..self.nodes.len()).find(|n| *self.nodes[*n].engine.incarnation() == to);
                if let Some(to) = to {
                    let _ = self.nodes[to].engine.handle_frame(self.mono(to), &from, &bytes);
                }
            }
            for at in 0..self.nodes.len() {
                let mono = self.mono(at);
                let SkewedNode { engine, region, .. } = &self.nodes[at];
                if self.now.is_multiple_of(SECOND) {
                    engine.handle_store_clock(mono, mono, self.store_time(*region));
                }
                engine.handle_timeout(mono);
                let time = self.store_time(*region);
                let table = &mut self.stores[*region].table;
                while let Some(call) = engine.poll_store(&self.policies, mono) {
                    let response = respond(table, &call.request, time);
                    engine.handle_store(&self.policies, mono, call.pending, Ok(response));
                }
                while let Some((to, bytes)) = engine.poll_frame(mono) {
                    self.mail.push(InFlightFrame(
                        now + DELAY,
                        engine.incarnation().clone(),
                        to,
                        bytes,
                    ));
                }
            }
        }
    }

    /// Runs until all nodes have connected and read their store's clock.
    fn settle(&mut self) {
        self.run(1_500 * MS);
    }

    /// Runs a check, asserting that the store decided it and that the node's window ID never decreases.
    fn ask(&mut self, at: usize, route: &'static str) -> bool {
        let decision = self.check(at, route);
        let SkewedNode { window_ids, region, .. } = &mut self.nodes[at];
        assert!(!decision.degraded, "answered without the store at {} µs", self.now);
        let window_id = decision.limits[0].window_id;
        let latest = window_ids.entry(route).or_insert(window_id);
        assert!(*latest <= window_id, "{latest:?} then {window_id:?}");
        *latest = window_id;
        let whose = if route == "/region" { *region } else { 0 };
        *self.admitted.entry((route, whose, window_id)).or_default() += u64::from(decision.allowed);
        decision.allowed
    }

    /// Runs a check on a node, retrying store calls as needed.
    fn check(&mut self, at: usize, route: &'static str) -> Decision {
        self.check_cost(at, route, 1)
    }

    fn check_cost(&mut self, at: usize, route: &'static str, cost: u64) -> Decision {
        let mono = self.mono(at);
        let attributes: &Attributes<'_> = &[("route", route), ("api_key", "k")];
        let SkewedNode { engine, region, .. } = &self.nodes[at];
        let time = self.store_time(*region);
        let subject = [CheckSubject { attributes, cost }];
        let plan = CheckLimits::find(&self.policies, &SECRET, &subject, &CheckOptions::default())
            .map(|limits| {
                engine.plan(
                    limits,
                    &SECRET,
                    mono,
                    &subject,
                    Purpose::Charge,
                    &CheckOptions::default(),
                )
            });
        let Ok(CheckPlan::Send(mut command, mut pending)) = plan else { panic!("{plan:?}") };
        loop {
            let reply = self.stores[*region].table.apply(&command, time).expect("room");
            match engine.complete(mono, pending, Ok(reply), &[]) {
                Completion::Decided(decision) => return decision,
                Completion::Retry(again, same) => (command, pending) = (again, same),
                Completion::IdempotencyMismatch => panic!("it has no name"),
            }
        }
    }

    /// Runs a check whose store call fails.
    fn check_without_store(&self, at: usize, route: &'static str) {
        let mono = self.mono(at);
        let attributes: &Attributes<'_> = &[("route", route), ("api_key", "k")];
        let engine = &self.nodes[at].engine;
        let subject = [CheckSubject { attributes, cost: 1 }];
        let plan = CheckLimits::find(&self.policies, &SECRET, &subject, &CheckOptions::default())
            .map(|limits| {
                engine.plan(
                    limits,
                    &SECRET,
                    mono,
                    &subject,
                    Purpose::Charge,
                    &CheckOptions::default(),
                )
            });
        let Ok(CheckPlan::Send(_, pending)) = plan else { panic!("{plan:?}") };
        let completion = engine.complete(mono, pending, Err(StoreFailure::Record), &[]);
        let Completion::Decided(decision) = completion else { panic!("{completion:?}") };
        assert!(decision.allowed && decision.degraded);
    }

    /// Offsets the first store's clock by `off`, then lets the nodes read it and run maintenance.
    fn report_time(&mut self, off: i64) {
        self.stores[0].off = off;
        for (at, SkewedNode { engine, region, .. }) in self.nodes.iter().enumerate() {
            engine.handle_store_clock(self.mono(at), self.mono(at), self.store_time(*region));
        }
        self.run(110 * MS);
    }

    /// Sends traffic above every limit to each node in turn, allowing time for replication.
    fn load(&mut self, time: u64) {
        let end = self.now + time;
        while self.now < end {
            for at in 0..self.nodes.len() {
                self.ask(at, "/global");
                self.ask(at, "/region");
                self.run(100 * MS);
            }
        }
    }

    fn window_retries(&self) -> Vec<u64> {
        self.nodes.iter().map(|node| node.engine.stats().window_retries).collect()
    }

    /// Asserts that no limit was exceeded and that every fully loaded window reached its quota. Returns the number of
    /// windows.
    fn examine(&self, first: WindowId, last: WindowId) -> usize {
        let mut window_ids = 0;
        for ((route, region, window_id), admitted) in &self.admitted {
            let quota = if *route == "/global" { 100 } else { 40 };
            let whole = *window_id > first && *window_id < last;
            assert!(
                *admitted == quota || (!whole && *admitted < quota),
                "{admitted} of {quota} on {route} in region {region}, {window_id:?} of {first:?} to {last:?}"
            );
            window_ids += usize::from(*route == "/global");
        }
        window_ids
    }
}

fn region_number(region: usize) -> RegionNumber {
    RegionNumber::of(&RegionName::new(REGIONS[region]).expect("a name"))
}

/// The one-minute window that a cluster time lies in.
fn minute(time: u64) -> WindowId {
    WindowId(time / MINUTE as u64)
}

#[test]
fn windows_stay_aligned_under_minutes_of_skew() {
    for off in [5 * MINUTE, -5 * MINUTE] {
        let mut world = World::new(&[0, off, 3 * MS as i64], &[0, 1, 2]);
        world.settle();
        assert!(world.spread() <= 10 * MS, "{} µs", world.spread());
        world.load(150 * SECOND);
        assert_eq!(world.window_retries(), [0, 0, 0]);
        assert_eq!(world.examine(minute(START), minute(world.cluster_time(0))), 3);
        let status = |at: usize| world.nodes[at].engine.status(world.mono(at)).clock;
        assert_eq!([0, 1, 2].map(|at| status(at).alarm), [false, true, false]);
        assert!(status(1).error.is_some_and(|error| error.abs_diff(off) <= 20 * MS));
    }
}

#[test]
fn clock_step_costs_at_most_one_retry_and_one_over_admission() {
    let mut world = World::new(&[0, 0, 0], &[0, 1, 2]);
    world.settle();
    for step in [5 * MINUTE, -10 * MINUTE, 10 * MINUTE, -5 * MINUTE] {
        world.load(20 * SECOND);
        // Step mid-window: a forward step expires every record, and a backward step expires none.
        world.stores[0].off += step;
        world.load(20 * SECOND);
    }
    assert!(
        world.window_retries()[0] <= 4 && world.window_retries()[1..] == [0, 0],
        "{:?}",
        world.window_retries()
    );
    // Early expiry acts like eviction: merging by maximum drops the check that reveals the loss.
    let over = world.admitted.values_mut().filter(|admitted| matches!(**admitted, 41 | 101));
    assert!(over.map(|admitted| *admitted -= 1).count() <= 4, "two limits, and two steps forward");
    assert_eq!(world.examine(minute(START), minute(world.cluster_time(0))), 3);
    assert!(world.spread() <= 10 * MS, "{} µs", world.spread());
}

#[test]
fn follows_single_store_forward_immediately_and_backward_slowly() {
    // A single region with two nodes.
    let mut world = World::new(&[0], &[0, 0]);
    world.settle();
    world.load(10 * SECOND);
    world.stores[0].off += 5 * MINUTE;
    world.load(10 * SECOND);
    let ahead = world.cluster_time(0) as i64 - (START + world.now) as i64;
    assert!((ahead - 5 * MINUTE).abs() < MINUTE / 60, "{ahead}");
    world.stores[0].off -= 8 * MINUTE;
    // At half speed, it takes sixteen minutes to absorb eight.
    world.load(16 * 60 * SECOND + 10 * SECOND);
    let behind = world.cluster_time(0) as i64 - (START + world.now) as i64;
    assert!((behind + 3 * MINUTE).abs() < MINUTE / 60, "{behind}");
    assert!(world.spread() <= 10 * MS, "{} µs", world.spread());
    assert!(world.window_retries().iter().sum::<u64>() <= 4, "{:?}", world.window_retries());
    // Skipped windows, and the first and last, need not be full.
    let last = minute(world.cluster_time(0));
    world.examine(WindowId(minute(START).0 + 5), last);
}

#[test]
fn lone_node_learns_current_window_from_records() {
    let mut world = World::new(&[5 * MINUTE], &[0]);
    world.settle();
    assert!(world.ask(0, "/region"));
    // The store's clock steps back and the only node restarts, so no node remembers the current window.
    world.stores[0].off = 0;
    world.restart(0, 3 * MINUTE);
    assert!(world.ask(0, "/region"));
    assert_eq!(world.window_retries(), [1]);
    assert_eq!(world.admitted.values().copied().collect::<Vec<_>>(), [2], "in one label");
    world.load(130 * SECOND);
    assert_eq!(world.window_retries(), [1]);
}

#[test]
fn starting_node_adopts_region_time_before_first_check() {
    for (off, guess) in [(-5 * MINUTE, 0), (0, 9 * MINUTE), (0, -9 * MINUTE)] {
        let mut world = World::new(&[0], &[0, 0]);
        world.settle();
        world.ask(0, "/region");
        // The region's windows stay where they are; only the readings of the store's clock are off.
        world.stores[0].off = off;
        world.run(2 * SECOND);
        world.restart(1, guess);
        world.connect(0, 1);
        world.run(500 * MS);
        assert!(world.spread() <= 20 * MS, "{} µs", world.spread());
        world.ask(1, "/region");
        assert_eq!(world.admitted.len(), 1, "one label");
    }
}

#[test]
fn drifting_clocks_stay_in_sync() {
    let mut world = World::new(&[0, 0, 0], &[0, 0, 1, 2]);
    for (node, ppm) in world.nodes.iter_mut().zip([200, -200, 200, -200]) {
        node.ppm = ppm;
    }
    for (store, ppm) in world.stores.iter_mut().zip([200, 0, -200]) {
        store.ppm = ppm;
    }
    world.settle();
    (0..4).for_each(|at| assert!(world.ask(at, "/global")));
    for _ in 0..10 {
        world.run(60 * SECOND);
        // The median is the store that does not drift; the others are 120 ms away at the end.
        let off = (0..4).map(|at| world.cluster_time(at).abs_diff(START + world.now)).max();
        assert!(off.is_some_and(|off| off <= 15 * MS), "{off:?} µs after {} s", world.now / SECOND);
    }
}

#[test]
fn faulty_clock_does_not_affect_other_regions() {
    let mut world = World::new(&[0, 0, 0], &[0, 1, 2]);
    world.settle();
    world.load(5 * SECOND);
    for off in [60 * MINUTE, -60 * MINUTE, 30_000_000 * MINUTE, -5_000_000 * MINUTE] {
        world.stores[2].off = off;
        world.run(3 * SECOND);
        for at in [0, 1] {
            let wrong = world.cluster_time(at).abs_diff(START + world.now);
            assert!(wrong <= 15 * MS, "{wrong} µs at {at}, with {off}");
        }
        let status = world.nodes[2].engine.status(world.mono(2)).clock;
        assert!(status.alarm, "{status:?}");
    }
}

#[test]
fn accepts_restarted_node_with_lower_boot_number() {
    let world = World::new(&[0, 0], &[0, 1]);
    let us = &world.nodes[1].engine;
    let later = world.nodes[0].engine.incarnation().clone();
    let earlier = Incarnation { boot: Boot(0), ..later.clone() };
    us.handle_disconnected(MonoTime(1), &later);
    assert_eq!(us.handle_connected(MonoTime(2), &earlier), Ok(()));
    // A late disconnect from the previous incarnation is ignored.
    us.handle_disconnected(MonoTime(2), &later);
    let peers = us.peers(MonoTime(2));
    assert!(peers.iter().all(|peer| peer.connected));
    assert_eq!(peers.iter().map(|peer| &peer.incarnation).collect::<Vec<_>>(), vec![&earlier]);
}

#[test]
fn keeps_changes_received_before_clock_sync() {
    for guess in [9 * MINUTE, 100 * SECOND as i64, 60 * MINUTE, -9 * MINUTE] {
        let mut world = World::new(&[0, 0, 0], &[0, 1, 2]);
        world.settle();
        for _ in 0..100 {
            world.ask(0, "/global");
        }
        world.run(500 * MS);
        // The region loses its counts, and its store's clock has the same error as the node's estimate.
        world.stores[0] =
            SkewedStore { table: RecordTable::new(1_000, StoreEpoch(2)), off: guess, ppm: 0 };
        world.restart(0, guess);
        (1..3).for_each(|other| world.connect(0, other));
        world.run(1_500 * MS);
        assert!(!world.ask(0, "/global"), "{guess}");
    }
}

#[test]
fn clock_settles_after_three_seconds_without_a_store() {
    let mut world = World::new(&[0], &[0]);
    world.report_time(5 * MINUTE);
    world.check_without_store(0, "/region");
    world.run(3 * SECOND);
    let shown = world.cluster_time(0);
    world.report_time(0);
    assert!(world.cluster_time(0) >= shown, "it does not run back");
}
