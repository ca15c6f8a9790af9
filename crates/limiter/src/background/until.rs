//! Advances the policy clock so that overrides and table rows expire.

use std::time::Duration;

use tidegate_system::clock;

use crate::service::Limiter;

/// Maximum delay between an entry's `until` and its expiry.
const TICK: Duration = Duration::from_millis(250);

/// Keeps the active policies in sync with cluster time. Never returns.
pub(crate) async fn keep_time(limiter: &Limiter) {
    let mut ticks = clock::ticks(TICK);
    loop {
        ticks.tick().await;
        limiter.policies().set_time(limiter.cluster_time());
    }
}
