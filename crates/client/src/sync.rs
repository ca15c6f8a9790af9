//! Synchronization primitives.

use std::sync::{Arc, MutexGuard, PoisonError};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The maximum number of concurrent leases and settlements per client.
const MAX_OPEN_WORK: u32 = 32_768;

#[expect(
    clippy::disallowed_types,
    reason = "a library should not force parking_lot upon its users"
)]
pub(crate) type Mutex<T> = std::sync::Mutex<T>;

/// Locks a mutex, ignoring poisoning: a rate limiter must not take its service down.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A bounded wait group for background work.
#[derive(Debug)]
pub(crate) struct OpenWork(Arc<Semaphore>);

impl OpenWork {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Semaphore::new(MAX_OPEN_WORK as usize)))
    }

    /// Registers work until the permit is dropped. Returns `None` at capacity or while the client is closing.
    pub(crate) fn begin(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.0).try_acquire_owned().ok()
    }

    pub(crate) async fn finished(&self) {
        let _all = self.0.acquire_many(MAX_OPEN_WORK).await;
    }
}
