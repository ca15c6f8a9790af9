//! Measures the round-trip time to Redis in order to scale the default timeouts.

use std::time::Duration;

use tidegate_core::{store_guard::StoreFailure, time::Micros};
use tidegate_store::{RedisSettings, Store, StoreClaim, StoreError};
use tidegate_system::clock::SystemClock;
use tokio::time::{self, Instant};
use tracing::{info, instrument::WithSubscriber as _, subscriber::NoSubscriber};

use crate::{
    config::{LimiterConfig, MAX_ROUND_TRIP, StoreBackend, Timeouts},
    error::LimiterError,
    telemetry::{ProblemBoard, ProblemKind},
};

/// Deadline for a measurement, including connection setup.
const MAX_MEASUREMENT: Duration = Duration::from_secs(3);
/// Timeout for each probe. The configured timeout may be shorter than the round trip.
pub const MAX_CALL: Micros = Micros::from_secs(1);
/// Maximum probes per measurement. We use the fastest, since load can only add latency.
const MAX_SAMPLES: usize = 20;
/// No further call begins after this time.
const MAX_SAMPLING: Duration = Duration::from_millis(250);
/// How long to wait for other servers after one has failed.
const MAX_OTHER_SERVERS: Duration = Duration::from_millis(200);
/// How often a connecting store is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How often a node that has started without a measurement tries again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a measurement that was too slow, since Redis may only have been busy.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);

/// A measurement to retry after startup. Timeouts are fixed by then, so it can only produce a warning.
pub(crate) struct LateMeasurement {
    settings: RedisSettings,
    claim: StoreClaim,
    timeouts: Timeouts,
}

/// Scales the default timeouts to the Redis round-trip time, and warns about any that are too short.
pub(crate) async fn adapt_timeouts(
    config: &mut LimiterConfig,
    board: &ProblemBoard,
) -> Result<Option<LateMeasurement>, LimiterError> {
    let (StoreBackend::Redis(redis), Some(timeouts)) = (&config.store, config.timeouts()) else {
        return Ok(None);
    };
    if timeouts.advice(MAX_ROUND_TRIP).is_none() {
        return Ok(None);
    }
    let mut settings = redis.settings()?;
    settings.calls.timeout = MAX_CALL;
    let claim = config.store_claim();
    let Some(round_trip) = measure(&settings, &claim).await else {
        return Ok(Some(LateMeasurement { settings, claim, timeouts }));
    };
    config.scale_timeouts(round_trip);
    let fitted = config.timeouts().unwrap_or(timeouts);
    if fitted != timeouts {
        info!(
            "redis is {} ms away, so the default timeouts were raised: {fitted}",
            round_trip.as_millis()
        );
    }
    let is_short = report(fitted, round_trip, board);
    Ok(is_short.then_some(LateMeasurement { settings, claim, timeouts: fitted }))
}

impl LateMeasurement {
    /// Measures once the store is reachable, and again for as long as the timeouts are too short.
    pub(crate) async fn advise(self, store: &Store, board: &ProblemBoard) {
        loop {
            time::sleep(RETRY_INTERVAL).await;
            if store.is_reachable()
                && let Some(round_trip) = measure(&self.settings, &self.claim).await
            {
                if !report(self.timeouts, round_trip, board) {
                    return;
                }
                time::sleep(RECHECK_INTERVAL).await;
            }
        }
    }
}

/// Returns whether the timeouts are too short, which is a problem until a measurement says otherwise.
fn report(timeouts: Timeouts, round_trip: Duration, board: &ProblemBoard) -> bool {
    let advice = timeouts.advice(round_trip);
    let text = advice.as_ref().map(|advice| {
        format!(
            "redis is {} ms away, so checks may time out and fall back to on_store_failure: set {advice}",
            round_trip.as_millis()
        )
    });
    board.set(ProblemKind::StoreSettings, text);
    advice.is_some()
}

/// Measures on a connection of its own. It logs nothing, since the node's store reports the same events.
async fn measure(settings: &RedisSettings, claim: &StoreClaim) -> Option<Duration> {
    let store = Store::passive_on_redis(settings.clone(), claim.clone(), SystemClock::start());
    let measuring = async {
        tokio::select! {
            () = store.maintain() => None,
            round_trip = connect_and_measure(&store) => round_trip.ok(),
        }
    };
    let measuring = Box::pin(measuring).with_subscriber(NoSubscriber::new());
    time::timeout(MAX_MEASUREMENT, measuring).await.ok()?
}

/// Waits for the first connection of a store that is being maintained, and returns its shortest round trip.
pub async fn connect_and_measure(store: &Store) -> Result<Duration, StoreError> {
    let began = Instant::now();
    let mut failed_after = None;
    while !store.is_reachable() {
        if let Some(error) = store.last_error() {
            // One server may fail before the others have responded.
            let failed_after = *failed_after.get_or_insert_with(|| began.elapsed());
            if began.elapsed() >= failed_after + MAX_OTHER_SERVERS {
                return Err(error);
            }
        }
        time::sleep(POLL_INTERVAL).await;
    }
    let began = Instant::now();
    let mut shortest = None;
    let mut last_error = StoreFailure::Timeout.into();
    for _ in 0..MAX_SAMPLES {
        let sent = Instant::now();
        match store.read_clock().await {
            Ok(_) => shortest = Some(sent.elapsed().min(shortest.unwrap_or(Duration::MAX))),
            Err(error) => {
                last_error = error;
                // Some Redis Cluster servers may connect later than others.
                time::sleep(MAX_SAMPLING / 10).await;
            }
        }
        if shortest.is_some() && began.elapsed() >= MAX_SAMPLING {
            break;
        }
    }
    shortest.ok_or(last_error)
}
