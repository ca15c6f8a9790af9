//! A soak test: a whole cluster under load and random faults, and exact sums at the end.
//!
//! Three regions with two nodes and a Redis each, as far apart as continents. Clients send requests to every node all
//! the time and record the answers (`ledger`). Meanwhile faults are injected, chosen by a seed. The network is cut,
//! slowed and loses datagrams (`network`). Nodes and Redis servers are killed, paused and wiped, and policies changed
//! (`processes`).
//!
//! Then everything is healed, and the counts of every node must match the answers exactly (`verdict`). No process may
//! panic, break an invariant, or leak memory or files. At the end, the load goes on without faults, until nodes have
//! freed the records of ended windows.
//!
//! Two limits get more requests than they allow, and the admissions of each window are added up from the answers
//! (`strict`). No window of `strict` may exceed its quantity. The over-admission that nodes measured for `eventual`
//! must match the answers. The admissions of a `strict` bucket and sliding window are replayed in one central meter.
//!
//! Further clients use every interface, on every algorithm in every consistency (`features`). Policies come from a
//! file, etcd and PostgreSQL, and change by canary (`sources`). A seventh node passes on webhooks (`webhooks`).
//!
//! Some counts may be missing or added, as documented. The ledger bounds them:
//!
//! - `/exact` and `/local` are paused on a node from a second before it is killed. Nothing may be missing.
//! - `/rough` is not paused: some of the node's admissions in its last second may be missing.
//! - A request that a kill leaves without an answer may be counted or not.
//! - A Redis that was paused may carry out steps after their callers had timed out and answered otherwise. They may
//!   count in addition.

use std::{collections::BTreeMap, time::Duration};

use rand::{SeedableRng, rngs::StdRng};
use serde::Serialize;
use tokio::time::{self, Instant};

use self::{
    features::{Feature, FeatureLedger, FeatureLoad},
    ledger::Answers,
    load::SoakLoad,
    memory::{Growth, MemoryWatch},
    processes::ProcessFaults,
    sources::PolicySources,
    strict::{LimitSummary, MeterSummary},
    verdict::Sums,
    webhooks::{DeliveryLedger, WebhookLoad},
};
use crate::{
    cluster::{Cluster, ClusterBuilder},
    ensure, eventually,
    load::CheckLoad,
    node::NodeClient,
};

mod features;
mod ledger;
mod load;
mod memory;
mod network;
mod processes;
mod routes;
mod sources;
pub mod strict;
mod verdict;
mod webhooks;

const REGIONS: [&str; 3] = ["eu", "us", "ap"];
/// Lines of `[store]`. Most stalls of a Redis are longer than this timeout.
const REDIS_SETTINGS: &str = "timeout = \"500ms\"";
/// How soon everything must run and be connected after the last fault.
const RECOVERY: Duration = Duration::from_secs(30);
/// A soak of this length can show a trend in memory. It begins with a warm-up.
const LONG: Duration = Duration::from_secs(600);
/// How often memory and files are sampled.
const SAMPLE_EVERY: Duration = Duration::from_millis(500);
/// How soon nodes must have freed the records of ended windows: some seconds, and room for a busy machine.
const QUIET_PHASE_MAX: Duration = Duration::from_secs(45);
/// The most bytes that the tables of a node may take per cached record when they are largest. A record takes about 200
/// bytes, and 72 for each entry: up to three regions in two windows.
const KEY_BYTES_MAX: u64 = 640;
/// The most bytes that nearly empty tables may take. Each of their shards grows by chunks. 1 MiB was measured with 330
/// keys of 30 limits.
const EMPTY_BYTES_MAX: u64 = 2 * 1024 * 1024;
/// The least that a node must free for each record that it drops, in bytes. A record has an entry of 72 bytes or more,
/// and a leak frees none. The record's slot in the table stays, for reuse.
const FREED_BYTES_MIN: u64 = 16;
/// Fewer removed keys than this show nothing. The node for webhooks has about five keys.
const REMOVED_MIN: u64 = 20;
/// The most that a node may allocate besides its tables for a moment, above its first value. After a cut, it dials its
/// four distant peers several times at once, and sends them what they have missed. Each may have 8 MiB on their way.
const CATCH_UP_KIB_MAX: u64 = 4 * 8 * 1024;
/// The most that a process may grow besides its buffers and its tables. Tables take up to twice their size while
/// they are resized. The allocator keeps freed pages for ten seconds.
const GROWTH_KIB_MAX: u64 = 8 * 1024;
/// The most that allocations besides the tables may exceed their first value after the quiet phase: membership's data
/// of runs that ended within the last twenty minutes, and less than one connection.
const BESIDE_KIB_MAX: u64 = 4 * 1024;
/// How many more files a node may have open at the end. They are connections of clients that had to wait at the same
/// time.
const FILES_MAX: u64 = 24;

