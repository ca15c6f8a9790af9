//! Checks the circuit breaker: a healthy store receives calls, a failing one does not, and in-flight calls are bounded.
//!
//! From call outcomes and state transitions, the checker verifies that:
//!
//! - an open breaker accepts no check until its backoff elapses, and then only probes;
//! - it opens only on consecutive failures, too many failed or slow calls, a bad probe, or a lost connection;
//! - it closes only after all probes succeed or the connection is restored;
//! - it does not stay closed through a long enough failure streak;
//! - waiting calls stay within the limit, and below it a call is shed only once it is too late to send.

use std::collections::VecDeque;

use tidegate_core::{
    store_guard::breaker::{BreakerSettings, BreakerTransition, CallOutcome, TripReason},
    time::Micros,
};

use super::{Checker, History, Observation, Violations};
use crate::queue::SimTime;

/// The minimum duration of a failure streak that opens the breaker.
const MIN_STREAK_DURATION: Micros = Micros::from_millis(100);
/// Breaker clocks drift by at most one part in this many.
const DRIFT: u64 = 100;
/// Outcomes retained per incarnation, more than any scenario produces in one window.
const MAX_OUTCOMES: usize = 1 << 17;

/// The outcome of one call.
#[derive(Debug, Clone, Copy)]
struct ObservedCall {
    at: SimTime,
    failed: bool,
    slow: bool,
}

/// The observed state of one incarnation's breaker.
#[derive(Debug, Default)]
struct ObservedBreaker {
    closed: bool,
    reachable: bool,
    /// When the breaker opened, and its backoff. Without a backoff, it stays open until reconnection.
    opened: Option<(SimTime, Option<Micros>)>,
    /// Calls admitted so far. `before` is the count at the last state transition.
    calls: u64,
    before: u64,
    /// Calls that are queued or in flight.
    waiting: u32,
    /// Calls admitted since the breaker last opened. The next field counts the successful ones.
    probes: u32,
    successful_probes: u32,
    /// Outcomes of calls since it last opened or closed.
    recorded: VecDeque<ObservedCall>,
}

impl ObservedBreaker {
    /// Returns the length and duration of the current failure streak.
    fn failure_streak(&self) -> (usize, Micros) {
        let row = || self.recorded.iter().rev().take_while(|recorded| recorded.failed);
        let span = row().next().zip(row().last()).map(|(last, first)| last.at.since(first.at));
        (row().count(), span.unwrap_or_default())
    }

    fn is_due_to_open(&self, settings: &BreakerSettings) -> bool {
        let (row, lasted) = self.failure_streak();
        row >= settings.consecutive_failures as usize
            && lasted >= MIN_STREAK_DURATION + slack(lasted)
    }

    /// Whether the recorded outcomes justify opening for `cause`.
    fn justifies(&self, settings: &BreakerSettings, cause: TripReason, at: SimTime) -> bool {
        // The window expires one slice at a time, so it may be one slice longer.
        let window = settings.window + settings.window.divided_by(10);
        let recent = || self.recorded.iter().filter(|n| at.since(n.at) <= window + slack(window));
        let count = |test: fn(&ObservedCall) -> bool| recent().filter(|n| test(n)).count() as u64;
        let calls = u64::from(settings.calls_min);
        match cause {
            TripReason::ConsecutiveFailures => {
                self.failure_streak().0 >= settings.consecutive_failures as usize
            }
            TripReason::Failures => {
                count(|n| n.failed) * 100 >= calls * u64::from(settings.failures_percent)
            }
            TripReason::Slow => count(|n| n.slow) * 20 > calls,
            TripReason::Unreachable => !self.reachable,
            TripReason::Probe => self.recorded.back().is_some_and(|n| n.failed || n.slow),
        }
    }
}

/// Returns the maximum clock drift over `span`.
fn slack(span: Micros) -> Micros {
    Micros(span.0 / DRIFT + 1)
}

/// Checks the circuit breakers.
#[derive(Debug, Default)]
pub(crate) struct BreakerChecker {
    incarnations: Vec<ObservedBreaker>,
    violations: Violations,
}

impl BreakerChecker {
    fn call(&mut self, history: &History, at: SimTime, incarnation: usize) {
        let known = &mut self.incarnations[incarnation];
        let store = &history.metadata.store;
        known.calls += 1;
        let mut wrong = Vec::new();
        // The new call does not count yet, because it may displace another.
        if known.waiting > store.max_calls {
            wrong.push(format!("{} calls wait; at most {} may", known.waiting, store.max_calls));
        }
        known.waiting += 1;
        if known.closed {
            if known.is_due_to_open(&store.breaker) {
                let (row, lasted) = known.failure_streak();
                let ms = lasted.as_millis();
                wrong.push(format!("called the store after {row} failures in a row over {ms} ms"));
            }
        } else {
            known.probes += 1;
            let due = known.opened.and_then(|(opened, wait)| {
                let wait = wait?;
                Some(opened + Micros(wait.0 - slack(wait).0.min(wait.0)))
            });
            if due.is_none_or(|due| at < due) {
                wrong.push("called the store while its breaker was open".to_owned());
            }
            let made = known.probes;
            let max = store.breaker.probes;
            if made > max {
                wrong.push(format!("made {made} calls while half open; at most {max} are allowed"));
            }
        }
        self.note(history, at, incarnation, &wrong);
    }

