//! Random worlds: whatever fails among links, nodes, stores and clocks, no checker finds a violation.
//!
//! Each test has fifty of them. Only `scripts/test --release` runs the tests whose names begin with `more_`.

use std::path::Path;

use tidegate_sim::{explore::explore, source::ScenarioSource};

/// Runs fifty seeds from `first` on.
fn worlds_hold(first: u64) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../config/scenarios/swarm.toml");
    let swarm = ScenarioSource::load(&path).unwrap_or_else(|error| panic!("{error}"));
    let replay = |seed| format!("tidegate-sim run config/scenarios/swarm.toml --seed {seed}");
    let result = explore(&swarm, first..first + 50, 1, &replay, |_, _| {});
    assert!(result.holds(), "{result}");
    assert_eq!(result.seeds, 50);
    assert_eq!((result.wrong_admits, result.lost_though_known), (0, 0));
    // Without faults they would hold easily.
    assert!(result.worlds.len() > 20 && result.worlds.values().all(|n| *n > 2), "{result}");
    assert!(result.without_store > 50 && result.unanswered > 50, "{result}");
    assert!(result.breaker_opened.values().sum::<u64>() > 20, "{result}");
    assert!(result.lost > 0 && result.normal_ms > 200.0, "{result}");
}

#[test]
fn the_first_fifty_worlds_hold() {
    worlds_hold(0);
}

#[test]
fn more_worlds_hold_from_seed_50() {
    worlds_hold(50);
}

#[test]
fn more_worlds_hold_from_seed_100() {
    worlds_hold(100);
}

#[test]
fn more_worlds_hold_from_seed_150() {
    worlds_hold(150);
}

/// Worlds of limits under rights alone. No window exceeds its quantity, whatever happens to stores and however regions
/// change.
#[test]
fn fifty_worlds_of_rights_hold() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../config/scenarios/rights.toml");
    let swarm = ScenarioSource::load(&path).unwrap_or_else(|error| panic!("{error}"));
    let replay = |seed| format!("tidegate-sim run config/scenarios/rights.toml --seed {seed}");
    let result = explore(&swarm, 150..200, 1, &replay, |_, _| {});
    assert!(result.holds(), "{result}");
    assert_eq!((result.wrong_admits, result.lost_though_known), (0, 0));
    assert!(result.worlds.values().all(|n| *n > 5), "{result}");
}

#[test]
fn fifty_worlds_of_buckets_and_sliding_windows_hold() {
    let path =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../config/scenarios/swarm-meters.toml");
    let swarm = ScenarioSource::load(&path).unwrap_or_else(|error| panic!("{error}"));
    let replay =
        |seed| format!("tidegate-sim run config/scenarios/swarm-meters.toml --seed {seed}");
    let result = explore(&swarm, 50..100, 1, &replay, |_, _| {});
    assert!(result.holds() && result.without_store > 50, "{result}");
}
