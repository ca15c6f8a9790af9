//! Derives from a scenario what its checkers need to know.

use tidegate_core::{ids::RegionNumber, time::Micros};

use crate::{checker::RunMetadata, queue::SimTime, scenario::Scenario, subjects::Subjects};

/// How long after a fault its effects may last.
const RECOVERY: Micros = Micros::from_secs(4);

/// Store capacity set aside for idempotency keys when deciding whether all keys fit.
const MAX_IDEMPOTENCY_KEYS: usize = 500_000;

/// Store capacity set aside for write-back batches. A full store rejects a batch, losing its units.
const MAX_WRITE_BACK_BATCHES: usize = 10_000;

/// Tracking a key through every transaction costs more than simulating it, so runs with more requests than this track
/// only some keys. Accuracy and `strict` bounds are still measured for all keys.
const LARGE_RUN: f64 = 100_000.0;

const FOLLOWED_IN_LARGE_RUN: usize = 64;

/// Extracts the scenario properties that the checkers need.
pub(super) fn metadata(scenario: &Scenario, subjects: &Subjects) -> RunMetadata {
    let Scenario { schedule, faults, topology, .. } = scenario;
    // With random packet loss, timely replication is never guaranteed.
    let mut disturbed: Vec<_> = if topology.quality.loss > 0.0 {
        vec![(SimTime(0), SimTime(u64::MAX))]
    } else {
        faults.delays(topology)
    };
    let mut store_failures = faults.store_failures();
    let weight_changes = faults.configs.iter().map(|change| (change.at, change.at));
    let lies = faults.lies.iter().map(|lie| (lie.start, lie.end));
    let fault_periods = disturbed
        .iter()
        .chain(&store_failures)
        .copied()
        .chain(weight_changes)
        .chain(lies)
        .collect();
    disturbed.iter_mut().chain(&mut store_failures).for_each(|(_, to)| *to = *to + RECOVERY);
    let healed = scenario.healed();
    // A store that cannot hold every key rejects some permanently.
    let held = |region: usize| {
        subjects.keys.iter().filter(|key| key.region.is_none_or(|r| r == region)).count()
    };
    // Stores also hold idempotency keys, from clients and for each write-back batch.
    let has_streams = scenario.loads.iter().any(|load| load.streams.is_some());
    let has_keys = has_streams || scenario.loads.iter().any(|load| load.retries > 0.0);
    let reserved = if has_keys { MAX_IDEMPOTENCY_KEYS } else { MAX_WRITE_BACK_BATCHES };
    let room = scenario.store.records.saturating_sub(reserved);
    let stores_fit_all_keys = (0..topology.regions.len()).all(|region| held(region) <= room);
    let seconds = schedule.seconds_of_load(schedule.load_end);
    let requests: f64 = scenario.loads.iter().map(|load| load.per_second() * seconds).sum();
    RunMetadata {
        // Streams have a checker of their own.
        followed: if has_streams {
            0
        } else if requests > LARGE_RUN {
            FOLLOWED_IN_LARGE_RUN
        } else {
            usize::MAX
        },
        schedule: *schedule,
        disturbed,
        store_failures,
        faulty: healed.is_some(),
        healed: healed.unwrap_or(schedule.load_start).max(schedule.load_start),
        recover_within: scenario.recover_within,
        stores_fit_all_keys,
        // Shards do not fill evenly.
        caches_all: scenario.node.max_cached >= 2 * subjects.keys.len(),
        may_overflow: scenario.node.max_cached.min(scenario.node.max_outbox)
            < 2 * subjects.keys.len(),
        store: scenario.store,
        weights: weights_of(scenario),
        fault_periods,
        has_clock_faults: !faults.clocks.is_empty(),
        has_wrong_clocks: faults.has_wrong_clocks(),
    }
}

/// The weights of all configurations, by region.
fn weights_of(scenario: &Scenario) -> Vec<Vec<u32>> {
    let regions = &scenario.topology.regions;
    let first = regions.iter().map(|region| region.weight).collect();
    let later = scenario.faults.configs.iter().map(|change| {
        regions.iter().map(|region| change.weights.weight(RegionNumber::of(&region.name))).collect()
    });
    std::iter::once(first).chain(later).collect()
}