/// The durations and the seed of a soak.
#[derive(Debug, Clone, Copy)]
pub struct Soak {
    /// How long faults happen.
    pub duration: Duration,
    /// How long the whole load goes on afterwards, without faults.
    pub calm: Duration,
    /// Decides which faults happen when.
    pub seed: u64,
}

/// The results of a soak.
#[derive(Debug, Serialize)]
pub struct SoakReport {
    seed: u64,
    seconds: f64,
    /// The failed conditions. Empty if there are none.
    pub broken: Vec<String>,
    answers: Answers,
    faults: BTreeMap<&'static str, u64>,
    /// The time from the end of the faults until every process was ready and connected.
    recovery_ms: u128,
    /// The time from then until every node had the exact sums.
    convergence_ms: u128,
    sums: BTreeMap<&'static str, Sums>,
    growth: Vec<Growth>,
    /// The most keys that a node can hold for the requests of the quiet phase.
    keys_explained: u64,
    /// The time from the start of the quiet phase until no node had more keys than that.
    let_go_ms: u128,
    /// The answers to clients in the quiet phase.
    in_peace: Answers,
    /// The admissions, window by window.
    windows: BTreeMap<String, LimitSummary>,
    /// The admissions of the `strict` bucket and sliding window.
    meters: BTreeMap<String, MeterSummary>,
    features: FeatureLedger,
    webhooks: DeliveryLedger,
    /// The valid tokens that the nodes have verified since their last start.
    tokens: u64,
    /// Requests in these windows that a kill left without an answer. They may be counted or not.
    windows_ambiguous: u64,
    windows_errors: u64,
    /// By policy and limit, the largest over-admission that a node measured.
    over_admitted: BTreeMap<String, u64>,
    broken_invariants: u64,
    panics: u64,
}

