//! The connection that a node's calls to one server share.

use std::{sync::Arc, time::Duration};

use arc_swap::{ArcSwap, ArcSwapOption};
use tokio::sync::Mutex;

use super::{
    StoreError,
    connection::{RedisConnection, RedisEndpoint},
    inspect::ServerFindings,
    probe::{field, info},
};

/// A connection, and what a call must know of its server. A broken one is never used again.
pub(super) struct RedisLink {
    pub(super) connection: RedisConnection,
    /// The server's replication ID; empty if it reports none.
    pub(super) history: ArcSwap<String>,
    /// Whether scripts may call `TIME`.
    pub(super) has_time: bool,
}

impl RedisLink {
    /// Reads `INFO replication`, and keeps the replication ID.
    ///
    /// # Errors
    ///
    /// Also if the server is a replica. Its address may lead to the primary on the next connection.
    pub(super) async fn read_replication(&self) -> Result<String, StoreError> {
        let replication = info(&self.connection, "replication").await?;
        if field(&replication, "role") == Some("slave") {
            return Err(StoreError::of_replica());
        }
        let is_hex = |id: &&str| id.len() <= 64 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        let history = field(&replication, "master_replid").filter(is_hex).unwrap_or_default();
        if **self.history.load() != history {
            self.history.store(Arc::new(history.to_owned()));
        }
        Ok(replication)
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
    /// Begins with a connection to the server. `within` bounds later connecting.
    pub(super) fn new(
        server: RedisEndpoint,
        findings: ServerFindings,
        within: Duration,
        connection: RedisConnection,
    ) -> Self {
        let link =
            RedisLink { connection, history: ArcSwap::default(), has_time: findings.has_time };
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
        let made = Arc::new(RedisLink { connection, history: ArcSwap::default(), has_time });
        // The address may lead to another server now. Its first answer must show that.
        if self.findings.has_replication_id {
            made.read_replication().await?;
        }
        self.current.store(Some(Arc::clone(&made)));
        Ok(made)
    }

    /// Records that a call found this connection broken.
    pub(super) fn mark_broken(&self, broken: &Arc<RedisLink>) {
        self.current.compare_and_swap(broken, None);
    }
}
