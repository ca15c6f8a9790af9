//! A server's connection, guard and latest probe results.
//!
//! Behind a proxy, each shard is treated as a separate server. Proxies reply in order on each connection, so one
//! stalled server would otherwise block calls to all others.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{
    info::ServerStatus,
    link::{ConnectionManager, RedisLink},
};
use crate::{
    StoreError,
    guard::{StoreAccess, StoreGuard},
};

/// A server that has, or had, records of some shards.
pub(super) struct Server {
    /// Each server has its own guard, so that a slow or failed one does not affect the others.
    pub(super) guard: Arc<StoreGuard>,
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
    pub(super) fn new(guard: StoreGuard) -> Self {
        Self {
            guard: Arc::new(guard),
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

    /// Its guard, and whether it accepts calls.
    pub(super) fn access(&self) -> StoreAccess {
        let guard = Arc::clone(&self.guard);
        let reachable = self.is_reachable();
        StoreAccess { guard, reachable, last_error: self.last_error() }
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
