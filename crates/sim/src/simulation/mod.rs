//! The simulation: a single event queue that drives nodes, stores, links and measurements.

use std::collections::{BTreeMap, BTreeSet};

use slab::Slab;
use tidegate_core::{
    check::Waiter,
    ids::{Boot, HoldId, Incarnation, NodeId, RegionNumber},
    policy::PolicySet,
    store::{Counts, EpochTag},
    store_guard::breaker::TripReason,
    time::{Micros, StoreTime, WindowId},
};

use crate::{
    central::CentralLimiter,
    checker::{Charge, Checkers, FloodMeter, History, Observation, StepOperation, StoredEntry},
    cost::StoreWork,
    explain::CallerRecorder,
    ledger::{AdmissionLedger, TooManyWindowsError},
    network::SimNetwork,
    node::SimNode,
    outcomes::CallerOutcomes,
    queue::{EventQueue, SimTime},
    rare::RareState,
    report::{RegionReport, RunReport, ScriptResponse},
    rng::RandomStream,
    scenario::{ClockFault, Reload, Scenario},
    store::SimStore,
    subjects::Subjects,
    trace::TraceHash,
    workload::ArrivalSource,
};
use leases::{ClientCall, SimClients};
use metadata::metadata;
use reservations::{ClientSettlement, OpenHold, ReservationPlan};
use scheduling::{CallInFlight, JobEvent, SimJob};
use streams::SimStreams;

pub(crate) use report::limit_reports;

mod calls;
mod credits;
mod expectations;
mod explain;
mod frames;
mod leases;
mod lifecycle;
mod links;
mod metadata;
mod recording;
mod records;
mod recovery;
mod refunds;
mod regions;
mod report;
mod requests;
mod reservations;
mod sampling;
mod scheduling;
mod store_tasks;
mod streams;
mod timeline;
mod waits;

/// A scheduled event.
#[derive(Debug, Clone, Copy)]
enum SimEvent {
    Arrival { source: usize },
    Check { node: usize, incarnation: usize, spec: RequestSpec },
    Job { job: usize, event: JobEvent },
    JobsExpire { node: usize, incarnation: usize },
    CallEnds { call: usize },
    Refund { refund: usize },
    Credit { credit: usize },
    ChangeRegions { change: usize },
    Settle { settlement: usize },
    HoldExpires { id: HoldId },
    Stream { stream: usize },
    LeaseEnds { client: usize },
    Wake { node: usize, incarnation: usize },
    Frame { frame: usize },
    Dial { link: usize },
    Connected { link: usize, epoch: u64 },
    PartitionBegins { partition: usize },
    LinkTimeout { link: usize, epoch: u64, since: SimTime },
    PeerLost { node: usize, incarnation: usize, peer: usize },
    Stop { restart: usize },
    End { node: usize, incarnation: usize },
    Start { node: usize },
    Pause { pause: usize },
    StoreSaved { loss: usize },
    StoreLost { loss: usize },
    StoreSetForward { region: usize },
    RecordsExpire { until: SimTime },
    Healed,
    LoadBegins,
    Sweep,
    Sample,
    Quiet,
}

/// A client's request, small enough for an event.
#[derive(Debug, Clone, Copy, Default)]
struct RequestSpec {
    subject: u32,
    cost: u32,
    /// When its client first sent it.
    arrived: SimTime,
    /// Whether the request arrived in the measured period.
    measured: bool,
    /// Microseconds from admission to refund, or 0 for no refund.
    refunded: u32,
    /// The number of earlier attempts that were denied.
    again: u32,
    /// The idempotency key's number, or 0 for none.
    idempotency_key: u32,
    /// The reservation plan, if the request reserves its cost.
    reserve: Option<ReservationPlan>,
    /// The sender, if it is a leasing client.
    client: Option<ClientCall>,
    /// The index into `waiters`, while waiting for a quota transfer.
    waiter: Option<u32>,
}

impl RequestSpec {
    const fn subject(&self) -> usize {
        self.subject as usize
    }

    const fn cost(&self) -> u64 {
        self.cost as u64
    }
}

/// A request at its node.
#[derive(Debug, Clone, Copy)]
struct Request {
    spec: RequestSpec,
    node: usize,
    incarnation: usize,
    region: usize,
}

/// A scheduled refund.
struct Refund {
    /// The refunding node and incarnation, or `None` for the central limiter.
    by: Option<(usize, usize)>,
    /// Whose request it was.
    subject: usize,
    charges: Vec<Charge>,
}

struct FrameInFlight {
    link: usize,
    epoch: u64,
    from: usize,
    to: usize,
    bytes: Vec<u8>,
    /// Whether the bytes were corrupted in transit.
    corrupt: bool,
}

