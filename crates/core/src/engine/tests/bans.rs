//! Bans, and the resets that lift them.
use super::*;
use crate::policy::RequestLimit;

const MINUTE: Micros = Micros::from_secs(60);

/// Three regions, with two nodes in EU. The limit is 5 requests per 10 s with a one-minute ban.
fn world(consistency: &str, lines: &str) -> World {
    let policies = global(5, consistency, &format!("window = '10s'\nban = '1m'\n{lines}"));
    World::of(&policies, &[EU, US, AP, EU])
}

impl World {
    /// Runs a check and returns the reason and retry delay if it is denied.
    fn denial(&mut self, at: usize) -> Option<(Reason, Micros)> {
        let decision = self.check(at, 1);
        assert_eq!(decision.limits.len(), 1, "bans are not listed in the response");
        decision.reason.zip(decision.limits[0].retry_after)
    }

    fn exceed(&mut self, at: usize) {
        assert!(self.ask(at, "k", 5));
        assert_eq!(self.denial(at), Some((Reason::Banned, MINUTE)));
    }
}

#[test]
fn ban_is_global_and_not_extended_by_requests() {
    for algorithm in ["fixed-window", "sliding-window", "token-bucket"] {
        let mut world = world("eventual", &format!("algorithm = '{algorithm}'"));
        world.exceed(0);
        for second in 1..60 {
            world.run(1_000);
            for at in 0..4 {
                let (reason, wait) = world.denial(at).expect("denied");
                let error = wait.0.abs_diff(Micros::from_secs(60 - second).0);
                assert!(
                    reason == Reason::Banned && error < 20_000,
                    "{algorithm} {second} {at} {wait:?}"
                );
            }
        }
        assert!(world.ask(1, "another", 1));
        world.run(1_100);
        assert!((0..4).all(|at| world.ask(at, "k", 1)), "{algorithm}");
    }
}

#[test]
fn strict_bans_only_when_the_quota_is_spent_in_all_regions() {
    let policies = global(6, "strict", "window = '1h'\nban = '2h'");
    let mut world =
        World::tuned(&policies, &[EU, US, AP], |settings| settings.regions = sharing(3));
    world.run(3_000);
    assert_eq!(world.check(0, 6).reason, Some(Reason::QuotaElsewhere));
    world.run(1_000);
    assert!(world.ask(0, "k", 6));
    for at in 0..3 {
        world.run(1_000);
        assert_eq!(world.check(at, 1).reason, Some(Reason::Banned), "in {at}");
    }
}

#[test]
fn concurrent_bans_do_not_add_up() {
    let mut world = world("eventual", "");
    (0..3).for_each(|at| world.exceed(at));
    world.run(60_100);
    assert!((0..4).all(|at| world.ask(at, "k", 1)));
}

#[test]
fn oversized_request_or_reserved_quota_does_not_trigger_ban() {
    let mut world = world("eventual", "");
    assert_eq!(world.check(0, 6).reason, Some(Reason::CostExceedsLimit));
    let reservation = world.reserve(0, 5);
    assert_eq!((reservation.charged.len(), world.check(0, 1).reason), (1, Some(Reason::Limit)));
    world.run(200);
    assert_eq!(world.check_with(1, 1, &world.reserving(1)).reason, Some(Reason::Limit));
    assert_eq!(world.settle(0, &reservation, 1), Ok(1));
    let report = world.report(0, 1, &CheckOptions::default());
    assert!(world.run_update(0, report).is_ok());
    world.run(100);
    assert!(world.ask(0, "k", 3));
}

#[test]
fn ban_survives_partition_data_loss_and_outage() {
    let mut world = world("eventual", "");
    (0..4).for_each(|at| world.disconnect(2, at));
    world.exceed(0);
    world.run(15_000);
    [0, 1, 3].into_iter().for_each(|at| world.connect(2, at));
    world.run(2_000);
    assert!(!world.ask(2, "k", 1));
    world.wipe(EU);
    world.run(3_000);
    assert!(!world.ask(3, "k", 1));
    world.down = Some(EU);
    let (reason, wait) = world.denial(3).expect("denied");
    assert!(reason == Reason::Banned && wait.as_secs_ceil().abs_diff(40) <= 1, "{wait:?}");
}

#[test]
fn shadow_ban_denies_nothing() {
    let mut world =
        World::of(&policy("shadow = true", "quota = 1\nwindow = '1s'\nban = '1m'"), &[EU]);
    assert!(!world.check(0, 1).shadow && world.check(0, 1).shadow);
    world.run(2_000);
    let decision = world.check(0, 1);
    assert!(decision.allowed && decision.shadow_denial().is_some());
}

#[test]
fn reset_lifts_only_the_current_ban_everywhere() {
    let mut world = world("eventual", "algorithm = 'sliding-window'");
    world.exceed(1);
    world.run(11_000);

    world.reset_at(0, 0);
    world.run(1_500);
    assert_eq!(world.used_everywhere(), [0; 4]);
    assert!((0..4).all(|at| world.ask(at, "k", 0)));

    world.exceed(2);
    world.run(30_000);
    assert!((0..4).all(|at| world.check(at, 1).reason == Some(Reason::Banned)));
}

