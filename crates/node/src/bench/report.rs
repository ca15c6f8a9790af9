//! Benchmark results.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::{Serialize, Serializer};

use super::connection::BenchResponse;

/// Latencies above a minute count as a minute.
const MAX_LATENCY_US: u64 = 60_000_000;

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
            Ok(BenchResponse::Allowed) => self.allowed += 1,
            Ok(BenchResponse::Denied) => self.denied += 1,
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

    /// The report as a table.
    pub(super) fn table(&self) -> String {
        let Self { offered, sent, allowed, denied, errors, duration_s, .. } = self;
        let [p50, p90, p99, p999, max] = self.latency_us.summary();
        let rate = self.completed() as f64 / duration_s.max(1e-6);
        let unsent = match offered - sent {
            0 => String::new(),
            unsent => format!(" ({unsent} could not be sent in time)"),
        };
        format!(
            "offered   {offered:>12}\nsent      {sent:>12}{unsent}\nallowed   {allowed:>12}\n\
             denied    {denied:>12}\nerrors    {errors:>12}\n\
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
        report.count(Ok(BenchResponse::Allowed), Duration::from_micros(100));
        report.count(Ok(BenchResponse::Denied), Duration::from_micros(300));
        report.count(Err(anyhow::Error::msg("gone")), Duration::from_secs(9));
        report.duration_s = 1.5;
        let json = serde_json::to_string(&report).expect("is JSON");
        assert_eq!(
            json,
            r#"{"offered":3,"sent":3,"allowed":1,"denied":1,"errors":1,"duration_s":1.5,"latency_us":{"p50":100,"p90":300,"p99":300,"p999":300,"max":300}}"#
        );
        assert_eq!(report.first_error.as_deref(), Some("gone"));
    }

    #[test]
    fn table_reports_unsent_requests() {
        let report = Report { offered: 10, sent: 7, ..Report::default() };
        assert!(report.table().contains("3 could not be sent in time"));
    }
}
