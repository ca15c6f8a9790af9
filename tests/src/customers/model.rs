//! Irregular customer traffic: bursts, logins, sprays, failovers and outages.
//!
//! A [`Script`] describes one customer's requests and fault under one limit. Tests run it both in the simulator and
//! against real nodes.

use std::sync::Arc;

use tidegate_core::{policy::Limit, time::Micros};
use tidegate_sim::{
    queue::SimTime,
    report::ScriptResponse,
    scenario::{
        Expectations, RequestSource, RetryTiming, RunSchedule, Scenario, ScenarioLoad, StoreFault,
    },
    workload::Recording,
};

use super::scripts::{Customer, HomeFault, Script};

/// Warm-up before a script's first window, during which regions connect and their limits become available.
const LEAD_IN: Micros = Micros::from_secs(10);
/// Time allowed for retries after the last request.
const LAST_RETRY: Micros = Micros::from_secs(2);

/// A customer's results, counted in requests of typical cost.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// The customer's behavior.
    pub customer: Customer,
    /// The requests that should be admitted per window: the number sent, capped at the limit.
    pub due: u64,
    /// The admitted requests of each window.
    pub admitted: Vec<u64>,
    /// The admitted requests that needed a retry.
    pub retried: u64,
    /// The number of denials attributed to the store.
    pub store_denials: u64,
}

impl Outcome {
    /// Returns the most requests admitted in any window, ignoring the first `skipped` windows.
    pub fn max_after(&self, skipped: usize) -> Option<u64> {
        self.admitted.iter().skip(skipped).copied().max()
    }

    /// Returns admitted requests as a percentage of those that should be admitted.
    pub fn percent(&self) -> f64 {
        100.0 * self.admitted.iter().sum::<u64>() as f64
            / (self.due * self.admitted.len() as u64) as f64
    }
}

impl Script {
    /// Summarizes the responses to the script's requests.
    pub fn outcome(&self, responses: &[ScriptResponse]) -> Outcome {
        let judged = || responses.iter().filter(|response| response.sent >= self.measured_from);
        let requests = |is_wanted: &dyn Fn(&ScriptResponse) -> bool| {
            let admitted = judged().filter(|response| response.allowed && is_wanted(response));
            admitted.map(|response| response.cost).sum::<u64>() / self.cost
        };
        let window_of =
            |response: &ScriptResponse| (response.sent.0 / self.window.0).min(self.windows - 1);
        Outcome {
            customer: self.customer,
            due: self.due,
            admitted: (0..self.windows)
                .map(|n| requests(&|response| window_of(response) == n))
                .collect(),
            retried: requests(&|response| response.is_retry),
            store_denials: judged().filter(|one| !one.allowed && one.blames_store).count() as u64,
        }
    }

    /// Builds a scenario from the script, taking policies, regions and stores from `base` and caller attributes from
    /// `like`.
    pub fn scenario(&self, base: &Scenario, limit: &Limit, like: &ScenarioLoad) -> Scenario {
        let load_start = SimTime(0) + LEAD_IN;
        let first = limit.window.id_at(base.schedule.cluster_time(base.schedule.load_start)).next();
        let healed = load_start + self.length() + LAST_RETRY;
        let load_end = healed + base.recover_within;
        let schedule = RunSchedule {
            load_start,
            measured_from: load_start,
            measured_to: load_end,
            load_end,
            end: load_end + base.schedule.converge_within(),
            epoch: limit.window.start(first) - LEAD_IN,
        };
        let recording = Recording { requests: self.requests.clone(), ..Recording::default() };
        let load =
            ScenarioLoad { requests: RequestSource::Recorded(Arc::new(recording)), ..like.clone() };
        let mut scenario = Scenario {
            loads: vec![load],
            schedule,
            refunds: None,
            retries: self.retries.into(),
            retry: RetryTiming::IfSoon,
            expect: Expectations::default(),
            records_responses: true,
            ..base.clone()
        };
        let region = self.home as usize;
        match self.fault {
            Some((HomeFault::Partition, at)) => {
                scenario.topology.cut_off(region, load_start + at, healed);
            }
            Some((HomeFault::FrozenStore, at)) => {
                let (start, end) = (load_start + at, healed);
                let frozen = StoreFault { region, start, end, never: 1.0, ..StoreFault::default() };
                scenario.faults.store_faults.push(frozen);
            }
            None => {}
        }
        scenario
    }
}
