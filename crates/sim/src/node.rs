//! A node: an engine with a clock of its own, for each of its runs.

use tidegate_core::{
    check::{CheckOptions, CheckSubject, Purpose, WaitQueue},
    engine::{CheckPlan, Engine, EngineSettings},
    ids::{Boot, Incarnation, NodeId},
    policy::{MAX_ATTRIBUTES, PolicySet},
    region_weights::Regions,
    time::{ClusterTime, Micros, MonoTime},
};

use crate::{
    guard::SimStoreGuard,
    lock_order::OrderChecked,
    queue::SimTime,
    rng::RandomStream,
    scenario::{Scenario, drifted},
    subjects::{LoadSubject, SECRET},
};

/// The number of attributes that most requests do not exceed.
const INLINE_ATTRIBUTES: usize = 4;
/// Each frame looks at every shard. So their number follows the callers,
/// up to that of a server.
const CALLERS_PER_SHARD: u64 = 625;
const MAX_SHARDS: u64 = 64;
/// How often a node checks whether an unreachable store is back.
const POLL_INTERVAL: Micros = Micros::from_millis(100);
/// The least time between two wake-ups of a node, as of a real one's timer.
const TIMER_GRAIN: Micros = Micros::from_millis(1);
/// The distance between the monotonic clocks of two lives: mixing them up cannot go unnoticed.
const MONO_CLOCK_SPACING: u64 = 1_000_000_000_000;

/// One run of one node.
pub(crate) struct NodeIncarnation {
    /// Its number among all lives.
    pub number: usize,
    pub identity: Incarnation,
    /// The engine, which decides and replicates.
    pub engine: Engine<OrderChecked>,
    /// The guard of its calls to the store.
    pub guard: SimStoreGuard,
    /// Its checks that wait for units.
    pub waiting: WaitQueue,
    started: SimTime,
    /// By how many millionths its monotonic clock runs too fast.
    drift_ppm: i64,
    /// The next wake-up of its timer.
    pub wake_at: SimTime,
    /// The end of its process' pause.
    pub paused_until: SimTime,
    /// When it reads its store's clock next: checks bring it too, but may be rare.
    pub read_clock_at: SimTime,
    /// How far it is with an orderly stop, if that has begun. It then takes no more requests.
    pub stop: Option<StopStage>,
}

/// The stages of an orderly stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StopStage {
    /// Its last checks end by this time, and it writes its sums.
    Draining(SimTime),
    /// It sends its last changes.
    HandingOver,
    /// Its last frames are under way.
    Closing,
}

/// A node, alive or not.
pub(crate) struct SimNode {
    pub id: NodeId,
    pub region: usize,
    /// The current run.
    pub incarnation: Option<NodeIncarnation>,
}

/// A node's clocks when it starts.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StartClocks {
    /// The wall clock.
    pub wall: ClusterTime,
    /// By how many millionths the monotonic clock runs too fast.
    pub drift_ppm: i64,
}

impl SimNode {
    /// A node that has never run.
    pub(crate) const fn new(id: NodeId, region: usize) -> Self {
        Self { id, region, incarnation: None }
    }

    /// Its current life, if that has this number.
    pub(crate) fn living(&self, number: usize) -> Option<&NodeIncarnation> {
        self.incarnation.as_ref().filter(|incarnation| incarnation.number == number)
    }

    /// Its current life, if that has this number and still takes requests.
    pub(crate) fn serving(&self, number: usize) -> Option<&NodeIncarnation> {
        self.living(number).filter(|incarnation| incarnation.stop.is_none())
    }

