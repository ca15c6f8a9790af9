//! A monthly `strict` quota survives routine operations, under load and without an operator's help.
//!
//! Each event hits `eu` in a cluster of three regions with two nodes and a Redis each. It prints a table row with the
//! time until `eu` serves again, and the units admitted over the quota as counted by the clients.
//!
//! By default the tests suit a debug build on a busy machine. `STRICT_CALLERS=10000` turns them into a measurement, with
//! default timeouts, exact deadlines and every variant of each event. `scripts/bench scale strict` runs that.

mod deployment;
mod events;
mod workload;

use std::{env, time::Duration};

use self::{
    deployment::{Deployment, Topology},
    events::{DataLoss, Event, First, Nodes},
    workload::Workload,
};

/// Added to each deadline unless measuring. A recovery that runs into its 25 s timeout still fails the test.
const BUSY_MACHINE_GRACE: Duration = Duration::from_secs(10);
const DEFAULT_CALLERS: usize = 40;

fn requested_callers() -> Option<usize> {
    let callers = env::var("STRICT_CALLERS").ok()?.parse().ok();
    let callers = callers.filter(|callers| *callers >= DEFAULT_CALLERS);
    Some(callers.unwrap_or_else(|| panic!("set STRICT_CALLERS to {DEFAULT_CALLERS} or more")))
}

fn is_measuring() -> bool {
    requested_callers().is_some()
}

/// Runs the events in order, each with new callers, and fails at the end if any missed a requirement.
async fn run(topology: Topology, events: &[Event]) {
    // In a shared cluster, a measurement would include recovering the callers of earlier events.
    let events_per_cluster = if is_measuring() { 1 } else { events.len() };
    let mut failures = Vec::new();

    for events in events.chunks(events_per_cluster) {
        let has_strict_limit = !matches!(events[0], Event::AddFirstLimit);
        let mut deployment = Deployment::start(topology, has_strict_limit).await;

        for (cohort, event) in events.iter().enumerate() {
            let (row, passed) = Box::pin(measure(&mut deployment, topology, *event, cohort)).await;
            println!("| {topology:?} {row}{}", if passed { "" } else { " FAILED" });
            if !passed {
                failures.push(format!("{row}\n{}", deployment.cluster.logs()));
            }
        }
        assert!(!deployment.cluster.logs().contains("panicked"));
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Returns the event's table row, and whether it meets the requirements.
async fn measure(
    deployment: &mut Deployment,
    topology: Topology,
    event: Event,
    cohort: usize,
) -> (String, bool) {
    let callers = requested_callers().unwrap_or(DEFAULT_CALLERS);
    let workload = Workload::new(&deployment.cluster, cohort, callers);
    let uncertain_before = workload.uncertain_units().await;
    if !matches!(event, Event::AddFirstLimit) {
        workload.create_records().await;
        event.prepare(deployment).await;
        workload.spend_with_transfers().await;
        deployment.wait_until_replicated().await;
    }

    let load = workload.start_load();
    workload.keep_running(Duration::from_millis(500)).await;
    let start = event.inject(deployment, &workload).await;
    // Starting debug builds on a busy machine can take longer than the recovery itself.
    let grace = if is_measuring() { Duration::ZERO } else { start.elapsed() + BUSY_MACHINE_GRACE };
    let resumed = workload.wait_until_serving(&deployment.cluster, start).await;
    load.stop().await;
    let denials = workload.denials_since(start);

    workload.try_to_overspend().await;
    deployment.restore().await;
    workload.drain().await;
    if !event.restarts_nodes() {
        workload.reclaim_forfeited(uncertain_before).await;
    }

    // A shard that the load did not touch may have recovered later than the others.
    let downtime = resumed.max(workload.last_recovering().unwrap_or(start)) - start;
    let (availability, is_available) = match event.max_downtime(topology) {
        Some(max) => (format!("{:.1} s", downtime.as_secs_f64()), downtime <= max + grace),
        None if denials.is_empty() => ("no denial".into(), true),
        None => (format!("denials: {denials:?}"), false),
    };

    let totals = workload.totals();
    let row = format!("| {event:?} | {availability} | {totals} |");
    (row, is_available && totals.callers_beyond_bound == 0)
}

fn data_losses(partitioned: bool) -> Vec<Event> {
    let variants = |loss| {
        [Nodes::Survive, Nodes::Die].map(|nodes| Event::LoseData { loss, nodes, partitioned })
    };
    [DataLoss::Wipe, DataLoss::OldDump, DataLoss::NewServer].map(variants).concat()
}

async fn fail_over(topology: Topology) {
    run(topology, &[Event::Failover(Nodes::Survive)]).await;
    if is_measuring() {
        run(topology, &[Event::Failover(Nodes::Die)]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn maintenance_causes_no_denial() {
    let events = [
        Event::AddFirstLimit,
        Event::Backup,
        Event::AddAndRemoveReplica,
        Event::SetEvictionPolicy,
        Event::ReplaceNodes,
    ];
    run(Topology::Standalone, &events).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn network_faults_and_a_node_crash_cause_no_denial() {
    let events = [Event::Partition, Event::OneWayPartition, Event::LossAndDelay, Event::CrashNode];
    run(Topology::Standalone, &events).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clean_restart_in_any_order() {
    let orders = [First::Nodes, First::Redis];
    let events = orders.map(|stop| orders.map(|start| Event::Restart { stop, start }));
    let events = events.concat();
    // The middle two cover each order of stopping and of starting.
    run(Topology::Persistent, if is_measuring() { &events } else { &events[1..3] }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_with_sentinel() {
    fail_over(Topology::Sentinel).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_in_redis_cluster() {
    fail_over(Topology::Cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_behind_a_proxy() {
    fail_over(Topology::Proxy).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_loss_is_recovered() {
    run(Topology::Standalone, &data_losses(false)).await;
}

/// Without `INFO`, an old dump is indistinguishable from a server that kept running while its nodes were replaced.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: ./scripts/job slow-clusters"]
async fn managed_redis_needs_no_setting() {
    let restore = |nodes| Event::LoseData { loss: DataLoss::OldDump, nodes, partitioned: false };
    let events = [restore(Nodes::Survive), restore(Nodes::Die), Event::ReplaceNodes];
    run(Topology::Managed, &events).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: ./scripts/job slow-clusters"]
async fn data_loss_during_a_partition_is_bounded() {
    let events = data_losses(true);
    // Each variant may wait for the recovery timeout. The last one loses the most.
    let first = if is_measuring() { 0 } else { events.len() - 1 };
    run(Topology::Standalone, &events[first..]).await;
}
