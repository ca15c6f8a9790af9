//! Logs broken invariants.

use std::{collections::BTreeMap, time::Duration};

use tracing::error;

use crate::service::Limiter;

/// How often broken invariants are logged.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Logs the engine's invariant violations, each of which indicates a bug.
pub(crate) async fn watch(limiter: &Limiter) {
    let mut every = tidegate_system::clock::ticks(REPORT_INTERVAL);
    let mut logged = BTreeMap::new();
    loop {
        every.tick().await;
        let broken = limiter.status().broken;
        for (invariant, times) in broken.iter().filter(|(i, n)| logged.get(*i) != Some(*n)) {
            error!(%invariant, times, "an invariant was broken; the check was decided without the store");
        }
        logged = broken;
    }
}
