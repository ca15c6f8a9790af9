//! The guarantee of `strict` under random faults: no window of any limit admits more than its quantity.
//!
//! Three regions with two nodes and a Redis each, as far apart as continents. An open-loop load requests three times
//! the limits' quantities, in windows of several lengths. Faults are chosen by a seed. Regions are cut off, slowed and
//! lose datagrams. Redis servers are killed, wiped, paused and set back. Nodes are killed by SIGKILL, also right after
//! the store of their region was wiped. No requests are paused before. The admissions are added up by the window that
//! each answer names. Those of buckets and sliding windows are replayed in one central meter.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde::Serialize;
use tokio::time::Instant;

use super::{RECOVERY, REGIONS, network, panics_in, processes};
use crate::{
    cluster::Cluster,
    ensure, eventually,
    load::{CheckLoad, LoadResults},
    node::NodeClient,
    replay::GlobalPolicy,
};

/// The time between two faults, in ms. A store that has lost its memory is closed for a while, and not all may be.
const CALM: (u64, u64) = (500, 6_000);
/// Windows, in seconds.
const WINDOWS: [u64; 4] = [1, 10, 60, 90];
/// Other algorithms, and their windows in seconds.
const METERS: [(&str, u64); 4] =
    [("token-bucket", 1), ("leaky-bucket", 5), ("sliding-window", 1), ("sliding-window", 5)];
/// Exceeded windows that are listed, at most.
const OVER_SHOWN: usize = 10;
/// The load, in multiples of the limits' quantities.
const MULTIPLE: f64 = 3.0;

/// The duration, the load and the seed of a run.
#[derive(Debug, Clone, Copy)]
pub struct StrictSoak {
    /// How long faults happen.
    pub duration: Duration,
    /// The quantity of each limit per second of its window.
    pub per_second: u64,
    /// Decides which faults happen when.
    pub seed: u64,
}

/// The windows of one limit.
#[derive(Debug, Default, Serialize)]
pub struct LimitSummary {
    quantity: u64,
    windows: u64,
    /// Windows whose whole quantity was admitted.
    spent: u64,
    /// The most admissions of any window.
    most: u64,
    pub(super) admitted: u64,
    offered: u64,
    /// Checks that a node decided without the store.
    pub(super) degraded: u64,
    /// Units admitted above the quantity, over all windows.
    pub(super) over_admitted: u64,
    /// The first windows that exceeded their quantity.
    pub(super) over: Vec<String>,
}

/// The results of a run.
#[derive(Debug, Serialize)]
pub struct StrictReport {
    seed: u64,
    seconds: f64,
    /// The failed conditions. Empty if there are none.
    pub broken: Vec<String>,
    limits: BTreeMap<String, LimitSummary>,
    meters: BTreeMap<String, MeterSummary>,
    faults: BTreeMap<&'static str, u64>,
    answered: u64,
    degraded: u64,
    degraded_and_admitted: u64,
    unreachable: u64,
    interrupted: u64,
    unsent: u64,
    errors: u64,
    first_error: Option<String>,
    /// From the last fault until every node was ready and connected.
    recovery_ms: u128,
    broken_invariants: u64,
    panics: u64,
}

/// The admissions of a bucket or sliding window.
#[derive(Debug, Serialize)]
pub(super) struct MeterSummary {
    offered: usize,
    pub(super) admitted: usize,
    /// What one central limiter without faults admits.
    central: u64,
    /// Admissions that it could not have made.
    pub(super) over_admitted: usize,
}

impl MeterSummary {
    pub(super) fn new(policy: &GlobalPolicy, results: &LoadResults) -> Self {
        let answers = results.answers.get(&policy.route).map_or(&[][..], Vec::as_slice);
        Self {
            offered: answers.len(),
            admitted: answers.iter().filter(|answer| answer.allowed).count(),
            central: policy.central(answers),
            over_admitted: policy.over_admissions(answers).len(),
        }
    }
}

