//! A write barrier for exports and imports, which both assume that the stores hold all usage.
//!
//! A node can be ahead of its store in two ways: it has admitted usage that it could not write yet, or the store has
//! lost data that is still in the node's cache.

use std::{ops::RangeInclusive, sync::Arc, time::Duration};

use bincode::{Decode, Encode};
use tidegate_core::{engine::PendingUsage, finality::Process, ids::LimitId, time::ClusterTime};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    callers::names_of,
    checkpoint::Reports,
    control::LimiterControl,
    fleet::QueryError,
    hints::{HeldHints, Hint},
    journal::JournalWriter,
    peers::{EveryNode, Query, RegionError},
    service::Limiter,
};

/// How long a node waits for its writes to drain.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);
const SIBLING_TIMEOUT: Duration = Duration::from_secs(4);
pub(crate) const BARRIER_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A process, and the reason if it has not passed the barrier.
pub(crate) type NodeOutcome = (Process, Result<(), RegionError>);

/// Fails unless every node has passed the barrier.
pub(crate) fn require_all(outcomes: &[NodeOutcome]) -> Result<(), QueryError> {
    let blockers: Vec<_> = outcomes
        .iter()
        .filter_map(|(process, result)| {
            Some(format!("node {} is not ready: {}", process.node, result.as_ref().err()?))
        })
        .collect();
    if blockers.is_empty() { Ok(()) } else { Err(QueryError::NodesNotReady(blockers)) }
}

/// Waits until a node has written this usage.
#[derive(Debug, Clone, Encode, Decode)]
pub(crate) struct Barrier {
    pub(crate) limit: u64,
    pub(crate) window_ids: RangeInclusive<u64>,
    /// A node that has not reported past this time does so at once.
    pub(crate) report_through: ClusterTime,
}

impl Query for Barrier {
    const NAME: &str = "barrier";
    type Response = ();
}

impl Barrier {
    pub(crate) const fn on_every_node(self) -> EveryNode<Self> {
        EveryNode { query: self, within: SIBLING_TIMEOUT }
    }
}

/// Waits for this node's writes.
pub(crate) struct Barriers {
    pub(crate) limiter: Limiter,
    pub(crate) control: Arc<LimiterControl>,
    pub(crate) hints: Arc<HeldHints>,
    pub(crate) journal: Arc<JournalWriter>,
    pub(crate) reports: Arc<Reports>,
}

impl Barriers {
    /// Waits until this node's store has everything that the node knows of.
    pub(crate) async fn wait(&self, barrier: &Barrier) -> Result<(), RegionError> {
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        let label_flush = self.limiter.callers().names.request_flush();
        while let Err(error) = self.check_drained(barrier, label_flush).await {
            if Instant::now() >= deadline {
                return Err(error);
            }
            sleep(POLL_INTERVAL).await;
        }

        // The response is enough for this export. The report keeps the window final if this node falls silent.
        let own = Process::from(self.limiter.engine().incarnation());
        let listed = self.journal.known_journal().registrations().get(&own).copied();
        if listed.is_some_and(|listed| listed.through < barrier.report_through) {
            let _ = timeout(REPORT_TIMEOUT, self.reports.report(REPORT_TIMEOUT / 2)).await;
        }
        Ok(())
    }

    async fn check_drained(&self, barrier: &Barrier, label_flush: u64) -> Result<(), RegionError> {
        let limits = [LimitId(barrier.limit), LimitId(barrier.limit).unlimited()];
        let units = self.pending_usage(|usage: &PendingUsage| {
            limits.contains(&usage.key.limit) && barrier.window_ids.contains(&usage.window_id.0)
        });
        if units > 0 {
            return Err(RegionError::UnwrittenUsage(units));
        }

        // An idle node would notice a loss only at its next probe.
        read_epochs(&self.limiter).await?;
        let limiter = &self.limiter;
        if limiter.status().restore.running || self.control.is_moving_snapshot() {
            return Err(RegionError::Restoring);
        }
        self.journal.record_news().await?;

        let policies = limiter.policies();
        let policy = policies.limit(LimitId(barrier.limit)).map(|(policy, _)| names_of(&policy.id));
        if limiter.callers().names.is_backlogged(limiter.store(), label_flush, policy) {
            return Err(RegionError::UnwrittenLabels);
        }
        Ok(())
    }

    /// The matching units that no store has confirmed: this node's, and those that it holds for other regions.
    fn pending_usage(&self, wanted: impl Fn(&PendingUsage) -> bool) -> u64 {
        let hints = self.hints.all();
        let held = hints.iter().flat_map(Hint::usage).filter(&wanted);
        let local = self.limiter.engine().pending_usage(&wanted);
        // A settlement without new usage may still refund its reservation.
        held.map(|usage| usage.units.max(1)).fold(local, u64::saturating_add)
    }
}

/// Reads the epoch of each shard from the store, and starts restoring those that have lost data.
pub(crate) async fn read_epochs(limiter: &Limiter) -> Result<Vec<u64>, RegionError> {
    limiter.store().refresh_epochs().await?;

    let epochs = limiter.store().epochs();
    for &(shard, epoch) in &epochs {
        limiter.engine().handle_epoch(shard, epoch);
    }
    Ok(epochs.into_iter().map(|(_, epoch)| epoch.0).collect())
}