/// A run in progress.
pub struct Simulation<'a> {
    scenario: &'a Scenario,
    seed: u64,
    queue: EventQueue<SimEvent>,
    trace: TraceHash,
    events: u64,
    /// Each region's ID in records.
    region_numbers: Vec<RegionNumber>,
    subjects: Subjects,
    nodes: Vec<SimNode>,
    stores: Vec<SimStore>,
    network: SimNetwork,
    sources: Vec<ArrivalSource>,
    balance: RandomStream,
    central: CentralLimiter,
    ledger: AdmissionLedger,
    outcomes: CallerOutcomes,
    explained: Option<CallerRecorder<'a>>,
    checkers: Checkers,
    flood: Option<FloodMeter>,
    jobs: Slab<SimJob>,
    calls: Slab<CallInFlight>,
    flights: Slab<FrameInFlight>,
    refunds: Slab<Refund>,
    /// Draws which requests are refunded, and when.
    refunding: RandomStream,
    refunded: u64,
    /// Units that count as refunded, although a store may not have refunded them.
    refunds_lost: u64,
    /// Draws which requests are sent again with the same idempotency key, when, and to which node.
    repeating: RandomStream,
    /// Idempotency keys so far.
    idempotency_keys: u32,
    /// The `(idempotency key, incarnation)` pairs admitted without the store.
    local_decisions: BTreeSet<(u32, usize)>,
    /// Draws which requests reserve their cost, and how they are settled.
    reserving: RandomStream,
    settlements: Slab<ClientSettlement>,
    /// Reservations in stores.
    holds: BTreeMap<HoldId, OpenHold>,
    waiters: Slab<Waiter>,
    responses: Vec<ScriptResponse>,
    clients: SimClients,
    streams: SimStreams,
    incarnations: BTreeMap<Incarnation, usize>,
    /// The apparent sender of corrupt frames.
    unknown_incarnation: Incarnation,
    counts: Vec<RegionReport>,
    /// Circuit breaker trips in past incarnations, by cause.
    opened: [u64; TripReason::ALL.len()],
    rare_states: BTreeMap<RareState, u64>,
    /// Transactions executed by replaced servers.
    by_replaced: u64,
    quiet: bool,
    /// The key that was sampled last.
    next_read: usize,
    bytes_before_load: u64,
    bytes_under_load: u64,
    store_work: StoreWork,
    /// The charges made by the most recent store transaction.
    steps: Vec<StepOperation>,
    /// Buffers that are reused for each request.
    records: Vec<(usize, Option<WindowId>)>,
    entries: Vec<StoredEntry>,
    replies: Vec<(EpochTag, Counts, u64)>,
    charges: Vec<Charge>,
}

impl<'a> Simulation<'a> {
    /// Creates a simulation at the start of `scenario`.
    pub fn new(scenario: &'a Scenario, seed: u64) -> Result<Self, TooManyWindowsError> {
        let topology = &scenario.topology;
        let regions = topology.regions.len();
        let schedule = &scenario.schedule;
        scenario.policies.set_time(schedule.cluster_time(schedule.load_start));
        let mut subjects = Subjects::new(&scenario.policies, &scenario.loads, regions);
        subjects.change(&scenario.reloads, schedule);
        subjects.credit(&scenario.credits, &scenario.policies, schedule);
        let ledger = AdmissionLedger::new(&subjects, regions, schedule)?;
        let all_load = schedule.load_end.since(schedule.load_start);
        let stores = (0..regions).map(|region| {
            let faults =
                scenario.faults.store_faults.iter().filter(|f| f.region == region).copied();
            let random = RandomStream::new(seed, "store", region as u64);
            let error = scenario.faults.store_clock_error(region, SimTime(0));
            let time = StoreTime(schedule.cluster_time(SimTime(0)).0.saturating_add_signed(error));
            SimStore::new(scenario.store, faults.collect(), time, random)
        });
        let history = History::new(subjects.keys.clone(), regions, metadata(scenario, &subjects));
        let region_numbers = topology.regions.iter().map(|r| RegionNumber::of(&r.name));
        let mut world = Self {
            scenario,
            seed,
            queue: EventQueue::new(),
            trace: TraceHash::new(),
            events: 0,
            region_numbers: region_numbers.collect(),
            nodes: topology.nodes().into_iter().map(|(r, id)| SimNode::new(id, r)).collect(),
            stores: stores.collect(),
            network: SimNetwork::new(topology.clone(), seed),
            sources: ArrivalSource::all(&scenario.loads, &subjects.first_of_load, seed, all_load),
            balance: RandomStream::new(seed, "balance", 0),
            central: CentralLimiter::for_scenario(&subjects, scenario),
            ledger,
            outcomes: CallerOutcomes::new(&subjects, schedule),
            explained: None,
            checkers: Checkers::new(history),
            flood: FloodMeter::new(scenario, &subjects),
            jobs: Slab::default(),
            calls: Slab::default(),
            flights: Slab::default(),
            refunds: Slab::default(),
            refunding: RandomStream::new(seed, "refunds", 0),
            refunded: 0,
            refunds_lost: 0,
            repeating: RandomStream::new(seed, "repeats", 0),
            idempotency_keys: 0,
            local_decisions: BTreeSet::new(),
            reserving: RandomStream::new(seed, "reservations", 0),
            settlements: Slab::default(),
            holds: BTreeMap::new(),
            waiters: Slab::default(),
            responses: Vec::new(),
            clients: SimClients::new(seed),
            streams: SimStreams::default(),
            incarnations: BTreeMap::new(),
            unknown_incarnation: unknown_incarnation(),
            counts: vec![RegionReport::default(); regions],
            opened: [0; TripReason::ALL.len()],
            rare_states: BTreeMap::new(),
            by_replaced: 0,
            quiet: false,
            next_read: 0,
            bytes_before_load: 0,
            bytes_under_load: 0,
            store_work: StoreWork::default(),
            steps: Vec::new(),
            records: Vec::new(),
            entries: Vec::new(),
            replies: Vec::new(),
            charges: Vec::new(),
            subjects,
        };
        world.prepare();
        Ok(world)
    }

