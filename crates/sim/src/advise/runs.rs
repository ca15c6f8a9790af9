//! The scenarios behind the advice for one limit.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use serde::Serialize;
use tidegate_core::{
    check::WAIT_MAX,
    policy::{Algorithm, Limit, PolicySet},
    time::Micros,
};

use super::alone::LimitAlone;
use crate::{
    customers::{Customer, Script, Setting},
    queue::SimTime,
    scenario::{
        Expectations, LEAD_IN, LoadCallers, RandomTraffic, RequestSource, RunSchedule, Scenario,
        ScenarioLoad, StoreFault, StoreLoss,
    },
    topology::Topology,
    workload::{COST_MAX, Cost, RecordedRequest, Recording, TrafficShape, borrowed},
};

/// The measured seconds of every run.
pub const MEASURED: u64 = 180;
/// The seconds of them in which a region is cut off.
pub const CUT: Range<u64> = 60..150;
/// The seconds in which a store does not answer. Then it is back, and empty.
pub const OUTAGE: Range<u64> = 100..110;
/// The region whose store is lost.
pub(super) const STORE_REGION: usize = 0;
/// The second in which the greedy customer's quota of a long window runs out: in the middle of both faults.
const RUNS_OUT_AT: u64 = 105;
/// The length of a recording's peak. A run has its middle at [`RUNS_OUT_AT`], so all of it is measured.
const PEAK: Micros = Micros::from_secs(60);
/// The shortest warm-up, in which forecasts and allocations settle.
const WARM_UP: Micros = Micros::from_secs(30);
/// The time of a store call, unless the scenario has one.
const STORE_DELAY: Micros = Micros::new(500);
/// The least `wait` that is recommended, and the round trips that it must cover.
const WAIT_MIN: Micros = Micros::from_millis(500);
const WAIT_ROUND_TRIPS: u64 = 2;
/// The consistencies, the preferred ones first.
const CONSISTENCIES: [&str; 2] = ["eventual", "strict"];
/// The greedy customer asks for this multiple of a limit.
const GREEDY_MULTIPLE: f64 = 3.0;
/// The requests per second that it sends at least: against a short window, and against a long one.
const GREEDY_RATES_MIN: [f64; 2] = [1.0, 10.0];
/// Beyond this many requests per second, it sends larger ones instead.
const GREEDY_RATE_MAX: f64 = 1_000.0;
/// The requests in which each region charges the earlier use of a long window.
const EARLIER_REQUESTS: u64 = 16;

/// When they come, in microseconds since the window began. By then the clock of every node is in it.
const EARLIER_AT: u64 = 1_000_000;

/// What goes wrong in a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Situation {
    /// Nothing.
    Calm,
    /// The farthest region is cut off from all others: see [`CUT`].
    Cut,
    /// The first region loses its store: see [`OUTAGE`].
    StoreLost,
}

impl Situation {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::Calm, Self::Cut, Self::StoreLost];
}

/// The runs of one consistency.
pub(super) struct ConsistencyRuns {
    pub(super) consistency: &'static str,
    /// For each situation, the user's traffic and then the greedy customer.
    scenarios: Vec<Scenario>,
    /// One run for each script without `wait`, and under `strict` then one with it.
    pub(super) customers: Vec<Scenario>,
}

/// The runs of one limit.
pub(super) struct LimitRuns {
    pub(super) name: String,
    pub(super) quantity: u64,
    /// What over-admission is a percentage of: the quantity, or the size of a bucket.
    pub(super) capacity: u64,
    pub(super) window: String,
    pub(super) has_fixed_windows: bool,
    pub(super) per_second: f64,
    pub(super) greedy: GreedyCustomer,
    pub(super) choices: Vec<ConsistencyRuns>,
    pub(super) impossible: Vec<String>,
    pub(super) cut_share: u64,
    pub(super) scripts: Vec<Script>,
    /// The `wait` to try. It is the limit's own, unless that is too short.
    pub(super) wait: String,
    /// The requests of the usual cost that the quantity has room for.
    pub(super) requests: u64,
    /// Whether a single spray is all that an attacker needs. Otherwise it pays only once in many windows.
    pub(super) must_resist_spray: bool,
}

