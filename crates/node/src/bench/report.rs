//! Benchmark results.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::{Serialize, Serializer};

use super::connection::BenchResponse;

/// Latencies above a minute count as a minute.
const MAX_LATENCY_US: u64 = 60_000_000;
/// The utilization above which the generator delays requests. It excludes the time spent polling sockets.
const MAX_GENERATOR_BUSY: f64 = 0.8;

/// The results of one run. Programs read them as JSON.
#[derive(Debug, Default, Serialize)]
pub(super) struct Report {
    /// Requests that were due.
    pub(super) offered: u64,
    pub(super) sent: u64,
    pub(super) allowed: u64,
    pub(super) denied: u64,
    pub(super) errors: u64,
    #[serde(skip)]
    pub(super) first_error: Option<String>,
    /// Seconds from the start to the last response.
    pub(super) duration_s: f64,
    latency_us: Latencies,
    /// Allowed or denied checks that were decided without the store.
    pub(super) degraded: u64,
    /// Allowed checks to which no limit applied.
    unmatched: u64,
    /// The utilization of the generator's thread, from 0 to 1.
    pub(super) generator_busy: f64,
}

/// Response latencies in microseconds, measured from each request's scheduled time.
#[derive(Debug)]
struct Latencies(Histogram<u64>);

impl Default for Latencies {
    fn default() -> Self {
        let histogram = Histogram::new_with_bounds(1, MAX_LATENCY_US, 3);
        Self(histogram.expect("bounds and digits are those of a sound histogram"))
    }
}

impl Latencies {
    /// The four percentiles of a report, and the maximum.
    fn summary(&self) -> [u64; 5] {
        let at = |quantile| self.0.value_at_quantile(quantile);
        [at(0.5), at(0.9), at(0.99), at(0.999), self.0.max()]
    }
}

impl Serialize for Latencies {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_map(["p50", "p90", "p99", "p999", "max"].into_iter().zip(self.summary()))
    }
}

impl Report {
    /// Counts one request.
    pub(super) fn count(&mut self, outcome: anyhow::Result<BenchResponse>, latency: Duration) {
        match outcome {
            Ok(response) => {
                self.allowed += u64::from(response.allowed);
                self.denied += u64::from(!response.allowed);
                self.degraded += u64::from(response.degraded);
                self.unmatched += u64::from(response.unmatched);
            }
            Err(error) => {
                self.errors += 1;
                self.first_error.get_or_insert_with(|| error.to_string());
                return;
            }
        }
        let micros = u64::try_from(latency.as_micros()).unwrap_or(MAX_LATENCY_US);
        self.latency_us.0.saturating_record(micros.max(1));
    }

    pub(super) fn completed(&self) -> u64 {
        self.allowed + self.denied
    }

    /// Whether a limit applied to at least one check.
    pub(super) fn is_matched(&self) -> bool {
        self.unmatched < self.completed()
    }

    /// The share of offered requests that were degraded, failed or unsent.
    pub(super) fn failed_share(&self) -> f64 {
        let failed = self.offered.saturating_sub(self.completed()) + self.degraded;
        failed as f64 / self.offered.max(1) as f64
    }

    pub(super) fn p99(&self) -> Duration {
        Duration::from_micros(self.latency_us.0.value_at_quantile(0.99))
    }

    pub(super) fn is_generator_saturated(&self) -> bool {
        self.generator_busy > MAX_GENERATOR_BUSY
    }

    /// Says why the run does not show the deployment's capacity, and what to do about it.
    pub(super) fn warnings(&self) -> Vec<String> {
        let mostly_denied = if self.denied > self.allowed { self.denied } else { 0 };
        let problems = [
            (
                self.degraded,
                "were degraded: `tidegate status` shows whether Redis is down or overloaded",
            ),
            (
                self.offered - self.sent,
                "were not sent in time: raise --connections, or lower --rate",
            ),
            (self.unmatched, "matched no limit, so they did not reach the store"),
            (
                mostly_denied,
                "were denied, which is cheaper: --vary every attribute in the policy's `key`",
            ),
        ];
        let problems = problems.into_iter().filter(|(count, _)| *count > 0);
        problems.map(|(count, what)| format!("{count} of {} checks {what}", self.offered)).collect()
    }

    /// The report as a table.
    pub(super) fn table(&self) -> String {
        let Self {
            offered, sent, allowed, denied, errors, degraded, unmatched, duration_s, ..
        } = self;
        let busy = self.generator_busy * 100.0;
        let [p50, p90, p99, p999, max] = self.latency_us.summary();
        let rate = self.completed() as f64 / duration_s.max(1e-6);
        let unsent = match offered - sent {
            0 => String::new(),
            unsent => format!(" ({unsent} could not be sent in time)"),
        };
        format!(
            "offered   {offered:>12}\nsent      {sent:>12}{unsent}\nallowed   {allowed:>12}\n\
             denied    {denied:>12}\nerrors    {errors:>12}\n\
             degraded  {degraded:>12}\nunmatched {unmatched:>12}\ngenerator {busy:>12.0} % busy\n\
             responses {rate:>12.0} per second, {duration_s:.2} s\nlatency   {p50:>12} us p50\n\
             {p90:>22} us p90\n{p99:>22} us p99\n{p999:>22} us p99.9\n{max:>22} us max"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_field_names_are_stable() {
        let mut report = Report { offered: 3, sent: 3, ..Report::default() };
        report.count(
            Ok(BenchResponse { allowed: true, degraded: false, unmatched: true }),
            Duration::from_micros(100),
        );
        report.count(
            Ok(BenchResponse { allowed: false, degraded: true, unmatched: false }),
            Duration::from_micros(300),
        );
        report.count(Err(anyhow::Error::msg("gone")), Duration::from_secs(9));
        report.duration_s = 1.5;
        let json = serde_json::to_string(&report).expect("is JSON");
        assert_eq!(
            json,
            r#"{"offered":3,"sent":3,"allowed":1,"denied":1,"errors":1,"duration_s":1.5,"latency_us":{"p50":100,"p90":300,"p99":300,"p999":300,"max":300},"degraded":1,"unmatched":1,"generator_busy":0.0}"#
        );
        assert_eq!(report.first_error.as_deref(), Some("gone"));
    }

    #[test]
    fn table_reports_unsent_requests() {
        let report = Report { offered: 10, sent: 7, ..Report::default() };
        assert!(report.table().contains("3 could not be sent in time"));
    }
}
