use std::vec::Vec;

use proptest::prelude::*;
use rand::{SeedableRng, rngs::Xoshiro256PlusPlus};

use super::*;

const FAST: CallOutcome = CallOutcome::Responded(Micros::from_millis(1));
const SLOW: CallOutcome = CallOutcome::Responded(Micros::from_millis(51));

fn ms(n: u64) -> MonoTime {
    MonoTime(n * 1_000)
}

fn breaker(settings: BreakerSettings) -> Breaker {
    let mut breaker = Breaker::new(settings, Box::new(Xoshiro256PlusPlus::seed_from_u64(7)));
    assert_eq!(breaker.set_reachable(ms(0), true), Some(BreakerTransition::Closed));
    breaker
}

/// Makes an admitted call with this outcome.
fn ask(breaker: &mut Breaker, now: MonoTime, outcome: CallOutcome) -> Option<BreakerTransition> {
    let call = breaker.admit(now).expect("it passes");
    breaker.complete(now, call, outcome)
}

/// A breaker that opened by a failure at 100 ms, and when it becomes half open.
fn opened(settings: BreakerSettings) -> (Breaker, MonoTime) {
    let mut breaker = breaker(BreakerSettings { consecutive_failures: 2, ..settings });
    assert_eq!(ask(&mut breaker, ms(0), CallOutcome::Failed), None);
    let Some(BreakerTransition::Opened {
        cause: TripReason::ConsecutiveFailures,
        wait: Some(wait),
    }) = ask(&mut breaker, ms(100), CallOutcome::Failed)
    else {
        panic!("it opens")
    };
    (breaker, ms(100) + wait)
}

#[test]
fn starts_open_without_counting_a_trip() {
    let mut breaker =
        Breaker::new(BreakerSettings::default(), Box::new(Xoshiro256PlusPlus::seed_from_u64(7)));
    assert_eq!(breaker.set_reachable(ms(1), false), None);
    assert_eq!((breaker.state(ms(9_999)), breaker.admit(ms(9_999))), (BreakerState::Open, None));
    assert!(breaker.opened().iter().all(|(_, times)| *times == 0));
}

#[test]
fn opens_on_sustained_consecutive_failures() {
    let mut breaker = breaker(BreakerSettings::default());
    for _ in 0..1_000 {
        assert_eq!(ask(&mut breaker, ms(10), CallOutcome::TimedOut), None);
    }
    assert_eq!(ask(&mut breaker, ms(109), CallOutcome::Failed), None);
    assert_eq!(ask(&mut breaker, ms(110), FAST), None, "an answer ends the row");
    for at in [111, 150, 190, 210] {
        assert_eq!(ask(&mut breaker, ms(at), CallOutcome::Failed), None);
    }
    let change = ask(&mut breaker, ms(211), CallOutcome::Failed);
    assert!(
        matches!(
            change,
            Some(BreakerTransition::Opened { cause: TripReason::ConsecutiveFailures, .. })
        ),
        "{change:?}"
    );
    assert_eq!((breaker.state(ms(212)), breaker.admit(ms(212))), (BreakerState::Open, None));
}

/// Makes 100 calls a second, every `n`th with this outcome. Returns after how many ms the breaker opens, and why.
fn opens_after(breaker: &mut Breaker, n: u64, outcome: CallOutcome) -> Option<(u64, TripReason)> {
    (1..=3_000_u64).find_map(|i| {
        let now = ms(i * 10);
        let outcome = if i % n == 0 { outcome } else { FAST };
        match ask(breaker, now, outcome) {
            Some(BreakerTransition::Opened { cause, .. }) => Some((i * 10, cause)),
            _ => None,
        }
    })
}

#[test]
fn opens_on_failure_rate_after_enough_calls() {
    // Of the 99 calls in the first second, 49 fail.
    let nearly = BreakerSettings { failures_percent: 49, ..BreakerSettings::default() };
    let nearly = opens_after(&mut breaker(nearly), 2, CallOutcome::Failed);
    assert_eq!(nearly, Some((1_000, TripReason::Failures)), "judged when a part is over");
    let half = opens_after(&mut breaker(BreakerSettings::default()), 1, CallOutcome::Failed);
    assert_eq!(half, Some((110, TripReason::ConsecutiveFailures)), "a row is faster");
    assert_eq!(opens_after(&mut breaker(BreakerSettings::default()), 3, CallOutcome::Failed), None);
    let picky = BreakerSettings { failures_percent: 33, ..BreakerSettings::default() };
    assert_eq!(
        opens_after(&mut breaker(picky), 3, CallOutcome::Failed),
        Some((1_000, TripReason::Failures))
    );
    let patient =
        BreakerSettings { failures_percent: 49, calls_min: 250, ..BreakerSettings::default() };
    let late = opens_after(&mut breaker(patient), 2, CallOutcome::Failed);
    assert_eq!(late, Some((3_000, TripReason::Failures)));
}

