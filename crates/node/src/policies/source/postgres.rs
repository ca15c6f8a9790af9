//! A PostgreSQL source: a table holds per-client tiers and quotas, and files hold the policies.
//!
//! `config/rate_limits.sql` creates the table, along with a change table recording the last transaction to modify each
//! client. A node reads all rows once per connection and server, then polls for transactions that were not visible in its last
//! snapshot. Unlike a sequence or timestamp cursor, this never misses a late commit.

use std::{future::pending, sync::Arc, time::Duration};

use async_trait::async_trait;
use tidegate_core::policy::{ClientRow, RowTable, Until};
use tokio::{task, time};
use tokio_postgres::SimpleQueryRow;

use super::{PolicySource, PostgresConnection, SourceError, files::FileSource};
use crate::{
    config::PostgresAddress,
    policies::{ClientTable, PolicyTexts},
};

const MAX_ROWS: usize = 2_000_000;
/// The page size for a full read.
const PAGE_ROWS: usize = 10_000;
/// The number of pending changes that triggers a full read.
const MAX_CHANGES: usize = 50_000;
/// How often a node looks for changes.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long all queries of one read may take together.
const FULL_READ_TIMEOUT: Duration = Duration::from_secs(300);
/// A query that waits for a lock would outlive its connection. Stale statistics must not cause a scan of all rows.
const SETTINGS: &str =
    "SET LOCAL statement_timeout = '9s'; SET LOCAL enable_seqscan = off; SET LOCAL jit = off";
/// The columns after `policy` and `client`. The first is the expiry as a Unix timestamp, which is non-null for any
/// existing row.
///
/// Values are clamped so that one bad row cannot fail the whole query. For example, `to_char` fails on far-future
/// dates.
const COLUMNS: &str = "floor(least(greatest(extract(epoch FROM coalesce(until, 'infinity')), 0), 4294967295))::bigint, \
    left(tier, 256), left(quotas::text, 8192), \
    CASE WHEN anchor BETWEEN '0001-01-01' AND '9999-12-31' THEN to_char(anchor, 'MM-DD') END";

pub(super) struct PostgresSource {
    address: PostgresAddress,
    base: FileSource,
    /// The connection of the last read, and the changes that it has not seen.
    session: Option<(PostgresSession, UnseenChanges)>,
    rows: Arc<RowTable>,
}

struct PostgresSession {
    connection: PostgresConnection,
    /// Validated with the configuration, so it is safe to interpolate into SQL.
    table: String,
}

/// The changes that are not visible in a snapshot.
struct UnseenChanges {
    /// A `FROM … WHERE …` fragment that selects them.
    selection: String,
    /// The [history](PostgresSession::history) that the snapshot belongs to.
    history: String,
}

impl PostgresSource {
    pub(super) fn new(address: PostgresAddress) -> Self {
        let base = &address.base;
        let base = if base.is_dir() { FileSource::dir(base) } else { FileSource::file(base) };
        Self { address, base, session: None, rows: Arc::default() }
    }

    async fn connect(&self) -> Result<PostgresSession, SourceError> {
        let connection = PostgresConnection::open(&self.address.server).await?;
        Ok(PostgresSession { connection, table: self.address.table.clone() })
    }

    /// Brings the rows up to date. A connection that fails or hangs is not used again.
    async fn update_rows(&mut self) -> Result<(), SourceError> {
        // A new connection reads all rows: after a failover or a restore, transactions may be gone.
        let (session, mut progress) = match self.session.take() {
            Some((session, unseen)) if !session.connection.is_closed() => {
                (session, Some((Arc::clone(&self.rows), unseen)))
            }
            _ => (self.connect().await?, None),
        };
        loop {
            // Each snapshot precedes its query, so a change between both is read twice, and none is missed.
            let (rows, unseen) = match progress.take() {
                Some(progress) => progress,
                None => {
                    let unseen = session.snapshot().await?;
                    (session.all_rows().await?, unseen)
                }
            };
            let next = session.snapshot().await?;
            if next.history != unseen.history {
                continue;
            }
            let Some(changes) = session.changes(&unseen).await? else { continue };
            session.require_visible_rows().await?;
            let rows = session.apply(rows, changes).await?;
            // The active policies share the old rows, so keeping an identical copy would double memory use.
            if rows != self.rows {
                self.rows = rows;
            }
            self.session = Some((session, next));
            return Ok(());
        }
    }
}

impl PostgresSession {
    async fn query(&self, query: &str) -> Result<Vec<SimpleQueryRow>, SourceError> {
        self.connection.query(&format!("{SETTINGS}; {query}")).await
    }

    /// An expression that changes when transaction IDs may have started over. A pooler can switch to another server
    /// without closing the connection, and a restore replaces the tables.
    fn history(&self) -> String {
        format!(
            "concat_ws(' ', extract(epoch FROM pg_postmaster_start_time()), pg_relation_filenode('{0}'), \
             pg_relation_filenode('{0}_changes'), (SELECT oid FROM pg_database WHERE datname = current_database()))",
            self.table
        )
    }

    /// Takes a snapshot, which is `xmin:xmax:running,running,…`.
    async fn snapshot(&self) -> Result<UnseenChanges, SourceError> {
        // A snapshot taken on a standby does not list in-progress transactions.
        let query = format!(
            "SELECT pg_current_snapshot(), {} WHERE NOT pg_is_in_recovery()",
            self.history()
        );
        let rows = self.query(&query).await?;
        let parts = rows
            .first()
            .and_then(|row| Some((row.get(0)?.split_once(':')?.1.split_once(':')?, row.get(1)?)));
        let ((next, running), history) = parts.ok_or_else(|| {
            SourceError::Unreachable("it is a standby: write the address of the primary".into())
        })?;

        // A dump from another server may have brought transactions from the future.
        let selection = format!(
            "FROM {}_changes WHERE xid = ANY('{{{running}}}'::xid8[]) \
             OR xid >= '{next}' AND xid < pg_snapshot_xmax(pg_current_snapshot())",
            self.table
        );
        Ok(UnseenChanges { selection, history: history.into() })
    }