impl StrictSoak {
    /// Runs the soak.
    ///
    /// # Panics
    ///
    /// If the cluster does not start or recover in time. The logs of all processes are then shown.
    pub async fn run(self) -> StrictReport {
        let policy = |(algorithm, seconds)| {
            GlobalPolicy::new(algorithm, "strict", seconds * self.per_second, seconds)
        };
        let (windows, meters) =
            (WINDOWS.map(|seconds| policy(("fixed-window", seconds))), METERS.map(policy));
        let all = || windows.iter().chain(&meters);
        let file: String = all().map(|policy| &*policy.text).collect();
        let mut cluster = super::cluster(&file).start().await;
        let nodes: Vec<NodeClient> = cluster.nodes().cloned().collect();
        let flows: Vec<_> = all().map(|policy| policy.flow("k", MULTIPLE)).collect();
        let load = CheckLoad::open(&nodes, &flows, self.seed);

        let begun = Instant::now();
        let end = begun + self.duration;
        let random = |part| StdRng::seed_from_u64(self.seed ^ part);
        let (mut faults, more) = tokio::join!(
            inject_faults(&mut cluster, end, random(1 << 60)),
            network::inject_faults(&nodes, &REGIONS, end, random(2 << 60)),
        );
        faults.extend(more);

        let healed = Instant::now();
        cluster.heal().await;
        for node in cluster.nodes() {
            node.ready(RECOVERY).await;
        }
        cluster.wait_connected().await;
        let recovery = healed.elapsed();
        let results = load.stop().await;

        let mut report = StrictReport {
            seed: self.seed,
            seconds: begun.elapsed().as_secs_f64(),
            broken: Vec::new(),
            limits: limits(&results),
            meters: meters
                .iter()
                .map(|policy| (policy.route.clone(), MeterSummary::new(policy, &results)))
                .collect(),
            faults,
            answered: results.answers.values().map(|answers| answers.len() as u64).sum(),
            degraded: results.degraded.0,
            degraded_and_admitted: results.degraded.1,
            unreachable: results.unreachable,
            interrupted: results.interrupted,
            unsent: results.unsent,
            errors: results.errors,
            first_error: results.first_error,
            recovery_ms: recovery.as_millis(),
            broken_invariants: 0,
            panics: panics_in(&cluster.logs()),
        };
        for node in cluster.nodes() {
            let metrics = eventually(RECOVERY, "metrics", async || node.metrics().await).await;
            let broken = metrics.lines().filter_map(|line| {
                let (_, value) =
                    line.strip_prefix("tidegate_broken_invariants_total")?.rsplit_once(' ')?;
                value.parse::<f64>().ok()
            });
            report.broken_invariants += broken.sum::<f64>() as u64;
        }
        report.judge();
        cluster.stop().await;
        report
    }
}

impl StrictReport {
    /// Records the failed conditions.
    fn judge(&mut self) {
        let mut must = |holds: bool, what: &str| {
            self.broken.extend(ensure(holds, || what.to_owned()).err());
        };
        for (route, limit) in &self.limits {
            must(limit.over.is_empty(), &format!("no window of {route} is over: {:?}", limit.over));
            must(limit.admitted > 0, &format!("some requests of {route} are admitted"));
        }
        for (route, meter) in &self.meters {
            must(meter.over_admitted == 0, &format!("{route} is never over"));
            must(meter.admitted > 0, &format!("some requests of {route} are admitted"));
        }
        must(self.limits.len() == WINDOWS.len(), "every limit got requests");
        must(self.degraded_and_admitted == 0, "nothing is admitted without a store");
        must(self.errors == 0, "every request is answered, or its node is killed");
        must(self.broken_invariants == 0, "no invariant is broken");
        must(self.panics == 0, "nothing panics");
    }
}

pub(super) fn limits(results: &LoadResults) -> BTreeMap<String, LimitSummary> {
    let mut limits = BTreeMap::<_, LimitSummary>::new();
    for (window, sum) in &results.windows {
        let limit = limits.entry(window.route.clone()).or_default();
        limit.quantity = sum.quantity;
        limit.windows += 1;
        limit.spent += u64::from(sum.admitted == sum.quantity);
        limit.most = limit.most.max(sum.admitted);
        limit.admitted += sum.admitted;
        limit.offered += sum.offered;
        limit.degraded += sum.degraded;
    }
    for (window, sum) in results.over(0) {
        let limit = limits.entry(window.route).or_default();
        limit.over_admitted += sum.admitted - sum.quantity;
        if limit.over.len() >= OVER_SHOWN {
            continue;
        }
        limit
            .over
            .push(format!("window {}: {} of {}", window.window_id, sum.admitted, sum.quantity));
    }
    limits
}

/// Injects faults of processes until `end`, and returns how often each kind. Afterwards everything runs again.
async fn inject_faults(
    cluster: &mut Cluster,
    end: Instant,
    mut random: StdRng,
) -> BTreeMap<&'static str, u64> {
    let mut done = BTreeMap::new();
    loop {
        network::pause(&mut random, CALM, end).await;
        if Instant::now() >= end {
            return done;
        }
        let region = REGIONS[random.random_range(0..REGIONS.len())];
        let names: BTreeSet<_> = cluster.nodes_in(region).iter().map(|n| n.name.clone()).collect();
        let name = names.iter().nth(random.random_range(0..names.len())).expect("two nodes");
        let kind = match random.random_range(0..14) {
            0..3 => {
                cluster.kill_and_restart(name).await;
                "node killed"
            }
            3..5 => {
                processes::kill_the_redis(cluster, region).await;
                "Redis killed"
            }
            5..8 => {
                cluster.redis(region).wipe().await;
                "Redis wiped"
            }
            8 => {
                cluster.redis(region).wipe().await;
                cluster.kill_and_restart(name).await;
                "Redis wiped and node killed"
            }
            9 => {
                for name in &names {
                    cluster.kill_and_restart(name).await;
                }
                cluster.redis(region).wipe().await;
                "both nodes killed and Redis wiped"
            }
            10..12 => {
                processes::roll_the_redis_back(cluster, region, &mut random).await;
                "Redis failed over to a lagging replica"
            }
            _ => {
                processes::stall_the_redis(cluster, region, &mut random).await;
                "Redis stalled"
            }
        };
        cluster.wait_ready().await;
        *done.entry(kind).or_default() += 1;
    }
}
