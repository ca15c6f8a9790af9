//! Logs Redis settings that put counts at risk.

use std::time::Duration;

use tracing::warn;

use crate::service::Limiter;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Logs each warning when it appears. Never returns.
pub(crate) async fn watch(limiter: &Limiter) {
    let mut logged = Vec::new();
    let mut ticks = tidegate_system::clock::ticks(POLL_INTERVAL);
    loop {
        ticks.tick().await;
        let warnings = limiter.store().warnings();
        for warning in warnings.iter().filter(|warning| !logged.contains(*warning)) {
            warn!(kind = warning.name(), "{warning}");
        }
        logged = warnings;
    }
}
