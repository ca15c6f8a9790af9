//! Runs the directory's queries in PostgreSQL.

use std::{pin::pin, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, TryStreamExt as _};
use tidegate_customers::{Directory, Extent, Needs, ReadError, Reading};
use tokio_postgres::SimpleQueryMessage;

use super::{in_background, types::ColumnType};
use crate::{
    config::{CustomerQueries, PostgresServer},
    policies::{
        SourceError,
        source::{PostgresConnection, within},
    },
};

/// The results must not depend on the server's or the user's defaults.
const SETTINGS: &str = "SET TRANSACTION READ ONLY; SET LOCAL TimeZone = 'UTC'; SET LOCAL DateStyle = 'ISO'; \
    SET LOCAL bytea_output = 'hex'";
/// How far each read of changes reaches back. A row's timestamp is usually the start of its transaction, so this is
/// the longest one that is noticed before the next full read.
const OVERLAP: &str = "30 seconds";
const FULL_READ_TIMEOUT: Duration = Duration::from_secs(300);
const CHANGES_TIMEOUT: Duration = Duration::from_secs(20);
/// The rows that are handed to a background thread at once.
const BATCH_ROWS: usize = 4_096;

/// Asks a standby how far it has replayed, and whether it is waiting for further changes from its primary.
const REPLAY: &str = "SELECT pg_last_wal_replay_lsn(), EXISTS (SELECT FROM pg_stat_wal_receiver) \
    AND pg_last_wal_receive_lsn() <= pg_last_wal_replay_lsn() WHERE pg_is_in_recovery()";

/// Uses a new connection, which shows quickly whether the server responds at all.
pub(super) async fn read_all(
    queries: &CustomerQueries,
    reading: Reading,
) -> Result<Reading, SourceError> {
    let connection = PostgresConnection::open(&queries.server).await?;
    let types = types_of(&connection, &queries.all).await;
    read(&connection, &queries.all, &types, FULL_READ_TIMEOUT, reading).await
}

/// A query that cannot be a subquery keeps its values as they are. If it is invalid, running it gives the better error.
async fn types_of(connection: &PostgresConnection, query: &str) -> Arc<[ColumnType]> {
    ColumnType::of_query(connection, query).await.unwrap_or_default().into()
}

/// How far a standby has come.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Replay {
    position: String,
    /// Whether it has applied everything that its primary has sent, and is still connected.
    pub(crate) is_current: bool,
}

impl Replay {
    /// Returns `None` for a primary. Some managed services refuse the query.
    pub(crate) async fn read(connection: &PostgresConnection) -> Result<Option<Self>, SourceError> {
        let rows = connection.query(REPLAY).await?;
        Ok(rows.first().and_then(|row| {
            Some(Self { position: row.get(0)?.into(), is_current: row.get(1) == Some("t") })
        }))
    }
}

/// Reads the rows that have changed, again and again.
pub(crate) struct ChangeFeed<'a> {
    server: &'a PostgresServer,
    query: &'a str,
    /// A connection that has failed or hung is not used again.
    connection: Option<(PostgresConnection, Arc<[ColumnType]>)>,
}

impl<'a> ChangeFeed<'a> {
    /// Returns `None` unless there is a query for changes.
    pub(crate) fn new(queries: &'a CustomerQueries) -> Option<Self> {
        Some(Self { server: &queries.server, query: queries.changes.as_deref()?, connection: None })
    }

    /// `since` is the [`next_since`](Reading::next_since) of an earlier read. `prepare` sees the read before any row.
    pub(crate) async fn read(
        &mut self,
        since: &str,
        directory: &Arc<Directory>,
        needs: Arc<Needs>,
        prepare: impl FnOnce(&mut Reading),
    ) -> Result<Reading, SourceError> {
        // A simple query has no parameters. The server has written this value.
        let query = self.query.replace("$1", &format!("('{since}'::timestamptz)"));
        let (connection, types) = match self.connection.take().filter(|(it, _)| !it.is_closed()) {
            Some(open) => open,
            None => {
                let connection = PostgresConnection::open(self.server).await?;
                let types = types_of(&connection, &query).await;
                (connection, types)
            }
        };

        let mut reading = Reading::begin(directory, Extent::Changes, needs);
        prepare(&mut reading);
        let reading = read(&connection, &query, &types, CHANGES_TIMEOUT, reading).await?;
        self.connection = Some((connection, types));
        Ok(reading)
    }

    /// Connects again for the next read, since the types of the columns may have changed.
    pub(crate) fn reset(&mut self) {
        self.connection = None;
    }
}

async fn read(
    connection: &PostgresConnection,
    query: &str,
    types: &Arc<[ColumnType]>,
    max_time: Duration,
    mut reading: Reading,
) -> Result<Reading, SourceError> {
    let time =
        connection.query(&format!("{SETTINGS}; SELECT now() - interval '{OVERLAP}'")).await?;
    reading.next_since = time.first().and_then(|row| row.get(0)).map(str::to_owned);

    // A query that waits for a lock would outlive its connection.
    let statements =
        format!("{SETTINGS}; SET LOCAL statement_timeout = {}; {query}", max_time.as_millis());
    let receive = async {
        let mut batches = pin!(connection.stream(&statements).await?.try_chunks(BATCH_ROWS));
        while let Some(batch) = batches.next().await {
            let (messages, types) = (batch.map_err(|failure| failure.1)?, Arc::clone(types));
            reading =
                in_background(reading, move |reading| add(reading, &messages, &types)).await?;
        }
        Ok(reading)
    };
    within(max_time, receive).await
}

fn add(
    reading: &mut Reading,
    messages: &[SimpleQueryMessage],
    types: &[ColumnType],
) -> Result<(), ReadError> {
    for message in messages {
        match message {
            SimpleQueryMessage::RowDescription(columns) => {
                let header: Vec<_> =
                    columns.iter().map(tokio_postgres::SimpleColumn::name).collect();
                reading.set_header(&header, false)?;
            }
            SimpleQueryMessage::Row(row) => {
                let plain = |at: usize| {
                    types
                        .get(at)
                        .unwrap_or(&ColumnType::Other)
                        .plain(row.get(at).unwrap_or_default())
                };
                let cells: Vec<_> = (0..row.len()).map(plain).collect();
                reading.add(&cells.iter().map(|cell| &**cell).collect::<Vec<_>>(), None)?;
            }
            _ => {}
        }
    }
    Ok(())
}
