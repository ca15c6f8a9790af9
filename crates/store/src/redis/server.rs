//! A server's connection, scheduler and latest probe results.
//!
//! Behind a proxy, each shard is treated as a separate server. Proxies reply in order on each connection, so one
//! stalled server would otherwise block calls to all others.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use tidegate_core::{store_guard::StoreFailure, time::MonoTime};
use tidegate_system::log_throttle::LogThrottle;
use tokio::sync::Notify;
use tracing::warn;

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
    /// The error that showed a missing permission since the last probe, although its call succeeded.
    revoked_permission: ArcSwapOption<StoreError>,
    faults: LogThrottle,
    /// The calls that have charged, although one of their other writes failed.
    pub(super) partial_failures: AtomicU64,
    /// The metadata reported by `INFO`. Empty before the first probe.
    pub(super) status: Mutex<ServerStatus>,
    /// Wakes the probe task when the server is retired, or lacks a permission.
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
            revoked_permission: ArcSwapOption::empty(),
            faults: LogThrottle::default(),
            partial_failures: AtomicU64::default(),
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

    /// Records an error that did not fail its call, such as that of setting an expiry.
    pub(super) fn handle_fault(&self, now: MonoTime, fault: StoreError) {
        if fault.is_permission_denied() {
            self.revoked_permission.store(Some(Arc::new(fault)));
            self.wake.notify_one();
            return;
        }
        self.partial_failures.fetch_add(1, Ordering::Relaxed);
        if let Some(times) = self.faults.take_count(now) {
            warn!(times, "usage was charged, but an accompanying write failed: {fault}");
        }
    }

    /// Fails once after a permission was found missing, so that a new connection checks them all.
    pub(super) fn check_permissions(&self) -> Result<(), StoreError> {
        self.revoked_permission.swap(None).map_or(Ok(()), |error| Err((*error).clone()))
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
