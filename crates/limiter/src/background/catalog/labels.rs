//! Writes the labels of callers to the store.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use tidegate_core::store_guard::Flow;
use tidegate_store::{StoreError, catalog::CallerSlice};
use tokio::time;

use super::{CatalogWriter, TICK};
use crate::callers::{HistoryUpdate, MAX_UPDATES, Origin, store_histories};

/// Batching delay for label writes.
const NAMES_WAIT: Duration = Duration::from_millis(50);
/// The labels that one flush writes per slice and policy, so that one policy's backlog does not delay the others.
const MAX_NAMES_PER_SLICE: usize = 32;

impl CatalogWriter<'_> {
    pub(super) async fn keep_writing_labels(&self) {
        let names = &self.limiter.callers().names;
        let mut epochs = Vec::new();
        let mut repairs = 0;
        let mut has_failed = false;
        let mut is_running = true;
        while is_running {
            let has_backlog = !names.postponed.lock().is_empty();
            let due = async {
                if !has_failed && has_backlog {
                    return tokio::task::yield_now().await;
                }
                if !has_failed {
                    // An idle node has to notice a new epoch too.
                    let _ = time::timeout(TICK, names.has_unwritten.notified()).await;
                }
                time::sleep(if has_failed { TICK } else { NAMES_WAIT }).await;
            };
            is_running = self.wait_for(due).await;

            let before = std::mem::replace(&mut epochs, self.limiter.store().epochs());
            // Updates to unreadable labels were skipped.
            let repairs_before =
                std::mem::replace(&mut repairs, self.limiter.store().repaired_annotations());
            if repairs != repairs_before || before.iter().any(|known| !epochs.contains(known)) {
                names.write_all_again();
            }
            let flush = names.started_flush.fetch_add(1, Relaxed) + 1;
            let max = if is_running { MAX_NAMES_PER_SLICE } else { usize::MAX };
            let (updates, postponed) = names.next_flush(max);
            let result = self.flush_names(&updates, has_failed).await;
            has_failed = result.inspect_err(|error| self.log("callers' labels", error)).is_err();

            *names.postponed.lock() = postponed;
            *names.flushed.lock() = (!has_failed).then(|| epochs.clone());
            if !has_failed {
                names.completed_flush.store(flush, Relaxed);
            }
        }
    }

    /// Retries run one slice at a time, so that one failed Redis Cluster server does not block the others.
    async fn flush_names(
        &self,
        updates: &[HistoryUpdate],
        is_retry: bool,
    ) -> Result<(), StoreError> {
        let names = &self.limiter.callers().names;
        let catalog = self.limiter.store().catalog();
        let groups: Vec<_> = updates
            .chunk_by(|(a, _), (b, _)| {
                !is_retry || CallerSlice::of(a.caller) == CallerSlice::of(b.caller)
            })
            .collect();

        let mut result = Ok(());
        for group in groups {
            for chunk in group.chunks(MAX_UPDATES) {
                let now = self.limiter.cluster_time();
                let is_billed = chunk.iter().any(|(key, _)| names.is_billed(key.limit));
                let flow = if is_billed { Flow::BilledLabels } else { Flow::Catalog };
                match store_histories(catalog, names, chunk, Origin::Local, flow, now).await {
                    Ok(changes) => {
                        names.mark_written(chunk.iter().cloned());
                        names.announce(&changes);
                        names.to_regions.push(changes);
                    }
                    Err(error) => {
                        result = Err(error);
                        break;
                    }
                }
            }
        }
        result
    }
}
