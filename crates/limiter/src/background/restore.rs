//! Logs new store epochs and recovery progress.

use std::time::Duration;

use tidegate_core::engine::RestoreStatus;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::service::Limiter;

/// Status poll interval. Recovery takes at least a second.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long responses from the previous epoch may still be in flight.
const IN_FLIGHT_GRACE: Duration = Duration::from_secs(1);

/// Never returns.
pub(crate) async fn watch(limiter: &Limiter) {
    let mut log = RestoreLog::default();
    let mut every = tidegate_system::clock::ticks(POLL_INTERVAL);
    loop {
        every.tick().await;
        log.log_status(limiter.status().restore);
    }
}

/// The state that was last logged.
#[derive(Debug, Default)]
struct RestoreLog {
    status: RestoreStatus,
    /// The status when the restore began.
    begun: RestoreStatus,
    /// When the newest epoch was first seen.
    began_at: Option<Instant>,
    /// Whether a stale response has been logged in this epoch.
    has_logged_old: bool,
}

impl RestoreLog {
    fn log_status(&mut self, status: RestoreStatus) {
        let before = std::mem::replace(&mut self.status, status);
        let Some(epoch) = status.epoch else { return };
        if status.epochs > before.epochs {
            self.has_logged_old = false;
            self.began_at = Some(Instant::now());
            self.begun = before;
            warn!(
                %epoch, parts = status.epochs - before.epochs,
                "the store may have lost counts: restoring them from this node's cache"
            );
        } else if before.epoch.is_none() {
            info!(%epoch, "this node has identified the store's data");
        }
        let is_late = self.began_at.is_none_or(|at| at.elapsed() > IN_FLIGHT_GRACE);
        if status.stale_replies > before.stale_replies && is_late && !self.has_logged_old {
            self.has_logged_old = true;
            warn!(
                newest = %epoch,
                "the store returned stale data: a server that was replaced still receives calls"
            );
        }
        // Restore of a small cache can finish between two status polls.
        if (before.running || status.epochs > before.epochs) && !status.running {
            let healed = status.restored - self.begun.restored;
            let left_out = status.left_out - self.begun.left_out;
            info!(%epoch, healed, left_out, "this node has restored its counts in the store");
        }
    }
}
