//! Logging through `tracing` and, with the `metrics` feature, metrics through the `metrics` crate.

use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;

use crate::{
    error::Error,
    sync::{Mutex, lock},
};

/// The shortest time between two warnings of one kind.
const WARN_INTERVAL: Duration = Duration::from_secs(10);

/// Counts a decision. `sent` is when it began to wait for a node, if it called one.
#[cfg_attr(not(feature = "metrics"), expect(unused_variables, reason = "only metrics need it"))]
pub(crate) fn record_decision(outcome: &'static str, sent: Option<Instant>) {
    #[cfg(feature = "metrics")]
    {
        metrics::counter!("tidegate_client_checks_total", "outcome" => outcome).increment(1);
        if let Some(sent) = sent {
            metrics::histogram!("tidegate_client_wait_seconds").record(sent.elapsed());
        }
    }
}

/// Logs a request that no node decided.
pub(crate) fn warn_undecided(error: &Error, is_allowed: bool) {
    // Throttled separately, so that a customer's invalid requests cannot hide an outage.
    static ALLOWED: LogThrottle = LogThrottle::new();
    static REJECTED: LogThrottle = LogThrottle::new();
    if is_allowed && ALLOWED.is_due() {
        warn!(%error, "failing open: allowing a request that Tidegate did not check");
    } else if !is_allowed && REJECTED.is_due() {
        warn!(%error, "rejecting a request that Tidegate did not check");
    }
}

pub(crate) fn warn_retrying(error: &Error) {
    static THROTTLE: LogThrottle = LogThrottle::new();
    if THROTTLE.is_due() {
        warn!(%error, "retrying on another Tidegate node");
    }
}

pub(crate) fn warn_not_renewed(error: &Error) {
    static THROTTLE: LogThrottle = LogThrottle::new();
    if THROTTLE.is_due() {
        warn!(%error, "a Tidegate reservation could not be renewed");
    }
}

/// Counts a reservation or a lease that expires, since it could not be settled.
pub(crate) fn record_unsettled(error: &Error) {
    static THROTTLE: LogThrottle = LogThrottle::new();
    #[cfg(feature = "metrics")]
    metrics::counter!("tidegate_client_unsettled_total").increment(1);
    if THROTTLE.is_due() {
        warn!(%error, "a Tidegate reservation could not be settled");
    }
}

/// Limits how often one kind of message is logged.
pub(crate) struct LogThrottle(Mutex<Option<Instant>>);

impl LogThrottle {
    pub(crate) const fn new() -> Self {
        Self(Mutex::new(None))
    }

    pub(crate) fn is_due(&self) -> bool {
        let mut logged_at = lock(&self.0);
        let is_due = logged_at.is_none_or(|at| at.elapsed() >= WARN_INTERVAL);
        if is_due {
            *logged_at = Some(Instant::now());
        }
        is_due
    }
}
