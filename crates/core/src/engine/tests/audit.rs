//! Measured and worst-case over-admission of global limits.
use super::*;

fn each_second() -> String {
    global(10, "eventual", "window = '1s'")
}

#[test]
fn over_admission_is_measured_once() {
    let mut world = World::of(&each_second(), &[EU, US]);
    for _ in 0..20 {
        // Reports, because `eventual` would deny such checks from the second window on.
        for at in [EU, US] {
            world.run_update(at, world.report(at, 8, &CheckOptions::default())).expect("accepted");
        }
        world.run(1_000);
    }
    world.run(20_000);
    for stats in world.nodes.iter().map(Engine::stats) {
        assert_eq!(
            stats.over_admitted.into_values().next(),
            Some(OverAdmission { admitted: 6 * 20, windows: 20 })
        );
        assert_eq!(stats.cached, 0);
    }
}

#[test]
fn usage_reports_worst_case_over_admission() {
    let mut world = World::of(&each_second(), &[EU, US]);
    world.run(1_000);
    let possible = |world: &mut World| world.usage(0, "k").limits[0].worst_over_admission;
    assert_eq!(possible(&mut world), Some(0), "no traffic");
    assert!(world.ask(0, "k", 1) && world.ask(1, "k", 4));
    world.run(300);
    // A rate of 4 per 300 ms, a few hundred ms stale, gives less than the 6 units of headroom in `us`.
    assert!((Some(1)..Some(6)).contains(&possible(&mut world)), "{:?}", possible(&mut world));
    world.run_partitioned(2_900, |_, _| false);
    assert_eq!(possible(&mut world), Some(10), "us may admit all of it");
}

#[test]
fn unmet_regions_count_as_full_over_admission() {
    let possible = |world: &mut World| {
        world.run(200);
        let verdict = world.usage(0, "k").limits.remove(0);
        (verdict.staleness, verdict.worst_over_admission)
    };
    let mut world = World::unconnected(&each_second(), &[EU, EU], |settings| {
        (settings.expects_peers, settings.regions) = (true, sharing(3));
    });
    assert_eq!(possible(&mut world), (None, Some(20)), "each of two regions the whole");
    world.connect(0, 1);
    assert_eq!(possible(&mut world), (None, Some(20)), "a sibling is no other region");
    let mut world =
        World::unconnected(&each_second(), &[EU], |settings| settings.expects_peers = true);
    assert_eq!(possible(&mut world), (None, None), "the other regions are unknown");
}

#[test]
fn strict_limits_report_no_possible_over_admission() {
    let policies = global(1_000, "strict", "window = '1h'");
    let mut world = World::tuned(&policies, &[EU, US], |settings| settings.regions = sharing(2));
    world.run(3_000);
    world.run_partitioned(3_000, |_, _| false);
    assert_eq!(world.usage(0, "k").limits[0].worst_over_admission, Some(0));
}
