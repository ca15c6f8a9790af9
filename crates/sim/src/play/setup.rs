//! Turns the page's state into a scenario file. The page cannot send a scenario itself, because a scenario can name
//! local files and take any amount of time.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::{Value, json};
use tidegate_core::policy::{Policy, PolicySet};

use super::{
    alternatives::FailureMode,
    scale::{DURATION_S, Scale},
};
use crate::{
    chaos::{has_choice, traffic::callers::Caller},
    scenario::{ScenarioError, settings::error_at},
};

const REGIONS: [&str; 3] = ["us-east", "eu-west", "ap-south"];
const MAX_ACTIONS: usize = 12;
/// The number of limits that one request may be charged to.
const MAX_LIMITS: usize = 16;
/// Requests per second in a flood.
const FLOOD_RATE: f64 = 60.0;

/// Everything that the user can change.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Setup {
    /// The text of the policy file.
    pub(super) policies: String,
    /// The policy to send traffic to. Defaults to the first.
    pub(super) policy: String,
    /// The heavy caller's demand, as a multiple of the quota.
    demand: f64,
    /// Whether the heavy caller sends to all regions, rather than to one.
    roams: bool,
    /// Applies to the alternatives. Tidegate follows the policy.
    pub(super) failure_mode: FailureMode,
    round_trip_ms: u32,
    nodes: u32,
    seed: u32,
    /// Sorted, because a position in the scenario decides which random numbers a fault gets.
    actions: BTreeSet<Action>,
}

/// A fault. Times are in seconds since the load began.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(deny_unknown_fields)]
struct Action {
    kind: ActionKind,
    region: String,
    /// The other end of a partitioned link.
    #[serde(default)]
    peer: String,
    start: u32,
    end: u32,
}

/// Of two faults of one store, the earlier kind applies.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "lowercase")]
enum ActionKind {
    Partition,
    Crash,
    Wipe,
    Stall,
    Flood,
}

/// The loads that all variants share.
pub(super) struct Traffic {
    loads: Vec<Value>,
    /// The indices of the heavy caller's loads.
    pub heavy_loads: BTreeSet<usize>,
    /// Whether the chosen policy has a limit that supports both consistencies.
    pub has_choice: bool,
    pub scale: Scale,
}

impl Setup {
    /// Bounds the size of the run. The scenario parser validates the rest.
    pub(super) fn check_bounds(&self) -> Result<(), ScenarioError> {
        let bounds = [
            ("demand", self.demand, 0.1, 8.0),
            ("round_trip_ms", self.round_trip_ms.into(), 1.0, 500.0),
            ("nodes", self.nodes.into(), 1.0, 3.0),
            ("the number of faults", self.actions.len() as f64, 0.0, MAX_ACTIONS as f64),
        ];
        for (name, value, min, max) in bounds {
            if !(min..=max).contains(&value) {
                return Err(error_at(name, &format!("{value}; must be from {min} to {max}")));
            }
        }
        Ok(())
    }

    /// Derives a heavy caller and an honest caller for each region, scaled to the policy's tightest limit.
    pub(super) fn traffic(
        &self,
        policies: &PolicySet,
        policy: &Policy,
    ) -> Result<Traffic, ScenarioError> {
        let caller = |role, number| {
            Caller::new(policies, policy, None, role, number).ok_or_else(|| {
                error_at("policy", "no generated caller matches it; simplify its `match`")
            })
        };
        let heavy = caller("heavy", 1)?;
        let heavy_regions = if self.roams { &REGIONS } else { &REGIONS[1..2] };
        let counters = heavy.counters();
        let count = counters.len();
        let scale = Scale::new(&counters, policy, heavy_regions.len(), self.demand);
        let Some(scale) = scale.filter(|_| count <= MAX_LIMITS) else {
            let message =
                format!("{count} limits apply to a caller; `play` needs 1 to {MAX_LIMITS}");
            return Err(error_at("policy", &message));
        };

        let mut unit_costs = scale.costs.clone();
        let cost = unit_costs.remove("").unwrap_or(1);

        let load = |name: &str, caller: &Caller<'_>, per_second: f64, regions: &[&str]| {
            json!({
                "name": name,
                "attributes": caller.attributes.iter().cloned().collect::<BTreeMap<_, _>>(),
                "per_second": per_second,
                "weights": regions.iter().map(|region| (*region, 1.0)).collect::<BTreeMap<_, _>>(),
                "cost": cost,
                "costs": unit_costs,
            })
        };
        let heavy_rate = scale.heavy_requests / f64::from(DURATION_S);
        let mut loads = vec![load("heavy caller", &heavy, heavy_rate, heavy_regions)];
        let honest_rate = scale.honest_requests / f64::from(DURATION_S);
        for (index, region) in REGIONS.into_iter().enumerate() {
            let name = format!("honest caller in {region}");
            loads.push(load(&name, &caller("honest", 2 + index)?, honest_rate, &[region]));
        }

