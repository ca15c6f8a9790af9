//! The request rates and costs of honest and abusive callers. Times are in seconds since the load began.

use std::{collections::BTreeMap, sync::Arc};

use tidegate_core::{
    ids::Key,
    policy::{Algorithm, Limit, Scope},
    time::Micros,
};

use super::{
    END, MIDPOINT, WARM_UP,
    callers::{Caller, Counter},
};
use crate::workload::{
    Cost, LoadCallers, LoadCosts, MAX_COST, RandomTraffic, RecordedRequest, Recording,
    RequestSource, ScenarioLoad, TrafficShape,
};

/// The simulator makes no reservations in the last seconds of a run, so traffic stops before them.
const TRAFFIC_END: f64 = END - 10.0;
/// Every injected fault is active for at least this long before the midpoint.
const FAULT_LEAD: f64 = 2.0;
/// The longest time for which a simulated reservation holds a slot, with a margin for the store call.
const MAX_HOLD: f64 = 2.5;
/// The mean time for which it does.
const MEAN_HOLD: f64 = 0.64;
/// The mean share of its plain cost that is not refunded.
const SETTLED_SHARE: f64 = 0.4;
/// The same for a cost in a unit, which is refunded only on expiry.
const SETTLED_UNIT_SHARE: f64 = 0.8;
/// The assumed cost of a request in a unit such as tokens.
const UNITS_PER_REQUEST: f64 = 1_000.0;

/// The time in which an abuser uses up its remaining quota, unless the window is shorter.
const TIME_TO_QUOTA: f64 = 10.0;
/// An abuser asks for at least this multiple of a limit's rate.
const OVERLOAD: f64 = 4.0;
/// Requests per second with which it attacks a large quota, if other limits allow that many.
const ATTACK_RATE: f64 = 100.0;
/// Fewer requests per second would leave it to chance whether a small quota runs out during the faults.
const MIN_ATTACK_RATE: f64 = 2.0;
/// Requests are merged into costlier ones so that this many per region use up the quota. This keeps runs short.
const REQUESTS_TO_QUOTA: f64 = 40.0;
/// An attack ends after this many requests, once it has overloaded the quota. Most then outlast a store outage.
const MAX_ATTACK_REQUESTS: f64 = 650.0;
/// The bound on the requests of any load. A quota that needs more is reported as not reached.
const MAX_LOAD_REQUESTS: f64 = 20_000.0;
/// How many identities an abuser rotates through to evade another policy.
const ALIASES: u32 = 32;

/// States the abusers' rate cap, on which over-admission depends.
pub(crate) fn abuser_cap() -> String {
    format!(
        "Against long windows, abusers send at most {ATTACK_RATE} requests/s ({} units/s), \
         or {OVERLOAD} times the limit's rate if that is higher.",
        ATTACK_RATE * UNITS_PER_REQUEST
    )
}

pub(super) fn micros(seconds: f64) -> Micros {
    Micros((seconds * 1e6) as u64)
}

/// The time for which a request counts against a limit.
fn period(limit: &Limit) -> f64 {
    let window = limit.window.nominal_length().0 as f64 / 1e6;
    if limit.algorithm == Algorithm::Concurrency { window.min(MEAN_HOLD) } else { window }
}

/// The units per second that a limit admits in the long run.
fn sustained_rate(limit: &Limit) -> f64 {
    limit.quota as f64 / period(limit)
}

fn typical_cost(limit: &Limit) -> f64 {
    if limit.unit.is_some() { UNITS_PER_REQUEST } else { 1.0 }
}

/// A load of one caller, whose requests cost `cost_in(unit)` in each unit of its limits.
fn load(
    caller: &Caller<'_>,
    requests: RequestSource,
    cost_in: impl Fn(&str) -> u64,
) -> ScenarioLoad {
    let units = caller.counters().into_iter().filter_map(|counter| counter.limit.unit.as_deref());
    let costs: BTreeMap<_, _> = units.map(|unit| (unit.to_owned(), cost_in(unit))).collect();
    ScenarioLoad {
        name: caller.name.clone(),
        attributes: caller.attributes.clone(),
        caller: None,
        callers: LoadCallers::Numbered(1),
        requests,
        costs: LoadCosts { unit: None, fixed: costs.into_iter().collect() },
        start: Micros::ZERO,
        end: None,
        reserve: if caller.holds_slots() { 1.0 } else { 0.0 },
        retries: 0.0,
        leases: None,
        streams: None,
        prior_usage_of: None,
    }
}

fn recorded(requests: Vec<RecordedRequest>) -> RequestSource {
    RequestSource::Recorded(Arc::new(Recording { requests, ..Recording::default() }))
}