impl LimitRuns {
    /// Plans the runs; `None` if no load meets the limit.
    pub(super) fn new(base: &Scenario, alone: &LimitAlone) -> Option<Self> {
        let needed = base.topology.longest_round_trip().times(WAIT_ROUND_TRIPS);
        let own_wait = Some(alone.limit.wait).filter(|wait| *wait > needed);
        let wait =
            format!("{}ms", own_wait.unwrap_or_else(|| wait_for(&base.topology)).as_millis_ceil());
        let (mut possible, mut impossible) = (Vec::new(), Vec::new());
        for consistency in CONSISTENCIES {
            match alone.with(consistency, None) {
                Ok(policies) => {
                    let waiting = alone.with(consistency, Some(&wait)).ok();
                    possible.push((consistency, policies, waiting));
                }
                Err(why) => impossible.push(format!("`{consistency}`: {why}")),
            }
        }
        let policies = &possible.first()?.1;
        // The greedy customer has the usual quantity if any caller has, and otherwise that of a tier or an override.
        let callers = base.loads.iter().flat_map(|load| limited_callers(load, policies));
        let example = callers.min_by_key(|caller| caller.limit.quantity != alone.limit.quantity)?;
        let limit = example.limit;
        let schedule = schedule(base, limit);
        let length = schedule.load_end.since(schedule.load_start);
        let loads =
            base.loads.iter().filter(|load| limited_callers(load, policies).next().is_some());
        let peak_at =
            schedule.measured_from.since(schedule.load_start) + Micros::from_secs(RUNS_OUT_AT);
        let traffic: Vec<_> = loads.map(|load| throughout(load, length, peak_at)).collect();
        let greedy = GreedyCustomer::new(example, &base.topology, &schedule);
        let cost = (libm::ceil(example.cost().mean()) as u64).max(1);
        let (regions, home) =
            (base.topology.regions.len() as u32, farthest_region(&base.topology) as u32);
        let setting = Setting { limit, cost, regions, home };
        let scripts: Vec<_> = Customer::ALL
            .into_iter()
            .filter_map(|customer| Script::new(customer, setting))
            .collect();
        let customer = example.load_of("customer", RequestSource::Recorded(Arc::default()));

        let mut calm = Scenario {
            loads: Vec::new(),
            schedule,
            expect: Expectations::default(),
            ..base.clone()
        };
        if calm.store.delay == Micros::ZERO {
            calm.store.delay = STORE_DELAY;
        }
        // Without `wait`, the few units of a guard are mostly in the wrong region.
        let is_judged_with_wait = alone.limit.wait > Micros::ZERO || limit.is_guard();
        let mut choices = Vec::new();
        for &(consistency, ref policies, ref waiting) in &possible {
            let (mut scenarios, mut customers) = (Vec::new(), Vec::new());
            let judged = waiting.as_ref().filter(|_| is_judged_with_wait).unwrap_or(policies);
            for situation in Situation::ALL {
                let mut scenario = Scenario { policies: judged.clone(), ..calm.clone() };
                add_faults(&mut scenario, situation);
                scenario.has_timeline = situation == Situation::Cut;
                scenarios.push(Scenario { loads: traffic.clone(), ..scenario.clone() });
                let loads = greedy.loads.clone();
                scenarios.push(Scenario { loads, refunds: None, retries: 0, ..scenario });
            }
            for policies in [policies].into_iter().chain(waiting) {
                let base = Scenario { policies: policies.clone(), ..calm.clone() };
                let limit = policies.policies[0].limit(0);
                customers.extend(scripts.iter().map(|one| one.scenario(&base, limit, &customer)));
            }
            choices.push(ConsistencyRuns { consistency, scenarios, customers });
        }
        Some(Self {
            name: alone.name(),
            quantity: limit.quantity,
            capacity: limit.capacity(),
            window: alone.window.clone(),
            has_fixed_windows: limit.algorithm == Algorithm::FixedWindow,
            per_second: traffic.iter().map(ScenarioLoad::per_second).sum(),
            choices,
            impossible,
            cut_share: share(limit.capacity(), &base.topology, farthest_region(&base.topology)),
            greedy,
            scripts,
            wait,
            requests: (limit.quantity / cost).max(1),
            must_resist_spray: is_long(limit) || limit.is_guard(),
        })
    }

