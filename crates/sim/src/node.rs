//! A simulated node. Each incarnation has its own engine and clock.

use tidegate_core::{
    check::{CheckLimits, CheckOptions, CheckSubject, Purpose, WaitQueue},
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

/// Requests with up to this many attributes use a small array.
const INLINE_ATTRIBUTES: usize = 4;
/// Building a frame scans every shard, so the shard count scales with the callers, up to a real server's.
const CALLERS_PER_SHARD: u64 = 625;
const MAX_SHARDS: u64 = 64;
/// How often a node checks whether an unreachable store is back.
const POLL_INTERVAL: Micros = Micros::from_millis(100);
/// The minimum interval between wake-ups, matching a real timer's resolution.
const TIMER_RESOLUTION: Micros = Micros::from_millis(1);
/// Keeps incarnations' monotonic clocks far enough apart that mixing them up is obvious.
const MONO_CLOCK_SPACING: u64 = 1_000_000_000_000;

/// One incarnation of a node.
pub(crate) struct NodeIncarnation {
    /// The index among all incarnations.
    pub number: usize,
    pub identity: Incarnation,
    /// The engine, which decides and replicates.
    pub engine: Engine<OrderChecked>,
    /// Guards calls to the store.
    pub guard: SimStoreGuard,
    /// Checks waiting for a quota transfer.
    pub waiting: WaitQueue,
    started: SimTime,
    /// How fast the monotonic clock runs, in ppm above true time.
    drift_ppm: i64,
    /// When the timer next fires.
    pub wake_at: SimTime,
    /// When the process resumes from a pause.
    pub paused_until: SimTime,
    /// When to next read the store's clock. Check replies carry it too, but may be infrequent.
    pub read_clock_at: SimTime,
    /// The stage of graceful shutdown, if one has begun. A stopping node accepts no requests.
    pub stop: Option<StopStage>,
}

/// The stages of graceful shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StopStage {
    /// Finishing in-flight checks by this deadline and flushing write-backs.
    Draining(SimTime),
    /// Sending the remaining changes.
    HandingOver,
    /// Waiting for the final frames to arrive.
    Closing,
}

/// A node, alive or not.
pub(crate) struct SimNode {
    pub id: NodeId,
    pub region: usize,
    /// The current incarnation.
    pub incarnation: Option<NodeIncarnation>,
}

/// A node's clocks when it starts.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StartClocks {
    /// The wall clock.
    pub wall: ClusterTime,
    /// How fast the monotonic clock runs, in ppm above true time.
    pub drift_ppm: i64,
}

impl SimNode {
    /// A node that has never run.
    pub(crate) const fn new(id: NodeId, region: usize) -> Self {
        Self { id, region, incarnation: None }
    }

    /// Returns incarnation `number` if it is still running.
    pub(crate) fn living(&self, number: usize) -> Option<&NodeIncarnation> {
        self.incarnation.as_ref().filter(|incarnation| incarnation.number == number)
    }

    /// Returns incarnation `number` if it is running and accepting requests.
    pub(crate) fn serving(&self, number: usize) -> Option<&NodeIncarnation> {
        self.living(number).filter(|incarnation| incarnation.stop.is_none())
    }

    /// Starts a new incarnation. As on a real server, the boot number is the wall clock in milliseconds.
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
            max_call_time: Some(store.deadline()),
            shards: (callers / CALLERS_PER_SHARD).next_power_of_two().min(MAX_SHARDS) as usize,
            regions: Regions::first(topology.split()),
            max_cached: scenario.node.max_cached,
            max_outbox: scenario.node.max_outbox,
            expects_peers: topology.regions.len() > 1,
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

/// Returns an incarnation's monotonic time at `age`.
const fn mono_at(number: usize, age: Micros) -> MonoTime {
    MonoTime((number as u64 + 1) * MONO_CLOCK_SPACING + age.0)
}

impl NodeIncarnation {
    /// Reads the monotonic clock.
    pub(crate) fn mono(&self, now: SimTime) -> MonoTime {
        let age = now.since(self.started);
        mono_at(self.number, Micros(age.0.saturating_add_signed(drifted(age, self.drift_ppm))))
    }

    /// Returns when the timer should next fire: at the engine's next deadline, but never immediately. An unreachable
    /// store is only polled.
    pub(crate) fn next_wake(&self, now: SimTime, reachable: bool) -> SimTime {
        let mono = self.mono(now);
        let deadline = self.engine.next_deadline(mono);
        let look = if reachable { mono } else { mono + POLL_INTERVAL };
        let deadline = self.engine.next_store(mono).max(look).min(deadline);
        let age = deadline.since(mono_at(self.number, Micros::ZERO));
        // Convert from the drifting clock to true time. Waking slightly early is harmless.
        let true_age = age.0.saturating_add_signed(-drifted(age, self.drift_ppm));
        let late = Micros(u64::from(self.drift_ppm != 0));
        let deadline = self.started + Micros(true_age) + late;
        deadline.min(self.read_clock_at).max(now + TIMER_RESOLUTION)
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
        // Most requests have few attributes, so avoid initializing a full-size array.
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
        CheckLimits::find(policies, &SECRET, &check, options)
            .map(|limits| {
                self.engine.plan(limits, &SECRET, self.mono(now), &check, Purpose::Charge, options)
            })
            .expect("the scenario was checked for subjects that meet too many limits")
    }
}
