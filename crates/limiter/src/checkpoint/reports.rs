//! Reports to the journal how far the store has this process's usage. Each report first saves a checkpoint.

use std::{sync::Arc, time::Duration};

use tidegate_system::clock;
use tokio::{sync::Mutex, time};
use tracing::debug;

use super::Checkpoints;
use crate::{
    background::lost_usage, control::LimiterControl, journal::JournalWriter, peers::RegionError,
    service::Limiter,
};

const TICK: Duration = Duration::from_millis(500);
/// How long a report waits for the disk.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(1);

/// Keeps this process's registration current.
pub(crate) struct Reports {
    pub(crate) limiter: Limiter,
    pub(crate) control: Arc<LimiterControl>,
    pub(crate) journal: Arc<JournalWriter>,
    pub(crate) checkpoints: Checkpoints,
    /// Held from the start of a report until its checkpoint is saved.
    pub(crate) reporting: Mutex<()>,
}

impl Reports {
    /// Never returns.
    pub(crate) async fn keep_reporting(&self) {
        let mut ticks = clock::ticks(TICK);
        self.control.started().await;
        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                () = self.journal.has_adopted.notified() => {}
            }
            // Other tasks report a store that fails or has unreadable data.
            if let Err(error) = self.report_if_due().await {
                debug!("could not update the journal: {error}");
            }
        }
    }

    async fn report_if_due(&self) -> Result<(), RegionError> {
        if !self.limiter.store().is_reachable() {
            drop(self.journal.observe());
            return Ok(());
        }
        drop(self.journal.lock_with_known_epochs().await?);

        let (is_report_due, is_update_due) = {
            let reporter = self.journal.observe();
            let is_due = reporter.is_report_due(self.limiter.cluster_time());
            (is_due, reporter.has_news() || reporter.is_unreported())
        };
        if is_report_due {
            self.report(CHECKPOINT_TIMEOUT).await?;
            // This comes second, because the lease must not depend on it.
            if self.journal.registers {
                self.journal.collect_incidents().await?;
            }
        } else if is_update_due {
            self.journal.update(&mut |_| ()).await?;
        }
        Ok(())
    }

    /// Saves a checkpoint, and then records the time through which the store has all of this process's usage.
    pub(crate) async fn report(&self, checkpoint_timeout: Duration) -> Result<(), RegionError> {
        let reporting = self.reporting.lock().await;
        self.journal.reporter().begin_report(self.limiter.cluster_time());
        // If the disk fails or hangs, the report shows that the checkpoint on it is stale.
        let _ = time::timeout(checkpoint_timeout, self.checkpoints.save_backlog()).await;
        self.journal.reporter().finish_report();
        drop(reporting);

        lost_usage::log_engine_losses(&self.limiter);
        self.journal.update(&mut |_| ()).await
    }
}