    pub(super) fn scenarios(&self) -> impl Iterator<Item = &Scenario> {
        self.choices.iter().flat_map(|choice| choice.scenarios.iter().chain(&choice.customers))
    }
}

/// A `wait` that is long enough between these regions, in whole tenths of a second.
fn wait_for(topology: &Topology) -> Micros {
    let tenths =
        topology.longest_round_trip().times(WAIT_ROUND_TRIPS).as_millis_ceil().div_ceil(100);
    Micros::from_millis(100 * tenths).clamp(WAIT_MIN, WAIT_MAX)
}

/// A region's part of these units, by its weight, rounded down.
fn share(units: u64, topology: &Topology, region: usize) -> u64 {
    let weights: u128 = topology.regions.iter().map(|region| u128::from(region.weight)).sum();
    (u128::from(units) * u128::from(topology.regions[region].weight) / weights) as u64
}

/// A caller to whom the limit applies, and who is neither unlimited nor blocked.
#[derive(Clone, Copy)]
struct LimitedCaller<'a> {
    load: &'a ScenarioLoad,
    number: u64,
    limit: &'a Limit,
}

impl LimitedCaller<'_> {
    /// The cost of its requests.
    fn cost(self) -> Cost {
        match &self.load.requests {
            RequestSource::Random(traffic) => traffic.cost.clone(),
            RequestSource::Recorded(recording) => Cost::Constant(recording.mean_cost() as u64),
        }
    }

    /// The limit's rate, in units per second.
    fn allowed_rate(self) -> f64 {
        self.limit.quantity as f64 / (self.limit.window.usual_length().0 as f64 / 1e6)
    }

    /// A load of this caller alone.
    fn load_of(self, name: &str, requests: RequestSource) -> ScenarioLoad {
        ScenarioLoad {
            name: name.into(),
            attributes: self.load.attributes_of(self.number),
            caller: None,
            callers: LoadCallers::Numbered(1),
            requests,
            start: Micros::ZERO,
            end: None,
            reserve: 0.0,
            retries: 0.0,
            leases: None,
            streams: None,
        }
    }
}

fn limited_callers<'a>(
    load: &'a ScenarioLoad,
    policies: &'a PolicySet,
) -> impl Iterator<Item = LimitedCaller<'a>> {
    (0..load.callers.count()).filter_map(move |number| {
        let attributes = load.attributes_of(number);
        let attributes = borrowed(&attributes);
        let policy = policies.policies.iter().find(|policy| policy.applies_to(&attributes))?;
        let limit = policy.limit(policy.limits_for(&attributes).next()?);
        (limit.quantity > 0).then_some(LimitedCaller { load, number, limit })
    })
}

/// Whether a window is too long to be used up again and again within a run.
fn is_long(limit: &Limit) -> bool {
    limit.window.usual_length() > WARM_UP + Micros::from_secs(RUNS_OUT_AT)
}

/// The load begins with a window, and so does the measured time if windows are short.
fn schedule(base: &Scenario, limit: &Limit) -> RunSchedule {
    let (window, length) = (limit.window, limit.window.usual_length());
    let warm_up = if is_long(limit) { WARM_UP } else { length.times(WARM_UP.0.div_ceil(length.0)) };
    let first = window.id_at(base.schedule.cluster_time(base.schedule.load_start)).next();
    let load_start = SimTime(0) + LEAD_IN;
    let measured_to = load_start + warm_up + Micros::from_secs(MEASURED);
    RunSchedule {
        load_start,
        measured_from: load_start + warm_up,
        measured_to,
        load_end: measured_to,
        end: measured_to + base.schedule.converge_within(),
        epoch: window.start(first) - LEAD_IN,
    }
}