    /// Schedules all events that are known in advance.
    fn prepare(&mut self) {
        let schedule = self.scenario.schedule;
        for node in 0..self.nodes.len() {
            self.queue.push(SimTime(0), SimEvent::Start { node });
        }
        for source in 0..self.sources.len() {
            self.next_arrival(source);
        }
        for (partition, metadata) in self.scenario.topology.partitions.iter().enumerate() {
            self.queue.push(metadata.start, SimEvent::PartitionBegins { partition });
        }
        for (credit, metadata) in self.scenario.credits.iter().enumerate() {
            self.queue.push(metadata.at, SimEvent::Credit { credit });
        }
        let faults = &self.scenario.faults;
        for (change, metadata) in faults.configs.iter().enumerate() {
            self.queue.push(metadata.at, SimEvent::ChangeRegions { change });
        }
        for (restart, metadata) in faults.restarts.iter().enumerate() {
            self.queue.push(metadata.at, SimEvent::Stop { restart });
        }
        for (pause, metadata) in faults.pauses.iter().enumerate() {
            self.queue.push(metadata.at, SimEvent::Pause { pause });
        }
        for (loss, metadata) in faults.store_losses.iter().enumerate() {
            if let Some(back) = metadata.back {
                let saved = SimTime(metadata.at.0.saturating_sub(back.0));
                self.queue.push(saved, SimEvent::StoreSaved { loss });
            }
            self.queue.push(metadata.at, SimEvent::StoreLost { loss });
        }
        for fault in &faults.clocks {
            let ClockFault::Store { region, at, offset, .. } = *fault else { continue };
            // Records expire early until nodes detect the clock step. Late replies can mask it, and other regions learn
            // of a backward step only from the next reports.
            let hiding = faults.store_faults.iter().filter(|f| f.region == region && f.start <= at);
            let known = hiding.map(|fault| fault.end).fold(at, SimTime::max);
            if offset > 0 {
                self.queue.push(at, SimEvent::RecordsExpire { until: known });
                self.queue.push(at, SimEvent::StoreSetForward { region });
            } else if offset < -1_000_000 {
                let until = known + Micros::from_secs(2);
                self.queue.push(at, SimEvent::RecordsExpire { until });
            }
        }
        self.queue.push(self.checkers.history.metadata.healed, SimEvent::Healed);
        self.queue.push(SimTime(0), SimEvent::Sweep);
        self.queue.push(schedule.load_start, SimEvent::LoadBegins);
        self.queue.push(schedule.load_start, SimEvent::Sample);
        self.queue.push(schedule.load_end, SimEvent::Quiet);
    }

    /// Handles all events before a time.
    pub fn run_until(&mut self, end: SimTime) {
        while let Some((now, event)) = self.queue.pop_before(end) {
            self.events += 1;
            self.trace.number(now.0);
            self.handle(now, event);
        }
    }

    /// Runs the scenario to completion and returns its report. Must be called only once.
    pub fn run(&mut self) -> RunReport {
        let end = self.scenario.schedule.end;
        self.run_until(end);
        self.audit_streams(end);
        (0..self.stores.len()).for_each(|region| self.show_store(end, region));
        for node in 0..self.nodes.len() {
            if let Some(incarnation) = self.nodes[node].incarnation.take() {
                self.collect_stats(end, &incarnation);
            }
        }
        self.checkers.finish(end);
        self.report()
    }

