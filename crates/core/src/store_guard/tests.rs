use alloc::{boxed::Box, collections::VecDeque, vec::Vec};

use rand::{SeedableRng, rngs::Xoshiro256PlusPlus};

use super::{breaker::BreakerState, *};
use crate::{
    ids::{Caller, Key, LimitId},
    sharding::mix,
    store::{LimitKind, MAX_CALL_COST, OpKind, Operation, StoreCommand, StoreShard},
    time::{Micros, MonoTime, WindowId},
};

const TICK: Micros = Micros(100);
/// The server runs two charges per tick, or 20,000 per second.
const TIME_PER_COST: Micros = Micros(50);

fn charge(caller: u64, limits: &[u64]) -> StoreCommand {
    let operation = |limit: &u64| {
        let key = Key { caller: Caller([caller, mix(caller)]), limit: LimitId(*limit) };
        Operation::new(key, WindowId(1), LimitKind::Count, OpKind::Charge { cost: 1, hold: None })
    };
    StoreCommand::new(limits.iter().map(operation).collect())
}

fn policy(limit: u64) -> Flow {
    Flow::NewCallers(LimitSet::of(&charge(0, &[limit])))
}

#[derive(Debug, Clone, Copy)]
struct Request {
    flow: Flow,
    cost: u32,
    arrival: MonoTime,
}

/// Nodes that share a server, which runs one call at a time.
#[derive(Default)]
struct Region {
    nodes: Vec<Scheduler<Request>>,
    shards: usize,
    now: MonoTime,
    round_trip: Micros,
    busy_until: MonoTime,
    in_flight: VecDeque<(MonoTime, usize, Vec<Request>, ScheduledCall)>,
    submitted: usize,
    served: Vec<(Request, Micros)>,
    failed: Vec<(Flow, StoreFailure)>,
}

impl Region {
    fn new(nodes: usize, shards: usize, round_trip: Micros) -> Self {
        let node = |_| {
            let random = Box::new(Xoshiro256PlusPlus::seed_from_u64(1));
            let mut scheduler = Scheduler::new(SchedulerSettings::default(), random);
            scheduler.set_reachable(MonoTime(0), true);
            scheduler.handle_probe(round_trip);
            scheduler
        };
        Self { nodes: (0..nodes).map(node).collect(), shards, round_trip, ..Self::default() }
    }

    /// Spreads jobs over the nodes and shards.
    fn submit(&mut self, flow: Flow, count: usize) {
        for _ in 0..count {
            self.submitted += 1;
            let random = (mix(self.submitted as u64) >> 32) as usize;
            let shard = StoreShard((random / self.nodes.len() % self.shards) as u16);
            let deadline =
                Deadline::new(self.now, Micros::from_millis(100), Micros::from_millis(30));
            let job = match flow {
                Flow::Backlog => Job::script(shard, flow, MAX_CALL_COST),
                _ => Job::command(
                    shard,
                    &charge(0, &[0]),
                    CallTerms { flow, deadline: Some(deadline) },
                ),
            };

            let request = Request { flow, cost: job.cost, arrival: self.now };
            let node = random % self.nodes.len();
            if let Err((_, failure)) = self.nodes[node].submit(self.now, job.with(request)) {
                self.failed.push((flow, failure));
            }
        }
    }

    /// Runs for `millis`, with this many new jobs per millisecond.
    fn run(&mut self, millis: u64, load: &[(Flow, usize)]) {
        for _ in 0..millis {
            load.iter().for_each(|(flow, count)| self.submit(*flow, *count));
            (0..10).for_each(|_| self.tick());
        }
    }

