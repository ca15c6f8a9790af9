//! Sends resets of regional limits and buckets to the other regions, best effort. All others replicate as refunds.

use std::{collections::BTreeSet, time::Duration};

use bincode::{Decode, Encode};
use futures_util::{StreamExt as _, stream};
use tidegate_core::{engine::CallerReset, policy::Limit};
use tidegate_system::log_throttle::LogThrottle;
use tracing::warn;

use crate::{
    callers::ResolvedCaller,
    peers::{Peers, Query, RegionError},
    service::{AdjustmentError, Limiter},
};

/// Maximum resets per query.
const MAX_BATCH: usize = 256;
/// Maximum in-flight queries. One sent to an unresponsive region holds its slot for [`RESPONSE_TIMEOUT`].
const MAX_QUERIES: usize = 32;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum concurrent resets per query. They share the store's concurrency limit with checks.
const MAX_CALLS: usize = 8;

/// Resets of regional limits and buckets, which replication does not carry.
#[derive(Encode, Decode)]
pub(crate) struct ResetsQuery(pub(crate) Vec<CallerReset>);

impl Query for ResetsQuery {
    const NAME: &str = "resets";
    type Response = ();
}

/// Resets callers' usage in all regions.
pub struct Resets {
    pub(crate) limiter: Limiter,
    pub(crate) peers: Peers,
}

impl Resets {
    /// Resets each caller's usage of a limit. Returns the regions that missed the reset of a regional limit or bucket.
    ///
    /// # Errors
    ///
    /// If the local store does not confirm a reset. Some of the limits may have been reset.
    pub async fn reset(
        &self,
        targets: &[(ResolvedCaller<'_>, &Limit)],
    ) -> Result<Vec<String>, AdjustmentError> {
        let limiter = &self.limiter;
        let at = limiter.cluster_time();
        let mut messages = Vec::new();
        for (caller, limit) in targets {
            let anchor = caller.anchor(limit);
            let reset = CallerReset { at, caller: caller.id, limit: limit.id, anchor };
            limiter.reset_locally(reset, true).await?;
            if reset.needs_message(&limiter.policies()) {
                messages.push(reset);
            }
        }

        let mut missing = BTreeSet::new();
        for batch in messages.chunks(MAX_BATCH) {
            missing.extend(self.broadcast_resets(batch).await);
        }
        Ok(missing.into_iter().collect())
    }

    /// Never returns.
    pub(crate) async fn send_resets(&self) {
        let receiver = self.limiter.unsent_resets().receiver.lock().await;
        let batches = stream::unfold(receiver, async |mut receiver| {
            let mut batch = Vec::new();
            receiver.recv_many(&mut batch, MAX_BATCH).await;
            Some((batch, receiver))
        });
        let failures = LogThrottle::default();
        batches.for_each_concurrent(MAX_QUERIES, |batch| self.send_batch(batch, &failures)).await;
    }

    async fn send_batch(&self, batch: Vec<CallerReset>, failures: &LogThrottle) {
        let missing = self.broadcast_resets(&batch).await;
        if !missing.is_empty()
            && let Some(times) = failures.take_count(self.limiter.clock().now())
        {
            let regions = missing.join(", ");
            warn!(
                times,
                regions,
                "resets have not reached all regions, so their callers may still be denied there"
            );
        }
    }

    /// Returns the regions that did not confirm. There is no later retry, since it would erase newer usage.
    async fn broadcast_resets(&self, batch: &[CallerReset]) -> Vec<String> {
        let query = ResetsQuery(batch.to_vec());
        self.peers
            .gather(&self.peers.other_regions(), &query, RESPONSE_TIMEOUT)
            .await
            .missing_regions()
    }

    /// Applies another region's resets. One that fails does not stop the others.
    pub(crate) async fn apply_resets(&self, resets: &[CallerReset]) -> Result<(), RegionError> {
        let apply = |reset: &CallerReset| self.limiter.reset_locally(*reset, false);
        let calls: Vec<_> = resets.iter().take(MAX_BATCH).map(apply).collect();
        let results: Vec<_> = stream::iter(calls).buffer_unordered(MAX_CALLS).collect().await;
        results.into_iter().try_for_each(|result| result.map_err(RegionError::Reset))
    }
}
