//! Random worlds: whatever fails among links, nodes, stores and clocks, no checker finds a violation.
//!
//! These few have fixed seeds. `scripts/internal/worlds` runs ten thousand fresh ones.

use std::{ops::Range, path::Path};

use tidegate_sim::{
    explore::{Exploration, explore},
    rare::RareState,
    source::ScenarioSource,
};

/// Runs these seeds of a swarm in `config/scenarios`. All must hold.
fn assert_scenarios_pass(file: &str, seeds: Range<u64>) -> Exploration {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../config/scenarios").join(file);
    let swarm = ScenarioSource::load(&path).unwrap_or_else(|error| panic!("{error}"));
    let replay = |seed| format!("tidegate-sim run config/scenarios/{file} --seed {seed}");
    let result = explore(&swarm, seeds, 1, &replay, |_, _| {});
    assert!(result.holds(), "{result}");
    result
}

#[test]
fn the_first_fifty_worlds_hold() {
    let result = assert_scenarios_pass("swarm.toml", 0..50);
    assert_eq!(result.seeds, 50);
    assert_eq!((result.wrong_admits, result.lost_though_known), (0, 0));
    // Without faults they would hold easily.
    assert_eq!(result.never_reached(), [], "{result}");
    assert!(result.worlds.len() > 20 && result.worlds.values().all(|n| *n > 2), "{result}");
    assert!(result.without_store > 50 && result.unanswered > 50, "{result}");
    assert!(result.breaker_opened.values().sum::<u64>() > 20, "{result}");
    assert!(result.lost > 0 && result.normal_ms > 200.0, "{result}");
}

#[test]
fn worlds_that_once_failed_hold() {
    for (file, seed) in [
        // A suspended shadow limit had repeated requests charged again.
        ("swarm.toml", 17_985_942_540_746),
        // A node merged into a replaced server after the sweep had passed.
        ("swarm.toml", 17_985_942_542_387),
        // The sweep left out a window that had not begun.
        ("swarm-meters.toml", 17_985_942_542_699),
        // Records expired too early while cluster time ran at half speed.
        ("swarm-meters.toml", 17_985_942_542_725),
        // A store was lost before its epoch was reported, and got no sweep.
        ("strict-many.toml", 17_985_968_816_501),
        // A stalled outbox had the last copy of a count, and delivered it after the receiver's sweep.
        ("swarm.toml", 17_986_126_922_285),
        // Such a copy returned to its own region, but never reached a third one that had lost it too.
        ("strict-many.toml", 17_987_014_886_368),
        // All reports of a store's first epoch were lost, and then the store.
        ("swarm.toml", 17_990_000_002_352),
        // The checker took the refunds of a sliding log for an excess.
        ("swarm-meters.toml", 17_990_000_002_585),
        // An old dump brought back counts that both regions had lost.
        ("strict-many.toml", 17_990_000_005_982),
        // A count of a replaced server arrived behind the sweep, in one region only.
        ("strict-many.toml", 17_986_198_405_969),
        // A copy with the last count of a lost store was on a slow link, and arrived behind the sweep.
        ("swarm.toml", 17_986_440_922_298),
        // A sweep read a wiped store before its nodes had healed it.
        ("swarm.toml", 17_986_494_701_466),
        // The checker saw a step of a clock only after the store had begun the next window.
        ("swarm-meters.toml", 17_986_569_353_370),
        // A record was evicted with its change, and cached again. No sweep followed.
        ("swarm.toml", 17_987_236_432_417),
    ] {
        assert_scenarios_pass(file, seed..seed + 1);
    }
}

/// Worlds of `strict` limits alone keep the bound and recover in time, whatever happens to stores and weights.
#[test]
fn fifty_strict_worlds_hold() {
    let result = assert_scenarios_pass("strict.toml", 150..200);
    assert_eq!((result.wrong_admits, result.lost_though_known), (0, 0));
    assert_eq!(result.never_reached(), [], "{result}");
    assert!(result.worlds.values().all(|n| *n > 5), "{result}");
}

#[test]
fn fifty_worlds_of_buckets_and_sliding_windows_hold() {
    let result = assert_scenarios_pass("swarm-meters.toml", 50..100);
    let strict_only = [RareState::Wait, RareState::Recovery];
    assert_eq!(result.never_reached(), strict_only, "{result}");
    assert!(result.without_store > 50, "{result}");
}

#[test]
fn forty_worlds_of_streams_hold() {
    let result = assert_scenarios_pass("swarm-streams.toml", 0..40);
    assert_eq!(result.never_reached(), [RareState::Wait], "streams never wait: {result}");
    assert!(result.without_store > 50, "{result}");
}
