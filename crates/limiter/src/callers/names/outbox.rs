//! A bounded queue of stored profiles that other nodes have yet to hear of.

use std::mem;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::callers::HistoryUpdate;

/// Anti-entropy delivers those that do not fit.
const CAPACITY: usize = 16_384;

#[derive(Default)]
pub(crate) struct ProfileOutbox {
    updates: Mutex<Vec<HistoryUpdate>>,
    has_updates: Notify,
}

impl ProfileOutbox {
    pub(crate) fn push(&self, more: Vec<HistoryUpdate>) {
        let mut updates = self.updates.lock();
        updates.extend(more);
        updates.truncate(CAPACITY);
        self.has_updates.notify_one();
    }

    pub(crate) fn take(&self) -> Vec<HistoryUpdate> {
        mem::take(&mut self.updates.lock())
    }

    /// Waits for a push, and then takes all updates.
    pub(crate) async fn next(&self) -> Vec<HistoryUpdate> {
        self.has_updates.notified().await;
        self.take()
    }
}
