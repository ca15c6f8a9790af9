//! Follows a database between full reads, and notices when it has silently stopped delivering changes.

use std::{sync::Arc, time::Duration};

use tidegate_customers::Reading;
use tokio::time::{self, Instant};

use super::{Announce, FullRead, NodeCustomers, Task};
use crate::{
    config::{CustomerQueries, CustomerSource},
    customers::{ChangeFeed, Replay},
    policies::source::PostgresConnection,
};

const CHANGES_INTERVAL: Duration = Duration::from_secs(1);
/// How long a missed change is reported. The next full read has nothing left to miss.
const MISS_REPORTED_FOR: Duration = Duration::from_secs(3_600);
const STANDBY_INTERVAL: Duration = Duration::from_secs(10);
/// How long a standby may be behind or disconnected without advancing.
const MAX_STALL: Duration = Duration::from_secs(30);

impl NodeCustomers {
    /// Never returns if the source is a database.
    pub(super) async fn follow_database(&self, announce: &Announce) {
        if let CustomerSource::Postgres(queries) = &self.config.source {
            tokio::join!(
                self.follow_changes(queries, announce),
                self.verify_changes(queries),
                self.watch_standby(queries)
            );
        }
    }

    /// Runs beside the full reads, so that a new key does not wait for one.
    async fn follow_changes(&self, queries: &CustomerQueries, announce: &Announce) {
        let Some(mut feed) = ChangeFeed::new(queries) else { return };
        let mut full_reads = self.last_read.subscribe();
        let first = full_reads
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|it| it.as_ref()?.since.clone());
        let Some(mut since) = first else { return };
        loop {
            let began = Instant::now();
            if full_reads.has_changed().unwrap_or(false) {
                feed.reset();
            }
            let Some(full) = full_reads.borrow_and_update().clone() else { return };

            let read = feed.read(&since, &self.directory, Arc::clone(&full.needs), |_| ()).await;
            since = match self.apply(Task::ReadChanges, read, false, announce).await {
                Ok((report, next)) => {
                    if report.needs_full_read {
                        self.read_soon.notify_one();
                    }
                    next
                }
                // A backlog that is too large to read would only grow, so skip what a full read has brought.
                Err(_) => full.since.clone(),
            }
            .unwrap_or(since);
            time::sleep(CHANGES_INTERVAL.max(began.elapsed())).await;
        }
    }

    /// Asks `changes` for the rows that a full read has found to be new. It must return them all.
    async fn verify_changes(&self, queries: &CustomerQueries) {
        let mut full_reads = self.last_read.subscribe();
        let mut previous: Option<Arc<FullRead>> = None;
        let mut last_miss = None;
        while let Some(mut feed) = ChangeFeed::new(queries)
            && full_reads.changed().await.is_ok()
        {
            let Some(full) = full_reads.borrow_and_update().clone() else { continue };
            // Under other policies, a row can be new to the node without having changed.
            let is_comparable = |earlier: &Arc<FullRead>| {
                let headings = &full.report.headings;
                earlier.report.headings == *headings
                    && !full.needs.changes_rules(&earlier.needs)
                    && !full.needs.changes_columns(&earlier.needs, headings)
            };
            let since = previous
                .replace(Arc::clone(&full))
                .filter(is_comparable)
                .and_then(|it| it.since.clone());

            if let Some(since) = since.filter(|_| !full.report.updated.is_empty()) {
                let expect =
                    |reading: &mut Reading| reading.expected.clone_from(&full.report.updated);
                let read =
                    feed.read(&since, &self.directory, Arc::clone(&full.needs), expect).await;
                last_miss =
                    read.is_ok_and(|it| !it.expected.is_empty()).then(Instant::now).or(last_miss);
            }
            let text = "in the last hour, `customers.changes` has missed added or changed rows, which then waited for a \
                        full read: make sure that every insert and update sets the timestamp that it compares";
            let is_recent = last_miss.is_some_and(|at| at.elapsed() < MISS_REPORTED_FOR);
            self.set_problem(Task::VerifyChanges, is_recent.then(|| text.to_owned()));
        }
    }

    /// A standby that has lost its primary keeps answering queries.
    async fn watch_standby(&self, queries: &CustomerQueries) {
        let mut connection: Option<PostgresConnection> = None;
        let mut stall: Option<(Replay, Instant)> = None;
        loop {
            if connection.is_none() {
                connection = PostgresConnection::open(&queries.server).await.ok();
            }
            let replay = match &connection {
                Some(open) => Replay::read(open).await,
                None => Ok(None),
            };

            // The reads report a database that fails. A primary is asked again only rarely.
            let replay = replay.ok().flatten();
            let pause = if replay.is_some() { STANDBY_INTERVAL } else { super::FULL_READ_INTERVAL };
            connection = connection.filter(|_| replay.is_some());
            stall = replay.filter(|it| !it.is_current).map(|replay| match stall.take() {
                Some((earlier, since)) if earlier == replay => (replay, since),
                _ => (replay, Instant::now()),
            });

            let text = stall.as_ref().filter(|(_, since)| since.elapsed() >= MAX_STALL).map(|_| {
                format!(
                    "{} is a standby that no longer receives or replays its primary's changes, so new keys are denied \
                     and revoked ones work: repair its replication, or point `customers.source` to the primary",
                    self.config.source
                )
            });
            self.set_problem(Task::WatchStandby, text);
            time::sleep(pause).await;
        }
    }
}