impl Soak {
    /// Runs the soak.
    ///
    /// # Panics
    ///
    /// If the cluster does not start or recover in time. The logs of all processes are then shown.
    pub async fn run(self) -> SoakReport {
        let mut cluster = cluster(&routes::policies(0)).prepare().await;
        let sources = PolicySources::start(&routes::policies(0)).await;
        sources.configure(&mut cluster);
        let grpc = listen_for_grpc(&mut cluster);
        cluster.start_all().await;
        let webhooks = WebhookLoad::start(&cluster.redis("eu").url()).await;
        let nodes: Vec<(NodeClient, usize)> = cluster
            .nodes()
            .map(|node| (node.clone(), REGIONS.iter().position(|r| *r == node.region).unwrap_or(0)))
            .collect();
        // In one region both nodes are killed again and again, in the others always the same one.
        let killed_region = usize::try_from(self.seed % 3).expect("small");
        let spared: Vec<String> = REGIONS
            .iter()
            .enumerate()
            .filter(|(index, _)| *index != killed_region)
            .map(|(_, region)| format!("{region}-{}", self.seed % 2))
            .collect();
        if self.duration + self.calm >= LONG {
            let watched = cluster.nodes().filter(|node| spared.contains(&node.name));
            for node in watched {
                load::fill_recent_checks(node).await;
            }
        }
        let pids = |node: &NodeClient| (node.clone(), cluster.process(&node.name).pid());
        let webhook_node = (webhooks.running.node.clone(), webhooks.running.process.pid());
        let watch = MemoryWatch::new(cluster.nodes().map(pids).chain([webhook_node]));
        let node_clients: Vec<_> = nodes.iter().map(|(node, _)| node.clone()).collect();
        let mut load = SoakLoad::start(nodes.clone(), self.seed);
        let flows: Vec<_> = routes::flows().into_iter().chain(routes::meter_flows()).collect();
        let windows = CheckLoad::open(&node_clients, &flows, self.seed);
        let features = FeatureLoad::start(node_clients.iter().cloned().zip(grpc), self.seed);

        let begun = Instant::now();
        let end = begun + self.duration;
        let random = |part| StdRng::seed_from_u64(self.seed ^ part);
        let process_faults = ProcessFaults {
            cluster: &mut cluster,
            load: &load,
            sources: &sources,
            watch: &watch,
            regions: &REGIONS,
            spared: &spared,
        };
        let (mut faults, more) = tokio::select! {
            done = async {
                tokio::join!(
                    process_faults.inject_faults(end, random(1 << 60)),
                    network::inject_faults(&node_clients, &REGIONS, end, random(2 << 60)),
                )
            } => done,
            () = watch.sample_periodically(SAMPLE_EVERY) => unreachable!("it never ends"),
        };
        faults.extend(more);
        if !self.calm.is_zero() {
            cluster.heal().await;
            let _ = time::timeout(self.calm, watch.sample_periodically(SAMPLE_EVERY)).await;
        }
        let load_end = begun.elapsed();

        let healed = Instant::now();
        cluster.heal().await;
        load.stop().await;
        let windows = windows.stop().await;
        let features = features.stop().await;
        for node in cluster.nodes() {
            node.ready(RECOVERY).await;
        }
        cluster.wait_connected().await;
        let recovery = healed.elapsed();
        let comparison = verdict::converge(&load.targets, &REGIONS, &load.ledger).await;
        let keys_explained = routes::records_explained();
        let (freed_after, in_peace) = tokio::select! {
            done = quiet_phase(nodes, keys_explained, self.seed) => done,
            () = watch.sample_periodically(SAMPLE_EVERY) => unreachable!("it never ends"),
        };
        watch.sample().await;

        let mut report = SoakReport {
            seed: self.seed,
            seconds: begun.elapsed().as_secs_f64(),
            broken: comparison.mismatches,
            answers: load.ledger.answers(),
            faults,
            recovery_ms: recovery.as_millis(),
            convergence_ms: comparison.took.as_millis(),
            sums: comparison.sums,
            growth: watch.growth(load_end),
            keys_explained,
            let_go_ms: freed_after.as_millis(),
            in_peace,
            windows: strict::limits(&windows),
            meters: routes::meters()
                .iter()
                .map(|policy| (policy.route.clone(), MeterSummary::new(policy, &windows)))
                .collect(),
            features,
            webhooks: webhooks.catch_up().await,
            tokens: 0,
            windows_ambiguous: windows.interrupted,
            windows_errors: windows.errors,
            over_admitted: BTreeMap::new(),
            broken_invariants: 0,
            panics: panics_in(&webhooks.running.process.log()),
        };
        report.measured(&cluster).await;
        report.judge(spared.len() + 1);
        cluster.stop().await;
        report
    }
}

/// The cluster of a soak: three regions on different continents, each with two nodes and a Redis.
fn cluster(policies: &str) -> ClusterBuilder {
    ClusterBuilder::new(&REGIONS, policies).redis(2).redis_settings(REDIS_SETTINGS).far_apart()
}

