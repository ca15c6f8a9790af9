//! Judges the answers of a real cluster by replaying its requests: in one central meter, and in the simulator.

use std::{cmp::Reverse, collections::BinaryHeap, fmt::Write as _, fs};

use tidegate_core::{
    policy::{Limit, PolicySet},
    time::{ClusterTime, Micros},
};
use tidegate_sim::{
    meter::{IdealMeter, MeterSpec},
    scenario::Scenario,
};

use crate::load::{Flow, TimedAnswer};

/// By how much the cluster time of a node may differ from the clock of this machine.
const CLOCK_ERROR: Micros = Micros::from_millis(10);
/// The step of time in which admissions are replayed.
const STEP: Micros = Micros::from_millis(1);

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
    /// A limit of `quantity` units in a window of `seconds`. `bounded` has an overdraft of 5 %.
    ///
    /// # Panics
    ///
    /// If there is no such limit.
    pub fn new(algorithm: &str, consistency: &str, quantity: u64, seconds: u64) -> Self {
        let name = format!("{consistency}-{algorithm}-{seconds}s");
        let overdraft = if consistency == "bounded" { "overdraft = \"5%\"" } else { "" };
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
{overdraft}
"#
        );
        let route = format!("/{name}");
        let set = PolicySet::parse(&text).expect("a valid policy");
        let limit = set.policies[0].limits[0].clone();
        Self { route, text, limit }
    }

    /// A caller who requests a multiple of the limit.
    pub fn flow(&self, api_key: &str, multiple: f64) -> Flow {
        let rate = self.limit.quantity as f64 * 1e6 / self.limit.window.usual_length().0 as f64;
        Flow { route: self.route.clone(), api_key: api_key.into(), per_second: multiple * rate }
    }

    /// The times of the admissions that one central bucket or sliding window could not have made. Empty for fixed
    /// windows.
    ///
    /// A request was decided at some time between being sent and being answered. An earlier charge never leaves less
    /// room, so the meter takes each as early as it can, the earliest answer first.
    pub fn over_admissions(&self, answers: &[TimedAnswer]) -> Vec<ClusterTime> {
        let Some(spec) = MeterSpec::of(&self.limit) else { return Vec::new() };
        let mut coming = in_order(answers).into_iter().filter(|answer| answer.allowed).peekable();
        let (mut meter, mut deadlines, mut over) =
            (IdealMeter::default(), BinaryHeap::new(), Vec::new());
        let mut now = coming.peek().map_or(ClusterTime(0), |first| first.sent - CLOCK_ERROR);
        while coming.peek().is_some() || !deadlines.is_empty() {
            while let Some(answer) = coming.next_if(|answer| answer.sent <= now + CLOCK_ERROR) {
                deadlines.push(Reverse(answer.answered + CLOCK_ERROR));
            }
            while let Some(Reverse(deadline)) = deadlines.peek() {
                if meter.has_room(&spec, now, 1) {
                    meter.charge(&spec, now, 1, None);
                } else if *deadline <= now {
                    over.push(now);
                } else {
                    break;
                }
                deadlines.pop();
            }
            now += STEP;
        }
        over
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
        let (Self { route, text, .. }, term) = (self, self.limit.term());
        let begin = first.since(term.start(term.id_at(first))).as_millis();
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_admission_is_over_unless_its_answer_was_slow_enough() {
        let over = |algorithm, took_ms| {
            let sent = ClusterTime(1_000_500_000);
            let quick = TimedAnswer {
                node: 0,
                sent,
                answered: sent,
                allowed: true,
                degraded: false,
                window_id: 0,
                delay: Micros(0),
            };
            let mut answers = [quick; 11];
            answers[0].answered = sent + Micros::from_millis(took_ms);
            GlobalPolicy::new(algorithm, "strict", 10, 1).over_admissions(&answers).len()
        };
        assert_eq!([70, 100].map(|took| over("token-bucket", took)), [1, 0]);
        assert_eq!([570, 600].map(|took| over("sliding-window", took)), [1, 0]);
    }
}