    fn tick(&mut self) {
        let now = self.now;
        while self.in_flight.front().is_some_and(|(due, ..)| *due <= now) {
            let (_, node, requests, call) = self.in_flight.pop_front().unwrap();
            self.nodes[node].complete(now, call, requests.iter().map(|_| Ok(())));
            self.served
                .extend(requests.iter().map(|request| (*request, now.since(request.arrival))));
        }
        for (node, scheduler) in self.nodes.iter_mut().enumerate() {
            while let Some(action) = scheduler.poll(now) {
                match action {
                    SchedulerAction::Send(requests, call) => {
                        let cost: u32 = requests.iter().map(|request| request.cost).sum();
                        self.busy_until =
                            self.busy_until.max(now) + TIME_PER_COST.times(cost.into());
                        self.in_flight.push_back((
                            self.busy_until + self.round_trip,
                            node,
                            requests,
                            call,
                        ));
                    }
                    SchedulerAction::Shed(request, failure) => {
                        self.failed.push((request.flow, failure));
                    }
                    SchedulerAction::Report(_) => {}
                }
            }
        }
        self.now += TICK;
    }

    fn latencies(&self, flow: Flow) -> impl Iterator<Item = u64> {
        let served = self.served.iter().filter(move |(request, _)| request.flow == flow);
        served.map(|(_, latency)| latency.as_millis())
    }

    fn breaker(&self) -> BreakerState {
        self.nodes.iter().map(|node| node.status(self.now).state).max().unwrap()
    }
}

#[test]
fn flood_keeps_the_server_busy_and_harms_only_itself() {
    for (nodes, shards, round_trip) in [(1, 1, 100), (1, 16, 100), (20, 1, 500), (1, 1, 15_000)] {
        let mut region = Region::new(nodes, shards, Micros(round_trip));
        let load = [(policy(1), 60), (policy(2), 1)];
        region.run(500, &load);
        region.served.clear();
        region.run(1_000, &load);

        let case = (nodes, shards, round_trip);
        let in_time = region.latencies(policy(1)).filter(|millis| *millis <= 100).count();
        assert!(in_time > 18_000, "{case:?}: {in_time}");
        let slowest = region.latencies(policy(2)).max().unwrap();
        assert!(slowest < 60, "{case:?}: {slowest} ms");
        assert!(
            region.failed.iter().all(|failed| *failed == (policy(1), StoreFailure::Overload)),
            "{case:?}"
        );
    }
}

#[test]
fn background_work_gets_a_small_share_of_a_busy_server_and_all_of_an_idle_one() {
    for shards in [1, 16] {
        let mut region = Region::new(1, shards, TICK);
        region.submit(Flow::Backlog, 300);
        region.run(1_000, &[(policy(1), 60), (policy(2), 2)]);
        let done = region.latencies(Flow::Backlog).count();
        assert!((10..=35).contains(&done), "{shards} shards: {done} calls of 3.2 ms");

        region.run(1_000, &[]);
        assert_eq!(region.latencies(Flow::Backlog).count(), 300);
    }
}

#[test]
fn idle_scheduler_sends_at_once_and_commits_go_first() {
    let mut region = Region::new(1, 1, TICK);
    region.submit(policy(1), 100);
    region.submit(Flow::Commit, 100);
    region.tick();

    let (_, _, requests, _) = &region.in_flight[0];
    assert_eq!(requests.len(), MAX_CALL_COST as usize);
    assert!(requests.iter().all(|request| request.flow == Flow::Commit));
}

#[test]
fn only_full_batches_get_a_third_and_fourth_call() {
    let mut region = Region::new(1, 1, TICK);
    region.run(20, &[(policy(1), 15)]);
    assert!(region.in_flight.len() <= 2);

    // Fast replies let the window grow beyond two calls.
    let mut most = 0;
    region.submit(policy(1), 4_000);
    for _ in 0..100 {
        region.tick();
        region.in_flight.iter_mut().for_each(|(due, ..)| *due = (*due).min(region.now + TICK));
        most = most.max(region.in_flight.len());
    }
    assert_eq!(most, 4);
}

#[test]
fn longest_queue_pays_when_there_are_too_many_jobs() {
    let mut region = Region::new(1, 1, TICK);
    region.submit(policy(1), 8_192);
    region.submit(policy(2), 10);
    region.tick();
    assert_eq!(region.failed, [(policy(1), StoreFailure::Overload); 10]);
}

