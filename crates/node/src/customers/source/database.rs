//! Runs the directory's queries in PostgreSQL.

use std::{pin::pin, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, TryStreamExt as _};
use tidegate_core::policy::PolicySet;
use tokio_postgres::SimpleQueryMessage;

use super::in_background;
use crate::{
    config::{CustomerQueries, PostgresServer},
    customers::{Directory, Reading, reading::Extent},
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

/// Uses a new connection, which shows quickly whether the server responds at all.
pub(super) async fn read_all(
    queries: &CustomerQueries,
    reading: Reading,
) -> Result<Reading, SourceError> {
    let connection = PostgresConnection::open(&queries.server).await?;
    read(&connection, &queries.all, FULL_READ_TIMEOUT, reading).await
}

/// Reads the rows that have changed, again and again.
pub(crate) struct ChangeFeed<'a> {
    server: &'a PostgresServer,
    query: &'a str,
    /// A connection that has failed or hung is not used again.
    connection: Option<PostgresConnection>,
}

impl<'a> ChangeFeed<'a> {
    /// Returns `None` unless there is a query for changes.
    pub(crate) fn new(queries: &'a CustomerQueries) -> Option<Self> {
        Some(Self { server: &queries.server, query: queries.changes.as_deref()?, connection: None })
    }

    /// `since` is the [`next_since`](Reading::next_since) of an earlier read.
    pub(crate) async fn read(
        &mut self,
        since: &str,
        directory: &Arc<Directory>,
        policies: Arc<PolicySet>,
    ) -> Result<Reading, SourceError> {
        let connection = match self.connection.take().filter(|it| !it.is_closed()) {
            Some(connection) => connection,
            None => PostgresConnection::open(self.server).await?,
        };
        // A simple query has no parameters. The server has written this value.
        let query = self.query.replace("$1", &format!("('{since}'::timestamptz)"));
        let reading = Reading::begin(directory, Extent::Changes, policies);
        let reading = read(&connection, &query, CHANGES_TIMEOUT, reading).await?;
        self.connection = Some(connection);
        Ok(reading)
    }
}

async fn read(
    connection: &PostgresConnection,
    query: &str,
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
            let messages = batch.map_err(|failure| failure.1)?;
            reading = in_background(reading, move |reading| add(reading, &messages)).await?;
        }
        Ok(reading)
    };
    within(max_time, receive).await
}

fn add(reading: &mut Reading, messages: &[SimpleQueryMessage]) -> Result<(), SourceError> {
    let mut cells = Vec::new();
    for message in messages {
        cells.clear();
        match message {
            SimpleQueryMessage::RowDescription(columns) => {
                cells.extend(columns.iter().map(tokio_postgres::SimpleColumn::name));
                reading.set_header(&cells)?;
            }
            SimpleQueryMessage::Row(row) => {
                cells.extend((0..row.len()).map(|at| row.get(at).unwrap_or_default()));
                reading.add(&cells, None)?;
            }
            _ => {}
        }
    }
    Ok(())
}
