use std::vec::Vec;

use rand::{SeedableRng, rngs::Xoshiro256PlusPlus};

use super::{
    CallPriority::{Background, Batch, FailsClosed, FailsOpen},
    *,
};
use crate::store_guard::breaker::BreakerState::{Closed, Open};

const PICKY: breaker::BreakerSettings = breaker::BreakerSettings {
    failures_percent: 50,
    p95: Some(Micros::from_millis(50)),
    calls_min: 50,
    consecutive_failures: 5,
    window: Micros::from_secs(10),
    backoff: Micros::from_millis(250),
    max_backoff: Micros::from_secs(5),
    probes: 1,
};

fn unreached(max_calls: u32) -> CallAdmission {
    let settings =
        CallAdmissionSettings { breaker: PICKY, max_calls, ..CallAdmissionSettings::default() };
    CallAdmission::new(settings, Box::new(Xoshiro256PlusPlus::seed_from_u64(1)))
}

fn calls(max_calls: u32) -> CallAdmission {
    let mut calls = unreached(max_calls);
    assert_eq!(calls.set_reachable(ms(0), true), Some(BreakerTransition::Closed));
    calls
}

const fn ms(ms: u64) -> MonoTime {
    MonoTime(ms * 1_000)
}

/// Makes one call with this outcome.
fn ask(
    calls: &mut CallAdmission,
    now: MonoTime,
    took: Micros,
    response: Result<(), StoreFailure>,
) -> Option<BreakerTransition> {
    let mut call = calls.admit(now, FailsClosed).expect("it is let through");
    call.record(took, response);
    calls.end(now, call)
}

#[test]
fn admits_only_while_connected_and_under_the_limit() {
    let mut calls = unreached(2);
    assert_eq!(calls.admit(ms(0), FailsClosed), Err(StoreFailure::Unreachable));
    assert_eq!(calls.state(ms(0)).state, Open);
    assert_eq!(calls.set_reachable(ms(0), true), Some(BreakerTransition::Closed));
    let held = [calls.admit(ms(0), FailsClosed), calls.admit(ms(0), FailsClosed)];
    assert_eq!(calls.admit(ms(0), FailsClosed), Err(StoreFailure::Overload));
    let state = calls.state(ms(0));
    assert_eq!((state.state, state.calls, state.calls_limit), (Closed, 2, 2));
    for call in held {
        assert_eq!(calls.end(ms(1), call.expect("there is room")), None);
    }
    assert_eq!(calls.state(ms(1)).calls, 0);
    let opened = BreakerTransition::Opened { cause: TripReason::Unreachable, wait: None };
    assert_eq!(calls.set_reachable(ms(2), false), Some(opened));
    assert_eq!(calls.set_reachable(ms(3), false), None, "that is no news");
    assert_eq!(calls.admit(ms(3), FailsClosed), Err(StoreFailure::Unreachable));
    let opened = calls.state(ms(3)).opened;
    assert_eq!(opened[TripReason::Unreachable as usize], (TripReason::Unreachable, 1));
}

/// Every call result, with whether it trips the breaker and whether the command may have been applied.
fn responses() -> [(Result<(), StoreFailure>, bool, bool); 11] {
    [
        (Ok(()), false, true),
        (Err(StoreFailure::Record), false, false),
        (Err(StoreFailure::Full), false, false),
        (Err(StoreFailure::Rejected), true, false),
        (Err(StoreFailure::Unserved), false, false),
        (Err(StoreFailure::Timeout), true, true),
        (Err(StoreFailure::Broken), true, true),
        (Err(StoreFailure::Unreadable), true, true),
        (Err(StoreFailure::Unreachable), true, false),
        (Err(StoreFailure::Open), false, false),
        (Err(StoreFailure::Overload), false, false),
    ]
}

#[test]
fn only_store_faults_open_the_breaker() {
    for (response, opens, ..) in responses() {
        let mut calls = calls(8);
        let asked = (0..5).map(|n| ask(&mut calls, ms(30 * n), Micros::from_millis(1), response));
        let changes: Vec<_> = asked.flatten().collect();
        assert_eq!(!changes.is_empty(), opens, "{response:?}");
        assert_eq!(
            calls.admit(ms(121), FailsClosed).err(),
            opens.then_some(StoreFailure::Open),
            "{response:?}"
        );
    }
}