/// How many honest callers charge each counter.
pub(super) type Sharers = BTreeMap<Key, u32>;

/// A caller in one region who uses at most half of each limit. Its requests are evenly spaced, because random arrivals
/// would occasionally exceed a small quota. `phase`, from 0 to 1, staggers callers that share a counter.
///
/// If its counters are `contested` by an abuser, it stops at the midpoint, where that abuser starts.
pub(super) fn honest(
    caller: &Caller<'_>,
    region: u32,
    phase: f64,
    sharers: &Sharers,
    contested: bool,
) -> ScenarioLoad {
    let duration = if contested { MIDPOINT } else { TRAFFIC_END } - WARM_UP;
    let counters = caller.counters();
    let share = |counter: &Counter<'_>| 0.5 / f64::from(sharers[&counter.key]);
    let burst = |counter: &Counter<'_>| counter.limit.capacity() as f64 * share(counter);
    let budget = |counter: &Counter<'_>| {
        let limit = counter.limit;
        if limit.algorithm == Algorithm::Concurrency {
            return burst(counter) * duration / MAX_HOLD;
        }
        // At its sustained rate, a monthly quota would see no request during the run.
        let session = burst(counter).min(duration * typical_cost(limit) * share(counter));
        session.max(sustained_rate(limit) * duration * share(counter))
    };

    // At most one request per second; higher rates become higher costs.
    let count = (counters.iter().map(budget).fold(duration, f64::min) as u64).max(1);
    let cost_in = |unit: Option<&str>| {
        let charged = counters.iter().filter(|counter| counter.limit.unit.as_deref() == unit);
        // A cost near the quota would not fit in a region's share, unlike the requests that it stands for.
        let costs = charged.map(|one| (budget(one) / count as f64).min(burst(one) / 10.0) as u64);
        costs.min().unwrap_or(1).clamp(1, MAX_COST)
    };

    // Align the requests so that one arrives during every fault, however few there are.
    let interval = duration / count as f64;
    let during_faults = MIDPOINT - FAULT_LEAD + phase * interval.min(FAULT_LEAD);
    let first = WARM_UP + (during_faults - WARM_UP) % interval;

    let cost = cost_in(None);
    let requests = (0..count).map(|n| {
        let at = micros(first + n as f64 * interval).0;
        RecordedRequest { at, region, caller: 0, cost }
    });
    load(caller, recorded(requests.collect()), |unit| cost_in(Some(unit)))
}

/// An abuser that exhausts one limit in the middle of the run, with requests that pass through all policies.
pub(super) struct Attack<'a> {
    pub caller: Caller<'a>,
    pub target: Counter<'a>,
    /// The regions that it sends requests to, evenly.
    pub regions: Vec<u32>,
}

