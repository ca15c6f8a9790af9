//! A load: one stream of requests from every region, as a scenario describes it.

use std::sync::Arc;

use serde::Deserialize;
use tidegate_core::{policy::Limit, time::Micros};

use super::{Cost, Recording, TrafficShape};
use crate::duration;

/// One stream of requests from every region.
#[derive(Debug, Clone, PartialEq)]
pub struct ScenarioLoad {
    /// The name shown in reports.
    pub name: String,
    /// Attributes common to all requests.
    pub attributes: Vec<(String, String)>,
    /// The attribute that distinguishes its callers, if there are several.
    pub caller: Option<String>,
    /// The callers that send the requests.
    pub callers: LoadCallers,
    /// Where the requests come from.
    pub requests: RequestSource,
    /// The units that its requests are charged in.
    pub costs: LoadCosts,
    /// The start time, relative to the start of the load phase.
    pub start: Micros,
    /// The exclusive end time, or `None` to run until the load phase ends.
    pub end: Option<Micros>,
    /// The share of requests that reserve their cost.
    pub reserve: f64,
    /// The share of requests that are sent twice, with an idempotency key.
    pub retries: f64,
    /// The clients that receive its requests, if they take leases.
    pub leases: Option<LeasingClients>,
    /// Set if the costs of its requests are known only afterwards.
    pub streams: Option<StreamSettings>,
    /// If set, its requests charge only this `policy/limit`. They stand for usage from before the run.
    pub prior_usage_of: Option<String>,
}

/// Maps the amount that is drawn or recorded for a request to the `cost` and `costs` of its check.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LoadCosts {
    /// The unit of the amount. If set, the check's plain `cost` is 1.
    pub unit: Option<String>,
    /// Constant costs in other units.
    pub fixed: Vec<(String, u64)>,
}

impl LoadCosts {
    /// Whether its checks have `costs`.
    pub(crate) const fn has_units(&self) -> bool {
        self.unit.is_some() || !self.fixed.is_empty()
    }

    /// The `cost` and `costs` of a check for this amount.
    pub(crate) fn request(&self, amount: u64) -> (u64, Vec<(&str, u64)>) {
        let mut costs: Vec<_> = self.fixed.iter().map(|(unit, cost)| (&**unit, *cost)).collect();
        let Some(unit) = &self.unit else { return (amount, costs) };
        costs.push((unit, amount));
        (1, costs)
    }

    /// The constant charge to a limit, or `None` if it is charged each request's amount.
    pub(crate) fn fixed_cost(&self, limit: &Limit) -> Option<u64> {
        let (cost, costs) = self.request(0);
        (limit.unit.as_deref() != self.unit.as_deref()).then(|| limit.cost_of(cost, &costs))
    }
}

/// How gateways handle streaming requests, whose cost accrues evenly over time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StreamSettings {
    /// How long a request lasts.
    pub duration: Micros,
    /// Units to reserve. If `None`, the gateway checks at zero cost and reports usage instead.
    pub reserve: Option<u64>,
    /// The interval between settlements or reports, at most `duration`.
    pub update_every: Micros,
}

impl StreamSettings {
    /// How long a reservation lasts without a settlement.
    pub const fn time_to_live(self) -> Micros {
        self.update_every.times(3)
    }
}

/// Services that admit requests from leases, like the Rust client with its default settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LeasingClients {
    /// The number of clients per region.
    pub clients: u32,
    /// The mean time until a client is killed and replaced; `None`: never.
    #[serde(default, deserialize_with = "duration::optional")]
    pub lifetime: Option<Micros>,
}

/// The callers of a load.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LoadCallers {
    /// This many, named `caller-0` and so on.
    Numbered(u64),
    /// The callers named in a recording.
    Named(Arc<Recording>),
}

impl LoadCallers {
    /// Returns the number of callers.
    pub fn count(&self) -> u64 {
        match self {
            Self::Numbered(count) => *count,
            Self::Named(recording) => recording.callers.len() as u64,
        }
    }

    /// The name of one caller.
    pub fn name(&self, n: u64) -> String {
        match self {
            Self::Numbered(_) => format!("caller-{n}"),
            Self::Named(recording) => {
                recording.callers.get(n as usize).cloned().unwrap_or_default()
            }
        }
    }
}

/// Where the requests of a load come from.
#[derive(Debug, Clone, PartialEq)]
pub enum RequestSource {
    /// Random requests.
    Random(RandomTraffic),
    /// From a file.
    Recorded(Arc<Recording>),
}

/// Randomly generated traffic.
#[derive(Debug, Clone, PartialEq)]
pub struct RandomTraffic {
    /// Requests per second from all regions together, on average.
    pub per_second: f64,
    /// How they are distributed over regions and time.
    pub shape: TrafficShape,
    /// Whether they come in bursts.
    pub bursty: bool,
    /// The cost distribution.
    pub cost: Cost,
    /// The Zipf exponent: the `n`th caller's traffic is proportional to `n^-zipf`. `None` is uniform.
    pub zipf: Option<f64>,
    /// Whether callers take turns, so that each sends a single request until all have been used.
    pub is_flood: bool,
    /// How many requests a gateway sends to one node at once.
    pub batch: u32,
}

impl ScenarioLoad {
    /// The attributes of one of its callers.
    pub fn attributes_of(&self, caller: u64) -> Vec<(String, String)> {
        let named = self.caller.iter().map(|name| (name.clone(), self.callers.name(caller)));
        self.attributes.iter().cloned().chain(named).collect()
    }

    /// Requests per second of all regions together, on average.
    pub fn per_second(&self) -> f64 {
        match &self.requests {
            RequestSource::Random(traffic) => traffic.per_second,
            RequestSource::Recorded(recording) => recording.per_second(),
        }
    }

    /// The demand of all regions together, in units per second on average.
    pub fn units_per_second(&self) -> f64 {
        match &self.requests {
            RequestSource::Random(traffic) => traffic.per_second * traffic.cost.mean(),
            RequestSource::Recorded(recording) => recording.per_second() * recording.mean_cost(),
        }
    }
}

/// Attributes in the form that policies match.
pub(crate) fn borrowed(attributes: &[(String, String)]) -> Vec<(&str, &str)> {
    attributes.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect()
}
