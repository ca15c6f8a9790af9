//! Evaluates a real cluster's decisions by replaying its requests through a centralized meter and the simulator.

use std::{fmt::Write as _, fs};

use tidegate_core::policy::{Limit, PolicySet};
use tidegate_sim::{
    meter::{IdealMeter, MeterSpec},
    scenario::Scenario,
};

use crate::load::{Flow, TimedResponse};

/// A policy with one global limit on a dedicated route.
#[derive(Debug, Clone)]
pub struct GlobalPolicy {
    /// The route that it matches.
    pub route: String,
    /// The policy as TOML.
    pub text: String,
    limit: Limit,
}

impl GlobalPolicy {
    /// Creates a limit of `quota` units per `seconds`.
    ///
    /// # Panics
    ///
    /// If the limit is invalid.
    pub fn new(algorithm: &str, consistency: &str, quota: u64, seconds: u64) -> Self {
        let name = format!("{consistency}-{algorithm}-{seconds}s");
        let text = format!(
            r#"
[[policy]]
name = "{name}"
match = {{ route = "/{name}" }}
key = ["api_key"]
[[policy.limit]]
name = "limit"
quota = {quota}
window = "{seconds}s"
algorithm = "{algorithm}"
scope = "global"
consistency = "{consistency}"
"#
        );
        let route = format!("/{name}");
        let set = PolicySet::parse(&text).expect("a valid policy");
        let limit = set.policies[0].limits[0].clone();
        Self { route, text, limit }
    }

    /// One policy for each valid combination of a global algorithm and a consistency. The first is the `strict` one.
    pub fn all(quota: u64, seconds: u64) -> Vec<Self> {
        let mut policies = vec![Self::new("fixed-window", "strict", quota, seconds)];
        for algorithm in ["fixed-window", "sliding-window", "token-bucket", "leaky-bucket"] {
            policies.push(Self::new(algorithm, "eventual", quota, seconds));
        }
        policies
    }

    /// A caller who requests a multiple of the limit.
    pub fn flow(&self, api_key: &str, multiple: f64) -> Flow {
        let rate = self.limit.quota as f64 * 1e6 / self.limit.window.nominal_length().0 as f64;
        Flow { route: self.route.clone(), api_key: api_key.into(), per_second: multiple * rate }
    }

    /// How many of these requests one central limiter admits.
    pub fn central(&self, responses: &[TimedResponse]) -> u64 {
        let responses = in_order(responses);
        let Some(spec) = MeterSpec::of(&self.limit) else {
            let Limit { window, quota, .. } = self.limit;
            let windows = responses.chunk_by(|a, b| window.id_at(a.sent) == window.id_at(b.sent));
            return windows.map(|offered| quota.min(offered.len() as u64)).sum();
        };
        let mut meter = IdealMeter::default();
        let mut admitted = 0;
        for response in responses {
            if meter.has_capacity(&spec, response.sent, 1) {
                meter.charge(&spec, response.sent, 1, None);
                admitted += 1;
            }
        }
        admitted
    }

    /// Returns how many of the requests the simulator admits with `--wan typical` latencies. `regions` lists each
    /// node's region, with nodes of the same region adjacent.
    ///
    /// # Panics
    ///
    /// If `responses` is empty.
    pub fn simulated(&self, responses: &[TimedResponse], regions: &[&str]) -> u64 {
        let responses = in_order(responses);
        let (first, last) = (responses[0].sent, responses[responses.len() - 1].sent);
        let mut trace = String::from("time,region\n");
        for response in &responses {
            let seconds = response.sent.since(first).0 as f64 / 1e6;
            writeln!(trace, "{seconds:.6},{}", regions[response.node]).expect("a string");
        }
        let dir = tempfile::tempdir().expect("a folder");
        fs::write(dir.path().join("trace.csv"), trace).expect("a file");

        let mut names = regions.to_vec();
        names.dedup();
        let Self { route, text, limit: Limit { window, .. } } = self;
        let begin = first.since(window.start(window.id_at(first))).as_millis();
        let duration = last.since(first).as_millis() + 2;
        let nodes = regions.len() / names.len();
        let scenario = format!(
            r#"name = "replay"
begin = "{begin}ms"
duration = "{duration}ms"
policies = '''{text}'''
topology = {{ regions = {names:?}, nodes_per_region = {nodes}, jitter_tail = "0ms" }}
load = [{{ attributes = {{ route = "{route}", api_key = "k" }}, trace = "trace.csv" }}]
"#
        );
        let scenario = Scenario::parse(&scenario, "replay", dir.path())
            .unwrap_or_else(|error| panic!("{error}"));
        tidegate_sim::run(&scenario, 1).expect("few windows").admitted
    }
}

fn in_order(responses: &[TimedResponse]) -> Vec<TimedResponse> {
    let mut responses = responses.to_vec();
    responses.sort_by_key(|response| response.sent);
    responses
}