    fn handle(&mut self, now: SimTime, event: SimEvent) {
        if let Some(until) = self.paused_until(now, event) {
            self.queue.push(until, event);
            return;
        }
        match event {
            SimEvent::Check { node, incarnation, spec } => self.check(now, node, incarnation, spec),
            SimEvent::Arrival { source } => self.arrive(now, source),
            SimEvent::Job { job, event } => self.advance_job(now, job, event),
            SimEvent::JobsExpire { node, .. } => self.expire_jobs(now, node),
            SimEvent::CallEnds { call } => self.end_call(now, call),
            SimEvent::Refund { refund } => self.refund(now, refund),
            SimEvent::Credit { credit } => self.add_credit(now, credit),
            SimEvent::ChangeRegions { change } => self.change_regions(now, change),
            SimEvent::Settle { settlement } => self.settle(now, settlement),
            SimEvent::HoldExpires { id } => self.expire_hold(now, id),
            SimEvent::Stream { stream } => self.update_stream(now, stream),
            SimEvent::LeaseEnds { client } => self.settle_leases(now, client),
            SimEvent::Wake { node, incarnation } => self.wake(now, node, incarnation),
            SimEvent::Frame { frame } => self.deliver(now, frame),
            SimEvent::Dial { link } => self.dial(now, link),
            SimEvent::Connected { link, epoch } => self.connect(now, link, epoch),
            SimEvent::PartitionBegins { partition } => self.begin_partition(now, partition),
            SimEvent::LinkTimeout { link, epoch, since } => {
                self.time_out_link(now, link, epoch, since);
            }
            SimEvent::PeerLost { node, incarnation, peer } => {
                self.lose_peer(now, node, incarnation, peer);
            }
            SimEvent::Stop { restart } => self.stop(now, restart),
            SimEvent::End { node, incarnation } => self.end(now, node, incarnation),
            SimEvent::Pause { pause } => self.pause(now, pause),
            SimEvent::StoreSaved { loss } => self.save_store(loss),
            SimEvent::StoreLost { loss } => self.lose_store(now, loss),
            SimEvent::StoreSetForward { region } => self.expire_holds_of(now, region),
            SimEvent::RecordsExpire { until } => {
                self.checkers.observe(now, &Observation::StoreExpired { until });
            }
            SimEvent::Healed => self.checkers.observe(now, &Observation::Healed),
            SimEvent::LoadBegins => self.bytes_before_load = self.network.bytes_between_regions,
            SimEvent::Start { node } => self.start(now, node),
            SimEvent::Sweep => self.sweep(now),
            SimEvent::Sample => self.sample(now),
            SimEvent::Quiet => {
                self.quiet = true;
                self.bytes_under_load = self.network.bytes_between_regions - self.bytes_before_load;
                self.checkers.observe(now, &Observation::Quiet);
                self.sample(now);
            }
        }
    }

    /// Adds an event to the trace: its kind, and two numbers about it.
    fn trace_event(&mut self, kind: u8, a: u64, b: u64) {
        self.trace.number(u64::from(kind));
        self.trace.number(a);
        self.trace.number(b);
    }

    /// Returns when an event's node resumes, if it is paused.
    fn paused_until(&mut self, now: SimTime, event: SimEvent) -> Option<SimTime> {
        let (node, incarnation) = match event {
            SimEvent::Wake { node, incarnation }
            | SimEvent::JobsExpire { node, incarnation }
            | SimEvent::Check { node, incarnation, .. } => (node, incarnation),
            SimEvent::Job { job, event: JobEvent::Reply | JobEvent::Timeout } => {
                (self.jobs[job].node, self.jobs[job].incarnation)
            }
            SimEvent::CallEnds { call } => (self.calls[call].node, self.calls[call].incarnation),
            SimEvent::Refund { refund } => self.refunds.get_mut(refund)?.by?,
            SimEvent::Settle { settlement } => self.settlements.get_mut(settlement)?.by,
            SimEvent::Frame { frame } => {
                let node = self.flights.get_mut(frame)?.to;
                (node, self.nodes[node].incarnation.as_ref()?.number)
            }
            _ => return None,
        };
        let incarnation = self.nodes[node].living(incarnation)?;
        (now < incarnation.paused_until).then_some(incarnation.paused_until)
    }

    /// The current policies of a node.
    fn policies(&self, now: SimTime, node: usize) -> &'a PolicySet {
        let read = Reload::of(&self.scenario.reloads, node, self.nodes.len(), now);
        read.unwrap_or(&self.scenario.policies)
    }

    /// The clock of a region's store.
    fn store_time(&self, region: usize, now: SimTime) -> StoreTime {
        let error = self.scenario.faults.store_clock_error(region, now);
        StoreTime(self.scenario.schedule.cluster_time(now).0.saturating_add_signed(error))
    }
}

/// Returns an incarnation that belongs to no node.
fn unknown_incarnation() -> Incarnation {
    let id = NodeId::new("nowhere", "nobody").expect("names");
    Incarnation { id, boot: Boot(0) }
}
