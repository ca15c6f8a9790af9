//! Logs failures that would otherwise show in metrics only, rate-limited by kind.

use parking_lot::Mutex;
use tidegate_core::{
    store_guard::StoreFailure,
    time::{Micros, MonoTime},
};
use tidegate_system::log_throttle::LogThrottle;
use tracing::warn;

use super::StoreError;

/// How long to keep a rejection as the explanation for an open circuit breaker, which lets few calls through.
const REJECTION_RETENTION: Micros = Micros::from_secs(60);

/// Log rate limits, one for each kind of failure.
#[derive(Debug, Default)]
pub struct ThrottledLog {
    full: LogThrottle,
    record: LogThrottle,
    overload: LogThrottle,
    usage: LogThrottle,
    rejected: LogThrottle,
    /// A recent rejection by the store, such as for lack of memory, and its time.
    rejection: Mutex<Option<(MonoTime, StoreError)>>,
}

impl ThrottledLog {
    /// Logs a failure, unless its kind was logged recently or is logged by another component.
    pub fn record(&self, now: MonoTime, failure: &StoreError) {
        let throttle = match failure.kind {
            StoreFailure::Full => &self.full,
            StoreFailure::Record => &self.record,
            StoreFailure::Overload => &self.overload,
            StoreFailure::Rejected if self.rejected.take_count(now).is_some() => {
                *self.rejection.lock() = Some((now, failure.clone()));
                return;
            }
            // The circuit breaker and the connection's supervisor log the others.
            _ => return,
        };
        if let Some(times) = throttle.take_count(now) {
            warn!(
                kind = failure.kind.name(),
                times, "{failure}; such checks fall back to on_store_failure"
            );
        }
    }

    /// The store's most recent rejection, if it is still relevant.
    pub fn recent_rejection(&self, now: MonoTime) -> Option<StoreError> {
        let (at, rejection) = self.rejection.lock().clone()?;
        (now.since(at) < REJECTION_RETENTION).then_some(rejection)
    }

    /// Logs why usage could not be reported, whatever the kind of failure: the client does not receive the reason.
    pub fn track_usage_failure(&self, now: MonoTime, failure: &StoreError) {
        if let Some(times) = self.usage.take_count(now) {
            warn!(kind = failure.kind.name(), times, "usage could not be reported: {failure}");
        }
    }
}
