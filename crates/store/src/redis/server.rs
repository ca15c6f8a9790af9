//! A server's connection, scheduler and latest probe results.
//!
//! Behind a proxy, each shard is treated as a separate server. Proxies reply in order on each connection, so one
//! stalled server would otherwise block calls to all others.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use tidegate_core::store_guard::StoreFailure;
use tokio::sync::Notify;

use super::{
    RedisSettings,
    dispatch::Dispatcher,
    info::ServerStatus,
    link::{ConnectionManager, RedisLink},
};
use crate::StoreError;

/// A server that has, or had, records of some shards.
pub(super) struct Server {
    /// Each server has its own scheduler, so that a slow or failed one does not affect the others.
    pub(super) dispatcher: Dispatcher,
    /// Present if the last probe succeeded.
    manager: ArcSwapOption<ConnectionManager>,
    /// Why the last probe failed.
    last_error: ArcSwapOption<StoreError>,
    /// The metadata reported by `INFO`. Empty before the first probe.
    pub(super) status: Mutex<ServerStatus>,
    /// Wakes the probe task when the server is retired.
    pub(super) wake: Notify,
    retired: AtomicBool,
}

impl Server {
    /// `name` identifies the server in logs, if there are several.
    pub(super) fn new(settings: &RedisSettings, name: Option<String>) -> Self {
        Self {
            dispatcher: Dispatcher::new(settings, name),
            manager: ArcSwapOption::empty(),
            last_error: ArcSwapOption::empty(),
            status: Mutex::default(),
            wake: Notify::new(),
            retired: AtomicBool::new(false),
        }
    }

    pub(super) fn is_reachable(&self) -> bool {
        self.manager.load().is_some()
    }

    pub(super) fn last_error(&self) -> Option<StoreError> {
        self.last_error.load_full().map(|error| (*error).clone())
    }

    /// The error for a job that the scheduler did not send.
    pub(super) fn explain(&self, failure: StoreFailure) -> StoreError {
        match failure {
            StoreFailure::Unreachable => StoreError::without_connection(self.last_error()),
            _ => failure.into(),
        }
    }

    /// Returns the connection manager if the last probe succeeded.
    pub(super) fn manager(&self) -> Result<Arc<ConnectionManager>, StoreError> {
        self.manager.load_full().ok_or_else(|| StoreError::without_connection(self.last_error()))
    }

    /// Records that a call over a link has failed.
    pub(super) fn handle_failure(&self, link: &Arc<RedisLink>, error: &StoreError) {
        if let Some(manager) = self.manager.load().as_ref().filter(|_| error.ends_connection()) {
            manager.mark_broken(link);
        }
    }

    /// Records that one command of a call has failed.
    pub(super) fn handle_command_failure(&self, error: &StoreError) {
        if let Some(link) = self.manager.load().as_ref().and_then(|manager| manager.usable()) {
            self.handle_failure(&link, error);
        }
    }

    /// Records the result of a probe. A connection may be dead without an error, so a failure drops it.
    pub(super) fn handle_probe(&self, result: Result<Arc<ConnectionManager>, StoreError>) {
        self.last_error.store(result.as_ref().err().cloned().map(Arc::new));
        self.manager.store(result.ok());
    }

    pub(super) fn is_retired(&self) -> bool {
        self.retired.load(Ordering::Relaxed)
    }

    /// Stops probing a server that is no longer a cluster primary.
    pub(super) fn retire(&self) {
        self.retired.store(true, Ordering::Relaxed);
        self.wake.notify_one();
    }
}
