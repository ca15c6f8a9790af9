//! Logs the transitions of a server's circuit breaker. The backoff between trips keeps them rare.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use parking_lot::Mutex;
use tidegate_core::{
    store_guard::breaker::{BreakerTransition, TripReason},
    time::Micros,
};
use tidegate_system::clock;
use tracing::{field, info, warn};

use crate::StoreError;

#[derive(Default)]
pub(super) struct BreakerLog {
    /// The server's name, if there are several.
    server: Option<String>,
    /// Whether the breaker has opened since the log last said that it was closed.
    has_opened: AtomicBool,
    /// The latest error since the last transition.
    last_failure: Mutex<Option<StoreError>>,
}

impl BreakerLog {
    pub(super) fn new(server: Option<String>) -> Self {
        Self { server, ..Self::default() }
    }

    pub(super) fn record_failure(&self, error: &StoreError) {
        *self.last_failure.lock() = Some(error.clone());
    }

    pub(super) fn report(&self, transition: BreakerTransition) {
        let server = self.server.as_deref();
        let last = self.last_failure.lock().take().map(|error| error.to_string());
        if transition != BreakerTransition::Closed {
            self.has_opened.store(true, Relaxed);
        }

        let waits = |wait: Option<Micros>| wait.map(clock::duration).map(field::debug);
        match transition {
            // At the first connection, nothing has failed before.
            BreakerTransition::Closed if !self.has_opened.swap(false, Relaxed) => {}
            BreakerTransition::Closed => {
                info!(server, "the store has recovered: checks use the store again");
            }
            BreakerTransition::Opened { cause: TripReason::Slow, wait } => warn!(
                server,
                wait = waits(wait),
                "the store's breaker opened: more than 1 in 20 recent calls timed out or took longer than \
                 `store.breaker.p95` (raise it if the store is that far away); checks fall back to \
                 on_store_failure"
            ),
            BreakerTransition::Opened { cause: TripReason::Probe, wait } => info!(
                server,
                wait = waits(wait),
                last = last.as_deref(),
                "the store's breaker stays open: a trial call failed or was slow"
            ),
            BreakerTransition::Opened { cause, wait } => warn!(
                server,
                cause = cause.name(),
                wait = waits(wait),
                last = last.as_deref(),
                "the store's breaker opened; checks fall back to on_store_failure"
            ),
        }
    }
}