    /// Starts another run. Its boot number is its wall clock in milliseconds, as a server's.
    pub(crate) fn start(
        &mut self,
        number: usize,
        scenario: &Scenario,
        now: SimTime,
        clocks: StartClocks,
        seed: u64,
    ) -> Incarnation {
        let identity = Incarnation { id: self.id.clone(), boot: Boot(clocks.wall.0 / 1_000) };
        let Scenario { gossip_interval, reclaim_after, store, topology, .. } = scenario;
        let callers: u64 = scenario.loads.iter().map(|load| load.callers.count()).sum();
        let settings = EngineSettings {
            gossip_interval: *gossip_interval,
            reclaim_after: *reclaim_after,
            max_call_time: Some(store.timeout),
            shards: (callers / CALLERS_PER_SHARD).next_power_of_two().min(MAX_SHARDS) as usize,
            regions: Regions::first(topology.split()),
            max_cached: scenario.node.max_cached,
            max_outbox: scenario.node.max_outbox,
            ..EngineSettings::new(identity.clone())
        };
        let random = Box::new(RandomStream::new(seed, "engine", number as u64).into_rng());
        let engine = Engine::new(settings, mono_at(number, Micros::ZERO), clocks.wall, random)
            .expect("shards and buckets are powers of two");
        let incarnation = NodeIncarnation {
            number,
            identity: identity.clone(),
            engine,
            guard: SimStoreGuard::new(store, RandomStream::new(seed, "breaker", number as u64)),
            waiting: WaitQueue::default(),
            started: now,
            drift_ppm: clocks.drift_ppm,
            wake_at: SimTime(u64::MAX),
            paused_until: SimTime(0),
            read_clock_at: now,
            stop: None,
        };
        self.incarnation = Some(incarnation);
        identity
    }
}

/// The monotonic clock of a life at this age.
const fn mono_at(number: usize, age: Micros) -> MonoTime {
    MonoTime((number as u64 + 1) * MONO_CLOCK_SPACING + age.0)
}

impl NodeIncarnation {
    /// Its monotonic clock.
    pub(crate) fn mono(&self, now: SimTime) -> MonoTime {
        let age = now.since(self.started);
        mono_at(self.number, Micros(age.0.saturating_add_signed(drifted(age, self.drift_ppm))))
    }

    /// When its timer should fire: at the engine's next deadline, but not at once again. An unreachable store is not
    /// called, only checked now and then.
    pub(crate) fn next_wake(&self, now: SimTime, reachable: bool) -> SimTime {
        let mono = self.mono(now);
        let deadline = self.engine.next_deadline(mono);
        let look = if reachable { mono } else { mono + POLL_INTERVAL };
        let deadline = self.engine.next_store(mono).max(look).min(deadline);
        let age = deadline.since(mono_at(self.number, Micros::ZERO));
        // A clock that drifts shows this age earlier or later. Early by a little is harmless.
        let true_age = age.0.saturating_add_signed(-drifted(age, self.drift_ppm));
        let late = Micros(u64::from(self.drift_ppm != 0));
        let deadline = self.started + Micros(true_age) + late;
        deadline.min(self.read_clock_at).max(now + TIMER_GRAIN)
    }

    /// Plans one request of a subject.
    pub(crate) fn plan(
        &self,
        policies: &PolicySet,
        subject: &LoadSubject,
        amount: u64,
        now: SimTime,
        options: &CheckOptions<'_>,
    ) -> CheckPlan {
        // Most requests have few attributes, and an array for the maximum is long.
        let (mut few, mut many);
        let count = subject.attributes.len();
        let attributes = if count <= INLINE_ATTRIBUTES {
            few = [("", ""); INLINE_ATTRIBUTES];
            &mut few[..count]
        } else {
            many = [("", ""); MAX_ATTRIBUTES];
            &mut many[..count]
        };
        for (slot, (name, value)) in attributes.iter_mut().zip(&subject.attributes) {
            *slot = (name, value);
        }
        let (cost, costs) = subject.costs.request(amount);
        let options = &CheckOptions { costs: &costs, ..*options };
        let check = [CheckSubject { attributes, cost }];
        let policies = subject.isolated.as_deref().unwrap_or(policies);
        self.engine
            .plan_with(policies, &SECRET, self.mono(now), &check, Purpose::Charge, options)
            .expect("the scenario was checked for subjects that meet too many limits")
    }
}