impl Attack<'_> {
    /// Its requests, and its prior usage if the quota is too large to use up during the run.
    pub(super) fn loads(&self, region_count: usize, sharers: &Sharers) -> Vec<ScenarioLoad> {
        let limit = self.target.limit;
        let capacity = limit.capacity() as f64;
        let spread = self.regions.len() as f64;
        let evasion = self.caller.evasion(self.target.key);
        let (max_rate, max_cost) = self.bottleneck(evasion.as_ref().map_or(&[], |(_, keys)| keys));

        // Rates are in units per second.
        let refill = if limit.bucket().is_some() { sustained_rate(limit) } else { 0.0 };
        let mut rate = (OVERLOAD * sustained_rate(limit)).max(capacity / TIME_TO_QUOTA + refill);
        let mut remaining = capacity;
        if limit.algorithm != Algorithm::Concurrency && limit.refill_time() > micros(END) {
            let plausible =
                (ATTACK_RATE * typical_cost(limit)).max(OVERLOAD * sustained_rate(limit));
            rate = rate.min(plausible).min(max_rate);
            remaining = libm::ceil(rate * TIME_TO_QUOTA).min(capacity);
        }

        let cost = (remaining / (REQUESTS_TO_QUOTA * spread)).min(max_cost);
        let cost = self.unit_cost(rate).max(cost as u64).clamp(1, u32::MAX.into());
        let net_cost = cost as f64 * self.settled_share();
        let per_second = (rate / net_cost).max(MIN_ATTACK_RATE);

        let contested = self.caller.counters().iter().any(|one| sharers.contains_key(&one.key));
        let lead = if contested { 0.0 } else { remaining / (per_second * net_cost) };
        let start = MIDPOINT - lead.min(TIME_TO_QUOTA);
        let requests = MAX_ATTACK_REQUESTS.max(OVERLOAD * remaining / net_cost);
        let end = TRAFFIC_END.min(start + requests.min(MAX_LOAD_REQUESTS) / per_second);

        let mut attack = self.requests(per_second, cost, region_count);
        attack.start = micros(start);
        attack.end = Some(micros(end));
        if let Some((index, _)) = evasion {
            let (attribute, value) = attack.attributes.remove(index);
            let callers = (0..ALIASES).map(|n| format!("{value}.{n}")).collect();
            attack.caller = Some(attribute);
            attack.callers =
                LoadCallers::Named(Arc::new(Recording { callers, ..Recording::default() }));
        }
        [attack].into_iter().chain(self.prior_usage((capacity - remaining) as u64)).collect()
    }

    /// The counters other than the target that can deny its requests, in a unit.
    fn obstacles(&self, unit: Option<&str>) -> Vec<Counter<'_>> {
        let mut counters = self.caller.counters();
        counters.retain(|other| {
            other.key != self.target.key
                && !other.policy.shadow
                && other.limit.unit.as_deref() == unit
        });
        counters
    }

    /// The highest rate and cost that the other limits in the target's unit admit.
    fn bottleneck(&self, evaded: &[Key]) -> (f64, f64) {
        let mut max_rate = f64::INFINITY;
        let mut max_cost = f64::INFINITY;
        for Counter { key, limit, .. } in self.obstacles(self.target.limit.unit.as_deref()) {
            let aliases = if evaded.contains(&key) { f64::from(ALIASES) } else { 1.0 };
            let regions = if limit.scope == Scope::Region { self.regions.len() } else { 1 };
            max_rate = max_rate.min(attack_throughput(limit) * aliases * regions as f64);
            max_cost = max_cost.min(limit.capacity() as f64 / 10.0);
        }
        (max_rate, max_cost)
    }

    /// The cost that a request needs in the target's unit to reach `rate` within the limits on requests.
    fn unit_cost(&self, rate: f64) -> u64 {
        if self.target.limit.unit.is_none() {
            return 1;
        }
        let costs = self.obstacles(None).into_iter().map(|one| rate / attack_throughput(one.limit));
        (costs.fold(1.0, f64::max) as u64).min(self.target.limit.capacity() / 2)
    }

    /// The share of a request's cost that stays charged to the target.
    fn settled_share(&self) -> f64 {
        let limit = self.target.limit;
        if limit.algorithm == Algorithm::Concurrency || !self.caller.holds_slots() {
            return 1.0;
        }
        if limit.unit.is_some() { SETTLED_UNIT_SHARE } else { SETTLED_SHARE }
    }

    /// Random requests that cost `cost` in the target's unit, and 1 in any other.
    fn requests(&self, per_second: f64, cost: u64, region_count: usize) -> ScenarioLoad {
        let cost_in =
            |unit: Option<&str>| if unit == self.target.limit.unit.as_deref() { cost } else { 1 };
        let mut shares = vec![0.0; region_count];
        for region in &self.regions {
            shares[*region as usize] = 1.0 / self.regions.len() as f64;
        }

        let traffic = RandomTraffic {
            per_second,
            shape: TrafficShape::Constant(shares),
            bursty: false,
            cost: Cost::Constant(cost_in(None)),
            zipf: None,
            is_flood: false,
            batch: 1,
        };
        load(&self.caller, RequestSource::Random(traffic), |unit| cost_in(Some(unit)))
    }

    /// Charges `units` to the target alone during the warm-up, as if they had been used earlier in its window.
    fn prior_usage(&self, units: u64) -> Option<ScenarioLoad> {
        let Counter { policy, limit, .. } = self.target;
        let share = units / self.regions.len() as u64;
        if share == 0 {
            return None;
        }

        // A simulated cost has 32 bits. All regions charge at once, before forecasts can react to the spike.
        let count = share.div_ceil(u32::MAX.into()).min(MAX_LOAD_REQUESTS as u64);
        let cost = (share / count).min(u32::MAX.into());
        let requests = self.regions.iter().flat_map(|&region| {
            (0..count).map(move |_| RecordedRequest { at: micros(1.0).0, region, caller: 0, cost })
        });
        Some(ScenarioLoad {
            costs: LoadCosts { unit: limit.unit.as_deref().map(Into::into), fixed: Vec::new() },
            reserve: 0.0,
            prior_usage_of: Some(format!("{}/{}", policy.name, limit.name)),
            ..load(&self.caller, recorded(requests.collect()), |_| 0)
        })
    }
}

/// The units per second that a limit admits for long enough to use up another quota twice.
fn attack_throughput(limit: &Limit) -> f64 {
    sustained_rate(limit).max(limit.capacity() as f64 / (2.0 * TIME_TO_QUOTA))
}