/// Gives each node an address for gRPC. Returns these addresses, in the order of the nodes' names.
fn listen_for_grpc(cluster: &mut Cluster) -> Vec<String> {
    let ports = (0..2 * REGIONS.len()).map(|_| cluster.site().port());
    let addresses: Vec<_> = ports.map(|port| format!("127.0.0.1:{port}")).collect();
    let mut next = addresses.iter();
    cluster.configure(|_, config| {
        let address = next.next().expect("there is one for each node");
        config.replace("[listen]\n", &format!("[listen]\ngrpc = {address:?}\n"))
    });
    addresses
}

/// Continues the load until nodes have freed everything else. Returns how long that took, and the answers meanwhile.
async fn quiet_phase(
    nodes: Vec<(NodeClient, usize)>,
    keys_explained: u64,
    seed: u64,
) -> (Duration, Answers) {
    let mut load = SoakLoad::start(nodes, !seed);
    let begun = Instant::now();
    eventually(QUIET_PHASE_MAX, "nodes hold only what the load explains", async || {
        for target in load.targets.iter() {
            let keys = memory::table_sizes(&target.node).await?.keys;
            ensure(keys <= keys_explained, || {
                format!("{} holds {keys} of {keys_explained} keys", target.node.name)
            })?;
        }
        Ok(())
    })
    .await;
    let freed_after = begun.elapsed();
    load.stop().await;
    (freed_after, load.ledger.answers())
}

fn panics_in(log: &str) -> u64 {
    log.lines().filter(|line| line.contains("panicked")).count() as u64
}

impl SoakReport {
    /// Reads metrics and logs.
    async fn measured(&mut self, cluster: &Cluster) {
        for node in cluster.nodes() {
            let metrics = eventually(RECOVERY, "metrics", async || node.metrics().await).await;
            let series = |family: &'static str| {
                metrics.lines().filter_map(move |line| {
                    let (labels, value) = line.strip_prefix(family)?.rsplit_once(' ')?;
                    Some((labels.to_owned(), value.parse::<f64>().ok()? as u64))
                })
            };
            let broken = series("tidegate_broken_invariants_total");
            self.broken_invariants += broken.map(|(_, value)| value).sum::<u64>();
            let tokens = series(r#"tidegate_tokens_total{result="valid"}"#);
            self.tokens += tokens.map(|(_, value)| value).sum::<u64>();
            for (limit, value) in series("tidegate_over_admitted_total") {
                let most = self.over_admitted.entry(limit).or_default();
                *most = value.max(*most);
            }
        }
        self.panics += panics_in(&cluster.logs());
    }

