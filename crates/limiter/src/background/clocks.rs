//! Polls the store's clock, even when idle, and logs excessive skew.

use tidegate_core::time::Micros;
use tokio::time;
use tracing::{info, warn};

use crate::service::Limiter;

/// How often the store's clock is read.
const READ_INTERVAL: Micros = Micros::from_secs(1);
/// Poll interval until the first successful read. Window IDs are only estimates until then.
const READ_FIRST: Micros = Micros::from_millis(50);

/// Never returns.
pub(crate) async fn watch(limiter: &Limiter) {
    let mut was_read = false;
    let mut alarm = false;
    loop {
        was_read |= limiter.read_clock().await;
        let now = limiter.clock().now();
        limiter.engine().handle_machine_clock(now, limiter.clock().cluster_guess());
        let status = limiter.engine().status(now).clock;
        if status.alarm != alarm {
            alarm = status.alarm;
            let error_ms = status.error.map(|us| us / 1_000);
            let ahead_ms = status.ahead / 1_000;
            if alarm {
                warn!(
                    error_ms,
                    ahead_ms,
                    "the clock of this region's store is off by more than cluster.max_clock_skew, or was set back: \
                     synchronize the clocks of all stores and nodes with NTP"
                );
            } else {
                info!(error_ms, "the clock of this region's store is back in sync");
            }
        }
        let next = now.next_tick(if was_read { READ_INTERVAL } else { READ_FIRST });
        time::sleep_until(limiter.clock().timer_at(next)).await;
    }
}
