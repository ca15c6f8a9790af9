//! The most that an `eventual` limit may allow in one window, given the replication lag that was observed.

use std::time::{Duration, Instant};

use super::{cluster::REGIONS, load::Sample};

/// Added to the reported staleness, for the call to the store and for clocks that round to milliseconds.
const DECISION_TIME: Duration = Duration::from_millis(10);
/// The staleness assumed while a region has sent nothing yet. Nodes connect within this time of starting.
const INITIAL_STALENESS: Duration = Duration::from_secs(2);

/// The quota, plus what other regions can have allowed while their counts were in flight to the region that allowed
/// the last request. `samples` are all checks of one caller in one window.
pub(crate) fn max_allowed(samples: &[Sample<'_>], quota: u64) -> u64 {
    let regions: Vec<Vec<Sample<'_>>> = (0..REGIONS.len())
        .map(|region| samples.iter().filter(|sample| sample.region == region).copied().collect())
        .collect();

    let unseen_by = |last: usize| -> u64 {
        let lag = final_staleness(&regions[last]) + DECISION_TIME;
        let others = regions.iter().enumerate().filter(|(region, _)| *region != last);
        others.map(|(_, samples)| max_decided_within(samples, lag).min(quota)).sum()
    };
    quota + (0..REGIONS.len()).map(unseen_by).max().unwrap_or(0)
}

/// The age of the other regions' counts when a region allowed its last request.
fn final_staleness(samples: &[Sample<'_>]) -> Duration {
    let allowed = samples.iter().filter(|sample| sample.decision.allowed);
    let last_sent = allowed.clone().map(|sample| sample.sent).max();

    // Any request that was still in flight then may have been decided last.
    allowed
        .filter(|sample| Some(sample.sent + sample.latency) >= last_sent)
        .map(|sample| sample.decision.staleness.unwrap_or(INITIAL_STALENESS))
        .max()
        .unwrap_or_default()
}

/// The most requests that a region can have decided in any interval of this length.
fn max_decided_within(samples: &[Sample<'_>], interval: Duration) -> u64 {
    let mut sent: Vec<Instant> = samples.iter().map(|sample| sample.sent).collect();
    sent.sort_unstable();

    // A request is decided at some point between its sending and its response.
    let max_latency = samples.iter().map(|sample| sample.latency).max().unwrap_or_default();
    let sent_from = |first: usize| {
        let end = sent[first] + interval + max_latency;
        sent[first..].partition_point(|at| *at <= end) as u64
    };
    (0..sent.len()).map(sent_from).max().unwrap_or(0)
}
