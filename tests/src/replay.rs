//! Judges the answers of a real cluster by replaying its requests: in one central meter, and in the simulator.

use std::{fmt::Write as _, fs};

use tidegate_core::policy::{Limit, PolicySet};
use tidegate_sim::{
    meter::{IdealMeter, MeterSpec},
    scenario::Scenario,
};

use crate::load::{Flow, TimedAnswer};

/// A policy with one global limit, for a route of its own.
#[derive(Debug, Clone)]
pub struct GlobalPolicy {
    /// The route that it matches.
    pub route: String,
    /// Its part of a policy file.
    pub text: String,
    limit: Limit,
}

impl GlobalPolicy {
    /// A limit of `quantity` units in a window of `seconds`.
    ///
    /// # Panics
    ///
    /// If there is no such limit.
    pub fn new(algorithm: &str, consistency: &str, quantity: u64, seconds: u64) -> Self {
        let name = format!("{consistency}-{algorithm}-{seconds}s");
        let text = format!(
            r#"
[[policy]]
name = "{name}"
match = {{ route = "/{name}" }}
key = ["api_key"]
[[policy.limit]]
name = "limit"
quantity = {quantity}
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
        let rate = self.limit.quantity as f64 * 1e6 / self.limit.window.usual_length().0 as f64;
        Flow { route: self.route.clone(), api_key: api_key.into(), per_second: multiple * rate }
    }

    /// How many of these requests one central limiter admits.
    pub fn central(&self, answers: &[TimedAnswer]) -> u64 {
        let answers = in_order(answers);
        let Some(spec) = MeterSpec::of(&self.limit) else {
            let Limit { window, quantity, .. } = self.limit;
            let windows = answers.chunk_by(|a, b| window.id_at(a.sent) == window.id_at(b.sent));
            return windows.map(|offered| quantity.min(offered.len() as u64)).sum();
        };
        let (mut meter, mut admitted) = (IdealMeter::default(), 0);
        for answer in answers {
            if meter.has_room(&spec, answer.sent, 1) {
                meter.charge(&spec, answer.sent, 1, None);
                admitted += 1;
            }
        }
        admitted
    }

    /// How many of these requests simulated regions admit, at the distances of `--wan typical`. `regions` has the region
    /// of each node of the load, and those of one region are neighbours.
    ///
    /// # Panics
    ///
    /// If there are no answers.
    pub fn simulated(&self, answers: &[TimedAnswer], regions: &[&str]) -> u64 {
        let answers = in_order(answers);
        let (first, last) = (answers[0].sent, answers[answers.len() - 1].sent);
        let mut trace = String::from("time,region\n");
        for answer in &answers {
            let seconds = answer.sent.since(first).0 as f64 / 1e6;
            writeln!(trace, "{seconds:.6},{}", regions[answer.node]).expect("a string");
        }
        let folder = tempfile::tempdir().expect("a folder");
        fs::write(folder.path().join("trace.csv"), trace).expect("a file");

        let mut names = regions.to_vec();
        names.dedup();
        let Self { route, text, limit: Limit { window, .. } } = self;
        let begin = first.since(window.start(window.id_at(first))).as_millis();
        let (duration, nodes) = (last.since(first).as_millis() + 2, regions.len() / names.len());
        let scenario = format!(
            r#"name = "replay"
begin = "{begin}ms"
duration = "{duration}ms"
policies = '''{text}'''
topology = {{ regions = {names:?}, nodes_per_region = {nodes}, jitter_tail = "0ms" }}
load = [{{ attributes = {{ route = "{route}", api_key = "k" }}, trace = "trace.csv" }}]
"#
        );
        let scenario = Scenario::parse(&scenario, "replay", folder.path())
            .unwrap_or_else(|error| panic!("{error}"));
        tidegate_sim::run(&scenario, 1).expect("few windows").admitted
    }
}

fn in_order(answers: &[TimedAnswer]) -> Vec<TimedAnswer> {
    let mut answers = answers.to_vec();
    answers.sort_by_key(|answer| answer.sent);
    answers
}