/// A load that lasts for the whole run. A recording is cut or repeated, and has its peak at `peak_at`.
fn throughout(load: &ScenarioLoad, length: Micros, peak_at: Micros) -> ScenarioLoad {
    let mut load = ScenarioLoad { start: Micros::ZERO, end: None, ..load.clone() };
    let RequestSource::Recorded(whole) = &load.requests else { return load };
    let mut requests = around_peak(&whole.requests, length, peak_at);
    // Every caller costs the run memory, also one without a request in it.
    let (mut callers, mut indices) = (Vec::new(), BTreeMap::new());
    for request in requests.iter_mut().filter(|_| !whole.callers.is_empty()) {
        request.caller = *indices.entry(request.caller).or_insert_with(|| {
            callers.push(whole.callers[request.caller as usize].clone());
            callers.len() as u32 - 1
        });
    }
    let part = Arc::new(Recording { requests, callers, ..Recording::default() });
    if !part.callers.is_empty() {
        load.callers = LoadCallers::Named(Arc::clone(&part));
    }
    load.requests = RequestSource::Recorded(part);
    load
}

/// The requests of a run, in which the middle request of the recording's peak comes at `peak_at`.
///
/// A peak in the warm-up would not be measured, and one outside the faults would not suffer from them. Where the run
/// reaches beyond an end of the recording, the recording repeats.
fn around_peak(all: &[RecordedRequest], length: Micros, peak_at: Micros) -> Vec<RecordedRequest> {
    let from = |first: usize| {
        let rest = &all[first..];
        &rest[..rest.partition_point(|request| request.at < rest[0].at + PEAK.0)]
    };
    let peak = (0..all.len()).rev().map(from).max_by_key(|part| part.len()).unwrap_or_default();
    let Some(middle) = peak.get(peak.len() / 2) else { return Vec::new() };
    let period = Micros(all.last().map_or(0, |last| last.at) + 1).as_secs_ceil() * 1_000_000;
    let start = (middle.at + period - peak_at.0 % period) % period;
    let round = |n: u64| {
        all.iter().filter_map(move |request| {
            let at = (request.at + n * period).checked_sub(start)?;
            (at < length.0).then_some(RecordedRequest { at, ..*request })
        })
    };
    (0..(start + length.0).div_ceil(period)).flat_map(round).collect()
}

/// The region with the longest round trips to all others.
pub(super) fn farthest_region(topology: &Topology) -> usize {
    let distance =
        |region: &usize| topology.round_trips[*region].iter().map(|trip| trip.0).sum::<u64>();
    (0..topology.regions.len()).max_by_key(distance).unwrap_or(0)
}

fn add_faults(scenario: &mut Scenario, situation: Situation) {
    let at = |second| scenario.schedule.measured_from + Micros::from_secs(second);
    match situation {
        Situation::Calm => {}
        Situation::Cut => {
            let far = farthest_region(&scenario.topology);
            let (start, end) = (at(CUT.start), at(CUT.end));
            scenario.topology.cut_off(far, start, end);
        }
        Situation::StoreLost => {
            let (region, start, end) = (STORE_REGION, at(OUTAGE.start), at(OUTAGE.end));
            let outage = StoreFault { region, start, end, gone: 1.0, ..StoreFault::default() };
            let loss = StoreLoss { region, at: start, back: None, lingers: Micros::ZERO };
            scenario.faults.store_faults.push(outage);
            scenario.faults.store_losses.push(loss);
        }
    }
}

/// One customer who asks for more than the limit, from all regions alike.
pub(super) struct GreedyCustomer {
    pub(super) per_second: f64,
    pub(super) multiple: f64,
    pub(super) runs_out_once: bool,
    loads: Vec<ScenarioLoad>,
}