#[test]
fn silent_server_gets_no_more_calls_and_opens_the_breaker() {
    let mut region = Region::new(1, 1, TICK);
    region.busy_until = MonoTime(60_000_000);
    region.run(200, &[(policy(1), 1)]);
    assert_eq!(region.in_flight.len(), 2);
    assert_eq!(region.failed[0].1, StoreFailure::Stalled);
    assert_eq!(region.breaker(), BreakerState::Open);

    // Background work waits until the connection is given up, which frees the window.
    region.submit(Flow::Backlog, 1);
    region.run(200, &[]);
    region.failed.clear();
    region.nodes[0].set_reachable(region.now, false);
    region.nodes[0].set_reachable(region.now, true);
    region.run(1, &[(policy(1), 1)]);
    assert_eq!(region.failed, [(Flow::Backlog, StoreFailure::Unreachable)]);
    assert_eq!(region.in_flight.len(), 3);
}

#[test]
fn round_trip_follows_a_slower_network_but_not_a_long_flood() {
    let mut region = Region::new(1, 1, Micros(300));
    let flood = |region: &mut Region, probes| {
        for _ in 0..probes {
            region.served.clear();
            region.run(50, &[(policy(1), 30), (policy(2), 1)]);
            region.nodes[0].handle_probe(region.busy_until.since(region.now) + region.round_trip);
        }
    };
    flood(&mut region, 40);
    assert!(region.busy_until.since(region.now) < Micros::from_millis(16));

    region.round_trip = Micros::from_millis(15);
    flood(&mut region, 40);
    assert!(region.served.len() > 250, "{} in 50 ms", region.served.len());
}

#[test]
fn tail_latency_opens_the_breaker_only_without_a_flood() {
    for (checks_per_milli, must_open) in [(60, false), (1, true)] {
        let mut region = Region::new(1, 1, Micros::from_millis(15));
        for _ in 0..20 {
            region.run(110, &[(policy(1), checks_per_milli)]);
            region.busy_until = region.busy_until.max(region.now) + Micros::from_millis(50);
        }
        assert_eq!(region.failed.contains(&(policy(1), StoreFailure::Open)), must_open);
    }
}

#[test]
fn migrating_shard_does_not_block_the_others() {
    let mut region = Region::new(1, 16, TICK);
    region.submit(Flow::Backlog, 1);
    region.tick();
    let (.., waiting) = region.in_flight.pop_front().unwrap();
    region.nodes[0].handle_migration(waiting.shard);
    region.run(100, &[(policy(1), 1)]);
    assert!(region.served.len() > 85, "{}", region.served.len());
}

#[test]
fn single_use_keys_do_not_displace_returning_callers() {
    let callers = KnownCallers::new(16);
    let is_known =
        |caller| matches!(callers.classify(&charge(caller, &[1, 2])), Flow::KnownCallers(_));
    for caller in 0..48 {
        assert_eq!([is_known(caller), is_known(caller)], [false, true]);
    }

    let false_positives = (1_000..11_000).filter(|caller| is_known(*caller)).count();
    assert!(false_positives < 10, "{false_positives}");
    assert!((0..48).all(is_known));
}

#[test]
fn merges_share_a_call_only_with_merges_of_their_flow() {
    let calls_for = |jobs: &[(Flow, OpKind)]| {
        let (mut scheduler, now) = (Region::new(1, 1, Micros::ZERO).nodes.remove(0), MonoTime(0));
        for &(flow, op_kind) in jobs {
            let mut command = charge(0, &[0]);
            command.operations[0].op_kind = op_kind;
            let job = Job::command(StoreShard(0), &command, CallTerms::background(flow));
            scheduler.submit(now, job.with(Request { flow, cost: 1, arrival: now })).unwrap();
        }
        let actions = core::iter::from_fn(|| scheduler.poll(now));
        actions.filter(|action| matches!(action, SchedulerAction::Send(..))).count()
    };

    let merge = (Flow::Catalog, OpKind::Merge);
    assert_eq!(calls_for(&[merge, merge]), 1);
    assert_eq!(calls_for(&[merge, (Flow::Backlog, OpKind::Merge)]), 2);
    assert_eq!(calls_for(&[merge, (Flow::Catalog, OpKind::Peek)]), 2);
}
