//! Reports background writes that fail although the store is up.

use std::{fmt::Display, time::Duration};

use tidegate_system::log_throttle::LogThrottle;
use tracing::warn;

use crate::{service::Limiter, telemetry::ProblemKind};

/// Tasks retry within this time, so the problem lasts as long as its cause.
const RETENTION: Duration = Duration::from_secs(10);

/// The failures of one task.
#[derive(Default)]
pub(crate) struct WriteFailures(LogThrottle);

impl WriteFailures {
    /// Reports that the task has failed to do `what`. An outage is a problem of its own.
    pub(crate) fn report(&self, limiter: &Limiter, what: &str, error: &dyn Display) {
        if !limiter.store().is_reachable() {
            return;
        }
        let text =
            format!("the node cannot {what}, and keeps trying: its log has the store's error");
        limiter.metrics().problems.raise(ProblemKind::BackgroundWrites, text, RETENTION);
        if let Some(times) = self.0.take_count(limiter.clock().now()) {
            warn!(times, "failed to {what}: {error}");
        }
    }
}