impl GreedyCustomer {
    /// A caller like this one, with requests of the same cost.
    fn new(like: LimitedCaller<'_>, topology: &Topology, schedule: &RunSchedule) -> Self {
        let (limit, mut cost) = (like.limit, like.cost());
        // Rates are in units per second.
        let allowed = like.allowed_rate();
        let refill = if limit.bucket().is_some() { allowed } else { 0.0 };
        let capacity = limit.capacity() as f64;
        let runs_out_s = schedule.seconds_of_load(schedule.measured_from) + RUNS_OUT_AT as f64;
        let least = GREEDY_RATES_MIN[usize::from(is_long(limit))] * cost.mean();
        let demand = least.max(GREEDY_MULTIPLE * allowed);
        // A small quota of a long window would run out before the faults. So its customer begins later.
        let lasts_s = capacity / (demand - refill);
        let start_s = if is_long(limit) { (runs_out_s - lasts_s).max(0.0) } else { 0.0 };
        if demand / cost.mean() > GREEDY_RATE_MAX {
            cost = Cost::Constant((libm::ceil(demand / GREEDY_RATE_MAX) as u64).min(COST_MAX));
        }
        let per_second = (demand / cost.mean()).min(GREEDY_RATE_MAX);
        let regions = topology.regions.len();
        let shape = TrafficShape::Still(vec![1.0 / regions as f64; regions]);
        let traffic = RandomTraffic { per_second, shape, bursts: None, cost, zipf: None, batch: 1 };
        let load = |requests, streams| ScenarioLoad { streams, ..like.load_of("greedy", requests) };
        let used_earlier = (capacity - (demand - refill) * runs_out_s) as u64;
        let mut loads = Vec::new();
        if used_earlier > 0 {
            loads.push(load(RequestSource::Recorded(earlier_use(used_earlier, topology)), None));
        }
        // A run has only streams, or none.
        let streams = like.load.streams.filter(|_| loads.is_empty());
        let start = Micros((start_s * 1e6) as u64);
        loads.push(ScenarioLoad { start, ..load(RequestSource::Random(traffic), streams) });
        Self {
            per_second,
            multiple: demand / allowed,
            runs_out_once: is_long(limit) || used_earlier > 0,
            loads,
        }
    }
}

/// Requests that use `units` at once: what the customer has used earlier in a long window.
///
/// Each region receives requests in proportion to its weight, so that its share covers them.
fn earlier_use(units: u64, topology: &Topology) -> Arc<Recording> {
    let mut requests = Vec::new();
    for region in 0..topology.regions.len() as u32 {
        let share = share(units, topology, region as usize);
        // The cost of a simulated request has 32 bits.
        let count = EARLIER_REQUESTS.max(share.div_ceil(u32::MAX.into()));
        let costs = (0..count).map(|n| (share + n) / count).filter(|cost| *cost > 0);
        requests.extend(costs.map(|cost| RecordedRequest {
            at: EARLIER_AT,
            region,
            caller: 0,
            cost,
        }));
    }
    Arc::new(Recording { requests, ..Recording::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds of the requests in a run of 240 s, whose peak is due at 165 s.
    fn run_of(seconds: &[u64]) -> Vec<u64> {
        let request =
            |at: &u64| RecordedRequest { at: at * 1_000_000, region: 0, caller: 0, cost: 1 };
        let all: Vec<_> = seconds.iter().map(request).collect();
        let run = around_peak(&all, Micros::from_secs(240), Micros::from_secs(165));
        run.iter().map(|request| request.at / 1_000_000).collect()
    }

    #[test]
    fn the_peak_of_a_recording_comes_during_the_faults() {
        assert_eq!(run_of(&[0, 10, 20, 2_000, 3_600]), [154, 155, 165, 175], "at its start");
        assert_eq!(run_of(&[0, 900, 1_000, 1_010, 1_020, 3_600]), [55, 155, 165, 175]);
        assert_eq!(run_of(&[0, 99]), [64, 65, 164, 165], "a short one repeats");
    }
}