#[test]
fn opens_on_high_p95_latency() {
    let fate = |n, outcome| opens_after(&mut breaker(BreakerSettings::default()), n, outcome);
    assert_eq!(fate(19, SLOW), Some((1_000, TripReason::Slow)));
    assert_eq!(fate(20, SLOW), None, "exactly a twentieth is slow: the percentile is not");
    assert_eq!(
        fate(1, CallOutcome::Responded(Micros::from_millis(50))),
        None,
        "at the bound is not above it"
    );
    assert_eq!(
        fate(10, CallOutcome::TimedOut),
        Some((1_000, TripReason::Slow)),
        "slower than any bound"
    );
    assert_eq!(fate(10, CallOutcome::Failed), None, "a refusal is quick");
    let off = BreakerSettings { p95: None, ..BreakerSettings::default() };
    assert_eq!(opens_after(&mut breaker(off), 1, SLOW), None);
    assert_eq!(opens_after(&mut breaker(off), 10, CallOutcome::TimedOut), None);
}

#[test]
fn old_calls_fall_out_of_the_window() {
    let mut breaker = breaker(BreakerSettings::default());
    for i in 0..49 {
        ask(&mut breaker, ms(i), SLOW);
    }
    for i in 0..2_000 {
        assert_eq!(ask(&mut breaker, ms(10_900 + i), FAST), None);
    }
    // After a long pause, earlier calls do not count.
    for i in 0..60 {
        ask(&mut breaker, ms(12_950 + i / 2), SLOW);
    }
    assert_eq!(ask(&mut breaker, ms(90_000), FAST), None);
}

#[test]
fn ignores_old_calls_after_an_idle_period() {
    let mut breaker = breaker(BreakerSettings::default());
    for n in 0..45 {
        assert_eq!(ask(&mut breaker, ms(n * 10), if n < 10 { SLOW } else { FAST }), None);
    }
    for n in 0..5 {
        assert_eq!(ask(&mut breaker, ms(9_500 + n), FAST), None, "45 calls say nothing");
    }
    assert_eq!(ask(&mut breaker, ms(18_000), FAST), None, "5 of the last 10 s");
}

#[test]
fn successful_probes_close_the_breaker() {
    let (mut breaker, due) = opened(BreakerSettings::default());
    assert_eq!(breaker.state(MonoTime(due.0 - 1)), BreakerState::Open);
    assert_eq!(breaker.admit(MonoTime(due.0 - 1)), None);
    assert_eq!(breaker.state(due), BreakerState::HalfOpen);
    let probes = [0; 5].map(|_| breaker.admit(due));
    assert_eq!(probes.map(|probe| probe.is_some()), [true, true, true, false, false]);
    let [first, second, third, ..] = probes;
    assert_eq!(breaker.complete(due, first.unwrap(), FAST), None);
    assert_eq!(breaker.admit(due), None, "answered ones count too");
    assert_eq!(breaker.complete(due, second.unwrap(), CallOutcome::NotSent), None);
    let again = breaker.admit(due).expect("its place is free");
    assert_eq!(breaker.complete(due, again, FAST), None);
    assert_eq!(breaker.complete(due, third.unwrap(), FAST), Some(BreakerTransition::Closed));
    assert_eq!(breaker.state(due), BreakerState::Closed);
}

#[test]
fn failed_or_slow_probe_doubles_the_backoff() {
    let (mut breaker, mut due) = opened(BreakerSettings::default());
    let mut longest = Vec::new();
    for outcome in [CallOutcome::Failed, SLOW, CallOutcome::TimedOut, SLOW, SLOW, SLOW, SLOW] {
        let Some(BreakerTransition::Opened { cause: TripReason::Probe, wait: Some(wait) }) =
            ask(&mut breaker, due, outcome)
        else {
            panic!("it opens")
        };
        longest.push(wait.as_millis());
        due += wait;
    }
    for (wait, whole) in longest.iter().zip([500, 1_000, 2_000, 4_000, 5_000, 5_000, 5_000]) {
        assert!((whole / 2..=whole).contains(wait), "{longest:?}");
    }
    assert_eq!(breaker.opened()[TripReason::Probe as usize], (TripReason::Probe, 7));
}

