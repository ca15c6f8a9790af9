//! Validates the settings of regional stores and of their guards.

use std::ops::RangeInclusive;

use tidegate_core::{store_guard::breaker::BreakerSettings, time::Micros};

use super::ScenarioErrors;
use crate::scenario::StoreSettings;

/// The valid range of a store's throughput limit. Service times have microsecond resolution.
const CALLS_PER_SECOND: RangeInclusive<u32> = 1..=1_000_000;
/// The upper bound on `store.max_calls`.
const MAX_CALLS: u32 = 65_536;

pub(super) fn check(errors: &mut ScenarioErrors, settings: &StoreSettings) {
    check_breaker(errors, &settings.breaker);
    if settings.timeout == Micros::ZERO {
        errors.add("store.timeout", "must be above 0");
    }
    if settings.delay >= settings.timeout {
        errors.add("store.delay", "must be shorter than store.timeout, or every reply is too late");
    }
    if settings.records == 0 {
        errors.add("store.records", "must be 1 or more");
    }
    if settings.per_second.is_some_and(|n| !CALLS_PER_SECOND.contains(&n)) {
        let (min, max) = CALLS_PER_SECOND.into_inner();
        errors.add("store.per_second", format_args!("must be {min} to {max}"));
    }
    if !(1..=MAX_CALLS).contains(&settings.max_calls) {
        errors.add("store.max_calls", format_args!("must be 1 to {MAX_CALLS}"));
    }
}

/// Enforces the same ranges as the server.
fn check_breaker(errors: &mut ScenarioErrors, breaker: &BreakerSettings) {
    let mut count = |field: &str, n: u32, max: u32| {
        if !(1..=max).contains(&n) {
            errors.add(&format!("store.breaker.{field}"), format_args!("{n}; must be 1 to {max}"));
        }
    };
    count("failures", breaker.failures_percent, 100);
    count("calls_min", breaker.calls_min, 1_000_000);
    count("consecutive_failures", breaker.consecutive_failures, 1_000_000);
    count("probes", breaker.probes, 1_000);
    let mut span = |field: &str, span: Micros, min: Micros, max: Micros| {
        if span < min || span > max {
            let [ms, min, max] = [span, min, max].map(Micros::as_millis);
            let location = format!("store.breaker.{field}");
            errors.add(&location, format_args!("{ms} ms; must be {min} to {max} ms"));
        }
    };
    if let Some(p95) = breaker.p95 {
        span("p95", p95, Micros::from_millis(1), Micros::from_secs(5));
    }
    span("window", breaker.window, Micros::from_secs(1), Micros::from_secs(600));
    span("backoff", breaker.backoff, Micros::from_millis(10), Micros::from_secs(60));
    span("max_backoff", breaker.max_backoff, breaker.backoff, Micros::from_secs(60));
}
