//! The connection that a node's calls to one server share.

use std::{sync::Arc, time::Duration};

use arc_swap::{ArcSwap, ArcSwapOption};
use tokio::sync::Mutex;

use super::{
    StoreError,
    connection::{RedisConnection, RedisEndpoint},
    info::{field, run_id},
    inspect::ServerFindings,
};

/// A connection and the server metadata that calls need. It is never reused once broken.
pub(super) struct RedisLink {
    pub(super) connection: RedisConnection,
    /// The server's `run_id`; empty if it reports none.
    pub(super) run_id: ArcSwap<String>,
    /// Whether scripts may call `TIME`.
    pub(super) has_time: bool,
}

impl RedisLink {
    /// Reads `INFO`, and updates the `run_id`.
    ///
    /// # Errors
    ///
    /// Also fails if the server is a replica. Its address may resolve to the primary on the next connection.
    pub(super) async fn read_info(&self) -> Result<String, StoreError> {
        let response = redis::cmd("INFO").query_async(&mut self.connection.clone()).await;
        let info: String = response.map_err(|error| StoreError::from_redis(&error))?;
        if field(&info, "role") == Some("slave") {
            return Err(StoreError::of_replica());
        }

        let run_id = run_id(&info).unwrap_or_default();
        if **self.run_id.load() != run_id {
            self.run_id.store(Arc::new(run_id.to_owned()));
        }
        Ok(info)
    }
}

/// Keeps a connection to one server. After it ended, the next call opens another one, and concurrent calls wait for it.
pub(super) struct ConnectionManager {
    pub(super) server: RedisEndpoint,
    pub(super) findings: ServerFindings,
    within: Duration,
    current: ArcSwapOption<RedisLink>,
    /// Held by the call that connects.
    connecting: Mutex<()>,
}

impl ConnectionManager {
    /// Wraps an established connection. `within` is the timeout for reconnecting.
    pub(super) fn new(
        server: RedisEndpoint,
        findings: ServerFindings,
        within: Duration,
        connection: RedisConnection,
    ) -> Self {
        let link =
            RedisLink { connection, run_id: ArcSwap::default(), has_time: findings.has_time };
        let current = ArcSwapOption::from_pointee(link);
        Self { server, findings, within, current, connecting: Mutex::new(()) }
    }

    /// Returns the connection, or opens a new one.
    pub(super) async fn link(&self) -> Result<Arc<RedisLink>, StoreError> {
        match self.usable() {
            Some(link) => Ok(link),
            // Boxed, so that the future of every call is not as large as this one.
            None => Box::pin(self.connect()).await,
        }
    }

    /// The connection, if it is open.
    pub(super) fn usable(&self) -> Option<Arc<RedisLink>> {
        self.current.load_full().filter(|link| !link.connection.has_ended())
    }

    async fn connect(&self) -> Result<Arc<RedisLink>, StoreError> {
        let _turn = self.connecting.lock().await;
        if let Some(made_meanwhile) = self.usable() {
            return Ok(made_meanwhile);
        }
        let connection = self.server.connect(self.server.database(), self.within).await?;
        let has_time = self.findings.has_time;
        let made = Arc::new(RedisLink { connection, run_id: ArcSwap::default(), has_time });
        // The address may lead to another server now, so the very first call must carry the new `run_id`.
        if self.findings.has_run_id {
            made.read_info().await?;
        }
        self.current.store(Some(Arc::clone(&made)));
        Ok(made)
    }

    /// Records that a call found this connection broken.
    pub(super) fn mark_broken(&self, broken: &Arc<RedisLink>) {
        self.current.compare_and_swap(broken, None);
    }
}
