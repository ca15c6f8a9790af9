//! Plays scripted customers against a real cluster or the simulator.

use std::{path::Path, time::Duration};

use tidegate_core::{
    policy::{Limit, PolicySet},
    time::{ClusterTime, Micros},
};
use tidegate_sim::{report::ScriptResponse, scenario::Scenario, workload::RecordedRequest};
use tidegate_system::clock::{self, unix_time};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};

use crate::{cluster::Cluster, node::NodeClient};

pub use model::Outcome;
pub use scripts::{Customer, HomeFault, Script, Setting};

mod model;
mod scripts;

/// The regions of the cluster.
pub const REGIONS: [&str; 3] = ["eu", "us", "ap"];
/// The longest a customer will wait to retry.
const MAX_RETRY: Duration = Duration::from_secs(2);

/// A customer with a dedicated limit.
#[derive(Debug, Clone)]
pub struct CustomerTrial {
    /// The policy and its limit, as TOML.
    pub policy: String,
    route: String,
    limit: Limit,
    script: Script,
}

impl CustomerTrial {
    /// Creates a trial for a customer based in the region at index `home`.
    ///
    /// `limit` is a comma-separated list of limit fields, and `number` must be unique within the cluster. Requests are
    /// shifted by `delay` so that bursts can be staggered.
    ///
    /// # Panics
    ///
    /// If the limit is invalid.
    pub fn new(number: usize, customer: Customer, home: u32, limit: &str, delay: Micros) -> Self {
        let route = format!("/{number}");
        let policy = format!(
            "[[policy]]\nname = 'p{number}'\nmatch = {{ route = '{route}' }}\nkey = ['api_key']\n\
             limit = [{{ name = 'l', {limit} }}]\n"
        );
        let limit = PolicySet::parse(&policy).expect("a policy").policies[0].limit(0).clone();
        let setting = Setting { limit: &limit, cost: 1, regions: REGIONS.len() as u32, home };
        let mut script = Script::new(customer, setting).expect("a script");
        script.requests.iter_mut().for_each(|request| request.at += delay.0);
        Self { policy, route, limit, script }
    }

    /// Runs the trial in the simulator, with two nodes per region and `--wan typical` latencies.
    ///
    /// # Panics
    ///
    /// If a checker finds a violation.
    pub fn simulated(&self) -> Outcome {
        let Self { policy, route, limit, script } = self;
        let text = format!(
            "name = 'customer'\nduration = '1s'\nstore.delay = '1ms'\npolicies = '''\n{policy}'''\n\
             topology = {{ regions = {REGIONS:?}, nodes_per_region = 2 }}\n\
             load = [{{ attributes = {{ route = '{route}' }}, per_second = 1.0 }}]"
        );
        let base = Scenario::parse(&text, "customer", Path::new(".")).expect("a scenario");
        let report = tidegate_sim::run(&script.scenario(&base, limit, &base.loads[0]), 1);
        let report = report.expect("few windows");
        assert!(report.holds(), "{report}");
        script.outcome(&report.responses)
    }

    /// Returns the script's start time: now if a long window has enough time left, otherwise the start of the next
    /// window.
    fn origin(&self) -> Instant {
        let window = self.limit.window;
        let now = ClusterTime(clock::span(unix_time()).0);
        let left = window.end(window.id_at(now)).since(now);
        let is_long = window.nominal_length() > Micros::from_secs(60);
        let fits = is_long && left > self.script.length() + Micros::from_secs(10);
        Instant::now() + if fits { Duration::ZERO } else { clock::duration(left) }
    }
}

/// Runs the trials concurrently using `api_key`. Faults last until all have finished.
///
/// # Panics
///
/// If a node returns an error or a store cannot be frozen.
pub async fn play(cluster: &Cluster, trials: &[CustomerTrial], api_key: &str) -> Vec<Outcome> {
    let mut requests = JoinSet::new();
    let mut fault = None;
    for (number, trial) in trials.iter().enumerate() {
        let script = &trial.script;
        let origin = trial.origin();
        let home = REGIONS[script.home as usize];
        fault = fault.or(script.fault.map(|(kind, at)| (kind, home, origin + clock::duration(at))));
        for (turn, request) in script.requests.iter().copied().enumerate() {
            let nodes = cluster.nodes_in(REGIONS[request.region as usize]);
            let node = nodes[turn % nodes.len()].clone();
            let caller = [trial.route.clone(), api_key.into()];
            let retries = script.retries;
            requests.spawn(async move {
                sleep_until(origin + clock::duration(Micros(request.at))).await;
                (number, send(&node, &caller, request, retries).await)
            });
        }
    }
    if let Some((kind, region, at)) = fault {
        sleep_until(at).await;
        match kind {
            HomeFault::Partition => cluster.cut_off(region).await,
            HomeFault::FrozenStore => cluster.redis(region).pause().expect("a signal"),
        }
    }
    let mut responses = vec![Vec::new(); trials.len()];
    for (number, of_request) in requests.join_all().await {
        responses[number].extend(of_request);
    }
    match fault {
        Some((HomeFault::Partition, ..)) => cluster.heal().await,
        Some((HomeFault::FrozenStore, region, _)) => {
            cluster.redis(region).resume().expect("a signal");
        }
        None => {}
    }
    trials
        .iter()
        .zip(responses)
        .map(|(trial, responses)| trial.script.outcome(&responses))
        .collect()
}

/// Sends a request, retrying at most once.
async fn send(
    node: &NodeClient,
    [route, api_key]: &[String; 2],
    request: RecordedRequest,
    retries: bool,
) -> Vec<ScriptResponse> {
    let sent = Micros(request.at);
    let cost = request.cost;
    let mut responses = Vec::new();
    for is_retry in [false, true] {
        let check = node.check(&[("route", route), ("api_key", api_key)], cost).await;
        let allowed = check.allowed;
        let reason = check.reason.as_deref();
        let is_explained =
            allowed || check.remaining < Some(cost) || reason == Some("quota_elsewhere");
        assert!(is_explained, "{check:?}");
        let blames_store = check.degraded || reason == Some("store_recovering");
        responses.push(ScriptResponse { sent, cost, is_retry, allowed, blames_store });
        let wait = check.retry_after_ms.map(Duration::from_millis);
        match wait.filter(|wait| retries && !is_retry && *wait <= MAX_RETRY) {
            Some(wait) => sleep(wait).await,
            None => break,
        }
    }
    responses
}