    fn end(
        &mut self,
        history: &History,
        incarnation: usize,
        at: SimTime,
        call: u64,
        outcome: CallOutcome,
    ) {
        let known = &mut self.incarnations[incarnation];
        known.waiting = known.waiting.saturating_sub(1);
        if call <= known.before {
            return; // Not evidence of the store's current health.
        }
        if outcome == CallOutcome::NotSent {
            // Another call may take the place of a probe that was shed.
            known.probes = known.probes.saturating_sub(1);
            return;
        }
        let failed = matches!(outcome, CallOutcome::TimedOut | CallOutcome::Failed);
        let slow = history.metadata.store.breaker.p95.is_some_and(|p95| match outcome {
            CallOutcome::Responded(took) => took > p95,
            CallOutcome::TimedOut => true,
            CallOutcome::Failed | CallOutcome::NotSent => false,
        });
        known.successful_probes += u32::from(!failed && !slow);
        known.recorded.push_back(ObservedCall { at, failed, slow });
        if known.recorded.len() > MAX_OUTCOMES {
            known.recorded.pop_front();
        }
    }

    fn change(
        &mut self,
        history: &History,
        at: SimTime,
        incarnation: usize,
        change: BreakerTransition,
    ) {
        let known = &mut self.incarnations[incarnation];
        let settings = &history.metadata.store.breaker;
        let mut wrong = Vec::new();
        match change {
            BreakerTransition::Opened { cause, wait } => {
                if !known.justifies(settings, cause, at) {
                    wrong.push(format!("its breaker opened ({}) without a reason", cause.name()));
                }
                known.opened = Some((at, wait));
            }
            BreakerTransition::Closed => {
                let back = known.opened.is_none_or(|(_, wait)| wait.is_none()) && known.reachable;
                if known.closed || !(back || known.successful_probes >= settings.probes) {
                    wrong.push("its breaker closed without a reason".to_owned());
                }
            }
        }
        known.closed = change == BreakerTransition::Closed;
        known.before = known.calls;
        (known.probes, known.successful_probes) = (0, 0);
        known.recorded.clear();
        self.note(history, at, incarnation, &wrong);
    }

    /// An open breaker that loses its connection stays open until it reconnects, regardless of its backoff.
    fn connection(&mut self, at: SimTime, incarnation: usize, reachable: bool) {
        let known = &mut self.incarnations[incarnation];
        known.reachable = reachable;
        if !reachable && !known.closed {
            known.opened = Some((at, None));
        }
    }

    fn note(&mut self, history: &History, at: SimTime, incarnation: usize, wrong: &[String]) {
        let node = history.incarnations[incarnation].node;
        for what in wrong {
            self.violations.record(at, format_args!("node {node}: {what}"));
        }
    }
}

impl Checker for BreakerChecker {
    fn observe(&mut self, history: &History, at: SimTime, seen: &Observation<'_>) {
        match *seen {
            Observation::Started(_) => self.incarnations.push(ObservedBreaker::default()),
            Observation::CallStarted { incarnation } => self.call(history, at, incarnation),
            Observation::CallEnded { incarnation, call, outcome } => {
                self.end(history, incarnation, at, call, outcome);
            }
            Observation::BreakerChanged { incarnation, change } => {
                self.change(history, at, incarnation, change);
            }
            Observation::Connection { incarnation, reachable } => {
                self.connection(at, incarnation, reachable);
            }
            Observation::Shed { incarnation, is_expired: false } => {
                let waiting = self.incarnations[incarnation].waiting;
                if waiting <= history.metadata.store.max_calls {
                    let what = format!("a call was shed early while {waiting} waited");
                    self.note(history, at, incarnation, &[what]);
                }
            }
            _ => {}
        }
    }

    fn violations(&self) -> &Violations {
        &self.violations
    }
}

#[cfg(test)]
mod tests {
    use super::{super::testing::*, *};

    const OPENED: BreakerTransition = opened(TripReason::ConsecutiveFailures, 200);

    const fn opened(cause: TripReason, wait: u64) -> BreakerTransition {
        BreakerTransition::Opened { cause, wait: Some(Micros::from_millis(wait)) }
    }

    /// Creates a bench in which incarnation 0 has a closed breaker.
    fn bench() -> CheckerBench<BreakerChecker> {
        let mut bench = CheckerBench::new(history(), BreakerChecker::default());
        connection(&mut bench, 0, true);
        change(&mut bench, 0, BreakerTransition::Closed);
        bench
    }

    fn ms(ms: u64) -> SimTime {
        AT + Micros::from_millis(ms)
    }

    fn change(bench: &mut CheckerBench<BreakerChecker>, at: u64, change: BreakerTransition) {
        bench.observe_at(ms(at), Observation::BreakerChanged { incarnation: 0, change });
    }