#[test]
fn backoff_resets_after_a_full_window_closed() {
    for (closed_for, whole) in [(9_900, 500), (10_000, 250)] {
        let (mut breaker, due) =
            opened(BreakerSettings { probes: 1, ..BreakerSettings::default() });
        assert_eq!(ask(&mut breaker, due, FAST), Some(BreakerTransition::Closed));
        ask(&mut breaker, due + Micros::from_millis(closed_for - 100), CallOutcome::Failed);
        let change = ask(&mut breaker, due + Micros::from_millis(closed_for), CallOutcome::Failed);
        let Some(BreakerTransition::Opened { wait: Some(wait), .. }) = change else {
            panic!("{change:?}")
        };
        assert!((whole / 2..=whole).contains(&wait.as_millis()), "{closed_for}: {wait:?}");
    }
}

#[test]
fn ignores_outcomes_from_before_a_trip() {
    let mut breaker = breaker(BreakerSettings {
        consecutive_failures: 1,
        probes: 1,
        ..BreakerSettings::default()
    });
    let [early, late] = [0; 2].map(|_| breaker.admit(ms(0)).unwrap());
    ask(&mut breaker, ms(0), CallOutcome::Failed);
    let change = ask(&mut breaker, ms(100), CallOutcome::Failed);
    let Some(BreakerTransition::Opened { wait: Some(wait), .. }) = change else {
        panic!("{change:?}")
    };
    assert_eq!(breaker.complete(ms(101), early, FAST), None);
    let due = ms(100) + wait;
    let probe = breaker.admit(due).unwrap();
    assert_eq!(breaker.complete(due, late, CallOutcome::TimedOut), None);
    assert_eq!(breaker.complete(due, probe, FAST), Some(BreakerTransition::Closed));
}

#[test]
fn stays_open_while_disconnected() {
    let mut breaker = breaker(BreakerSettings::default());
    let lost = Some(BreakerTransition::Opened { cause: TripReason::Unreachable, wait: None });
    assert_eq!(breaker.set_reachable(ms(5), false), lost);
    assert_eq!(breaker.set_reachable(ms(6), false), None);
    assert_eq!(breaker.state(ms(100_000)), BreakerState::Open);
    assert_eq!(breaker.set_reachable(ms(100_000), true), Some(BreakerTransition::Closed));
    // Disconnection overrides any backoff, since there is nothing to probe.
    let (mut breaker, due) = opened(BreakerSettings::default());
    assert_eq!(breaker.set_reachable(ms(101), false), None);
    assert_eq!(breaker.admit(due), None);
    assert_eq!(breaker.set_reachable(due, true), Some(BreakerTransition::Closed));
}

proptest! {
    /// For any sequence of events, in-flight probes stay within the limit, and the breaker eventually closes once the
    /// store is healthy.
    #[test]
    fn always_recovers(events in prop::collection::vec((0..6_u8, 0..400_u64), 0..300)) {
        let settings = BreakerSettings { consecutive_failures: 3, calls_min: 10, ..BreakerSettings::default() };
        let mut breaker = breaker(settings);
        let mut now = ms(0);
        let mut calls = Vec::new();
        for (event, step) in events {
            now += Micros::from_millis(step);
            let outcome = match event {
                0 => {
                    let was = breaker.state(now);
                    let call = breaker.admit(now);
                    prop_assert!(was != BreakerState::Open || call.is_none());
                    prop_assert!(was != BreakerState::Closed || call.is_some());
                    calls.extend(call);
                    continue;
                }
                1 => FAST,
                2 => SLOW,
                3 => CallOutcome::Failed,
                4 => CallOutcome::NotSent,
                _ => {
                    breaker.set_reachable(now, step % 2 == 0);
                    continue;
                }
            };
            if !calls.is_empty() {
                let call = calls.swap_remove(step as usize % calls.len());
                breaker.complete(now, call, outcome);
            }
            if breaker.state(now) == BreakerState::HalfOpen {
                let current = calls.iter().filter(|call| call.generation == breaker.generation).count();
                prop_assert!(current <= 3);
            }
        }
        for call in calls {
            breaker.complete(now, call, CallOutcome::NotSent);
        }
        breaker.set_reachable(now, true);
        // Earlier outcomes may still trip it once more.
        for _ in 0..3 {
            now += Micros::from_secs(5);
            for _ in 0..3 {
                if let Some(call) = breaker.admit(now) {
                    breaker.complete(now, call, FAST);
                }
            }
        }
        prop_assert_eq!(breaker.state(now), BreakerState::Closed);
    }
}
