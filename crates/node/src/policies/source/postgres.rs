//! PostgreSQL as a source: a table has the tiers and quantities of clients, and files have the policies.
//!
//! `config/rate_limits.sql` creates the table, and the trigger that notifies nodes of a change.

use std::{error::Error as _, future::poll_fn, sync::Arc};

use async_trait::async_trait;
use tidegate_system::{client_tls::tls_config, sanitize::sanitize};
use tokio::{sync::Notify, task};
use tokio_postgres::{AsyncMessage, Client, SimpleQueryMessage};
use tokio_postgres_rustls::MakeRustlsConnect;
use tokio_util::task::AbortOnDropHandle;

use super::{PolicySource, SourceError, files::FileSource};
use crate::{
    config::PostgresAddress,
    policies::{
        PolicyTexts,
        clients::{ClientRow, ClientTable},
    },
};

/// The most rows of a table: as many as a policy may have overrides.
const ROWS_MAX: usize = 100_000;

pub(super) struct PostgresSource {
    address: PostgresAddress,
    base: FileSource,
    session: Option<PostgresSession>,
    /// Notified by the trigger, and when the connection ends.
    notified: Arc<Notify>,
}

/// A connection that listens for changes.
struct PostgresSession {
    client: Client,
    _driver: AbortOnDropHandle<()>,
}

impl PostgresSource {
    pub(super) fn new(address: PostgresAddress) -> Self {
        let base = &address.base;
        let base = if base.is_dir() { FileSource::folder(base) } else { FileSource::file(base) };
        Self { address, base, session: None, notified: Arc::default() }
    }

    async fn connect(&self) -> Result<PostgresSession, String> {
        // Without `sslmode=require`, the connection does not use it.
        let files = self.address.tls.clone();
        let tls = task::spawn_blocking(move || tls_config(&files)).await;
        let tls = MakeRustlsConnect::new(tls.map_err(|panic| panic.to_string())??);
        let (client, mut connection) =
            self.address.server.connect(tls).await.map_err(|error| why(&error))?;
        let notified = Arc::clone(&self.notified);
        let driver = AbortOnDropHandle::new(tokio::spawn(async move {
            while let Some(Ok(message)) = poll_fn(|cx| connection.poll_message(cx)).await {
                if matches!(message, AsyncMessage::Notification(_)) {
                    notified.notify_one();
                }
            }
            notified.notify_one();
        }));
        // Before the first query, so that no change is missed.
        let channel = self.address.table.rsplit('.').next().unwrap_or_default();
        // A query that waits for a lock would outlive its connection.
        client
            .batch_execute(&format!("SET statement_timeout = '9s'; LISTEN {channel}"))
            .await
            .map_err(|error| why(&error))?;
        Ok(PostgresSession { client, _driver: driver })
    }

    /// Reads the table. A connection that fails or hangs is not used again.
    async fn rows(&mut self) -> Result<Vec<ClientRow>, String> {
        let session = match self.session.take() {
            Some(session) if !session.client.is_closed() => session,
            _ => self.connect().await?,
        };
        // The configuration has checked the name. If a client has two rows, all nodes must choose the same one.
        let query = format!(
            "SELECT policy, client, tier, quantities FROM {} ORDER BY 1, 2, 3, quantities::text LIMIT {}",
            self.address.table,
            ROWS_MAX + 1
        );
        let messages = session.client.simple_query(&query).await.map_err(|error| why(&error))?;
        self.session = Some(session);
        let rows = messages.iter().filter_map(|message| {
            let SimpleQueryMessage::Row(row) = message else { return None };
            let [policy, client, tier, quantities] =
                [0, 1, 2, 3].map(|at| row.get(at).map(str::to_owned));
            Some(ClientRow {
                policy: policy.unwrap_or_default(),
                client: client.unwrap_or_default(),
                tier,
                quantities,
            })
        });
        Ok(rows.collect())
    }
}

#[async_trait]
impl PolicySource for PostgresSource {
    async fn read(&mut self) -> Result<PolicyTexts, SourceError> {
        let (name, rows) =
            (self.address.table.clone(), self.rows().await.map_err(SourceError::Unreachable)?);
        if rows.len() > ROWS_MAX {
            return Err(SourceError::Wrong(format!(
                "table {name} has more than {ROWS_MAX} rows: use tiers"
            )));
        }
        Ok(PolicyTexts { clients: Some(ClientTable { name, rows }), ..self.base.read().await? })
    }

    async fn changed(&mut self) {
        tokio::select! {
            () = self.notified.notified() => {}
            () = self.base.changed() => {}
        }
    }
}

/// The text of an error with its cause, which has the server's message.
fn why(error: &tokio_postgres::Error) -> String {
    sanitize(&error.source().map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}")))
}
