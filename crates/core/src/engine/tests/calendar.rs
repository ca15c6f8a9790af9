//! Daily limits with a time zone, across regions.
use super::*;

#[test]
fn daily_usage_is_global_until_local_midnight() {
    // It is 22:30 in UTC, so 23:30 in Zurich.
    let mut world = World::of(
        &global(100, "eventual", "window = 'day'\ntime_zone = 'Europe/Zurich'"),
        &[EU, US],
    );
    assert!(world.ask(0, "k", 60));
    world.run(200);
    let verdict = world.check(1, 41).limits.remove(0);
    assert_eq!(
        (verdict.allowed, verdict.used, verdict.window_length()),
        (false, 60, Micros::from_secs(86_400))
    );
    let left = ClusterTime(1_700_002_800_000_000).since(world.nodes[1].cluster_time(world.now));
    assert_eq!((verdict.reset_after, verdict.retry_after), (left, Some(left)));
    assert_eq!(verdict.window_id.0, 19_675, "2023-11-14");

    // Half an hour later it is another day there, though not in UTC.
    world.run(1_800_000);
    // The request that was denied yesterday now passes.
    let next = world.check(1, 41).limits.remove(0);
    assert_eq!((next.allowed, next.window_id), (true, verdict.window_id.next()));
    world.run(200);
    assert_eq!(world.used_everywhere(), [41; 2]);
}