#[test]
fn record_errors_close_the_breaker_unless_slow() {
    let half_open = || {
        let mut calls = calls(8);
        for n in 0..5 {
            ask(&mut calls, ms(30 * n), Micros::ZERO, Err(StoreFailure::Rejected));
        }
        assert_eq!(calls.state(ms(121)).state, Open);
        calls
    };
    for (response, opens, ..) in responses() {
        let mut calls = half_open();
        let change = ask(&mut calls, ms(5_000), Micros::from_millis(1), response);
        let asked = !matches!(
            response,
            Err(StoreFailure::Unserved | StoreFailure::Open | StoreFailure::Overload)
        );
        assert_eq!(change == Some(BreakerTransition::Closed), asked && !opens, "{response:?}");
        assert_eq!(calls.state(ms(5_000)).state == Open, opens, "{response:?}");
        assert_eq!(calls.state(ms(5_000)).calls, 0);
    }
    let mut slow = half_open();
    let change = ask(&mut slow, ms(5_000), Micros::from_millis(51), Err(StoreFailure::Record));
    assert!(
        matches!(change, Some(BreakerTransition::Opened { cause: TripReason::Probe, .. })),
        "{change:?}"
    );
}

#[test]
fn a_call_that_is_shed_does_not_count_as_a_probe() {
    let mut calls = calls(1);
    for n in 0..5 {
        ask(&mut calls, ms(30 * n), Micros::ZERO, Err(StoreFailure::Rejected));
    }
    // An earlier call is still in flight when the breaker becomes half-open.
    calls.concurrency.acquire();
    for _ in 0..3 {
        assert_eq!(calls.admit(ms(5_000), FailsClosed), Err(StoreFailure::Overload));
    }
    calls.concurrency.release(ms(5_000), None);
    assert_eq!(
        ask(&mut calls, ms(5_000), Micros::from_millis(1), Ok(())),
        Some(BreakerTransition::Closed)
    );
}

#[test]
fn unrecorded_call_counts_as_not_sent() {
    let mut calls = calls(8);
    let call = calls.admit(ms(0), FailsClosed).expect("it is closed");
    assert_eq!(call.outcome(), breaker::CallOutcome::NotSent);
    assert_eq!(calls.end(ms(29), call), None);
    assert_eq!(calls.state(ms(29)).calls, 0);
}

#[test]
fn last_recorded_result_wins() {
    let mut calls = calls(8);
    let mut call = calls.admit(ms(0), FailsClosed).expect("it is closed");
    call.record(Micros::from_millis(2), Ok(()));
    call.record(Micros::from_millis(3), Err(StoreFailure::Broken));
    assert_eq!((call.outcome(), call.took), (breaker::CallOutcome::Failed, None));
    let _ = calls.end(ms(5), call);
}

#[test]
fn classifies_failures_that_were_not_applied() {
    for (response, _, may_be_done) in responses() {
        let Err(failure) = response else { continue };
        assert_eq!(failure.was_not_applied(), !may_be_done, "{failure:?}");
    }
}

/// Admits calls until one is shed.
fn fill(calls: &mut CallAdmission, priority: CallPriority) -> Vec<CallPermit> {
    core::iter::from_fn(|| calls.admit(ms(0), priority).ok()).collect()
}

#[test]
fn batches_are_shed_first_and_checks_that_fail_closed_last() {
    let admitted = |order: [CallPriority; 4]| {
        let mut calls = calls(8_192);
        order.map(|priority| fill(&mut calls, priority).len())
    };
    assert_eq!(admitted([Batch, FailsOpen, FailsClosed, Background]), [128, 64, 64, 32]);
    assert_eq!(admitted([Background, Batch, FailsOpen, FailsClosed]), [128, 0, 64, 64]);
    assert_eq!(admitted([FailsClosed, FailsOpen, Batch, Background]), [256, 0, 0, 32]);
}

#[test]
fn background_calls_get_their_share_again() {
    let mut calls = calls(8_192);
    let _checks = fill(&mut calls, FailsClosed);
    for call in fill(&mut calls, Background) {
        calls.end(ms(1), call);
    }
    assert_eq!(fill(&mut calls, Background).len(), 32);
}

#[test]
fn batches_keep_the_queue_far_shorter_than_the_timeout() {
    // The store takes 50 µs for each call in its queue.
    let mut calls = calls(8_192);
    let mut now = ms(0);
    let mut longest = 0;
    for _ in 0..2_000 {
        let round = fill(&mut calls, Batch);
        let took = Micros(50 * round.len() as u64);
        (now, longest) = (now + took, longest.max(took.as_millis()));
        for mut call in round {
            call.record(took, Ok(()));
            calls.end(now, call);
        }
    }
    assert_eq!(longest, 11);
}
