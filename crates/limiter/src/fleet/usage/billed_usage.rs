//! Finds out whether a billed count has usage, so that a reload does not drop it.

use std::{sync::Arc, time::Duration};

use bincode::{Decode, Encode};
use tidegate_core::{ids::Caller, policy::BilledCount, store::Record};
use tidegate_store::catalog::{CallerSlice, SliceWalk};

use crate::{
    fleet::QueryError,
    journal::JournalWriter,
    peers::{Peers, Query, RegionError},
    service::Limiter,
};

/// Only a count without usage is scanned to its end.
const SCAN_TIMEOUT: Duration = Duration::from_secs(20);

/// Which of these billed counts have usage in a region's store.
#[derive(Encode, Decode)]
pub(crate) struct CountsWithUsageQuery(pub(crate) Vec<BilledCount>);

impl Query for CountsWithUsageQuery {
    const NAME: &str = "counts_with_usage";
    type Response = Vec<BilledCount>;
}

/// Looks for usage of billed counts.
pub struct BilledUsage {
    pub(crate) limiter: Limiter,
    pub(crate) peers: Peers,
    pub(crate) journal: Arc<JournalWriter>,
}

impl BilledUsage {
    /// Returns those of `counts` that have usage in any region.
    ///
    /// # Errors
    ///
    /// Fails if a region cannot tell, unless the others have usage of all of them.
    pub async fn counts_with_usage(
        &self,
        mut counts: Vec<BilledCount>,
    ) -> Result<Vec<BilledCount>, QueryError> {
        let query = CountsWithUsageQuery(counts.clone());
        let regions = self.peers.gather(&self.peers.regions(), &query, SCAN_TIMEOUT).await;

        let asked = counts.len();
        counts.retain(|count| regions.responded.iter().any(|(_, used)| used.contains(count)));
        if counts.len() < asked {
            regions.require_all()?;
        }
        Ok(counts)
    }

    pub(crate) async fn local_counts_with_usage(
        &self,
        counts: &[BilledCount],
    ) -> Result<Vec<BilledCount>, RegionError> {
        let mut used = Vec::new();
        for count in counts {
            if self.has_usage(count).await? {
                used.push(count.clone());
            }
        }
        Ok(used)
    }

    /// Whether this region's store has usage of `count` in a window that can still be exported.
    pub(crate) async fn has_usage(&self, count: &BilledCount) -> Result<bool, RegionError> {
        let (window, now) = (count.window(), self.limiter.cluster_time());
        let is_used = |(caller, record): &(Caller, Record)| {
            window.is_none_or(|window| {
                let current = caller.align(window).id_at(now);
                record.total(current) > 0 || record.total(current.previous()) > 0
            })
        };

        // Usage that this node writes during the scan may land in a slice that was already read.
        let was_behind = self.journal.is_behind();
        let catalog = self.limiter.store().catalog();
        for id in [count.id, count.id.unlimited()] {
            let mut walk = SliceWalk::new(CallerSlice::new(0));
            for slice in (0..CallerSlice::COUNT).map(CallerSlice::new) {
                walk = walk.on_to(slice);
                while let Some(range) = walk.range() {
                    let records = catalog.records(id, range).await?;
                    if records.iter().any(is_used) {
                        return Ok(true);
                    }
                    walk.advance(records.len());
                }
            }
        }
        if was_behind { Err(RegionError::Behind) } else { Ok(false) }
    }
}