        // Floods come last, so that adding one leaves the other callers' traffic as it is.
        let mut heavy_loads = BTreeSet::from([0]);
        for action in self.actions.iter().filter(|action| action.kind == ActionKind::Flood) {
            let name = format!("flood {}", heavy_loads.len());
            let mut flood = load(&name, &heavy, FLOOD_RATE, &[&action.region]);
            flood["start"] = seconds(action.start).into();
            flood["end"] = seconds(action.end).into();
            heavy_loads.insert(loads.len());
            loads.push(flood);
        }

        let has_choice =
            counters.iter().any(|it| it.policy.name == policy.name && has_choice(it.limit));
        Ok(Traffic { loads, heavy_loads, has_choice, scale })
    }

    /// Writes the scenario that is both run and offered for download.
    pub(super) fn scenario_file(
        &self,
        name: &str,
        policies: &str,
        traffic: &Traffic,
    ) -> Result<String, ScenarioError> {
        let [first, second, third] = REGIONS;
        let round_trip = format!("{}ms", self.round_trip_ms);
        let mut file = json!({
            "name": format!("Interactive simulation, {name}"),
            "seed": self.seed,
            "duration": seconds(DURATION_S),
            // Without a line break, this would be the path of a file.
            "policies": format!("{}\n", policies.trim_end()),
            "topology": {
                "regions": REGIONS,
                "nodes_per_region": self.nodes,
                "round_trips": { first: { second: round_trip, third: round_trip }, second: { third: round_trip } },
            },
            "load": traffic.loads,
        });

        let mut faults = BTreeMap::<_, Vec<_>>::new();
        for (key, table) in self.actions.iter().flat_map(Action::tables) {
            faults.entry(key).or_default().push(table);
        }
        for (key, tables) in faults {
            file[key] = tables.into();
        }
        toml::to_string(&file).map_err(|error| error_at("scenario", &error.to_string()))
    }
}

impl Action {
    /// The fault tables that it adds to a scenario file.
    fn tables(&self) -> Vec<(&'static str, Value)> {
        let Self { region, peer, .. } = self;
        let start = seconds(self.start);
        let end = seconds(self.end);
        let store_fault =
            |how: &str| json!({ "region": region, "start": start, "end": end, how: 1.0 });

        match self.kind {
            ActionKind::Partition => vec![(
                "partition",
                json!({ "from": region, "to": peer, "both_ways": true, "start": start, "end": end }),
            )],
            ActionKind::Crash => {
                let node = format!("{region}-0");
                let down = seconds(self.end.saturating_sub(self.start));
                vec![(
                    "restart",
                    json!({ "node": node, "at": start, "down": down, "store": "kept" }),
                )]
            }
            ActionKind::Stall => vec![("store_fault", store_fault("never"))],
            ActionKind::Wipe => vec![
                ("store_fault", store_fault("gone")),
                ("store_loss", json!({ "region": region, "at": start })),
            ],
            ActionKind::Flood => Vec::new(),
        }
    }
}

fn seconds(count: u32) -> String {
    format!("{count}s")
}