    fn connection(bench: &mut CheckerBench<BreakerChecker>, at: u64, reachable: bool) {
        bench.observe_at(ms(at), Observation::Connection { incarnation: 0, reachable });
    }

    fn call(bench: &mut CheckerBench<BreakerChecker>, at: u64, call: u64, outcome: CallOutcome) {
        bench.observe_at(ms(at), Observation::CallStarted { incarnation: 0 });
        bench.observe_at(ms(at), Observation::CallEnded { incarnation: 0, call, outcome });
    }

    /// Failures every 30 ms, numbered from 1.
    fn failures(bench: &mut CheckerBench<BreakerChecker>, n: u64) {
        (0..n).for_each(|k| call(bench, 30 * k, k + 1, CallOutcome::Failed));
    }

    const GOOD: CallOutcome = CallOutcome::Responded(Micros::from_millis(1));

    #[test]
    fn accepts_open_probe_close_cycle() {
        let mut bench = bench();
        failures(&mut bench, 5);
        change(&mut bench, 120, OPENED);
        (6..9).for_each(|n| call(&mut bench, 320 + n, n, GOOD));
        change(&mut bench, 330, BreakerTransition::Closed);
        call(&mut bench, 331, 9, GOOD);
        assert_eq!(bench.finish(), 0);
    }

    #[test]
    fn detects_failure_to_open() {
        let mut bench = bench();
        failures(&mut bench, 5);
        call(&mut bench, 140, 6, GOOD);
        assert_eq!(bench.finish(), 1);
    }

    #[test]
    fn detects_call_during_backoff() {
        let mut bench = bench();
        failures(&mut bench, 5);
        change(&mut bench, 120, OPENED);
        call(&mut bench, 310, 6, GOOD);
        assert_eq!(bench.finish(), 1);
    }

    #[test]
    fn detects_excess_probes() {
        let mut bench = bench();
        failures(&mut bench, 5);
        change(&mut bench, 120, OPENED);
        (6..10)
            .for_each(|_| bench.observe_at(ms(330), Observation::CallStarted { incarnation: 0 }));
        assert_eq!(bench.finish(), 1);
    }

    #[test]
    fn detects_unjustified_open() {
        let opens = |outcome: CallOutcome, calls: u64, cause| {
            let mut bench = bench();
            (0..calls).for_each(|n| call(&mut bench, n, n + 1, outcome));
            change(&mut bench, 1_000, opened(cause, 200));
            bench.finish()
        };
        assert_eq!(opens(GOOD, 100, TripReason::Slow), 1);
        assert_eq!(opens(CallOutcome::Responded(Micros::from_millis(51)), 3, TripReason::Slow), 0);
        assert_eq!(opens(CallOutcome::Failed, 4, TripReason::ConsecutiveFailures), 1);
        assert_eq!(opens(CallOutcome::Failed, 24, TripReason::Failures), 1);
        assert_eq!(opens(CallOutcome::Failed, 25, TripReason::Failures), 0);
        assert_eq!(
            opens(CallOutcome::Failed, 5, TripReason::Unreachable),
            1,
            "there is a connection"
        );
    }

    #[test]
    fn detects_unjustified_close() {
        let mut bench = bench();
        failures(&mut bench, 5);
        change(&mut bench, 120, OPENED);
        // The second one was admitted before the breaker opened, and does not count.
        call(&mut bench, 330, 6, GOOD);
        call(&mut bench, 330, 5, GOOD);
        call(&mut bench, 330, 7, GOOD);
        change(&mut bench, 331, BreakerTransition::Closed);
        assert_eq!(bench.finish(), 1);
    }

    #[test]
    fn reconnect_may_close_open_breaker() {
        let mut bench = bench();
        failures(&mut bench, 5);
        change(&mut bench, 120, OPENED);
        connection(&mut bench, 130, false);
        connection(&mut bench, 150, true);
        change(&mut bench, 150, BreakerTransition::Closed);
        call(&mut bench, 150, 6, GOOD);
        assert_eq!(bench.finish(), 0);
    }

    #[test]
    fn detects_excess_calls_and_early_shedding() {
        let violations = |waiting: u32, is_expired| {
            let mut bench = bench();
            bench.history.metadata.store.max_calls = 2;
            (0..waiting).for_each(|_| bench.observe(Observation::CallStarted { incarnation: 0 }));
            bench.observe(Observation::Shed { incarnation: 0, is_expired });
            bench.finish()
        };
        assert_eq!(violations(2, true), 0);
        assert_eq!(violations(2, false), 1, "it could have waited");
        assert_eq!(violations(3, false), 0, "the third call displaces one");
        assert_eq!(violations(4, false), 1, "the third call displaced none");
    }

    #[test]
    fn shed_probe_may_be_replaced() {
        let mut bench = bench();
        failures(&mut bench, 5);
        change(&mut bench, 120, OPENED);
        call(&mut bench, 330, 6, CallOutcome::NotSent);
        (7..10).for_each(|n| call(&mut bench, 330, n, GOOD));
        assert_eq!(bench.finish(), 0);
    }
}
