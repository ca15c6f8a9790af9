//! The load driver: sends checks to the regions in turn, at a steady rate.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures_util::{Stream, StreamExt, future::try_join_all, stream};
use tokio::time::{sleep, sleep_until};

use super::{
    cluster::{Cluster, Decision, REGIONS},
    policies::{SECS_PER_DAY, WARM_UP},
    say,
};

/// When this many checks are in flight, the next one waits. A stalled machine then delays the load, instead of
/// building a backlog that the nodes cannot clear.
const MAX_IN_FLIGHT: usize = 48;
const CALIBRATION_TIME: Duration = Duration::from_secs(2);
/// The share of the measured capacity to use. The rest is headroom for replication and other programs.
const TARGET_UTILIZATION: f64 = 0.4;

/// One completed check.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sample<'a> {
    pub(crate) caller: &'a str,
    /// An index into [`REGIONS`].
    pub(crate) region: usize,
    pub(crate) sent: Instant,
    pub(crate) latency: Duration,
    pub(crate) decision: Decision,
}

/// Sends one check for each item of `callers`, at `rate` checks a second, and yields the results as they arrive.
pub(crate) fn send<'a>(
    cluster: &Cluster,
    policy: &str,
    callers: impl Iterator<Item = &'a str>,
    rate: f64,
) -> impl Stream<Item = Result<Sample<'a>, String>> {
    let start = Instant::now();
    let checks = callers.enumerate().map(move |(index, caller)| async move {
        let due = start + Duration::from_secs_f64(index as f64 / rate);
        sleep_until(due.into()).await;

        let region = index % REGIONS.len();
        let sent = Instant::now();
        let decision = cluster.check(REGIONS[region], policy, caller).await?;
        Ok(Sample { caller, region, sent, latency: sent.elapsed(), decision })
    });
    stream::iter(checks).buffer_unordered(MAX_IN_FLIGHT)
}

/// Measures the cluster's throughput, and returns a rate in checks a second that it can sustain comfortably.
pub(crate) async fn sustainable_rate(cluster: &Cluster) -> Result<f64, String> {
    let start = Instant::now();
    // One check at a time in each region: concurrent checks would share calls to Redis, and look cheaper than
    // evenly spaced ones are.
    let clients = REGIONS.map(|region| async move {
        let mut completed = 0_u32;
        while start.elapsed() < CALIBRATION_TIME {
            cluster.check(region, WARM_UP.name, "calibration").await?;
            completed += 1;
        }
        Ok::<_, String>(completed)
    });
    let completed: u32 = try_join_all(clients).await?.into_iter().sum();

    let capacity = f64::from(completed) / start.elapsed().as_secs_f64();
    say::line(&format!(
        "This unoptimized build serves about {capacity:.0} checks/s on this machine. The load is scaled to match."
    ));
    Ok(capacity * TARGET_UTILIZATION)
}

/// Daily quotas reset at midnight UTC. Waits for that if a load of this duration could otherwise span two days.
pub(crate) async fn avoid_midnight(duration: Duration) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let until_midnight = Duration::from_secs(SECS_PER_DAY - now.as_secs() % SECS_PER_DAY);

    // Leave time for a load that falls behind its schedule.
    if until_midnight < 2 * duration + Duration::from_secs(20) {
        say::line(&format!(
            "\nWaiting {} s for midnight UTC, when daily quotas reset.",
            until_midnight.as_secs()
        ));
        sleep(until_midnight + Duration::from_secs(1)).await;
    }
}
