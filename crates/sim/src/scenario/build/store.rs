//! Validates the settings of regional stores and of their guards.

use std::ops::RangeInclusive;

use tidegate_core::{store_guard::breaker::BreakerSettings, time::Micros};

use super::ScenarioMistakes;
use crate::scenario::StoreSettings;

/// Calls per second that a store may carry out, if that is limited: a service time in whole microseconds.
const CALLS_PER_SECOND: RangeInclusive<u32> = 1..=1_000_000;
/// Calls of a node that may wait, at most.
const CALLS_MAX: u32 = 65_536;

pub(super) fn check(notes: &mut ScenarioMistakes, settings: &StoreSettings) {
    check_breaker(notes, &settings.breaker);
    if settings.timeout == Micros::ZERO {
        notes.add("store.timeout", "must be above 0");
    }
    if settings.delay >= settings.timeout {
        notes.add("store.delay", "must be shorter than store.timeout, or every reply is too late");
    }
    if settings.records == 0 {
        notes.add("store.records", "must be 1 or more");
    }
    if settings.per_second.is_some_and(|n| !CALLS_PER_SECOND.contains(&n)) {
        let (least, most) = CALLS_PER_SECOND.into_inner();
        notes.add("store.per_second", format_args!("must be {least} to {most}"));
    }
    if !(1..=CALLS_MAX).contains(&settings.calls_max) {
        notes.add("store.calls_max", format_args!("must be 1 to {CALLS_MAX}"));
    }
}

/// The ranges are those of a server.
fn check_breaker(notes: &mut ScenarioMistakes, breaker: &BreakerSettings) {
    let mut count = |field: &str, n: u32, most: u32| {
        if !(1..=most).contains(&n) {
            notes.add(&format!("store.breaker.{field}"), format_args!("{n}; must be 1 to {most}"));
        }
    };
    count("failures", breaker.failures_percent, 100);
    count("calls_min", breaker.calls_min, 1_000_000);
    count("in_a_row", breaker.in_a_row, 1_000_000);
    count("probes", breaker.probes, 1_000);
    let mut span = |field: &str, span: Micros, least: Micros, most: Micros| {
        if span < least || span > most {
            let [ms, least, most] = [span, least, most].map(Micros::as_millis);
            let location = format!("store.breaker.{field}");
            notes.add(&location, format_args!("{ms} ms; must be {least} to {most} ms"));
        }
    };
    if let Some(p95) = breaker.p95 {
        span("p95", p95, Micros::from_millis(1), Micros::from_secs(5));
    }
    span("window", breaker.window, Micros::from_secs(1), Micros::from_secs(600));
    span("backoff", breaker.backoff, Micros::from_millis(10), Micros::from_secs(60));
    span("backoff_max", breaker.backoff_max, breaker.backoff, Micros::from_secs(60));
}