#[test]
fn region_that_missed_reset_does_not_resurrect_ban() {
    for partition_secs in [5, 3 * 3_600] {
        let mut world = World::of(&banning(5, "1d"), &[EU, US, AP]);
        assert!(world.ask(2, "k", 5) && !world.ask(2, "k", 1));
        world.run(2_000);

        (0..2).for_each(|at| world.disconnect(2, at));
        world.reset_at(0, 0);
        for _ in 0..partition_secs * 4 {
            world.step(250, &mut |_, _| true, &mut |_| Fate::Done);
        }
        assert!(!world.ask(2, "k", 0));

        (0..2).for_each(|at| world.connect(2, at));
        world.run(60_000);
        assert!((0..3).all(|at| world.ask(at, "k", 1)), "after {partition_secs} s");
    }
}

#[test]
fn invalid_ban_is_rejected_at_load() {
    for (lines, message) in [
        ("ban = '10ms'", "not within"),
        ("ban = 'long'", "long"),
        ("ban = '1h'\nalgorithm = 'concurrency'", "concurrency limit"),
    ] {
        let errors = PolicySet::parse(&policy("", &format!("quota = 1\nwindow = '1s'\n{lines}")));
        assert!(format!("{errors:?}").contains(message) && errors.is_err(), "{errors:?}");
    }
}

fn banning(quota: u64, ban: &str) -> String {
    global(quota, "eventual", &format!("window = '10s'\nban = '{ban}'"))
}

#[test]
fn ban_expiry_is_unaffected_by_policy_changes() {
    for (quota, ban) in [(3, "1m"), (50, "1s"), (5, "400d")] {
        let mut world = world("eventual", "");
        world.exceed(0);
        world.policies = parse(&banning(quota, ban));
        world.run(59_000);
        assert!((0..4).all(|at| world.check(at, 1).reason == Some(Reason::Banned)), "{ban}");
        world.run(1_100);
        assert!(world.ask(1, "k", 1), "{ban}");
    }
}

#[test]
fn long_ban_survives_marker_expiry_and_data_loss() {
    let mut world = World::of(&banning(5, "1d"), &[EU]);
    assert!(world.ask(0, "k", 5) && !world.ask(0, "k", 1));
    world.run(100);
    for _ in 0..3 * 3_600 {
        world.step(1_000, &mut |_, _| true, &mut |_| Fate::Done);
    }
    assert!(!world.ask(0, "k", 1));

    // This check reaches the empty store before the restore does.
    world.wipe(EU);
    world.check(0, 1);
    world.run(3_000);
    let (reason, wait) = world.denial(0).expect("a denial");
    assert_eq!(reason, Reason::Banned);
    assert!(wait.as_secs_ceil().abs_diff(21 * 3_600) < 10, "{wait:?}");

    world.reset_at(0, 0);
    assert!(world.ask(0, "k", 1));
}

#[test]
fn a_canary_enforces_bans_but_starts_none_that_would_survive_its_rollback() {
    let mut world = world("eventual", "");
    world.exceed(0);
    world.run(11_000);

    let stable = world.policies.clone();
    world.policies =
        stable.with_canary(&parse(&banning(1, "1m")), crate::policy::SHARE_ALL, "salt");
    assert_eq!(world.check(1, 1).reason, Some(Reason::Banned));
    assert!(world.ask(0, "innocent", 1) && !world.ask(0, "innocent", 1));
    world.run(100);

    world.policies = stable;
    assert!(world.ask(0, "innocent", 1));
}

/// A policy that accepts request limits. Its own limit, `l`, has a ban of a minute.
fn request_limit_policy() -> String {
    global(100, "eventual", "window = '10s'\nban = '1m'")
        .replace("key =", "request_limits = true\nkey =")
}

fn request_limit(name: &str, ban: &str) -> RequestLimit {
    let mut limit = RequestLimit::new(name, 5);
    limit.window = Some("10s".into());
    limit.ban = Some(ban.into());
    limit
}

#[test]
fn a_request_limit_validates_its_ban() {
    let policies = PolicySet::parse(&request_limit_policy()).unwrap();
    let invalid_field =
        |limit| policies.resolve_limits(&[], &[limit]).err().map(|error| error.field);

    for (name, ban) in [("new", "1ms"), ("new", "400d"), ("l", "60s")] {
        assert_eq!(invalid_field(request_limit(name, ban)), None, "{name} {ban}");
    }
    for (name, ban) in [("new", "0s"), ("new", "401d"), ("new", "month"), ("l", "2m")] {
        assert_eq!(invalid_field(request_limit(name, ban)), Some("ban"), "{name} {ban}");
    }

    let mut concurrency = request_limit("new", "1m");
    concurrency.algorithm = Some("concurrency".into());
    assert_eq!(invalid_field(concurrency), Some("ban"));
}

#[test]
fn request_limit_ban_outlasts_its_window_in_all_regions() {
    let mut world = World::of(&request_limit_policy(), &[EU, US]);
    let denial = |world: &mut World, node, name, cost| {
        let limits = [request_limit(name, "30s")];
        let options = CheckOptions { limits: &limits, ..CheckOptions::default() };
        world.check_with(node, cost, &options).reason
    };
    assert_eq!(denial(&mut world, 0, "login", 5), None);
    assert_eq!(denial(&mut world, 0, "login", 1), Some(Reason::Banned));

    world.run(29_000);
    for node in 0..2 {
        assert_eq!(denial(&mut world, node, "login", 1), Some(Reason::Banned));
        assert_eq!(denial(&mut world, node, "search", 1), None);
    }

    world.run(1_100);
    for node in 0..2 {
        assert_eq!(denial(&mut world, node, "login", 1), None);
    }
}
