//! Polls the store's clock, even when idle.

use tidegate_core::time::Micros;
use tokio::time;

use crate::service::Limiter;

/// How often the store's clock is read.
const READ_INTERVAL: Micros = Micros::from_secs(1);
/// Poll interval until the first successful read. Window IDs are only estimates until then.
const READ_FIRST: Micros = Micros::from_millis(50);

/// Never returns.
pub(crate) async fn watch(limiter: &Limiter) {
    let mut was_read = false;
    loop {
        was_read |= limiter.read_clock().await;
        let now = limiter.clock().now();
        limiter.engine().handle_machine_clock(now, limiter.clock().cluster_guess());
        let next = now.next_tick(if was_read { READ_INTERVAL } else { READ_FIRST });
        time::sleep_until(limiter.clock().timer_at(next)).await;
    }
}