    /// Fails if row-level security hides all rows of a table, which then looks empty without any error.
    async fn require_visible_rows(&self) -> Result<(), SourceError> {
        let hidden = [self.table.clone(), format!("{}_changes", self.table)].map(|table| {
            format!(
                "SELECT '{table}' WHERE CASE WHEN row_security_active('{table}') AND pg_relation_size('{table}') > 0 \
                 THEN NOT EXISTS (SELECT FROM {table}) END"
            )
        });
        match self.query(&hidden.join(" UNION ALL ")).await?.first().and_then(|row| row.get(0)) {
            None => Ok(()),
            Some(table) => Err(SourceError::Unreachable(format!(
                "row-level security hides every row of {table}: create a policy that lets this user SELECT them, or \
                 TRUNCATE the table if it is empty"
            ))),
        }
    }

    /// Reads the table page by page. It may change meanwhile.
    async fn all_rows(&self) -> Result<Arc<RowTable>, SourceError> {
        let mut rows = Arc::default();
        let mut after = String::new();
        loop {
            let query = format!(
                "SELECT policy, client, {COLUMNS} FROM {} {after} ORDER BY 1, 2 LIMIT {PAGE_ROWS}",
                self.table
            );
            let page = self.query(&query).await?;
            let Some(last) = page.last() else { return Ok(rows) };
            let [policy, client] = [0, 1].map(|at| literal(last.get(at).unwrap_or_default()));
            after = format!("WHERE (policy, client) > ({policy}, {client})");
            rows = self.apply(rows, page).await?;
        }
    }

    /// The clients that have changed, with their rows as they are now. `None` if all rows must be read.
    async fn changes(
        &self,
        unseen: &UnseenChanges,
    ) -> Result<Option<Vec<SimpleQueryRow>>, SourceError> {
        let query = format!(
            "SELECT * FROM (SELECT policy, client {} LIMIT {MAX_CHANGES}) AS changed LEFT JOIN LATERAL \
             (SELECT {COLUMNS} FROM {} WHERE (policy, client) = (changed.policy, changed.client) LIMIT 1) AS found ON true",
            unseen.selection, self.table
        );
        let changes = self.query(&query).await?;
        let is_truncated =
            changes.iter().any(|row| row.get(0) == Some("") && row.get(1) == Some(""));
        Ok((changes.len() < MAX_CHANGES && !is_truncated).then_some(changes))
    }

    async fn apply(
        &self,
        mut rows: Arc<RowTable>,
        changes: Vec<SimpleQueryRow>,
    ) -> Result<Arc<RowTable>, SourceError> {
        let applied = task::spawn_blocking(move || {
            for change in &changes {
                let [policy, client] = [0, 1].map(|at| change.get(at).unwrap_or_default());
                Arc::make_mut(&mut rows).apply((policy, client, client_row(change)));
            }
            rows
        });
        let rows = applied.await.map_err(|panic| SourceError::Wrong(panic.to_string()))?;
        if rows.len() > MAX_ROWS {
            return Err(SourceError::Wrong(format!(
                "table {} has more than {MAX_ROWS} rows: send the attribute `tier` with checks instead",
                self.table
            )));
        }
        Ok(rows)
    }
}

#[async_trait]
impl PolicySource for PostgresSource {
    async fn read(&mut self) -> Result<PolicyTexts, SourceError> {
        self.update_rows().await?;
        let clients =
            ClientTable { name: self.address.table.clone(), rows: Arc::clone(&self.rows) };
        Ok(PolicyTexts { clients: Some(clients), ..self.base.read().await? })
    }

    async fn changed(&mut self) {
        let poll = async {
            let Some((session, unseen)) = &self.session else { return pending().await };
            // With `LIMIT 1` and no statistics, as after a bulk load, PostgreSQL would read the whole index each time.
            let query = format!(
                "SELECT 1 {} HAVING count(*) > 0 OR {} <> {}",
                unseen.selection,
                session.history(),
                literal(&unseen.history)
            );
            loop {
                time::sleep(POLL_INTERVAL).await;
                // The next read reports a failure.
                if !session.query(&query).await.is_ok_and(|rows| rows.is_empty()) {
                    return;
                }
            }
        };
        tokio::select! {
            () = poll => {}
            () = self.base.changed() => {}
        }
    }

    fn start_over(&mut self) {
        self.session = None;
    }

    fn max_read_time(&self) -> Duration {
        FULL_READ_TIMEOUT
    }
}

/// Reads [`COLUMNS`]. `None` if the client has no row.
fn client_row(row: &SimpleQueryRow) -> Option<ClientRow<'_>> {
    let until = Until(row.get(2)?.parse().ok()?);
    let anchor = row.get(5).and_then(|text| {
        let (month, day) = text.split_once('-')?;
        month.parse().ok().zip(day.parse().ok())
    });
    Some(ClientRow { tier: row.get(3), quotas: row.get(4), until, anchor })
}

/// Escapes untrusted text as an SQL string literal.
fn literal(text: &str) -> String {
    format!("E'{}'", text.replace('\\', "\\\\").replace('\'', "''"))
}