    /// Records the failed conditions.
    fn judge(&mut self, spared: usize) {
        let mut must = |holds: bool, what: &str| {
            self.broken.extend(ensure(holds, || what.to_owned()).err());
        };
        let answers = &self.answers;
        must(answers.errors == 0, "every request is answered, or its node is killed");
        must(answers.allowed > 0 && answers.refused > 0, "some are admitted and some refused");
        let kills = self.faults.get("node killed").copied().unwrap_or(0);
        must(
            answers.interrupted <= kills * routes::Route::ALL.len() as u64,
            "only a kill interrupts a request, one of each route",
        );
        let lost = |path| self.sums.get(path).map(|sums| sums.lost);
        must(
            lost("/exact") == Some(0) && lost("/local") == Some(0),
            "no admission of /exact and /local is lost",
        );
        self.judge_windows(kills);
        let mut must = |holds: bool, what: &str| {
            self.broken.extend(ensure(holds, || what.to_owned()).err());
        };
        for (route, meter) in &self.meters {
            must(meter.over_admitted == 0, &format!("{route} is never over"));
            must(meter.admitted > 0, &format!("some requests of {route} are admitted"));
        }
        for feature in Feature::ALL {
            let works =
                self.features.get(&feature).is_some_and(|of| of.answered > 0 && of.wrong == 0);
            must(works, &format!("{feature:?} gives only documented answers"));
        }
        must(self.tokens > 0, "nodes verify tokens");
        must(self.webhooks.wrong == 0, "webhooks get only documented answers");
        must(self.webhooks.late == 0, "webhooks arrive in order");
        let times = |fault| self.faults.get(fault).copied().unwrap_or(0);
        must(
            self.webhooks.losses <= times("Redis killed") + times("Redis wiped"),
            "webhooks are lost only with their Redis",
        );
        must(self.broken_invariants == 0, "no invariant is broken");
        must(self.panics == 0, "nothing panics");
        must(self.growth.len() >= spared, "nodes that are never killed do not restart");
        let Answers { allowed, errors, unreachable, interrupted, .. } = self.in_peace;
        must(
            allowed > 0 && errors + unreachable + interrupted == 0,
            "every request of the quiet phase is answered",
        );
        for growth in &self.growth {
            let node = &growth.node;
            let Growth { keys, counts_bytes: bytes, tables_bytes, beside_kib: beside, .. } = growth;
            let Growth { rss_kib: rss, files, .. } = growth;
            must(
                keys.last <= self.keys_explained,
                &format!("{node} holds only what the load explains"),
            );
            must(
                bytes.highest <= keys.highest * KEY_BYTES_MAX + EMPTY_BYTES_MAX,
                &format!("the tables of {node} are as large as their keys explain"),
            );
            let removed = keys.highest.saturating_sub(keys.last);
            must(
                removed < REMOVED_MIN || bytes.last + removed * FREED_BYTES_MIN <= bytes.highest,
                &format!("{node} frees the memory of removed keys"),
            );
            let tables_kib = tables_bytes.highest.saturating_sub(tables_bytes.first) / 1024;
            let catch_up_kib = beside.highest.saturating_sub(beside.first);
            must(catch_up_kib <= CATCH_UP_KIB_MAX, &format!("the buffers of {node} are bounded"));
            must(
                rss.highest <= rss.first + 2 * tables_kib + catch_up_kib + GROWTH_KIB_MAX,
                &format!("the memory of {node} is explained"),
            );
            must(
                beside.last <= beside.first + BESIDE_KIB_MAX,
                &format!("{node} frees the memory outside its tables"),
            );
            must(files.last <= files.first + FILES_MAX, &format!("{node} leaks no files"));
        }
    }

    /// Records the failed conditions of the limits whose windows were added up.
    fn judge_windows(&mut self, kills: u64) {
        let mut must = |holds: bool, what: &str| {
            self.broken.extend(ensure(holds, || what.to_owned()).err());
        };
        let (mut answers_over, mut degraded) = (0, 0);
        for (route, limit) in &self.windows {
            must(limit.admitted > 0, &format!("some requests of {route} are admitted"));
            if route == "/strict" {
                must(limit.over.is_empty(), &format!("no window is over: {:?}", limit.over));
            } else {
                (answers_over, degraded) = (limit.over_admitted, limit.degraded);
            }
        }
        must(self.windows.len() == routes::flows().len(), "every limit got requests");
        must(self.windows_errors == 0, "every request is answered, or its node is killed");
        let measured = |policy: &str| {
            let series = format!(r#"{{policy="{policy}",limit="per-second"}}"#);
            self.over_admitted.get(&series).copied()
        };
        must(measured("strict") == Some(0), "nodes measure that no window was over");
        // A paused store may charge requests that were answered without it. Admissions of a node's last second before a
        // kill may be on no other node.
        let (more, less) = (self.windows_ambiguous + degraded, kills * routes::REQUESTS_PER_SECOND);
        must(
            measured("eventual").is_some_and(|measured| {
                measured <= answers_over + more && answers_over <= measured + less
            }),
            "the over-admission that nodes measure for `eventual` matches the answers",
        );
    }
}
