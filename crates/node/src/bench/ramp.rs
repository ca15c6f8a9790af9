//! The search for the highest sustainable rate: double the rate until a step fails, then bisect.

use std::time::Duration;

use serde::Serialize;

use super::report::Report;
use crate::cli::exit::CliError;

/// Enough to climb from one request per second to a million, and then bisect.
const MAX_STEPS: usize = 25;
/// The search ends once the lowest failed rate is within this factor of the highest sustained one.
const PRECISION: f64 = 1.1;
/// The share of requests that may be degraded, failed or unsent in a sustained step.
const MAX_FAILED_SHARE: f64 = 0.001;

/// The result of a search.
#[derive(Debug, Default, Serialize)]
pub(super) struct Ramp {
    /// The fastest sustained step, or the first step if none was sustained.
    #[serde(flatten)]
    pub(super) report: Report,
    /// In requests per second.
    pub(super) sustainable_rate: Option<f64>,
    /// Whether the generator was saturated at the lowest rate that failed.
    limited_by_generator: bool,
}

impl Ramp {
    /// Searches upwards from `rate`, calling `measure` for each step.
    pub(super) fn search(
        mut rate: f64,
        max_p99: Duration,
        mut measure: impl FnMut(f64) -> Result<Report, CliError>,
    ) -> Result<Self, CliError> {
        let is_sustained = |report: &Report| {
            report.is_matched()
                && report.failed_share() <= MAX_FAILED_SHARE
                && report.p99() <= max_p99
        };
        let mut ramp = Self::default();
        let mut lowest_failed = f64::INFINITY;

        for _ in 0..MAX_STEPS {
            let mut result = measure(rate);
            if result.as_ref().is_ok_and(|report| report.is_matched() && !is_sustained(report)) {
                // A single stall, or the backlog of an overloaded step, must not lower the result.
                result = measure(rate);
            }
            if result.is_err() && ramp.sustainable_rate.is_some() {
                tracing::warn!("the ramp ends early, because a node became unreachable");
                break;
            }
            let report = result?;

            if is_sustained(&report) {
                ramp.sustainable_rate = Some(rate);
                ramp.report = report;
            } else {
                lowest_failed = rate;
                ramp.limited_by_generator = report.is_generator_saturated();
                if ramp.sustainable_rate.is_none() {
                    ramp.report = report;
                }
            }

            match ramp.sustainable_rate {
                Some(best) if lowest_failed > best * PRECISION => {
                    rate = f64::min(best * 2.0, f64::midpoint(best, lowest_failed));
                }
                _ => break,
            }
        }
        Ok(ramp)
    }

    /// The best step's table, followed by the conclusion.
    pub(super) fn table(&self) -> String {
        let table = self.report.table();
        let Some(rate) = self.sustainable_rate else { return table };
        let caveat = if self.limited_by_generator {
            "\nThe load generator was the limit, so the nodes may sustain more. Run several generators at once."
        } else {
            ""
        };
        format!("{table}\nsustained {rate:>12.0} per second{caveat}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::connection::BenchResponse;

    const MAX_P99: Duration = Duration::from_millis(50);

    fn step(degraded: bool, latency: Duration) -> Report {
        let mut report = Report::default();
        report.count(Ok(BenchResponse { allowed: true, degraded, unmatched: false }), latency);
        report.offered = 1;
        report.sent = 1;
        report
    }

    fn search(mut measure: impl FnMut(f64) -> Report) -> Ramp {
        Ramp::search(1_000.0, MAX_P99, |rate| Ok(measure(rate))).expect("no step fails")
    }

    #[test]
    fn degraded_checks_are_not_sustained() {
        let ramp = search(|rate| step(rate > 5_200.0, Duration::ZERO));
        assert_eq!(ramp.sustainable_rate, Some(5_000.0));
        assert_eq!(ramp.report.degraded, 0);
        assert!(!ramp.limited_by_generator);
    }

    #[test]
    fn slow_checks_are_not_sustained() {
        assert_eq!(search(|_| step(false, MAX_P99 * 2)).sustainable_rate, None);
    }

    #[test]
    fn one_stall_does_not_lower_the_result() {
        let mut stalls = true;
        let ramp =
            search(|rate| step(std::mem::take(&mut stalls) || rate > 4_000.0, Duration::ZERO));
        assert_eq!(ramp.sustainable_rate, Some(4_000.0));
    }

    #[test]
    fn reports_a_saturated_generator() {
        let ramp = search(|rate| {
            let mut report = step(false, Duration::ZERO);
            report.offered += u64::from(rate > 2_000.0);
            report.generator_busy = rate / 2_000.0;
            report
        });
        assert!(ramp.table().contains("generator was the limit"));
    }
}
